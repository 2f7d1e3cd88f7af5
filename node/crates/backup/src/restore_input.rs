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
use kuorum_snapshot::{RestoreError, RestoreSource, RestoreSummary, RestoreTarget};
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
    /// True if the cluster is new. Its id then depends on the snapshot.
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
    /// Returns the initial state of a new cluster, whose members come from the flags.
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

/// Returns true if the source of a restore is a backup-target plugin: a URL, `builtin:NAME`, or a WebAssembly file.
pub fn is_plugin(source: &Path) -> bool {
    let is_url = matches!(Place::parse(source), Ok(Place::Url(_)));
    let is_builtin = source.as_os_str().as_encoded_bytes().starts_with(b"builtin:");
    is_url || is_builtin || is_component_file(source)
}

/// Returns true if `path` is a readable file that begins like a WebAssembly component.
fn is_component_file(path: &Path) -> bool {
    if !path.is_file() {
        return false;
    }
    let Ok(mut file) = File::open(path) else { return false };

    let mut magic = [0; COMPONENT_MAGIC.len()];
    file.read_exact(&mut magic).is_ok() && magic == *COMPONENT_MAGIC
}

/// Returns the restore point and the cluster that the restore flags ask for.
pub fn request_of(from: &RestoreConfig, flag_style: FlagStyle) -> RestoreRequest {
    RestoreRequest { point: from.moment.into(), cluster: from.cluster, flag_style }
}

/// Reads the age identity file that the restore flags name. Without that flag, the result has no keys.
pub fn keys_of(from: &RestoreConfig, flag_style: FlagStyle) -> Result<DecryptionKeys> {
    let keys = DecryptionKeys::read(from.identity.as_deref())?;
    Ok(keys.named_by(flag_style.flag("identity")))
}

/// Applies the restore flags to an opened source: whether to leave out the policies, and how many revisions to add.
pub fn input_of(from: &RestoreConfig, incoming: RestoreSource) -> RestoreInput<'_> {
    let incoming = if from.without_policy { incoming.without_policy() } else { incoming };
    RestoreInput { incoming, name: &from.file, bump_revision: from.bump_revision }
}

/// Opens what `from` names: a snapshot file, a directory of backups, or a stopped etcd's data directory. Refuses a
/// plugin. `initial_members` are those of the new cluster, if one is to be made.
pub fn open_snapshot<'a>(
    from: &'a RestoreConfig,
    initial_members: Option<&InitialMembers>,
    flag_style: FlagStyle,
) -> Result<RestoreInput<'a>> {
    let name = from.file.display().to_string();
    if is_plugin(&from.file) {
        let verify = Command::BackupVerify { source: &name, cluster: None };
        bail!("{name} is a plugin for a backup target, not a snapshot file: to check its backups, run `{verify}`");
    }
    takeover_layout::check_source(&from.file)?;

    let request = request_of(from, flag_style);
    let keys = keys_of(from, flag_style)?;
    let opened = if is_backups(&from.file) {
        BackupReader::new(BackupPlace::Directory(&from.file), keys).restore(request, initial_members)
    } else if request.point != RestorePoint::Newest {
        // With a mistyped path, the flags are not the mistake.
        from.file.metadata().map_err(RestoreError::Open).with_context(|| name.clone())?;

        let revision_flag = flag_style.flag("revision");
        let time_flag = flag_style.flag("time");
        bail!(
            "{name}: a point in time can be chosen only from a directory of backups: remove {revision_flag} or \
             {time_flag}"
        );
    } else if from.skip_hash_check {
        RestoreSource::open(&from.file, true, &keys)
    } else {
        RestoreSource::open_for_restore(&from.file, &keys)
    };

    let incoming = match opened {
        // This advice does not fit the database in a data directory of etcd.
        Err(error @ RestoreError::File(_)) if error.is_corruption() && from.file.is_file() => {
            bail!("{name}: {error}; copy the snapshot again from its source, or use another snapshot")
        }
        other => other.context(name)?,
    };
    Ok(input_of(from, incoming))
}

/// Returns true if the source of a restore is a directory of backups, and not a file or the data directory of an etcd.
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

/// Returns the options for a store whose key index is in `member_dir`.
fn mvcc_options(config: &Config, member_dir: &Path) -> MvccOptions {
    MvccOptions::new(member_dir.join("index"), config.compaction.batch_revisions_max)
}

/// Builds a store from `source` in `member_dir`, under the store's temporary name. The store gets the identity, the
/// members and the applied index of `initial`.
pub fn make_store(
    config: &Config,
    source: RestoreInput<'_>,
    initial: &InitialRaftState,
    member_dir: &Path,
) -> Result<RestoreSummary> {
    let InitialRaftState { identity, is_new_cluster, applied, ref members, .. } = *initial;
    let target = RestoreTarget { identity, is_new_cluster, members, applied, ttl_seconds_min: ttl_seconds_min(config) };

    // The members of an existing cluster must be able to return to older builds, which can't read value files.
    let has_value_files = is_new_cluster && level_max(config).require(Feature::ValueFiles).is_ok();
    let options = MvccOptions { has_value_files, ..mvcc_options(config, member_dir) };

    let temporary = member_dir.join(STORE_TEMPORARY);
    let restored = source.incoming.restore(&target, source.bump_revision, member_dir, &temporary, options);
    restored.with_context(|| source.name.display().to_string())
}
