//! Creates a data directory from a snapshot.
//!
//! ```text
//! member/download      the backups of a plugin, while they are restored
//! member/restoring     a marker that exists from before the download, and holds the new WAL's data directory id
//! member/store.new     the store, which is renamed to member/store when it is complete
//! member/wal           a WAL that begins after the store's applied index
//! ```
//!
//! A leftover `restoring` means an interrupted restore, whose files are all unusable. A restored cluster is a new
//! cluster. All its members are made from the same snapshot with the same `--initial-cluster`, so their stores agree.
//! The cluster id depends on the snapshot, so the others refuse a member that was restored from another one. Backups
//! may grow meanwhile, so members that restore their newest state agree on one (see `claim`). A takeover creates its
//! member in the same way as a restore (see `takeover`).

mod automatic_bump;
mod claim;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kuorum_backup::restore_input::{
    InitialRaftState, RestoreInput, input_of, is_plugin, keys_of, make_store, open_snapshot, request_of,
};
use kuorum_backup::{BackupPlace, BackupReader, FlagStyle, InitialMembers, PlannedRestore, RestoreChoice, Target};
use kuorum_base::clock::{date, unix_ms};
use kuorum_base::{info, warn};
use kuorum_config::{Config, Options, RestoreConfig, RestoreMoment};
use kuorum_member::flags::check_can_bootstrap;
use kuorum_member::history::{Ancestry, History};
use kuorum_member::member_state::{RestoreClaim, SharedMemberState};
use kuorum_member::takeover_layout;
use kuorum_snapshot::parent::Parent;
use kuorum_snapshot::{PolicyReport, RestoreSource, RestoreSummary, SourceEnd};
use kuorum_state::cluster::{BOOTSTRAP_TERM, ClusterId, Feature, RESTORED_TERM};
use kuorum_store::mvcc::LastApplied;
use kuorum_store::storage;
use kuorum_wal::{Disk, FileDisk, Index, Log, LogEntry, LogError, LogOptions, Metadata};

pub(crate) use self::automatic_bump::AutomaticBump;
use self::automatic_bump::with_bump;
use crate::dir::{
    self, DOWNLOAD, FirstStart, Marker, MemberDir, RestoreRecord, STORE_TEMPORARY, current, fence, known_peers,
};
use crate::plan::WaitReason;
use crate::wait_log::log_cluster_mismatch;

const ENTRIES_PER_APPEND: usize = 64;
/// The name of the restore's marker while it is written.
const MARKER_TEMPORARY: &str = "restoring.tmp";

/// Starts the plugin that a restore names, and calls [`download`] with it.
pub type Download<'a> = dyn Fn(&RestoreConfig, &Path) -> Result<RestoreSource> + 'a;

/// The conditions on a restore at a member's first start.
#[derive(Clone, Copy)]
pub(crate) struct FirstRestore<'a> {
    pub(crate) options: &'a Options,
    /// The member's published state, which the other initial members read.
    pub(crate) state: &'a SharedMemberState,
    /// The cluster id that the other members use, if they are already running.
    pub(crate) running: Option<ClusterId>,
    pub(crate) bump: Option<AutomaticBump>,
    /// Returns whether the member's backup target has later writes of the restored cluster. The restore is then stale.
    pub(crate) is_stale: &'a dyn Fn(PlannedRestore) -> bool,
}

/// Why a restore at a member's first start has removed its data again.
#[derive(Clone, Debug)]
pub(crate) enum Undone {
    /// This state is behind the member's own backups.
    Stale(PlannedRestore),
    /// Another initial member has restored another state of the same backups, and was first.
    Superseded { cluster: ClusterId, ancestry: Option<Ancestry> },
}

/// The facts about a restore's source, apart from the data.
#[derive(Clone)]
struct SourceFacts {
    choice: RestoreChoice,
    /// `None` if the source's members can't be read.
    ancestry: Option<Ancestry>,
    end: Option<SourceEnd>,
}

