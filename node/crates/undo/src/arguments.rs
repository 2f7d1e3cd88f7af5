//! The flags that the `keys` commands share: which keys, from which point in time, and from where.

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use bytes::Bytes;
use clap::Args;
use kuorum_base::clock::{date, unix_ms};
use kuorum_client::access::ClusterFlags;
use kuorum_client::output::{OutputFormat, key_text};
use kuorum_client::usage::{self, UsageError};
use kuorum_plugin_host::ManifestKey;
use kuorum_store::mvcc::key_range::{KeyRange, prefix_end};

use super::archive::{ArchiveFlags, ArchiveSource};
use super::cluster::Cluster;
use super::source::Warnings;

#[derive(Args, Debug)]
pub(super) struct KeyFlags {
    /// One key. Write bytes as hex:00ff.
    #[arg(value_name = "KEY", value_parser = key)]
    single_key: Option<Bytes>,
    /// The keys with this prefix. Write bytes as hex:00ff.
    #[arg(long, value_parser = |text: &str| usage::prefix("--prefix", text))]
    prefix: Option<Bytes>,
    /// All keys.
    #[arg(long)]
    all: bool,
}

/// The keys that a command is about.
///
/// The `Debug` text of this type identifies journals and kept copies on disk, so it must not change.
#[derive(Clone, Debug)]
pub(super) enum Selection {
    Key(Bytes),
    Prefix { prefix: Bytes, end: Vec<u8> },
}

impl KeyFlags {
    /// Returns true if no keys are named: there is no KEY, `--prefix` or `--all`.
    pub(super) fn is_empty(&self) -> bool {
        self.single_key.is_none() && self.prefix.is_none() && !self.all
    }

    /// Returns the selected keys. Fails unless exactly one of KEY, `--prefix` and `--all` is given.
    pub(super) fn resolve(&self) -> Result<Selection, UsageError> {
        match (&self.single_key, &self.prefix, self.all) {
            (Some(key), None, false) if key.is_empty() => Err(usage_error("KEY is empty: for all keys, pass --all")),
            (Some(key), None, false) => Ok(Selection::Key(key.clone())),
            (None, Some(prefix), false) if prefix.is_empty() => {
                Err(usage_error("--prefix is empty: if you mean all keys, pass --all instead"))
            }
            (None, Some(prefix), false) => Ok(Selection::prefix(prefix.clone())),
            (None, None, true) => Ok(Selection::prefix(Bytes::new())),
            _ => Err(usage_error("name the keys in exactly one way: KEY, --prefix PREFIX or --all")),
        }
    }
}

impl Selection {
    /// Selects the keys with this prefix. The empty prefix selects all keys.
    pub(super) fn prefix(prefix: Bytes) -> Self {
        Self::Prefix { end: prefix_end(&prefix), prefix }
    }

