//! Opens the data directory: checks its owner and its consistency, and creates what is missing.
//!
//! ```text
//! <data-dir>/member/lock    held while a process serves this directory; also the fence (see `fence`)
//! <data-dir>/member/wal/    the WAL, in etcd's format (or --wal-dir)
//! <data-dir>/member/store/  the state machine, or one that `current` names (see `current`)
//! ```
//!
//! The WAL is created before the store. Both record the member and cluster ids.
//! A founding member's WAL begins with one entry per member that adds it, as in etcd. A joining member's WAL is empty, and
//! receives those entries, or a Raft snapshot, from the others.
//! Both may also be made from a snapshot (see `restore`), and the WAL then begins after the store's applied index. Or they are
//! made from etcd's data (see `takeover`).
//! A WAL without a store means an interrupted first start, or a lost store; the store is replayed if the WAL reaches back to
//! the first entry. A store without its WAL is refused, since acknowledged writes may be missing.

use std::fmt;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use kuorum_base::clock::Stopwatch;
use kuorum_base::files::ballast;
use kuorum_base::warn;
use kuorum_config::{Config, Url};
use kuorum_raft::snapshot_transfer;
use kuorum_state::cluster::{
    self, BOOTSTRAP_TERM, ClusterId, Fence, Level, Member, MemberId, MemberIdentity, Members, bootstrap_entries,
};
use kuorum_store::mvcc::filter::CompactionFloor;
use kuorum_store::mvcc::{self, LastApplied, MvccLimits, MvccOptions, Store, StoreWriter};
use kuorum_store::storage::{self, Storage};
use kuorum_wal::{
    Disk, EntryKind, FileDisk, HardState, Index, Log, LogEntry, LogOptions, Metadata, Recovered, SnapshotMark,
};

use super::current::{self, FOUNDER, NEVER_STARTED, StoreInUse};
use super::takeover::move_in;
use super::{
    auto_join, backups, corruption, discovery, fence, founding, initial_policies, join, known_peers, monitoring,
    rebuild, recovery, restore, second_cluster, takeover, url_texts,
};

const SELF_SIGNED_DIR: &str = "fixtures";
/// How long a start waits for the previous process to release its files, which happens after it releases its ports.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_POLL: Duration = Duration::from_millis(20);
/// The names in `<data-dir>/member`.
const MEMBER_ENTRIES: [&str; 8] =
    ["lock", fence::TEMPORARY, "wal", STORE_TEMPORARY, "index.tmp", PLUGINS, backups::DIR, initial_policies::MARKER];
/// The directory of compiled plugins.
pub(super) const PLUGINS: &str = "plugins";

/// The content of `lock` after a restore by a build from before feature levels. Each start empties the file.
const NEVER_STARTED_LOCK: &[u8] = b"restored\n";
/// The name of a store until it is complete. A leftover one is discarded.
pub(super) const STORE_TEMPORARY: &str = "store.new";

pub(super) struct DataDir {
    pub(super) path: PathBuf,
    pub(super) identity: MemberIdentity,
    /// A random id of this data directory; 0 if its WAL has none.
    pub(super) id: u64,
    pub(super) log: Log,
    pub(super) recovered: Recovered,
    pub(super) store: Store,
    /// The name of the store's directory.
    pub(super) store_name: String,
    pub(super) writer: StoreWriter,
    pub(super) applied: LastApplied,
    pub(super) members: Members,
    pub(super) fence: Fence,
    /// The level at which this member meant to found its cluster. 0 if it is no founder.
    pub(super) founder_level: Level,
    /// Released when the process ends.
    pub(super) lock: File,
}

/// The error for the data directory of a removed member.
#[derive(Debug)]
pub(super) struct RemovedError(pub(super) PathBuf, pub(super) MemberIdentity);

impl fmt::Display for RemovedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Start scripts match on etcd's wording.
        write!(
            f,
            "{}: the member has been permanently removed from the cluster: the data directory of member {} is of no more use; \
             to run the member again, add it anew (member add) and start it with an empty directory",
            self.0.display(),
            self.1.member_id
        )
    }
}