impl SourceFacts {
    fn of(from: &RestoreConfig, source: &RestoreSource) -> Self {
        let Some(backups) = &source.backups else {
            let ancestry = source.former_member_ids().ok().map(Ancestry::of_members);
            return Self { choice: RestoreChoice::Snapshot, ancestry, end: None };
        };

        let choice = match (from.moment, from.cluster) {
            (RestoreMoment::Newest, None) => RestoreChoice::Newest { latest_ms: backups.latest_ms },
            (RestoreMoment::Newest, Some(_)) => RestoreChoice::NewestOfCluster,
            (RestoreMoment::Revision(_) | RestoreMoment::Time(_), _) => RestoreChoice::PointInTime,
        };
        Self { choice, ancestry: Some(Ancestry::of_directories(backups.directories.clone())), end: Some(backups.end) }
    }

    /// Records in the new data directory where its data comes from. `data_dir_id` is the id in its WAL.
    fn record(
        &self,
        dir: &MemberDir,
        data_dir_id: u64,
        summary: &RestoreSummary,
        claim: Option<RestoreClaim>,
    ) -> Result<()> {
        let was_newest_wanted = matches!(self.choice, RestoreChoice::Newest { .. } | RestoreChoice::NewestOfCluster);
        let record = RestoreRecord { parent: summary.parent, was_newest_wanted, claim };
        dir.record_restored_state(summary.cluster_id, record)?;

        let history = History { ancestry: self.ancestry.clone(), ..History::new(summary.cluster_id) };
        Ok(known_peers::save_history(dir, data_dir_id, &history)?)
    }
}

/// Restores a snapshot into the new data directory that `config` names. A failed restore leaves nothing behind.
pub fn into_new_dir(
    config: &Config,
    options: &Options,
    from: &RestoreConfig,
    flag_style: FlagStyle,
) -> Result<RestoreSummary> {
    check_is_new(config)?;

    let source = open_snapshot(from, Some(&InitialMembers::of(&config.cluster)), flag_style)?;
    let source = with_bump(source, config, AutomaticBump::of_command(options));
    in_new_dir(config, |data_dir_id| make_marked(config, from, source, data_dir_id))
}

/// Restores the backups of a plugin into the new data directory that `config` names. A failed restore leaves nothing
/// behind. `download` gets a place in the new directory, and calls [`download`].
pub fn download_into_new_dir(
    config: &Config,
    options: &Options,
    from: &RestoreConfig,
    download: &Download<'_>,
) -> Result<RestoreSummary> {
    check_is_new(config)?;

    in_new_dir(config, |data_dir_id| {
        let download_dir = MemberDir::of(config).path().join(DOWNLOAD);
        let source = input_of(from, download(from, &download_dir)?);
        let source = with_bump(source, config, AutomaticBump::of_command(options));
        make_marked(config, from, source, data_dir_id)
    })
}

/// Makes and pins the data directory, and runs `restore` in it. Fails if the directory was moved or mounted over
/// meanwhile, since the data is then not at the path that the operator named.
fn in_new_dir(config: &Config, restore: impl FnOnce(u64) -> Result<RestoreSummary>) -> Result<RestoreSummary> {
    check_marker_is_current(&MemberDir::of(config))?;
    let first_start = MemberDir::of(config).make_for_first_start()?;

    let dir = MemberDir::pin_data(config)?;
    let restored = in_pinned_dir(&dir, first_start, restore);
    let displaced = MemberDir::displaced(config);
    MemberDir::unpin(config)?;

    let summary = restored?;
    if let Some(displaced) = displaced {
        bail!(
            "{displaced} during the restore, so the restored data is not at that path: check the mounts, and restore \
             again"
        );
    }
    Ok(summary)
}

