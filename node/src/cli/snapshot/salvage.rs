//! Saves what is intact in the data directory of a stopped member, and lists the rest.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::io::{BufWriter, Write as _};
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kuorum_backup::snapshot::HashingWriter;
use kuorum_store::mvcc::salvage::{Unnamed, UnreadableRange};

use super::{parse_server_flags, save};
use crate::client::output::key_text;
use crate::client::scratch_dir::ScratchDir;
use crate::server::salvage::{self, Doubt, LeftOut, Salvage, WalReplay};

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
    let (config, absolute) = (parse_server_flags(flags)?, std::path::absolute(&file)?);
    let work_dir = std::path::absolute(work_dir.as_deref().or(absolute.parent()).unwrap_or(&absolute))?;
    for dir in [config.member.data_dir.join("member"), config.member.wal_dir()] {
        let dir = std::path::absolute(dir)?;
        if absolute.starts_with(&dir) || work_dir.starts_with(&dir) {
            bail!("{} holds the member's files: name a place outside of it", dir.display());
        }
    }
    save::write_file(&file, |out| {
        let scratch = ScratchDir::within(&work_dir)?;
        let salvaged = salvage::salvage(&config, &scratch.0)?;
        save::check_fits(&out, salvaged.snapshot.file_bytes())?;
        let report = report(&salvaged);
        let (revision, lost) = (salvaged.snapshot.revision, salvaged.left_out.len());
        let has_unnamed = salvaged.is_stale
            || salvaged.wal.fault.is_some()
            || salvaged.ranges.iter().any(|range| range.unnamed != Unnamed::Nothing);
        let lost = if has_unnamed { format!("at least {lost}") } else { lost.to_string() };
        let (mut out, hash) = salvaged.snapshot.write(HashingWriter::new(BufWriter::new(out)))?.finish();
        let written = out.write_all(&hash).and_then(|()| out.flush()).and_then(|()| out.get_ref().sync_all());
        written.context("the file can't be written")?;
        Ok(format!("{report}Snapshot of revision {revision} saved at {}. Versions left out: {lost}.\n", file.display()))
    })
}

fn report(Salvage { snapshot, left_out, ranges, is_stale, wal, .. }: &Salvage) -> String {
    let WalReplay { entries, uncommitted, doubts, fault } = wal;
    let mut lines: Vec<String> = left_out.iter().map(left_out_text).chain(ranges.iter().map(range_text)).collect();
    lines.extend(
        is_stale.then(|| "The tables are from different times. Any key may be missing or outdated.".to_owned()),
    );
    lines.push(format!("Replayed {entries} entries of the WAL. {uncommitted} of them were not marked as committed."));
    lines.extend(doubts.iter().map(doubt_text));
    lines.extend(fault.iter().map(|fault| {
        format!("The WAL is incomplete: {fault}. Any write after revision {} is missing.", snapshot.revision)
    }));
    lines.iter().fold(String::new(), |mut text, line| {
        writeln!(text, "{line}").expect("a string takes any text");
        text
    })
}

fn left_out_text(LeftOut { key, revision, is_current }: &LeftOut) -> String {
    let effect = if *is_current { "The key is deleted." } else { "It is an older version." };
    format!("Left out: key {} at revision {revision}. {effect}", key_text(key))
}

fn range_text(UnreadableRange { first, last, cause, unnamed }: &UnreadableRange) -> String {
    let first = first.as_deref().map_or_else(|| "the first key".to_owned(), key_text);
    let last = last.as_deref().map_or_else(|| "the last key".to_owned(), key_text);
    let cost = match unnamed {
        Unnamed::Nothing => "All that it lost is listed.",
        Unnamed::OldVersions => "All current versions that it lost are listed. Older ones may be missing too.",
        Unnamed::Keys => "More keys may be missing there, which can't be named.",
    };
    format!("A table is corrupt from {first} to {last} ({cause}). {cost}")
}

fn doubt_text(Doubt { index, after, compared, written }: &Doubt) -> String {
    let written = written.iter().map(|(key, end)| match end.is_empty() {
        true => key_text(key),
        false => format!("{} to {}", key_text(key), key_text(end)),
    });
    format!(
        "In doubt: entry {index} compares the lost value of key {}, and may have taken the wrong branch. Revisions after {after} \
         may be off by one. Check the keys that it writes: {}",
        key_text(compared),
        written.collect::<Vec<_>>().join(", ")
    )
}
