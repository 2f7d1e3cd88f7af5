//! The stores that `--from` builds, and that `--work-dir` keeps for further commands.
//!
//! A store gets its label only when it is complete. Before a later command reads it, its HashKV must be the one that it
//! was built with. Otherwise it is built anew.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use kuorum_backup::restore_input::{self, RestoreInput};
use kuorum_client::output;
use kuorum_client::scratch_dir::{KEPT_DAYS_MAX, ScratchDir};
use kuorum_config::Config;
use kuorum_store::mvcc::Store;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::source::Warnings;

/// The file with the [`StoreFacts`] or the [`ResolvedTime`] of a kept directory.
const RECORD: &str = "record.json";

/// A digest of all that determines the content of a kept directory.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Label(String);

impl Label {
    pub(super) fn new(kind: &str, inputs: &impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        (env!("CARGO_PKG_VERSION"), inputs).hash(&mut hasher);
        Self(format!("{kind}-{:016x}", hasher.finish()))
    }
}

pub(super) struct ScratchStore {
    pub(super) store: Store,
    pub(super) facts: StoreFacts,
    /// Comes last, so that the store is closed before its files are removed.
    pub(super) dir: ScratchDir,
}

/// The results of the restore that built a store.
#[derive(Serialize, Deserialize)]
pub(super) struct StoreFacts {
    revision: i64,
    hash: u32,
    pub(super) at_ms: Option<u64>,
    pub(super) is_partial: bool,
    pub(super) members: Vec<u64>,
}

/// The revision that a `--time` stands for. It is kept apart from the store, so that `--time` and
/// `--revision` can share one store.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct ResolvedTime {
    pub(super) revision: i64,
    pub(super) at_ms: Option<u64>,
}

/// The directory in which scratch stores are built and kept.
pub(super) struct Workspace {
    /// The value of `--work-dir`. Without one, nothing is kept.
    work_dir: Option<PathBuf>,
    warnings: Warnings,
}

impl Workspace {
    pub(super) fn new(work_dir: Option<&Path>, warnings: Warnings) -> Self {
        Self { work_dir: work_dir.map(Path::to_owned), warnings }
    }

    /// Returns `--work-dir`, or else the system's temporary directory.
    pub(super) fn parent(&self) -> PathBuf {
        self.work_dir.clone().unwrap_or_else(std::env::temp_dir)
    }

    pub(super) fn new_dir(&self) -> Result<ScratchDir> {
        ScratchDir::within(&self.parent()).map_err(|error| anyhow!("{error:#}; name another directory by --work-dir"))
    }

    /// Restores backups or a snapshot into a new temporary directory, and opens the store.
    pub(super) fn build(&self, source: RestoreInput<'_>) -> Result<ScratchStore> {
        let dir = self.new_dir()?;
        let config = default_config();
        let members = source.incoming.member_ids().with_context(|| source.name.display().to_string())?;
        let restored = restore_input::store_alone(&config, source, &dir.0)?;

        let facts = StoreFacts {
            revision: restored.revision.0,
            hash: restored.hash,
            at_ms: restored.at_ms,
            is_partial: restored.is_partial,
            members: members.into_iter().map(|id| id.0).collect(),
        };
        let store = restore_input::open_alone(&config, &dir.0)?;
        Ok(ScratchStore { store, facts, dir })
    }

    /// Keeps a new store, if there is a `--work-dir`. A failure costs only the time of the next command, so it is a
    /// warning.
    pub(super) fn keep(&self, built: &mut ScratchStore, label: &Label) {
        let Some(work_dir) = &self.work_dir else { return };
        // Another time may have led to the same revision.
        discard_kept(work_dir, label);

        // Without a checkpoint, the next command scans the store for its key index.
        built.store.checkpoint_index().ok();
        match keep_with_record(&mut built.dir, label, &built.facts) {
            Ok(()) => output::say(&format!(
                "The restored store is kept in {} for {KEPT_DAYS_MAX} days, unencrypted. Further commands with this \
                 --work-dir use it.",
                built.dir.root().display()
            )),
            Err(error) => self.warnings.add(format!("the restored store can't be kept: {error:#}")),
        }
    }

    /// Opens the kept store with this label. Returns `None` if there is none, or if it is corrupt. A corrupt store is
    /// removed.
    pub(super) fn kept(&self, label: &Label) -> Option<ScratchStore> {
        let mut dir = ScratchDir::kept(self.work_dir.as_ref()?, &label.0)?;
        match open_intact(&dir) {
            Ok((store, facts)) => {
                output::say(&format!("Reading the store that is kept in {}.", dir.root().display()));
                Some(ScratchStore { store, facts, dir })
            }
            Err(error) => {
                self.warnings.add(format!("a kept store is unusable, and is built anew: {error:#}"));
                dir.discard();
                None
            }
        }
    }

    /// Records which revision a `--time` stands for, if there is a `--work-dir`. A failure is only a warning.
    pub(super) fn keep_time(&self, label: &Label, resolved: ResolvedTime) {
        let Some(work_dir) = &self.work_dir else { return };
        discard_kept(work_dir, label);

        if let Err(error) = self.new_dir().and_then(|mut dir| keep_with_record(&mut dir, label, &resolved)) {
            self.warnings.add(format!(
                "the revision for this --time can't be saved: {error:#}; to reuse the kept store, give --revision {}",
                resolved.revision
            ));
        }
    }

    /// Returns the revision that an earlier command has recorded for a `--time`. An unreadable record counts as none:
    /// the caller then builds the store, and replaces the record.
    pub(super) fn kept_time(&self, label: &Label) -> Option<ResolvedTime> {
        let work_dir = self.work_dir.as_ref()?;
        let dir = ScratchDir::kept(work_dir, &label.0)?;
        read_record(&dir).ok()
    }
}

/// Removes the directory that is kept with this label, unless another command is using it.
fn discard_kept(work_dir: &Path, label: &Label) {
    if let Some(mut dir) = ScratchDir::kept(work_dir, &label.0) {
        let root = dir.root();
        assert!(root.starts_with(work_dir), "{} is outside of {}", root.display(), work_dir.display());
        dir.discard();
    }
}

/// Returns the configuration of a member that is started without flags.
fn default_config() -> Config {
    match kuorum_config::parse(std::iter::empty(), std::iter::empty()) {
        Ok(kuorum_config::Command::Serve(config, _)) => *config,
        _ => unreachable!("the default flags are valid"),
    }
}

/// Opens a kept store. Fails unless it has the revision and the hash that it was built with.
fn open_intact(dir: &ScratchDir) -> Result<(Store, StoreFacts)> {
    let facts: StoreFacts = read_record(dir)?;
    let store = restore_input::open_alone(&default_config(), &dir.0)?;
    let is_intact = store.revision().0 == facts.revision && store.hash(0)?.hash == facts.hash;
    ensure!(is_intact, "{} has changed", dir.root().display());
    Ok((store, facts))
}

/// Writes `record` into a scratch directory, and marks the directory as kept under `label`.
fn keep_with_record(dir: &mut ScratchDir, label: &Label, record: &impl Serialize) -> Result<()> {
    let path = dir.0.join(RECORD);
    fs::write(&path, serde_json::to_vec(record)?).with_context(|| path.display().to_string())?;
    dir.keep(&label.0)
}

fn read_record<T: DeserializeOwned>(dir: &ScratchDir) -> Result<T> {
    let path = dir.0.join(RECORD);
    let name = || path.display().to_string();
    let json = fs::read(&path).with_context(name)?;
    serde_json::from_slice(&json).with_context(name)
}
