//! The flags that the `keys` commands share: which keys, from which moment, and from where.

use std::path::{Path, PathBuf};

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
    #[arg(value_name = "KEY", value_parser = |text: &str| ManifestKey::parse(text).map(|key| Bytes::from(key.0)))]
    single_key: Option<Bytes>,
    /// The keys with this prefix. Write bytes as hex:00ff.
    #[arg(long, value_parser = |text: &str| usage::prefix("--prefix", text))]
    prefix: Option<Bytes>,
    /// All keys.
    #[arg(long)]
    all: bool,
}

/// The keys that a command is about.
#[derive(Clone, Debug)]
pub(super) enum Selection {
    Key(Bytes),
    Prefix { prefix: Bytes, end: Vec<u8> },
}

impl KeyFlags {
    pub(super) fn is_empty(&self) -> bool {
        self.single_key.is_none() && self.prefix.is_none() && !self.all
    }

    pub(super) fn resolve(&self) -> Result<Selection, UsageError> {
        let refused = |text: &str| Err(UsageError(text.to_owned()));
        match (&self.single_key, &self.prefix, self.all) {
            (Some(key), None, false) if key.is_empty() => refused("KEY is empty: for all keys, pass --all"),
            (Some(key), None, false) => Ok(Selection::Key(key.clone())),
            (None, Some(prefix), false) if prefix.is_empty() => {
                refused("--prefix is empty: if you mean all keys, pass --all instead")
            }
            (None, Some(prefix), false) => Ok(Selection::prefix(prefix.clone())),
            (None, None, true) => Ok(Selection::prefix(Bytes::new())),
            _ => refused("name the keys in exactly one way: KEY, --prefix PREFIX or --all"),
        }
    }
}

impl Selection {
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
            Self::Key(own) => own == key,
            Self::Prefix { prefix, .. } => key.starts_with(prefix),
        }
    }

    /// Says that none of the keys exists at a revision.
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
    /// The keys as they were at a time, such as 2026-12-19T18:20:00Z or '10m ago'.
    #[arg(long, value_parser = time)]
    time: Option<u64>,
    /// The keys as they were at a revision.
    #[arg(long, value_name = "N", value_parser = revision)]
    revision: Option<i64>,
    /// The directory for scratch data, which stays there for later commands. By default, the data goes to the system's
    /// temporary directory, and is removed once it is no longer needed.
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
    pub(super) fn point_in_time(&self) -> Result<PointInTime, UsageError> {
        check_work_dir(self.work_dir.as_deref())?;
        match (self.time, self.revision) {
            (None, None) => Ok(PointInTime::Newest),
            (Some(at_ms), None) => Ok(PointInTime::Time(at_ms)),
            (None, Some(revision)) => Ok(PointInTime::Revision(revision)),
            (Some(_), Some(_)) => Err(UsageError("--time and --revision name one moment: leave one out".to_owned())),
        }
    }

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

    /// Like [`Self::point_in_time`], for a command that compares with the present.
    pub(super) fn earlier_point(&self) -> Result<PointInTime, UsageError> {
        match self.point_in_time()? {
            PointInTime::Newest if self.archive.from.is_none() => Err(UsageError(
                "name a moment with --time or --revision; `kuorum keys log` helps to find it".to_owned(),
            )),
            point_in_time => Ok(point_in_time),
        }
    }
}

pub(super) fn check_work_dir(dir: Option<&Path>) -> Result<(), UsageError> {
    match dir.is_some_and(|dir| dir.as_os_str().is_empty()) {
        true => Err(UsageError("--work-dir is empty: name a directory".to_owned())),
        false => Ok(()),
    }
}

/// For the commands that only read. They have no scratch data without `--from`.
pub(super) fn refuse_idle_work_dir(dir: Option<&Path>, archive: &ArchiveFlags) -> Result<(), UsageError> {
    match dir.is_some() && archive.from.is_none() {
        true => Err(UsageError("--work-dir needs --from here: this reads the live history directly".to_owned())),
        false => Ok(()),
    }
}

pub(super) fn time(text: &str) -> Result<u64, String> {
    date::parse(text, unix_ms()).map_err(|why| format!("it {why}"))
}

pub(super) fn revision(text: &str) -> Result<i64, &'static str> {
    text.parse().ok().filter(|revision| *revision > 0).ok_or("expected a revision of at least 1")
}