/// Locks the directory, clears the leftovers of an interrupted restore, and runs `restore` as an [`attempt`]. Refuses a
/// directory with other data. After a failure it removes the directories too, if they were empty before.
fn in_pinned_dir(
    dir: &MemberDir,
    first_start: Option<FirstStart>,
    restore: impl FnOnce(u64) -> Result<RestoreSummary>,
) -> Result<RestoreSummary> {
    let lock = dir.lock(Duration::ZERO)?;
    dir.discard_restored_files()?;
    dir.discard_download()?;

    // Opening a large snapshot takes minutes, and another process may have started here meanwhile.
    let leftovers = [dir::LOCK, fence::TEMPORARY, Marker::Restoring.name(), MARKER_TEMPORARY];
    if !has_only(dir.path(), &leftovers) || dir.has_wal()? {
        bail!(
            "data-dir {:?} or wal-dir {:?} has other data: name ones that are new or empty",
            dir.data_dir(),
            dir.wal_dir()
        );
    }
    // The directory may have become empty only now, without the leftovers.
    let first_start = first_start.or(dir.make_for_first_start()?);

    let restored = attempt(dir, restore);
    if restored.is_ok() {
        dir.guard_against_etcd();
        // Best effort: the marker only detects that this directory is later copied over a used one.
        if dir.write(Marker::NeverStarted, "").is_ok() {
            // A file `lock` could not be copied over a fence, which is a directory.
            dir.remove_lock_file().ok();
        }
    } else if let Some(first_start) = first_start {
        dir.discard_first_start(&first_start);
    }

    // The lock is held until the cleanup is complete.
    drop(lock);
    restored
}

/// Marks the locked directory, and runs `restore` with the id from [`mark`]. A failure leaves nothing behind, except
/// the marker of an earlier restore that was interrupted.
fn attempt(dir: &MemberDir, restore: impl FnOnce(u64) -> Result<RestoreSummary>) -> Result<RestoreSummary> {
    let was_interrupted = dir.has(Marker::Restoring);
    let restored = mark(dir).and_then(restore);

    // The cleanup is best effort: the next start finds the download and the marker.
    dir.discard_download().ok();
    if restored.is_err() {
        if was_interrupted {
            dir.discard_restored_files().ok();
        } else {
            dir.discard_unfinished_restore().ok();
        }
    }
    restored
}

/// Refuses non-empty directories, and flags that do not describe a valid cluster. Leftovers of an interrupted restore
/// are accepted.
fn check_is_new(config: &Config) -> Result<()> {
    check_can_bootstrap(config)?;

    let data_dir = &config.member.data_dir;
    let has_entries = storage::has_entries(data_dir).with_context(|| data_dir.display().to_string())?;
    if has_entries && !has_only(data_dir, &[]) {
        if is_interrupted(data_dir) {
            return Ok(());
        }
        bail!("data-dir {data_dir:?} not empty or could not be read: name one that is new or empty");
    }

    if let Some(wal_dir) = &config.member.wal_dir
        && wal_dir.exists()
    {
        bail!("wal-dir {wal_dir:?} exists: name one that is new");
    }
    Ok(())
}

/// Returns whether a data directory holds only the leftovers of an interrupted restore.
fn is_interrupted(data_dir: &Path) -> bool {
    let dir = MemberDir::within(data_dir);
    if dir.has(Marker::Restoring) {
        // etcd ignores the marker, and may have been started there since.
        return !dir.path().join(dir::SNAP).exists() && !data_dir.join(takeover_layout::LEGACY_DIR).exists();
    }
    has_only(data_dir, &["member"]) && has_only(dir.path(), &[dir::LOCK, DOWNLOAD, MARKER_TEMPORARY])
}

/// Returns whether a directory is readable, and each of its entries has one of these names.
fn has_only(dir: &Path, names: &[&str]) -> bool {
    dir.is_dir() && dir::names(dir).is_ok_and(|found| found.iter().all(|name| names.contains(&name.as_str())))
}

/// Refuses a directory that has the marker of an interrupted restore, although its member has served. A careless copy
/// may have left the marker, and a cleanup would then delete real data.
pub(crate) fn check_marker_is_current(dir: &MemberDir) -> Result<()> {
    if !dir.has(Marker::Restoring) || !dir.has_stores()? {
        return Ok(());
    }

    // Only an election raises the term above that of a restored WAL.
    let has_served = dir.read_wal().is_some_and(|log| log.hard_state.term > RESTORED_TERM);
    if has_served {
        bail!(
            "{}: this file marks an interrupted restore, but the member has run since. To keep the member's data, \
             delete this file. To restore again, move the data directory away",
            dir.marker_path(Marker::Restoring).display()
        );
    }
    Ok(())
}

