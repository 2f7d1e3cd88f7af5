//! Saves what is intact in the data directory of a stopped member, and lists the rest.

use std::ffi::OsString;
use std::io::{BufWriter, Write as _};
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kuorum_client::output::key_text;
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_lifecycle::dir::MemberDir;
use kuorum_lifecycle::salvage::{self, Doubt, Findings, Gap, LeftOut, Restored, SalvageSource, WalReplay};
use kuorum_snapshot::{HashingWriter, PreparedSnapshot};
use kuorum_store::mvcc::salvage::{Base, Unnamed, UnreadableRange};
use kuorum_store::storage::FileCorruption;

use super::{parse_server_flags, save};

#[derive(Args, Debug)]
pub(in crate::cli) struct SalvageArgs {
    /// The file to write.
    file: PathBuf,
    /// The member's data directory. It is only read.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The member's WAL directory, if it has a separate one.
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// A directory with free space for two copies of the store (default: the directory of FILE).
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
}

/// Writes the snapshot. Returns the report.
pub(super) fn execute(SalvageArgs { file, data_dir, wal_dir, work_dir }: SalvageArgs) -> Result<String> {
    if file.exists() {
        bail!("{} exists, and may be a better snapshot than this one: name a new file", file.display());
    }

    let mut flags = vec![OsString::from("--data-dir"), data_dir.into()];
    if let Some(wal_dir) = wal_dir {
        flags.extend([OsString::from("--wal-dir"), wal_dir.into()]);
    }
    let (config, _) = parse_server_flags(flags)?;
    let absolute = std::path::absolute(&file)?;
    let work_dir = std::path::absolute(work_dir.as_deref().or(absolute.parent()).unwrap_or(&absolute))?;
    for dir in [config.member.data_dir.join("member"), config.member.wal_dir()] {
        let dir = std::path::absolute(dir)?;
        if absolute.starts_with(&dir) || work_dir.starts_with(&dir) {
            bail!("{} holds the member's files: FILE and --work-dir must be outside of it", dir.display());
        }
    }

    let source = SalvageSource::new(&config.member.data_dir, config.member.wal_dir.as_deref())?;
    let dir = MemberDir::of(&config);
    // The report names a missing WAL, but an outdated copy looks complete.
    if dir.has_wal().unwrap_or(false) {
        dir.check_wal_is_not_elsewhere()?;
    }

    save::write_file(&file, |out| {
        let scratch = ScratchDir::within(&work_dir)?;
        let salvaged = salvage::salvage(&source, &scratch.0)?;
        let findings = &salvaged.findings;
        let left_out = salvaged.left_out()?;
        let snapshot =
            PreparedSnapshot::read_without(&salvaged.store, Some(salvaged.placeholder.clone()), &scratch.0, &|| true)?;
        save::check_fits(&out, snapshot.file_bytes())?;
        let mut lines: Vec<String> = left_out.iter().map(left_out_text).collect();
        lines.extend([store_lines(findings), wal_lines(findings), settings_lines(findings)].concat());
        if findings.has_unnamed_losses() {
            lines.push("More may be lost than this report can name or count. Keep the data directory.".to_owned());
        }
        let revision = snapshot.revision;
        let at_least = if findings.has_unnamed_losses() { "at least " } else { "" };
        let (mut out, hash) = snapshot.write(HashingWriter::new(BufWriter::new(out)))?.finish();
        let written = out.write_all(&hash).and_then(|()| out.flush()).and_then(|()| out.get_ref().sync_all());
        written.context("the snapshot can't be written")?;
        let file = file.display();
        let count = left_out.len();
        lines.push(format!("Snapshot of revision {revision} saved at {file}. Versions left out: {at_least}{count}.\n"));
        Ok(lines.join("\n"))
    })
}

fn left_out_text(LeftOut { key, revision, is_current }: &LeftOut) -> String {
    let effect = if *is_current { "The key is deleted." } else { "It is an older version." };
    format!("Left out: key {} at revision {revision}. {effect}", key_text(key))
}

