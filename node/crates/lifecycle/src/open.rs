//! Opens the WAL and the store of a data directory, and checks that they belong together and to this member.
//!
//! The WAL is created before the store. Both record the member and cluster ids.
//!
//! An initial member's WAL begins with the *bootstrap entries*: one per member, which adds it, as in etcd. A joining
//! member's WAL is empty, and receives those entries, or a Raft snapshot, from the others.
//! Both may also be made from a snapshot (see `restore`), and the WAL then begins after the store's applied index. Or
//! they are made from etcd's data (see `takeover`).
//!
//! A WAL without a store means an interrupted first start, or a lost store; the store is replayed if the WAL reaches
//! back to the first entry. A store without its WAL is refused, since acknowledged writes may be missing.

mod fit;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use anyhow::{Context as _, Result, bail};
use kuorum_base::files::is_leftover_of_deletion;
use kuorum_base::warn;
use kuorum_config::Config;
use kuorum_member::flags::{identity_from_flags, log_options, members_from_flags, url_texts};
use kuorum_member::history::{DirectoryId, History};
use kuorum_member::member_state::DataSummary;
use kuorum_raft::snapshot_transfer;
use kuorum_state::cluster::{
    self, BOOTSTRAP_TERM, ClusterId, Feature, Fence, Level, Member, MemberId, MemberIdentity, Members,
    bootstrap_entries,
};
use kuorum_state::command::Command;
use kuorum_store::mvcc::filter::CompactionFloor;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{self, LastApplied, MvccLimits, MvccOptions, Store, StoreWriter};
use kuorum_store::storage::Storage;
use kuorum_wal::{Disk, FileDisk, HardState, Index, Log, Metadata, Recovered, SnapshotMark};

use self::fit::StoreFit;
use crate::dir::current::{self, StoreInUse};
use crate::dir::{self, DirLock, Marker, MemberDir, fence, known_peers};
use crate::error::CorruptionError;
use crate::peers::members::is_known_here;
use crate::recovery;

/// The content of `lock` after a restore by a build from before feature levels. Each start empties the file.
const NEVER_STARTED_LOCK: &[u8] = b"restored\n";

/// An open data directory.
pub struct DataDir {
    pub dir: MemberDir,
    pub identity: MemberIdentity,
    /// A random id of this data directory; 0 if its WAL has none.
    pub id: u64,
    pub log: Log,
    pub recovered: Recovered,
    pub store: Store,
    /// The name of the store's directory.
    pub store_name: String,
    pub writer: StoreWriter,
    pub applied: LastApplied,
    pub members: Members,
    pub fence: Fence,
    /// The feature level at which this member meant to begin its cluster. 0 if it is not an initial member.
    pub founder_level: Level,
    /// Released when the process ends.
    pub lock: DirLock,
}

impl DataDir {
    /// Opens the WAL and the store of a directory that has at least one of them, and checks that they belong together.
    /// Completes an interrupted first start or snapshot install. `lock` is the directory's lock.
    pub(crate) fn open(config: &Config, limits: MvccLimits, fence: Fence, lock: DirLock) -> Result<Self> {
        let dir = MemberDir::of(config);
        let StoreInUse { store: store_name, mark } = current::read(&dir)?;
        let store_dir = dir.path().join(&store_name);
        let checkpoint_path = dir.path().join(snapshot_transfer::checkpoint_name(&store_name));
        let checkpoint = CheckpointReader::start(checkpoint_path)?;

        let has_store = dir.has_store(&store_name)?;
        let (mut log, mut recovered) = open_wal(config, &dir, None)?;
        if !has_store {
            begin_if_initial_member(config, &dir, &mut log, &mut recovered)?;
        }
        let (initial_members, bootstrapped_at) = initial_members(config, &recovered);
        let Metadata { node_id, cluster_id, data_dir: id } = recovered.metadata;
        let identity = MemberIdentity { cluster_id: ClusterId(cluster_id), member_id: MemberId(node_id) };

        // After a crash during an install, the store comes from a Raft snapshot that the WAL has not recorded.
        let received = mark.filter(|mark| mark.index > recovered.snapshot.index);
        let fit = StoreFit { dir: &dir, store: &store_name, wal: &recovered, received: received.as_ref() };
        fit.check_before_deletion()?;

        let (store, mut writer, mut applied) = open_store(config, limits, &store_dir, checkpoint)?;
        let members = match store.sys_get(cluster::IDENTITY_KEY)? {
            Some(record) => {
                let members = recovery::members(&store)?;
                fit.check_identity(&record, &members)?;
                fit.check_position(applied, &members)?;
                members
            }
            // A store without an identity is new.
            None => {
                applied = bootstrapped_at;
                fit.check_position(applied, &Members::new(Vec::new()))?;
                recovery::bootstrap_store(&store, &mut writer, identity, initial_members, applied)?
            }
        };

        if let Some(mark) = received {
            // The WAL is opened again to record the snapshot. Dropping it releases the lock of its directory.
            drop(log);
            (log, recovered) = open_wal(config, &dir, Some(&mark))?;
        }

        // A restore makes value files before the cluster has a level.
        let level_of_files = if store.has_value_files() { Feature::ValueFiles.level() } else { Level(0) };
        fence::cover_store(config, &fence, members.level().max(level_of_files))?;
        let founder_level = dir.founder_level(config)?;

        Ok(Self {
            dir,
            identity,
            id,
            log,
            recovered,
            store,
            store_name,
            writer,
            applied,
            members,
            fence,
            founder_level,
            lock,
        })
    }