/// Restores the initial data of a new cluster's member into its locked, empty directory.
///
/// Returns `None` if the member now has the data. Otherwise the data is removed again, and the result says why.
pub(crate) fn at_first_start(
    config: &Config,
    from: &RestoreConfig,
    guards: FirstRestore<'_>,
    download: &Download<'_>,
) -> Result<Option<Undone>> {
    let dir = MemberDir::of(config);
    let initial = InitialRaftState::of_new_cluster(config);
    let began_ms = unix_ms();
    let mut undone = None;
    let mut final_claim = None;

    let outcome = attempt(&dir, |data_dir_id| {
        let source = if is_plugin(&from.file) {
            let downloaded = download(from, &dir.path().join(DOWNLOAD));
            input_of(from, downloaded.with_context(|| from.file.display().to_string())?)
        } else {
            open_snapshot(from, Some(&InitialMembers::of(&config.cluster)), FlagStyle::Restore)?
        };
        let facts = SourceFacts::of(from, &source.incoming);
        let summary = begin(config, with_bump(source, config, guards.bump), &initial)?;

        let parent = Parent { bump: from.bump_revision, ..summary.parent };
        let planned =
            PlannedRestore { cluster: summary.base_cluster_id, parent, choice: facts.choice, source_end: facts.end };
        let own_claim = claim::of((config, guards.options), from, planned, &summary, began_ms);
        undone = find_objection(config, guards, (planned, &summary), own_claim, &facts)?;
        if undone.is_some() {
            // The error only makes `attempt` remove the files. No user sees it.
            bail!("the restored state is not used");
        }

        final_claim = own_claim.map(|claim| RestoreClaim { is_final: true, ..claim });
        facts.record(&dir, data_dir_id, &summary, final_claim)?;
        finish(&dir, summary, &initial, data_dir_id)
    });

    // Other members may discard their state for a final claim, so it is published only once the data is durable.
    guards.state.update(|state| state.restore_claim = final_claim.filter(|_| outcome.is_ok()));
    if undone.is_some() {
        return Ok(undone);
    }
    log_restore(from, &outcome?);
    Ok(None)
}

/// Returns the reason why a restored state must not become the member's data, or `None` if it may.
///
/// # Errors
/// If the other members run with other data, and this member may not join them.
fn find_objection(
    config: &Config,
    guards: FirstRestore<'_>,
    (planned, summary): (PlannedRestore, &RestoreSummary),
    own_claim: Option<RestoreClaim>,
    facts: &SourceFacts,
) -> Result<Option<Undone>> {
    if (guards.is_stale)(planned) {
        return Ok(Some(Undone::Stale(planned)));
    }

    if let Some(own_claim) = own_claim
        && let Some(first) = claim::agree(config, guards.state, own_claim, summary.at_ms.unwrap_or(0))?
    {
        info!(
            "the backups have changed while the members restored them; this member takes the state of the first member",
            revision = first.revision,
            "own-revision" = own_claim.revision
        );
        return Ok(Some(Undone::Superseded { cluster: first.cluster, ancestry: facts.ancestry.clone() }));
    }

    if let Some(others) = guards.running
        && others != summary.cluster_id
    {
        log_cluster_mismatch(summary.cluster_id, others);
        let names = MemberDir::of(config).names();
        bail!(WaitReason::OtherData { others, local: summary.cluster_id }.text(&names));
    }
    Ok(None)
}

/// Logs what a first start has restored, and warns of anything that may be missing.
fn log_restore(from: &RestoreConfig, summary: &RestoreSummary) {
    info!(
        "restored snapshot",
        path = from.file.display().to_string(),
        revision = summary.revision.0,
        "compact-revision" = summary.compacted.0,
        keys = summary.keys,
        hash = summary.hash,
        time = summary.at_ms.map(date::exact).unwrap_or_default(),
        "auth-enabled" = summary.is_auth_enabled,
        report = summary.report().join(" | ")
    );

    for fault in &summary.passed_over {
        warn!("the restore skipped a backup that it could not use", reason = fault.as_str());
    }
    if summary.is_partial {
        warn!(
            "the latest changes to users, leases and alarms before the restored revision may be missing from the \
             backups; check the users, leases and alarms"
        );
    }
    warn_of_plugins(&summary.policy);
}