/// Returns the lines of the report about the store: its corruption, and the values that were taken from the WAL.
fn store_lines(findings: &Findings) -> Vec<String> {
    let loss = match findings.unnamed {
        Unnamed::Nothing => "All lost versions are listed.",
        Unnamed::OldVersions => "All lost current versions are listed. Older versions may be missing too.",
        Unnamed::Keys => "More keys than are listed may be missing or outdated, and deleted keys may be back.",
    };

    let mut lines = Vec::new();
    for UnreadableRange { first, last, corruption } in &findings.ranges {
        let first = first.as_deref().map_or_else(|| "the first key".to_owned(), key_text);
        let last = last.as_deref().map_or_else(|| "the last key".to_owned(), key_text);
        lines.push(format!("A table is corrupt from {first} to {last} ({}). {loss}", corruption_text(corruption)));
    }
    for corruption in &findings.other_corruption {
        lines.push(format!("Corrupt: {}.", corruption_text(corruption)));
    }
    if findings.is_stale {
        lines.push(format!("The tables are from different times: the store mixes old and new files. {loss}"));
    }
    if findings.store.is_none() {
        lines.push("The directory has no store. Only the WAL was read.".to_owned());
    }
    for path in &findings.other_stores {
        lines.push(format!("Not read: {}, which is another store.", path.display()));
    }

    let Restored { count, unsure } = &findings.restored;
    if *count > 0 {
        lines.push(format!("Took {count} lost values from the WAL."));
    }
    for LeftOut { key, revision, .. } in unsure {
        lines.push(format!(
            "In doubt: key {} at revision {revision} has a value from the WAL, which may be that of a refused write. \
             Check its value.",
            key_text(key)
        ));
    }
    if findings.has_read_errors {
        lines.push("Some disk reads failed. Running the salvage again may save more.".to_owned());
    }
    lines
}

fn corruption_text(FileCorruption { path, offset, what, .. }: &FileCorruption) -> String {
    format!("{} at offset {offset}: {what}", path.display())
}

/// Returns the lines of the report about the WAL: its corruption, its gaps, and the writes that are in doubt.
fn wal_lines(findings: &Findings) -> Vec<String> {
    let WalReplay { entries, uncommitted, unchecked, doubts, gaps, .. } = &findings.replay;
    let mut lines = Vec::new();
    for corruption in &findings.wal_corruption {
        lines.push(format!("Corrupt: WAL {corruption}."));
    }
    lines.push(format!("Replayed {entries} entries of the WAL. {uncommitted} of them were not marked as committed."));
    if findings.base == Base::Newest && findings.store.is_some() {
        lines.push(
            "The store's applied index is lost, so the start of the WAL's replay was estimated. Some writes may be \
             missing, or were applied twice. Prefer a healthy member or a backup; otherwise check the recently written \
             keys after you restore this snapshot."
                .to_owned(),
        );
    }

    for Gap { entries, after } in gaps {
        let first = entries.start();
        let last = entries.end();
        lines.push(format!(
            "The WAL is incomplete: entries {first} to {last} are lost, after revision {after}. Keys, leases and users \
             that they changed are missing or outdated, and deleted ones are back. Later revisions may differ from the \
             original ones."
        ));
    }
    if *unchecked > 0 {
        lines.push(format!(
            "In doubt: {unchecked} writes were applied without their checks, since their user, lease or policy may be \
             lost."
        ));
    }
    lines.extend(doubts.iter().map(doubt_text));
    if let Some(fault) = &findings.wal_fault {
        let revision = findings.revision;
        lines.push(format!("The WAL is incomplete: {fault}. Any write after revision {revision} is missing."));
    }
    lines
}

/// Describes a replayed write that may have had another outcome on the member.
fn doubt_text(Doubt { index, after, compared, written }: &Doubt) -> String {
    let mut keys = Vec::new();
    for (key, range_end) in written {
        if range_end.is_empty() {
            keys.push(key_text(key));
        } else {
            keys.push(format!("{} to {}", key_text(key), key_text(range_end)));
        }
    }

    let cause = match compared {
        Some(key) => format!("compares the lost value of key {}, and may have taken the wrong branch", key_text(key)),
        None => "failed in the replay, perhaps only because earlier writes are lost".to_owned(),
    };
    format!(
        "In doubt: WAL entry {index} {cause}. Revisions after {after} may be off by one. Check the keys that it \
         writes: {}",
        keys.join(", ")
    )
}

fn settings_lines(findings: &Findings) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(repairs) = &findings.lost_settings {
        lines.push(
            "Users, roles, leases, plugins and the quota may be missing or outdated, and deleted ones may be back. \
             Check them."
                .to_owned(),
        );
        for name in &repairs.plugins {
            lines.push(format!("Left out: plugin {}. Load it again.", key_text(name.as_bytes())));
        }
        for id in &repairs.leases {
            lines.push(format!("Left out: the TTL of lease {:016x}. Its keys stay until you revoke it.", id.0));
        }
    }
    if findings.may_have_lost_auth() {
        lines.push(
            "WARNING: authentication is off in this snapshot, and may have been on. Add the users and enable it before \
             clients can reach the restored cluster."
                .to_owned(),
        );
    }
    lines
}
