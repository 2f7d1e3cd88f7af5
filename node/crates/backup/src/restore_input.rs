//! Opens the source that a restore names, and builds a store from it.
//!
//! The crate `lifecycle` makes a data directory of that store. `kuorum keys` and the verifying commands only read it.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use kuorum_base::command::Command;
use kuorum_config::place::Place;
use kuorum_config::{Config, RestoreConfig};
use kuorum_member::flags::{identity_from_flags, level_max, members_from_flags, ttl_seconds_min};
use kuorum_member::layout::STORE_TEMPORARY;
use kuorum_member::takeover_layout;
use kuorum_snapshot::encryption::DecryptionKeys;
use kuorum_snapshot::{RestoreSource, RestoreSummary, RestoreTarget};
use kuorum_state::cluster::{Feature, MemberIdentity, Members, RESTORED_TERM};
use kuorum_store::mvcc::filter::CompactionFloor;
use kuorum_store::mvcc::{self, LastApplied, MvccOptions, Store};
use kuorum_store::storage::{Storage, StorageError};
use kuorum_wal::{HardState, Index, LogEntry};

use crate::{BackupPlace, BackupReader, FlagStyle, InitialMembers, RestorePoint, RestoreRequest};

/// The value cache of a store that is only scanned, and so reads hardly any value twice.
const SCAN_CACHE_BYTES: u64 = 4 << 20;
/// The first bytes of a component.
const COMPONENT_MAGIC: &[u8; 4] = b"\0asm";

/// The source of a new store's content.
pub struct RestoreInput<'a> {
    pub incoming: RestoreSource,
    /// The file or directory, for errors.
    pub name: &'a Path,
    pub bump_revision: u64,
}

/// The initial Raft state and membership of a restored member.
pub struct InitialRaftState {
    pub identity: MemberIdentity,
    /// Whether the cluster is new. Its id then depends on the snapshot.
    pub is_new_cluster: bool,
    pub members: Members,
    /// The store's applied index and term.
    pub applied: LastApplied,
    /// The entry that precedes the first one in the WAL.
    pub before: LastApplied,
    pub entries: Vec<LogEntry>,
    pub hard_state: HardState,
}

impl InitialRaftState {
    /// The initial state of a new cluster, whose members come from the flags.
    pub fn of_new_cluster(config: &Config) -> Self {
        let members = Members::new(members_from_flags(config));
        // One entry for each member, as in the Raft log of a new etcd cluster.
        let applied = LastApplied { index: Index::new(members.list().len() as u64), term: RESTORED_TERM };
        Self {
            identity: identity_from_flags(config),
            is_new_cluster: true,
            members,
            applied,
            before: applied,
            entries: Vec::new(),
            hard_state: HardState { term: RESTORED_TERM, vote: 0, commit: applied.index },
        }
    }
}

/// Whether the source of a restore is a backup-target plugin: a URL, `builtin:NAME`, or a file with a component.
pub fn is_plugin(source: &Path) -> bool {
    let mut magic = [0; COMPONENT_MAGIC.len()];
    matches!(Place::parse(source), Ok(Place::Url(_)))
        || source.as_os_str().as_encoded_bytes().starts_with(b"builtin:")
        || source.is_file()
            && File::open(source).and_then(|mut file| file.read_exact(&mut magic)).is_ok()
            && magic == *COMPONENT_MAGIC
}

pub fn request_of(from: &RestoreConfig, flag_style: FlagStyle) -> RestoreRequest {
    RestoreRequest { point: from.moment.into(), cluster: from.cluster, flag_style }
}

pub fn keys_of(from: &RestoreConfig, flag_style: FlagStyle) -> Result<DecryptionKeys> {
    let keys = DecryptionKeys::read(from.identity.as_deref())?;
    Ok(keys.named_by(flag_style.flag("identity")))
}

pub fn input_of(from: &RestoreConfig, incoming: RestoreSource) -> RestoreInput<'_> {
    let incoming = if from.without_policy { incoming.without_policy() } else { incoming };
    RestoreInput { incoming, name: &from.file, bump_revision: from.bump_revision }
}

/// Opens what `from` names: a snapshot file, a directory of backups, or a stopped etcd's data directory.
/// `initial_members` are those of the new cluster, if one is to be made.
pub fn open_snapshot<'a>(
    from: &'a RestoreConfig,
    initial_members: Option<&InitialMembers>,
    flag_style: FlagStyle,
) -> Result<RestoreInput<'a>> {
    let source = |incoming| input_of(from, incoming);
    let context = || from.file.display().to_string();
    if is_plugin(&from.file) {
        let source = &context();
        bail!("{source} is a plugin, and no snapshot: `{}` checks its backups", Command::BackupVerify { source });
    }
    takeover_layout::check_source(&from.file)?;
    let (wanted, keys) = (request_of(from, flag_style), keys_of(from, flag_style)?);
    if is_backups(&from.file) {
        let reader = BackupReader::new(BackupPlace::Directory(&from.file), keys);
        return reader.restore(wanted, initial_members).with_context(context).map(source);
    }
    if wanted.point != RestorePoint::Newest {
        bail!("{}: a point in time can be chosen only from a directory of backups", context());
    }
    let opened = match from.skip_hash_check {
        true => RestoreSource::open(&from.file, true, &keys),
        false => RestoreSource::open_for_restore(&from.file, &keys),
    };
    opened.with_context(context).map(source)
}

/// Whether the source of a restore is a directory of backups, and not the data directory of an etcd.
pub fn is_backups(source: &Path) -> bool {
    source.is_dir() && !source.join("member").exists()
}

/// Restores a store without a WAL into `dir`, to verify its source.
pub fn store_alone(config: &Config, source: RestoreInput<'_>, dir: &Path) -> Result<RestoreSummary> {
    make_store(config, source, &InitialRaftState::of_new_cluster(config), dir)
}

/// Opens the store that [`store_alone`] has left in `dir`, for scans.
pub fn open_alone(config: &Config, dir: &Path) -> Result<Store, StorageError> {
    let floor = CompactionFloor::new();
    let storage = Storage::open(&dir.join(STORE_TEMPORARY), floor.filters())?;
    let options = MvccOptions { value_cache_bytes: SCAN_CACHE_BYTES, ..mvcc_options(config, dir) };
    Ok(mvcc::open(storage, floor, options)?.0)
}

fn mvcc_options(config: &Config, member_dir: &Path) -> MvccOptions {
    MvccOptions::new(member_dir.join("index"), config.compaction.batch_revisions_max)
}

/// Builds a store under its temporary name.
pub fn make_store(
    config: &Config,
    source: RestoreInput<'_>,
    initial: &InitialRaftState,
    member_dir: &Path,
) -> Result<RestoreSummary> {
    let InitialRaftState { identity, is_new_cluster, applied, ref members, .. } = *initial;
    let target = RestoreTarget { identity, is_new_cluster, members, applied, ttl_seconds_min: ttl_seconds_min(config) };
    let temporary = member_dir.join(STORE_TEMPORARY);
    // The members of a cluster that goes on must be able to return to older builds.
    let has_value_files = is_new_cluster && level_max(config).require(Feature::ValueFiles).is_ok();
    let options = MvccOptions { has_value_files, ..mvcc_options(config, member_dir) };
    let restored = source.incoming.restore(&target, source.bump_revision, member_dir, &temporary, options);
    restored.with_context(|| source.name.display().to_string())
}