/// Logs each plugin that a restore has switched off.
pub fn warn_of_plugins(policy: &PolicyReport) {
    for revision in &policy.revisions {
        if let (Some(reason), Some(command)) = (revision.off_reason, revision.command()) {
            warn!("a restored plugin is off", plugin = revision.name.as_str(), reason = reason, "turn-on" = command);
        }
        if revision.was_target {
            let message = "the restored backup target gets no backups while it is off, so new writes are not backed \
                           up there; turn this plugin on to resume the backups";
            warn!(message, plugin = revision.name.as_str());
        }
    }
}

/// Downloads the backups that a restore needs into `dir`, and opens them there.
pub fn download(
    target: &mut dyn Target,
    config: &Config,
    from: &RestoreConfig,
    dir: &Path,
    flag_style: FlagStyle,
) -> Result<RestoreSource> {
    let keys = keys_of(from, flag_style)?;
    dir::make_dir(dir)?;

    let reader = BackupReader::new(BackupPlace::Plugin { target, downloads: dir }, keys);
    let request = request_of(from, flag_style);
    let initial_members = InitialMembers::of(&config.cluster);
    Ok(reader.restore(request, Some(&initial_members))?)
}

/// Creates the store and the WAL of a member that has neither, from the data of an etcd member.
pub(crate) fn of_etcd(config: &Config, source: RestoreInput<'_>, initial: InitialRaftState) -> Result<RestoreSummary> {
    let dir = MemberDir::of(config);
    let data_dir_id = mark(&dir)?;
    dir.record_takeover(config)?;
    let summary = begin(config, source, &initial)?;

    if !has_had_leader(initial.applied, &initial.entries) {
        let record = RestoreRecord { parent: parent_of_etcdutl(&summary), was_newest_wanted: false, claim: None };
        dir.record_restored_state(summary.cluster_id, record)?;
    }
    finish(&dir, summary, &initial, data_dir_id)
}

/// Returns whether an etcd cluster has run on the data that ends with these entries. It has not right after
/// `etcdutl snapshot restore`.
pub(crate) fn has_had_leader(applied: LastApplied, entries: &[LogEntry]) -> bool {
    applied.term > BOOTSTRAP_TERM || entries.iter().any(|entry| entry.term > BOOTSTRAP_TERM)
}

/// Returns the state that `etcdutl snapshot restore` has restored. Its revision bump shows as a compaction at a
/// revision after the newest write.
fn parent_of_etcdutl(summary: &RestoreSummary) -> Parent {
    let RestoreSummary { revision, compacted, newest_write, .. } = *summary;
    if compacted == revision && newest_write < revision {
        return Parent { branch: None, revision: newest_write.0, bump: revision.0.abs_diff(newest_write.0) };
    }
    Parent { branch: None, revision: revision.0, bump: 0 }
}

/// Records that a restore has begun. Returns the data directory id for the new WAL.
fn mark(dir: &MemberDir) -> Result<u64> {
    assert!(!dir.has_wal()?, "a restore into {} would replace its WAL", dir.path().display());

    // An earlier attempt has cleared the directory, and its marker must stay until the new one replaces it.
    if !dir.has(Marker::Restoring) {
        // Leftovers of a store that was removed by hand would be attributed to the new one.
        dir.clear_stores()?;
    }
    dir.remove(Marker::ForcedOut)?;

    let data_dir_id = rand::random::<u64>().max(1);
    dir.write(Marker::Restoring, data_dir_id.to_string())?;
    Ok(data_dir_id)
}

/// Creates the store and the WAL of a new cluster's member, in a directory that [`mark`] has marked. Removes the marker
/// at the end.
fn make_marked(
    config: &Config,
    from: &RestoreConfig,
    source: RestoreInput<'_>,
    data_dir_id: u64,
) -> Result<RestoreSummary> {
    let dir = MemberDir::of(config);
    let initial = InitialRaftState::of_new_cluster(config);
    let facts = SourceFacts::of(from, &source.incoming);
    let restored = begin(config, source, &initial)?;
    facts.record(&dir, data_dir_id, &restored, None)?;

    // Any build may be the first to start here, so one that does not know value files must be kept out. The fence holds
    // the lock until it is dropped, at the end of this function.
    let fence = if restored.has_value_files { Some(fence::open(config)?) } else { None };
    if let Some(fence) = &fence {
        fence::cover_store(config, fence, Feature::ValueFiles.level())?;
    }

    finish(&dir, restored, &initial, data_dir_id)
}