    /// Returns the history of this data, which distinguishes it from the data of another bootstrap or restore.
    pub fn history(&self) -> History {
        let mut history = known_peers::history(&self.dir, self.identity.cluster_id, self.id, &self.members);
        let own = DirectoryId { member: self.identity.member_id, random: self.id };
        if self.id != 0 && !history.directories.contains(&own) && self.has_logged_publication() {
            history.remember(own);
        }
        history
    }

    /// Returns whether a committed entry in the WAL publishes this directory's id. After a crash, the store may not
    /// have the id yet.
    fn has_logged_publication(&self) -> bool {
        let mut encoded_id = Vec::new();
        prost::encoding::encode_varint(self.id, &mut encoded_id);

        for entry in &self.recovered.entries {
            if entry.index > self.recovered.hard_state.commit {
                break;
            }
            // Only an entry that contains the id's bytes is worth decoding.
            if !entry.data.windows(encoded_id.len()).any(|bytes| bytes == encoded_id) {
                continue;
            }
            if let Ok((_, Command::MemberAttributes(request))) = Command::decode(entry.kind, entry.data.clone())
                && request.member_attributes.is_some_and(|attributes| attributes.data_dir == self.id)
            {
                return true;
            }
        }
        false
    }

    /// Returns whether the member list has this member, but at none of the peer URLs that the flags advertise.
    pub(crate) fn has_moved(&self, config: &Config) -> bool {
        let Some(own) = self.members.get(self.identity.member_id) else { return false };
        let advertised = url_texts(&config.cluster.advertise_peer_urls);
        !own.peer_urls.iter().any(|url| advertised.contains(url))
    }

    /// Returns the highest revision that the store can reach by applying the WAL. Each entry adds at most one.
    pub(crate) fn revision_max(&self) -> Revision {
        let unapplied = self.recovered.entries.iter().filter(|entry| entry.index > self.applied.index).count();
        Revision(self.store.revision().0.saturating_add_unsigned(unapplied as u64))
    }

    /// Returns what this member reports about its data, so that members can be compared.
    pub fn summary(&self) -> DataSummary {
        let (last_term, last_index) = dir::end_of(&self.recovered);
        DataSummary {
            member: self.identity.member_id,
            history: self.history(),
            members: self.members.list(),
            last_term: last_term.get(),
            last_index: last_index.get(),
            revision: self.store.revision().0,
        }
    }
}

/// Refuses a restored directory that was copied over a used one. Its store would be a mix of both.
pub(crate) fn check_is_not_overlaid(member_dir: &MemberDir) -> Result<()> {
    let lock = member_dir.path().join(dir::LOCK);
    let is_marked_in_lock = lock.is_file() && fs::read(&lock).is_ok_and(|content| content == NEVER_STARTED_LOCK);
    let is_never_started = is_marked_in_lock || member_dir.has(Marker::NeverStarted);
    if !is_never_started {
        return Ok(());
    }

    // A restored directory that was never started has no file that only a running member makes.
    let made_by_restore = [current::FIRST, Marker::NeverStarted.name(), Marker::InitialMember.name()];
    for name in dir::names(member_dir.path())? {
        let is_other_store_file = current::is_known(&name) && !made_by_restore.contains(&name.as_str());
        if name == dir::BACKUP || is_other_store_file {
            bail!(
                "{}: left from the data that a restored directory was copied over, so old and restored files are \
                 mixed: move {} away, and put the restored directory in its place",
                member_dir.path().join(name).display(),
                member_dir.path().display()
            );
        }
    }
    Ok(())
}