    pub(super) fn range(&self) -> KeyRange<'_> {
        match self {
            Self::Key(key) => KeyRange::One(key),
            Self::Prefix { prefix, end } => KeyRange::from_wire(prefix, end),
        }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(selected) => selected == key,
            Self::Prefix { prefix, .. } => key.starts_with(prefix),
        }
    }

    /// Returns the message that none of the selected keys exists at `revision`.
    pub(super) fn none_at(&self, revision: i64) -> String {
        match self {
            Self::Key(key) => format!("there is no key {} at revision {revision}", key_text(key)),
            Self::Prefix { prefix, .. } if prefix.is_empty() => format!("there is no key at revision {revision}"),
            Self::Prefix { prefix, .. } => format!("no key has the prefix {} at revision {revision}", key_text(prefix)),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PointInTime {
    Newest,
    Revision(i64),
    /// Unix time in milliseconds.
    Time(u64),
}

#[derive(Args, Debug)]
pub(super) struct PastFlags {
    /// Read the keys as they were at this time, such as 2026-12-19T18:20:00Z or '10m ago'.
    #[arg(long, value_parser = time)]
    time: Option<u64>,
    /// Read the keys as they were at this revision.
    #[arg(long, value_name = "N", value_parser = revision)]
    revision: Option<i64>,
    /// Keep scratch data in this directory, for later commands. By default, scratch data goes to the system's temporary
    /// directory, and is removed once it is no longer needed.
    #[arg(long, value_name = "DIR")]
    pub(super) work_dir: Option<PathBuf>,
    /// The output format.
    #[arg(short, long, value_name = "FORMAT", default_value = "table")]
    pub(super) output: OutputFormat,
    #[command(flatten)]
    pub(super) archive: ArchiveFlags,
    #[command(flatten)]
    pub(super) connection: ClusterFlags,
}

impl PastFlags {
    /// Returns the point in time that `--time` or `--revision` names. Fails if both are given, or if `--work-dir` is
    /// empty.
    pub(super) fn point_in_time(&self) -> Result<PointInTime, UsageError> {
        check_work_dir(self.work_dir.as_deref())?;

        match (self.time, self.revision) {
            (None, None) => Ok(PointInTime::Newest),
            (Some(at_ms), None) => Ok(PointInTime::Time(at_ms)),
            (None, Some(revision)) => Ok(PointInTime::Revision(revision)),
            (Some(_), Some(_)) => Err(usage_error("--time and --revision can't be used together: leave one out")),
        }
    }

    /// Returns all that is needed to open the backups or the snapshot in `--from` at `point_in_time`.
    pub(super) fn archive_source<'a>(
        &'a self,
        point_in_time: PointInTime,
        live_cluster: Option<&'a Cluster>,
        warnings: &'a Warnings,
    ) -> ArchiveSource<'a> {
        ArchiveSource {
            flags: &self.archive,
            point_in_time,
            work_dir: self.work_dir.as_deref(),
            live_cluster,
            warnings,
        }
    }

    /// Returns the point in time for a command that compares the past with the live keys. Fails if the flags name no
    /// past at all, since the live keys would be compared with themselves.
    pub(super) fn earlier_point(&self) -> Result<PointInTime, UsageError> {
        let point_in_time = self.point_in_time()?;
        if point_in_time == PointInTime::Newest && self.archive.from.is_none() {
            return Err(usage_error(
                "name a point in time with --time or --revision; `kuorum keys log` lists when the keys changed",
            ));
        }
        Ok(point_in_time)
    }
}

pub(super) fn usage_error(message: &str) -> UsageError {
    UsageError(message.to_owned())
}

/// Fails if `--work-dir` is given with an empty value.
pub(super) fn check_work_dir(dir: Option<&Path>) -> Result<(), UsageError> {
    if dir.is_some_and(|dir| dir.as_os_str().is_empty()) {
        return Err(usage_error("--work-dir is empty: name a directory"));
    }
    Ok(())
}

/// Fails if `--work-dir` is given without `--from`. The commands that only read have no scratch data in that case.
pub(super) fn refuse_idle_work_dir(dir: Option<&Path>, archive: &ArchiveFlags) -> Result<(), UsageError> {
    if dir.is_some() && archive.from.is_none() {
        return Err(usage_error(
            "--work-dir needs --from: this command reads the live history without scratch data. Remove --work-dir",
        ));
    }
    Ok(())
}

/// Parses a key, which is text or `hex:00ff`.
pub(super) fn key(text: &str) -> anyhow::Result<Bytes> {
    Ok(ManifestKey::parse(text)?.0.into())
}

/// Parses the value of a time flag, such as `10m ago`, into Unix time in milliseconds.
pub(super) fn time(text: &str) -> anyhow::Result<u64> {
    date::parse(text, unix_ms()).map_err(|error| anyhow!("the value {error}"))
}

/// Parses the value of a revision flag.
pub(super) fn revision(text: &str) -> Result<i64, &'static str> {
    match text.parse() {
        Ok(revision) if revision > 0 => Ok(revision),
        Ok(_) | Err(_) => Err("expected a revision of at least 1"),
    }
}