/// Builds the store from `source` under a temporary name. [`finish`] puts it into use.
fn begin(config: &Config, source: RestoreInput<'_>, initial: &InitialRaftState) -> Result<RestoreSummary> {
    let dir = MemberDir::of(config);
    if initial.is_new_cluster {
        dir.record_initial_member(config)?;
    }
    make_store(config, source, initial, dir.path())
}

/// Completes a restore: gives the store its final name, creates the WAL, and removes the marker `restoring`.
fn finish(
    dir: &MemberDir,
    restored: RestoreSummary,
    initial: &InitialRaftState,
    data_dir_id: u64,
) -> Result<RestoreSummary> {
    if let Some(bytes) = restored.etcd_bytes {
        dir.write(Marker::FromEtcd, bytes.to_string())?;
    }

    let renamed = fs::rename(dir.path().join(STORE_TEMPORARY), dir.path().join(current::FIRST));
    renamed.with_context(|| dir.path().display().to_string())?;

    let metadata =
        Metadata { node_id: initial.identity.member_id.0, cluster_id: restored.cluster_id.0, data_dir: data_dir_id };
    make_wal(dir.wal_dir(), metadata, LogOptions::default(), initial)?;

    // Everything must be durable before the marker goes, since a start trusts a directory without it.
    dir.sync()?;
    dir.remove(Marker::Restoring)?;
    Ok(restored)
}

/// Creates a WAL with the initial state. Durable on return.
pub fn make_wal(wal_dir: &Path, metadata: Metadata, options: LogOptions, initial: &InitialRaftState) -> Result<Log> {
    let mut log = make_empty_wal(wal_dir, metadata, options)?;
    init_wal(&mut log, initial).with_context(|| wal_dir.display().to_string())?;
    Ok(log)
}

/// Creates a WAL without entries, and its directory if that is missing.
pub(crate) fn make_empty_wal(wal_dir: &Path, metadata: Metadata, options: LogOptions) -> Result<Log> {
    let context = || wal_dir.display().to_string();
    dir::make_dir(wal_dir)?;
    let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(wal_dir).with_context(context)?);
    Log::create(disk, metadata, options).with_context(context)
}