/// Returns the members and the applied index with which an empty store begins.
///
/// If the WAL begins with the committed bootstrap entries of the flags' members, those entries count as applied.
/// Otherwise no member is known until the WAL is applied.
fn initial_members(config: &Config, recovered: &Recovered) -> (Vec<Member>, LastApplied) {
    let members = members_from_flags(config);
    let last_bootstrap_index = Index::new(members.len() as u64);

    let is_committed = recovered.hard_state.commit >= last_bootstrap_index;
    if is_committed && recovered.entries.starts_with(&bootstrap_entries(&members)) {
        return (members, LastApplied { index: last_bootstrap_index, term: BOOTSTRAP_TERM });
    }
    (Vec::new(), LastApplied::default())
}

/// Refuses another member's directory, since two processes would then share one id.
pub fn check_own_urls(config: &Config, identity: MemberIdentity, members: &Members) -> Result<()> {
    let advertised = url_texts(&config.cluster.advertise_peer_urls);

    // During WAL replay the store may not list this member yet, but still the one that it replaced.
    let Some(own) = members.get(identity.member_id) else { return Ok(()) };
    let mut others = members.list().into_iter().filter(|member| member.id != identity.member_id);
    let at_own_url = others.find(|member| member.peer_urls.iter().any(|url| advertised.contains(url)));
    let Some(other) = at_own_url else { return Ok(()) };

    // This member's URLs may have been updated while it was down.
    if is_known_here(config, identity.member_id) {
        return Ok(());
    }

    // Members that have swapped addresses keep their names.
    if own.name != config.member.name {
        bail!(
            "{}: the data directory is that of another member, {}, but the peer URL {} belongs to member {}: start \
             this member with its own --data-dir, or with the peer URLs of the directory's member",
            config.member.data_dir.display(),
            identity.member_id,
            advertised.join(","),
            other.id
        );
    }
    warn!(
        "the cluster knows another member at the peer URLs of this one; correct them with `etcdctl member update`. \
         Where members have swapped URLs, give one of them an unused URL first",
        "initial-advertise-peer-urls" = advertised.join(","),
        "local-member-id" = identity.member_id.to_string(),
        "remote-peer-id" = other.id.to_string()
    );
    Ok(())
}

/// Opens the WAL, and truncates a torn write at its end. `mark` is a received Raft snapshot that the WAL must record. A
/// missing WAL is a [`CorruptionError`].
fn open_wal(config: &Config, member_dir: &MemberDir, mark: Option<&SnapshotMark>) -> Result<(Log, Recovered)> {
    let wal_dir = member_dir.wal_dir();
    if !member_dir.has_wal()? {
        return Err(missing_wal_error(wal_dir).into());
    }

    let context = || wal_dir.display().to_string();
    let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(wal_dir).with_context(context)?);
    let (log, recovered) = recovery::open_wal(&disk, log_options(config), mark).with_context(context)?;
    check_no_restored_wal(config, recovered.metadata)?;

    if let Some(torn) = &recovered.torn_tail {
        warn!(
            "truncated a torn write at the end of the WAL",
            segment = torn.file,
            offset = torn.offset,
            bytes = torn.bytes,
            damage = torn.damage
        );
    }
    for name in &recovered.foreign {
        if !dir::is_known_beside_wal(name) && !is_leftover_of_deletion(name) {
            warn!("found a file that is not a WAL segment; it is left alone", path = wal_dir.join(name));
        }
    }
    Ok((log, recovered))
}

/// Returns the error for a store without a WAL. It says what is lost, if the files left in `wal_dir` show that.
fn missing_wal_error(wal_dir: &Path) -> CorruptionError {
    let mut detail = "Put the WAL back if you have it (see --wal-dir)".to_owned();
    if let Ok(disk) = FileDisk::open_to_read(wal_dir)
        && let Err(error) = Log::read(&disk)
        && error.is_corruption()
    {
        detail = error.to_string();
    }
    CorruptionError(format!("{}: no WAL, but a store: acknowledged writes may be missing. {detail}", wal_dir.display()))
}