/// Whether the directory contains a WAL of Kuorum or etcd.
pub(super) fn has_wal(wal_dir: &Path) -> Result<bool> {
    Ok(wal_dir.exists() && Log::exists(&FileDisk::open_to_read(wal_dir)?)?)
}

/// Removes the WAL's files from the directory, and nothing else.
pub(super) fn remove_wal(wal_dir: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(wal_dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "wal") || path.ends_with(kuorum_wal::TMP_NAME) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

impl DataDir {
    /// Opens or creates the directory. A failed first start leaves nothing behind.
    pub(super) fn open(config: &Config, limits: MvccLimits) -> Result<Self> {
        let path = &config.member.data_dir;
        let member_dir = path.join("member");
        let [is_created, is_wal_created] = [path, &config.member.wal_dir()].map(|dir| !dir.exists());
        make_dir(path)?;
        make_dir(&member_dir)?;
        check_is_not_overlaid(&member_dir)?;
        let lock = lock(&member_dir.join("lock"), LOCK_TIMEOUT)?;
        // Keeps the lock during the cleanup below.
        let held = lock.try_clone().with_context(|| member_dir.display().to_string())?;
        let is_first_start = fs::read_dir(&member_dir)?.count() == 1;
        let opened = Self::open_locked(config, limits, lock);
        if is_first_start && opened.is_err() {
            // Best effort: the next start copes with leftovers.
            let wal_dir = config.member.wal_dir();
            // Opening fails if another member has started to use the directory meanwhile.
            if is_wal_created && wal_dir.exists() && FileDisk::open(&wal_dir).is_ok() {
                fs::remove_dir_all(wal_dir).ok();
            }
            fs::remove_dir_all(&member_dir).ok();
            if is_created {
                fs::remove_dir(path).ok();
            }
        }
        drop(held);
        opened
    }

    fn open_locked(config: &Config, limits: MvccLimits, lock: File) -> Result<Self> {
        let path = config.member.data_dir.clone();
        let member_dir = path.join("member");
        second_cluster::check_marker(config)?;
        let fence = fence::open(config)?;
        let config = &discovery::with_members(config, &member_dir)?;
        restore::at_first_start(config, &member_dir)?;
        warn_of_unknown_files(&path, &|name| ["member", SELF_SIGNED_DIR].contains(&name))?;
        warn_of_unknown_files(&member_dir, &is_known)?;

        let StoreInUse { store: store_name, mark } = current::read(&member_dir)?;
        let store_dir = member_dir.join(&store_name);
        let store_exists = storage::has_entries(&store_dir).with_context(|| store_dir.display().to_string())?;
        let checkpoint = CheckpointReader::start(member_dir.join(snapshot_transfer::checkpoint_name(&store_name)))?;
        let (mut log, mut recovered) = open_wal(config, store_exists, mark.as_ref())?;
        let (founders, founded_at) = founders(config, &recovered);
        let wal_identity = MemberIdentity {
            cluster_id: ClusterId(recovered.metadata.cluster_id),
            member_id: MemberId(recovered.metadata.node_id),
        };
        let (store, mut writer, mut applied) = open_store(config, limits, &store_dir, checkpoint)?;
        let members = match store.sys_get(cluster::IDENTITY_KEY)? {
            Some(record) => {
                check_identity(&record, wal_identity, &store_dir)?;
                recovery::members(&store)?
            }
            None => {
                applied = founded_at;
                recovery::bootstrap_store((&store, &mut writer), wal_identity, founders, applied)?
            }
        };
        fence::cover_store(config, &fence, members.level())?;
        if members.was_removed(wal_identity.member_id) {
            bail!(RemovedError(path, wal_identity));
        }
        if config.cluster.force_new {
            known_peers::record_forced_out(&member_dir, &members, wal_identity.member_id)
                .with_context(|| member_dir.display().to_string())?;
            force_new_cluster(wal_identity.member_id, &members, &mut writer, applied)?;
            store.persist()?;
            blank_conf_changes(&mut log, &mut recovered, applied)?;
        }
        check_own_urls(config, wal_identity, &members)?;
        check_wal_covers_store(&recovered, applied, &store_dir)?;
        current::remove_others(&member_dir, &store_name).with_context(|| member_dir.display().to_string())?;
        if config.cluster.force_new {
            drop_applied_entries(&mut log, &mut recovered, members.snapshot_mark(applied.index, applied.term))?;
            second_cluster::forget(&member_dir, wal_identity).with_context(|| member_dir.display().to_string())?;
        }
        let (id, founder_level) = (recovered.metadata.data_dir, founding::read(config, &member_dir)?);
        Ok(Self {
            path,
            identity: wal_identity,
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
}

/// Whether an entry of `member` belongs there.
fn is_known(name: &str) -> bool {
    MEMBER_ENTRIES.contains(&name)
        || current::is_known(name)
        || rebuild::is_known(name)
        || second_cluster::is_known(name)
        || discovery::is_known(name)
        || monitoring::is_known(name)
        || takeover::is_known(name)
        || move_in::is_known(name)
        || known_peers::is_known(name)
        || [auto_join::AGREEMENT, ballast::FILE].contains(&name)
}

/// Refuses a restored directory that was copied over a used one. Its store would be a mix of both.
fn check_is_not_overlaid(member_dir: &Path) -> Result<()> {
    let path = member_dir.join("lock");
    let is_marked = path.is_file() && fs::read(&path).is_ok_and(|content| content == NEVER_STARTED_LOCK);
    if !is_marked && !member_dir.join(NEVER_STARTED).exists() {
        return Ok(());
    }
    let is_made_at_start = |name: &str| {
        name == backups::DIR || (current::is_known(name) && ![current::FIRST, NEVER_STARTED, FOUNDER].contains(&name))
    };
    for entry in fs::read_dir(member_dir).with_context(|| member_dir.display().to_string())? {
        let entry = entry.with_context(|| member_dir.display().to_string())?;
        if entry.file_name().to_str().is_some_and(is_made_at_start) {
            bail!(
                "{}: left from the data that a restored directory was copied over: remove {}, and put the restored one in its place",
                entry.path().display(),
                member_dir.display()
            );
        }
    }
    Ok(())
}

/// Derives the member id and the cluster id from the flags, by etcd's rules.
pub(super) fn identity_from_flags(config: &Config) -> MemberIdentity {
    let id = |urls: &Vec<Url>| MemberId::at_bootstrap(&url_texts(urls), &config.cluster.token);
    let member_ids: Vec<MemberId> = config.cluster.initial.values().map(id).collect();
    MemberIdentity {
        cluster_id: ClusterId::of(&member_ids),
        member_id: id(&config.cluster.initial[&config.member.name]),
    }
}

/// The members of a new cluster with these flags. Each member publishes its name once it has started.
pub(super) fn members_from_flags(config: &Config) -> Vec<Member> {
    let member = |urls: &Vec<Url>| {
        let peer_urls = url_texts(urls);
        Member::unstarted(MemberId::at_bootstrap(&peer_urls, &config.cluster.token), peer_urls, false)
    };
    let mut members: Vec<Member> = config.cluster.initial.values().map(member).collect();
    members.sort_by_key(|member| member.id);
    members
}

/// The initial members and applied index of an empty store, if the WAL begins with this cluster's founding entries. Otherwise
/// no member is known until the WAL is applied.
fn founders(config: &Config, recovered: &Recovered) -> (Vec<Member>, LastApplied) {
    let founders = members_from_flags(config);
    let begins = |members: &[Member]| recovered.entries.starts_with(&bootstrap_entries(members));
    let index = Index::new(founders.len() as u64);
    if recovered.hard_state.commit >= index && begins(&founders) {
        return (founders, LastApplied { index, term: BOOTSTRAP_TERM });
    }
    (Vec::new(), LastApplied::default())
}

/// Makes this member the only one of its cluster (--force-new-cluster). Its whole Raft log counts as committed from now on:
/// any entry may have been committed, and no other member is left to ask.
fn force_new_cluster(
    member_id: MemberId,
    members: &Members,
    writer: &mut StoreWriter,
    applied: LastApplied,
) -> Result<()> {
    if members.get(member_id).is_none() {
        bail!(
            "--force-new-cluster: the store does not know member {member_id} as one of its cluster; give it a member's directory"
        );
    }
    if members.keep_only(member_id) {
        for (name, record) in members.to_records() {
            writer.sys_put(name, record);
        }
        writer.commit(applied)?;
        warn!(
            "forgot all other members; this one is a cluster of its own now",
            "local-member-id" = member_id.to_string()
        );
    }
    Ok(())
}

/// Blanks the unapplied membership changes in the WAL, since they would bring other members back. This is safe because no
/// other member shares this Raft log any more.
fn blank_conf_changes(log: &mut Log, recovered: &mut Recovered, applied: LastApplied) -> Result<()> {
    let changes = |entry: &LogEntry| entry.index > applied.index && entry.kind != EntryKind::Normal;
    let Some(first) = recovered.entries.iter().position(changes) else { return Ok(()) };
    for entry in recovered.entries[first..].iter_mut().filter(|entry| entry.kind != EntryKind::Normal) {
        (entry.kind, entry.data) = (EntryKind::Normal, Bytes::new());
    }
    // The commit index comes first, so that each entry replaces only the old one and a power failure loses no later entry.
    recovered.hard_state.commit = recovered.entries.last().map_or(applied.index, |entry| entry.index);
    log.append(&[], Some(&recovered.hard_state), true)?;
    let written = log.append(&recovered.entries[first..], None, true)?;
    recovered.positions.truncate(first);
    recovered.positions.extend(written.positions);
    Ok(())
}

/// Begins the Raft log after the store's applied index. The earlier entries add members that no entry removes, so a member that
/// joins must get a Raft snapshot in their place.
fn drop_applied_entries(log: &mut Log, recovered: &mut Recovered, mark: SnapshotMark) -> Result<()> {
    log.mark_snapshot(&mark)?;
    let count = recovered.entries.partition_point(|entry| entry.index <= mark.index);
    recovered.entries.drain(..count);
    // The founding entries of a first start have none.
    recovered.positions.drain(..count.min(recovered.positions.len()));
    recovered.snapshot = mark;
    Ok(())
}

/// Checks that the store's applied index lies within the WAL. A gap means lost data.
fn check_wal_covers_store(recovered: &Recovered, applied: LastApplied, store_dir: &Path) -> Result<()> {
    let first = recovered.snapshot.index;
    let last = recovered.entries.last().map_or(first, |entry| entry.index);
    if (first..=last).contains(&applied.index) {
        return Ok(());
    }
    let found = format!(
        "{}: the store is at applied index {}, and the WAL holds entries {} to {last}: one of them has lost data",
        store_dir.display(),
        applied.index,
        first + 1
    );
    Err(corruption::CorruptionError(found).into())
}

fn check_identity(record: &[u8], wal_identity: MemberIdentity, store_dir: &Path) -> Result<()> {
    let stored: MemberIdentity =
        serde_json::from_slice(record).context("the store's identity can't be read; restore it")?;
    if stored != wal_identity {
        bail!(
            "{}: the store belongs to member {} of cluster {}, the WAL to member {} of cluster {}: \
             put the directories back that belong together, or remove the data directory to start anew",
            store_dir.display(),
            stored.member_id,
            stored.cluster_id,
            wal_identity.member_id,
            wal_identity.cluster_id
        );
    }
    Ok(())
}

/// Refuses another member's directory, since two processes would then share one id.
pub(super) fn check_own_urls(config: &Config, identity: MemberIdentity, members: &Members) -> Result<()> {
    let advertised = url_texts(&config.cluster.advertise_peer_urls);
    let taken = |member: &Member| {
        member.id != identity.member_id && member.peer_urls.iter().any(|url| advertised.contains(url))
    };
    // During WAL replay the store may not list this member yet, but still the one that it replaced.
    let Some(own) = members.get(identity.member_id) else { return Ok(()) };
    let Some(other) = members.list().into_iter().find(taken) else { return Ok(()) };
    // This member's URLs may have been updated while it was down.
    if join::is_known_here(config, identity.member_id) {
        return Ok(());
    }
    // Members that have swapped addresses keep their names.
    if own.name != config.member.name {
        bail!(
            "{}: the data directory is that of another member, {}, while {} is where member {} is: start this member with its \
             own --data-dir, or with the peer URLs of the member that the directory belongs to",
            config.member.data_dir.display(),
            identity.member_id,
            advertised.join(","),
            other.id
        );
    }
    warn!(
        "the cluster knows another member at the peer URLs of this one; correct them with `etcdctl member update`. Where members have \
         swapped URLs, give one of them an unused URL first",
        "initial-advertise-peer-urls" = advertised.join(","),
        "local-member-id" = identity.member_id.to_string(),
        "remote-peer-id" = other.id.to_string()
    );
    Ok(())
}

/// Refuses to bootstrap with flags that describe no valid cluster.
pub(super) fn check_can_bootstrap(config: &Config) -> Result<()> {
    let cluster = &config.cluster;
    let resolves_alike = || join::resolve_alike(&cluster.advertise_peer_urls, &cluster.initial[&config.member.name]);
    let elsewhere = cluster.elsewhere.as_ref().filter(|_| !resolves_alike());
    elsewhere.or(cluster.unfit.as_ref()).map_or(Ok(()), |unfit| Err(anyhow!("{unfit}")))
}

/// The metadata of a new WAL, with a random id for its data directory.
pub(super) fn new_wal_metadata(MemberIdentity { cluster_id, member_id }: MemberIdentity) -> Metadata {
    Metadata { node_id: member_id.0, cluster_id: cluster_id.0, data_dir: rand::random::<u64>().max(1) }
}

fn open_wal(config: &Config, store_exists: bool, mark: Option<&SnapshotMark>) -> Result<(Log, Recovered)> {
    let wal_dir = config.member.wal_dir();
    make_dir(&wal_dir)?;
    let context = || wal_dir.display().to_string();
    let options = LogOptions { unsafe_no_fsync: !config.member.fsync, ..LogOptions::default() };
    let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(&wal_dir).with_context(context)?);
    if !Log::exists(&*disk).with_context(context)? {
        check_can_bootstrap(config)?;
        if store_exists {
            let found = format!(
                "{}: no WAL, but a store: acknowledged writes may be missing. Put the WAL back if you have it (see \
                 --wal-dir)",
                wal_dir.display()
            );
            return Err(corruption::CorruptionError(found).into());
        }
        if config.cluster.force_new && config.cluster.initial.len() > 1 {
            bail!(
                "--force-new-cluster: {} has no data to go on with: give the data directory of a member that has survived",
                config.member.data_dir.display()
            );
        }
        if config.cluster.force_new {
            warn!(
                "--force-new-cluster finds no data, and founds an empty cluster; check --data-dir",
                path = wal_dir.clone()
            );
        }
        let identity = match config.cluster.joins_existing {
            true => join::fetch_identity(config)?,
            false => {
                let identity = identity_from_flags(config);
                let others = join::check_not_bootstrapped(config, identity.member_id)?;
                join::check_same_cluster_id(others, identity.cluster_id)?;
                initial_policies::record(config, &config.member.data_dir.join("member")).with_context(context)?;
                identity
            }
        };
        drop(Log::create(Arc::clone(&disk), new_wal_metadata(identity), options).with_context(context)?);
    }
    let (mut log, mut recovered) = recovery::open_wal(&disk, options, mark).with_context(context)?;
    check_no_restored_wal(config, recovered.metadata)?;
    let is_new = recovered.entries.is_empty() && recovered.hard_state == HardState::default() && !store_exists;
    let (founder, Metadata { node_id, cluster_id, .. }) = (identity_from_flags(config), recovered.metadata);
    // A late member of a restored cluster has a founder's id, and another cluster id.
    if is_new && (node_id, cluster_id) == (founder.member_id.0, founder.cluster_id.0) && !config.cluster.joins_existing
    {
        founding::record(config, &config.member.data_dir.join("member")).with_context(context)?;
        let founders = members_from_flags(config);
        (recovered.entries, recovered.hard_state) =
            recovery::bootstrap_wal(&mut log, &founders).with_context(context)?;
    }
    if let Some(torn) = &recovered.torn_tail {
        warn!(
            "truncated a torn write at the end of the WAL",
            segment = torn.file,
            offset = torn.offset,
            bytes = torn.bytes,
            damage = torn.damage
        );
    }
    for name in
        recovered.foreign.iter().filter(|name| !name.starts_with(move_in::ETCD_FILES_DIR) && *name != ballast::FILE)
    {
        warn!("found a file that is not a WAL segment; it is left alone", path = wal_dir.join(name));
    }
    Ok((log, recovered))
}

/// Refuses the WAL in --wal-dir if `member` was restored without that flag. Its replay would overwrite the restored store.
fn check_no_restored_wal(config: &Config, used: Metadata) -> Result<()> {
    let Some(wal_dir) = &config.member.wal_dir else { return Ok(()) };
    let unused_dir = config.member.data_dir.join("member").join("wal");
    // Usually there is none.
    let unused = FileDisk::open_to_read(&unused_dir).ok().and_then(|disk| Log::read(&disk).ok());
    if unused.is_some_and(|log| log.metadata != used && log.entries.is_empty() && log.snapshot.index > Index::new(0)) {
        bail!(
            "{}: a restore has made this WAL, and --wal-dir {} has an older one: replace the files there by these, or restore with \
             --wal-dir",
            unused_dir.display(),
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
    fn start(path: PathBuf) -> Result<Self> {
        let read_path = path.clone();
        let read = move || mvcc::LoadedCheckpoint::read(&read_path);
        let thread = thread::Builder::new().name("index-read".into()).spawn(read);
        Ok(Self { path, thread: thread.context("starting a thread")? })
    }
}

/// Opens a member's first store.
pub(super) fn open_first_store(
    config: &Config,
    limits: MvccLimits,
    member_dir: &Path,
) -> Result<(Store, StoreWriter, LastApplied)> {
    let checkpoint = CheckpointReader::start(member_dir.join(snapshot_transfer::checkpoint_name(current::FIRST)))?;
    open_store(config, limits, &member_dir.join(current::FIRST), checkpoint)
}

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

pub(super) fn make_dir(path: &Path) -> Result<()> {
    // Mode 0700, as in etcd. The files hold every secret that clients store.
    let Err(error) = fs::DirBuilder::new().recursive(true).mode(0o700).create(path) else { return Ok(()) };
    if matches!(error.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory) {
        bail!("{}: a file stands where a directory is needed; move it or use another --data-dir", path.display());
    }
    bail!("{}: can't make the directory ({error}); make it writable or use another --data-dir", path.display())
}

/// Retries a lock until the timeout, since the process that holds it may be about to exit.
pub(super) fn retry_lock(timeout: Duration, lock: impl Fn() -> Result<(), TryLockError>) -> Result<(), TryLockError> {
    let waiting = Stopwatch::start();
    loop {
        let locked = lock();
        if !matches!(locked, Err(TryLockError::WouldBlock)) || waiting.elapsed() >= timeout {
            return locked;
        }
        thread::sleep(LOCK_POLL);
    }
}

/// Takes a data directory's lock. Refuses a directory whose feature level this build does not know.
pub(super) fn lock(path: &Path, timeout: Duration) -> Result<File> {
    let file = if fence::read(path)? > Level(0) { File::open(path) } else { File::create(path) };
    let file = file.map_err(|error| anyhow!("{}: not writable ({error}); use another --data-dir", path.display()))?;
    match retry_lock(timeout, || file.try_lock()) {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            bail!("{}: another process serves this data directory; stop it or use another --data-dir", path.display())
        }
        Err(TryLockError::Error(error)) => bail!("{}: can't be locked ({error})", path.display()),
    }
}

/// Logs a warning for each unknown file, and leaves it alone.
fn warn_of_unknown_files(dir: &Path, is_known: &dyn Fn(&str) -> bool) -> Result<()> {
    for entry in fs::read_dir(dir).with_context(|| dir.display().to_string())? {
        let name = entry.with_context(|| dir.display().to_string())?.file_name();
        if !name.to_str().is_some_and(is_known) {
            warn!("found a file that is not part of the data directory; it is left alone", path = dir.join(&name));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::server::tests::config;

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