/// Writes the initial snapshot mark, entries and hard state into an empty WAL, and syncs it.
fn init_wal(log: &mut Log, initial: &InitialRaftState) -> Result<(), LogError> {
    let InitialRaftState { members, before, entries, hard_state, .. } = initial;
    if before.index > Index::new(0) {
        log.restart_at(&members.snapshot_mark(before.index, before.term), Some(hard_state))?;
    }

    for batch in entries.chunks(ENTRIES_PER_APPEND) {
        log.append(batch, None, false)?;
    }
    // Only this last append syncs.
    log.append(&[], Some(hard_state), true)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_restore_removes_no_foreign_files() {
        let dir = tempfile::tempdir().unwrap();
        let (member_dir, wal_dir) = (dir.path().join("member"), dir.path().join("disk"));
        for made in [&member_dir.join(current::FIRST), &wal_dir] {
            fs::create_dir_all(made).unwrap();
        }
        let metadata = Metadata { node_id: 1, cluster_id: 1, data_dir: 7 };
        drop(Log::create(Arc::new(FileDisk::open(&wal_dir).unwrap()), metadata, LogOptions::default()).unwrap());
        for file in ["0.tmp", "of-others.tmp"] {
            fs::write(wal_dir.join(file), "").unwrap();
        }
        let clear_after = |data_dir_id: u64| {
            let flags = [format!("--data-dir={}", dir.path().display()), format!("--wal-dir={}", wal_dir.display())];
            let dir = MemberDir::of(&kuorum_member::testing::config(&[&flags[0], &flags[1]]));
            dir.write(Marker::Restoring, format!("{data_dir_id}")).unwrap();
            dir.discard_unfinished_restore().unwrap();
        };
        let left = |dir: &Path| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name()).collect::<Vec<_>>();
        clear_after(8);
        assert_eq!(left(&wal_dir).len(), 4, "the WAL is another member's");
        clear_after(7);
        assert_eq!((left(&wal_dir), left(&member_dir).len()), (vec!["of-others.tmp".into()], 0));
        fs::remove_file(wal_dir.join("of-others.tmp")).unwrap();
        clear_after(7);
        assert!(!wal_dir.exists());
    }

    #[test]
    fn a_download_is_marked_and_a_failed_one_keeps_only_an_earlier_marker() {
        for (is_first_start, was_interrupted) in [(false, false), (false, true), (true, false), (true, true)] {
            let home = tempfile::tempdir().unwrap();
            let flags = ["--data-dir", home.path().to_str().unwrap(), "--restore-from", "builtin:backup-dir"];
            let config = kuorum_member::testing::config(&flags);
            let (dir, from) = (MemberDir::of(&config), config.restore.as_ref().unwrap());
            dir.make().unwrap();
            if was_interrupted {
                dir.write(Marker::Restoring, "7").unwrap();
            }
            let download = |_: &RestoreConfig, to: &Path| {
                assert!(dir.has(Marker::Restoring) && kuorum_base::files::pinned::name_of(to).starts_with(dir.path()));
                fs::create_dir(to).unwrap();
                bail!("unreachable")
            };
            let (options, state) = (&Options::default(), &SharedMemberState::default());
            let failure = match is_first_start {
                true => at_first_start(
                    &config,
                    from,
                    FirstRestore { options, state, running: None, bump: None, is_stale: &|_| false },
                    &download,
                )
                .err(),
                false => download_into_new_dir(&config, &Options::default(), from, &download).err(),
            };
            assert!(format!("{:#}", failure.unwrap()).ends_with("unreachable"));
            assert_eq!((dir.has(Marker::Restoring), dir.path().join(DOWNLOAD).exists()), (was_interrupted, false));
        }
    }

    #[test]
    fn a_stale_marker_clears_no_member_that_has_run() {
        let dir = tempfile::tempdir().unwrap();
        let config =
            kuorum_member::testing::config(&["--data-dir", dir.path().to_str().unwrap(), "--restore-from", "gone.db"]);
        let member_dir = dir.path().join("member");
        fs::create_dir_all(member_dir.join(current::FIRST)).unwrap();
        let (metadata, initial) =
            (Metadata { node_id: 1, cluster_id: 1, data_dir: 7 }, InitialRaftState::of_new_cluster(&config));
        let mut log = make_wal(&config.member.wal_dir(), metadata, LogOptions::default(), &initial).unwrap();
        log.append(&[], Some(&kuorum_wal::HardState { term: kuorum_wal::Term::new(9), ..initial.hard_state }), true)
            .unwrap();
        drop(log);
        MemberDir::of(&config).write(Marker::Restoring, "7").unwrap();
        let refusal = check_marker_is_current(&MemberDir::of(&config)).unwrap_err().to_string();
        assert!(refusal.contains("the member has run since") && member_dir.join(current::FIRST).exists(), "{refusal}");
    }

    #[test]
    fn only_an_interrupted_restore_is_overwritten() {
        let is_taken = |entries: &[&str]| {
            let dir = tempfile::tempdir().unwrap();
            entries.iter().for_each(|entry| fs::create_dir_all(dir.path().join(entry)).unwrap());
            check_is_new(&kuorum_member::testing::config(&["--data-dir", dir.path().to_str().unwrap()])).is_ok()
        };
        assert!(
            is_taken(&["member"])
                && is_taken(&["member/lock", "member/download/a.part"])
                && is_taken(&["member/restoring", "member/store", "wal"])
        );
        assert!(
            !is_taken(&["member/store"])
                && !is_taken(&["member/restoring", "member/snap"])
                && !is_taken(&["member/restoring", "kuorum"])
        );
    }
}