/// Writes the bootstrap entries into the empty WAL of an initial member. Leaves any other WAL unchanged.
fn begin_if_initial_member(config: &Config, dir: &MemberDir, log: &mut Log, recovered: &mut Recovered) -> Result<()> {
    let is_wal_empty = recovered.entries.is_empty() && recovered.hard_state == HardState::default();
    // A late member of a restored cluster has an initial member's id, but another cluster id.
    let from_flags = identity_from_flags(config);
    let has_ids_of_flags = recovered.metadata.node_id == from_flags.member_id.0
        && recovered.metadata.cluster_id == from_flags.cluster_id.0;
    if !is_wal_empty || !has_ids_of_flags || config.cluster.joins_existing {
        return Ok(());
    }

    dir.record_initial_member(config)?;
    let bootstrapped = recovery::bootstrap_wal(log, &members_from_flags(config));
    let (entries, hard_state) = bootstrapped.with_context(|| dir.wal_dir().display().to_string())?;
    recovered.entries = entries;
    recovered.hard_state = hard_state;
    Ok(())
}

/// Refuses the WAL in --wal-dir if `member` was restored without that flag. Its replay would overwrite the restored
/// store. `used` is the metadata of the WAL in --wal-dir.
fn check_no_restored_wal(config: &Config, used: Metadata) -> Result<()> {
    let Some(wal_dir) = &config.member.wal_dir else { return Ok(()) };

    // Usually there is no WAL in the default place.
    let default_dir = MemberDir::within(&config.member.data_dir).wal_dir().to_owned();
    let Ok(disk) = FileDisk::open_to_read(&default_dir) else { return Ok(()) };
    let Ok(default_wal) = Log::read(&disk) else { return Ok(()) };

    let is_freshly_restored = default_wal.entries.is_empty() && default_wal.snapshot.index > Index::new(0);
    if is_freshly_restored && default_wal.metadata != used {
        bail!(
            "{}: a restore has made this WAL, and --wal-dir {} has an older one: replace the files in --wal-dir with \
             the restored ones, or restore again with --wal-dir",
            default_dir.display(),
            wal_dir.display()
        );
    }
    Ok(())
}

/// Reads the index checkpoint in parallel with opening the WAL and the engine.
struct CheckpointReader {
    path: PathBuf,
    thread: thread::JoinHandle<Option<mvcc::LoadedCheckpoint>>,
}

impl CheckpointReader {
    /// Starts the thread that reads the index checkpoint at `path`.
    fn start(path: PathBuf) -> Result<Self> {
        let read_path = path.clone();
        let builder = thread::Builder::new().name("index-read".into());
        let spawned = builder.spawn(move || mvcc::LoadedCheckpoint::read(&read_path));
        Ok(Self { path, thread: spawned.context("starting a thread")? })
    }
}

/// Opens the store named `store` in `member_dir`, which a member has until it receives a Raft snapshot.
pub fn open_first_store(
    config: &Config,
    limits: MvccLimits,
    member_dir: &Path,
) -> Result<(Store, StoreWriter, LastApplied)> {
    let checkpoint = CheckpointReader::start(member_dir.join(snapshot_transfer::checkpoint_name(current::FIRST)))?;
    open_store(config, limits, &member_dir.join(current::FIRST), checkpoint)
}

/// Opens the store in `store_dir`, with the index that `checkpoint` has read. Returns the store, its writer, and the
/// last entry that it has applied.
fn open_store(
    config: &Config,
    limits: MvccLimits,
    store_dir: &Path,
    checkpoint: CheckpointReader,
) -> Result<(Store, StoreWriter, LastApplied)> {
    let floor = CompactionFloor::new();
    let storage = Storage::open(store_dir, floor.filters())?;
    let options = MvccOptions { limits, ..MvccOptions::new(checkpoint.path, config.compaction.batch_revisions_max) };

    let loaded_index = checkpoint.thread.join().expect("reading an index checkpoint never panics");
    mvcc::open_with(storage, floor, options, loaded_index).with_context(|| store_dir.display().to_string())
}

#[cfg(test)]
mod tests {
    use kuorum_member::testing::config;

    use super::*;

    #[test]
    fn a_member_whose_address_another_had_starts_and_the_directory_of_another_does_not() {
        let config = config(&[]);
        let member = |id, url: &str| Member::unstarted(MemberId(id), vec![url.to_owned()], false);
        let starts = |name: &str| {
            let own = Member { name: name.to_owned(), ..member(1, "http://10.0.0.1:2380") };
            let members = Members::new(vec![own, member(2, "http://localhost:2380")]);
            let identity = MemberIdentity { cluster_id: ClusterId(7), member_id: MemberId(1) };
            check_own_urls(&config, identity, &members).is_ok()
        };
        assert!(starts("default") && !starts("b"));
    }
}
