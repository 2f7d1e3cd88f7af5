//! Saves what is intact in the data directory of a stopped member, and lists the rest.

use std::ffi::OsString;
use std::io::{BufWriter, Write as _};
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kuorum_client::output::key_text;
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_lifecycle::dir::MemberDir;
use kuorum_lifecycle::salvage::{self, Doubt, Findings, LeftOut, Restored, SalvageSource, WalReplay};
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
    /// A directory with free space for two copies of the store (default: that of FILE).
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
}

/// Writes the snapshot. Returns the report.
pub(super) fn execute(SalvageArgs { file, data_dir, wal_dir, work_dir }: SalvageArgs) -> Result<String> {
    if file.exists() {
        bail!("{} exists, and may be a better snapshot than this one: name a new file", file.display());
    }
    let mut flags = vec![OsString::from("--data-dir"), data_dir.into()];
    flags.extend(wal_dir.into_iter().flat_map(|dir| [OsString::from("--wal-dir"), dir.into()]));
    let (config, _) = parse_server_flags(flags)?;
    let absolute = std::path::absolute(&file)?;
    let work_dir = std::path::absolute(work_dir.as_deref().or(absolute.parent()).unwrap_or(&absolute))?;
    for dir in [config.member.data_dir.join("member"), config.member.wal_dir()] {
        let dir = std::path::absolute(dir)?;
        if absolute.starts_with(&dir) || work_dir.starts_with(&dir) {
            bail!("{} holds the member's files: name a place outside of it", dir.display());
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
        let revision = snapshot.revision;
        let at_least = if findings.has_unnamed_losses() { "at least " } else { "" };
        let (mut out, hash) = snapshot.write(HashingWriter::new(BufWriter::new(out)))?.finish();
        let written = out.write_all(&hash).and_then(|()| out.flush()).and_then(|()| out.get_ref().sync_all());
        written.context("the file can't be written")?;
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

fn store_lines(findings: &Findings) -> Vec<String> {
    let cost = match findings.unnamed {
        Unnamed::Nothing => "All that it lost is listed.",
        Unnamed::OldVersions => "All current versions that it lost are listed. Older ones may be missing too.",
        Unnamed::Keys => {
            "More keys may be missing or outdated there, and deleted ones may be back. They can't be named."
        }
    };
    let range_text = |UnreadableRange { first, last, corruption }: &UnreadableRange| {
        let first = first.as_deref().map_or_else(|| "the first key".to_owned(), key_text);
        let last = last.as_deref().map_or_else(|| "the last key".to_owned(), key_text);
        format!("A table is corrupt from {first} to {last} ({}). {cost}", corruption_text(corruption))
    };
    let mut lines: Vec<String> = findings.ranges.iter().map(range_text).collect();
    lines.extend(
        findings.other_corruption.iter().map(|corruption| format!("Damaged: {}.", corruption_text(corruption))),
    );
    lines.extend(findings.is_stale.then(|| format!("The tables are from different times. {cost}")));
    lines.extend(findings.store.is_none().then(|| "The directory has no store. Only the WAL was read.".to_owned()));
    let unread =
        findings.other_stores.iter().map(|path| format!("Not read: {}, which is another store.", path.display()));
    lines.extend(unread);
    let Restored { count, unsure } = &findings.restored;
    lines.extend((*count > 0).then(|| format!("Took {count} lost values from the WAL.")));
    lines.extend(unsure.iter().map(|version| {
        let key = key_text(&version.key);
        let revision = version.revision;
        format!(
            "In doubt: key {key} at revision {revision} has a value from the WAL, which may be that of a refused write."
        )
    }));
    lines.extend(
        findings.has_read_errors.then(|| "The disk has failed some reads. Another try may save more.".to_owned()),
    );
    lines
}

fn corruption_text(FileCorruption { path, offset, what, .. }: &FileCorruption) -> String {
    format!("{} at offset {offset}: {what}", path.display())
}

fn wal_lines(findings: &Findings) -> Vec<String> {
    let WalReplay { entries, uncommitted, unchecked, doubts, gaps, .. } = &findings.replay;
    let mut lines: Vec<String> =
        findings.wal_corruption.iter().map(|corruption| format!("Damaged: WAL {corruption}.")).collect();
    lines.push(format!("Replayed {entries} entries of the WAL. {uncommitted} of them were not marked as committed."));
    if findings.base == Base::Newest && findings.store.is_some() {
        lines.push(
            "The store has lost its place in the WAL. Some writes may be missing, or were applied twice.".to_owned(),
        );
    }
    lines.extend(gaps.iter().map(|gap| {
        let first = gap.entries.start();
        let last = gap.entries.end();
        let after = gap.after;
        format!(
            "The WAL is incomplete: entries {first} to {last} are lost, after revision {after}. Keys, leases and users \
             that they changed are missing or outdated, and deleted ones are back. Later revisions may be off."
        )
    }));
    lines.extend((*unchecked > 0).then(|| {
        format!(
            "In doubt: {unchecked} writes were applied without their checks, since their user, lease or policy may be \
             lost."
        )
    }));
    lines.extend(doubts.iter().map(doubt_text));
    lines.extend(findings.wal_fault.iter().map(|fault| {
        format!("The WAL is incomplete: {fault}. Any write after revision {} is missing.", findings.revision)
    }));
    lines
}

fn doubt_text(Doubt { index, after, compared, written }: &Doubt) -> String {
    let written = written.iter().map(|(key, end)| match end.is_empty() {
        true => key_text(key),
        false => format!("{} to {}", key_text(key), key_text(end)),
    });
    let cause = compared.as_ref().map_or_else(
        || "fails, perhaps only since earlier writes are lost".to_owned(),
        |key| format!("compares the lost value of key {}, and may have taken the wrong branch", key_text(key)),
    );
    format!(
        "In doubt: entry {index} {cause}. Revisions after {after} may be off by one. Check the keys that it writes: {}",
        written.collect::<Vec<_>>().join(", ")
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
        lines.extend(
            repairs
                .plugins
                .iter()
                .map(|name| format!("Left out: plugin {}. Load it again.", key_text(name.as_bytes()))),
        );
        lines.extend(
            repairs
                .leases
                .iter()
                .map(|id| format!("Left out: the TTL of lease {:016x}. Its keys stay until you revoke it.", id.0)),
        );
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
