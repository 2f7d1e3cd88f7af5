//! The service `kuorum.v1.Backups`: takes and lists a member's backups.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kuorum_backup::{
    BackupId, BackupRequest, Consent, EarlierBackups, HeldDeletion, Inventory, OwnBackups, TakenBackup,
};
use kuorum_base::clock::now_ms;
use kuorum_base::copy::{self, CopyKind};
use kuorum_config::BackupConfig;
use kuorum_config::Options;
use kuorum_proto::kuorum::v1::{
    Backup, BackupCluster, BackupGap, BackupListRequest, BackupListResponse, BackupReport, BackupTakeRequest,
    BackupTakeResponse, BackupTarget, ClusterStatusRequest, CopyProgress, EarlierHistory, LaterWrites, MassDeletion,
};
use kuorum_state::cluster::Feature;
use kuorum_state::limit::Limit;
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_state::refusal::Refusal;
use tokio::sync::oneshot;

use super::caller::Caller;
use super::thread_pool::JobOwner;
use super::{Node, Result, authorization, plugin_health, writes};

/// How long `list` waits for a fresh listing of the backup target.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long `take` waits for the target plugin after a start. The member may have to compile it, and other plugins
/// before it.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(120);
/// A report lists the target too, but at most this often: the console asks every two seconds, and S3 charges for a
/// listing.
const REPORT_LIST_INTERVAL_MS: u64 = 30_000;
const REPORT_LIST_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a member asks the others, if it shares a tail or waits for its turn.
const SHARING_ROUND: Duration = Duration::from_secs(1);
/// The wait for the first round.
const SHARING_POLL: Duration = Duration::from_millis(250);

/// Keeps this member informed of how far the others are with the tail and their backups, until the node stops.
pub(crate) async fn share_progress(node: Arc<Node>) {
    let (handle, own_id) = (&node.backups.handle, node.header_fields.member_id.0);
    loop {
        let do_all_report = node.members.level().require(Feature::BackupProgress).is_ok();
        if handle.tail.progress().is_none() && !handle.is_waiting() {
            handle.hear(&[], do_all_report);
            tokio::time::sleep(SHARING_POLL).await;
            continue;
        }
        let next_round = tokio::time::sleep(SHARING_ROUND);
        let answers = plugin_health::ask_members(&node).await;
        let work = answers.iter().filter_map(|health| health.work).filter(|work| work.member_id != own_id);
        handle.hear(&Vec::from_iter(work), do_all_report);
        if handle.tail.progress().is_some() {
            let tails = Vec::from_iter(answers.into_iter().filter_map(|health| health.tail));
            handle.tail.hear(&tails, node.consensus.status().leader);
        }
        next_round.await;
    }
}

/// Takes a backup. It continues if the caller cancels.
pub(crate) async fn take(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: BackupTakeRequest,
) -> Result<BackupTakeResponse> {
    // The backup must include every acknowledged write. Without a leader, a surviving member backs up what it has, but
    // takes no consent.
    if node.consensus.status().leader.is_some()
        || request.accept_loss
        || request.accept_retention
        || request.accept_history
    {
        authorization::confirm_root(&node, &caller).await?;
    }
    // After the timeout, the backup thread refuses the request and says why.
    tokio::time::timeout(PREPARATION_TIMEOUT, target_prepared(&node)).await.ok();
    let (done, outcome) = oneshot::channel();
    // The caller may have gone.
    let done = Box::new(move |taken| drop(done.send(taken)));
    let consent =
        Consent { loss: request.accept_loss, retention: request.accept_retention, new_history: request.accept_history };
    let request = BackupRequest { is_full: request.full, consent, done };
    node.backups.handle.request(request).map_err(|_| Refusal::TooManyRequests(Limit::Jobs))?;
    let outcome = outcome.await.map_err(|_| Refusal::Stopped)?;
    let (taken, released) = outcome.map_err(|error| Refusal::Invalid(error.to_string()))?;
    let TakenBackup { id, revision, bytes, location, .. } = taken;
    let taken_ms = BackupId::parse(&id).map_or(0, |name| name.taken_ms);
    let backup = Backup { id, revision, taken_ms, bytes, ..Backup::default() };
    Ok(BackupTakeResponse { backup: Some(backup), location, released, is_history_accepted: consent.new_history })
}

/// Waits until the backup target is prepared, or the node stops.
async fn target_prepared(node: &Node) {
    while node.loaded_plugins.is_preparing_backup_target() && writes::wait_for_plugins(node).await.is_ok() {}
}

pub(crate) async fn list(node: Arc<Node>, caller: Arc<Caller>, _: BackupListRequest) -> Result<BackupListResponse> {
    refresh(&node, LIST_TIMEOUT).await;
    let status = node.backups.handle.status();
    let target = target(&node);
    let unlisted = (target.is_some() && !status.has_listed)
        .then(|| "this member has not listed its target yet, so backups may be missing here: try again".to_owned());
    let mut copies = copy::running();
    copies.retain(|copy| !matches!(copy.kind, CopyKind::Snapshot | CopyKind::Transfer(_)));
    let upload = copies.iter().find(|copy| matches!(copy.kind, CopyKind::FullBackup | CopyKind::Increment));
    let under_way_bytes = upload.map_or(0, |copy| copy.done_bytes);
    let mass_deletion = status.mass_deletion.map(|held| mass_deletion_message(held, schedule_plugin(&node)));
    // A list may have 50,000 backups.
    let list = move || {
        let inventory = Inventory::of_member(status.backups.clone());
        let gap = |gap: kuorum_backup::BackupGap| BackupGap { before: gap.before.id, after: gap.after.id };
        let listed = |backup: &ExistingBackup| Backup {
            is_encrypted: Some(status.encrypted.contains(&backup.id)),
            ..message(backup)
        };
        let unrestorable = inventory.items.iter().filter(|item| item.fault.is_some() && item.branch.is_some());
        let lineage = status.lineage.iter().map(|cluster| BackupCluster {
            backups: cluster.backups.iter().map(listed).collect(),
            ..cluster.summary.clone()
        });
        BackupListResponse {
            lineage: lineage.collect(),
            backups: status.backups.iter().map(listed).collect(),
            trouble: status.problem.or(status.loss.clone()).or(unlisted).unwrap_or_default(),
            loss: status.loss.unwrap_or_default(),
            held: status.held,
            mass_deletion,
            under_way_bytes,
            copies: copies.into_iter().map(copy_progress).collect(),
            gaps: status.gaps.into_iter().map(gap).collect(),
            unrestorable: unrestorable.map(|item| item.backup.id.clone()).collect(),
            target,
            tail: status.tail,
        }
    };
    node.pools.medium.run(JobOwner::of(&node, &caller), list).await
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn copy_progress(copy: copy::CopyProgress) -> CopyProgress {
    CopyProgress {
        kind: copy.kind.as_str().to_owned(),
        receiver: if let CopyKind::Transfer(to) = copy.kind { to } else { 0 },
        done_bytes: copy.done_bytes,
        total_bytes: copy.total_bytes,
        elapsed_ms: millis(copy.elapsed),
        left_ms: copy.left.map(millis),
    }
}

/// Has the target listed anew. After the timeout, the previous listing stays.
pub(super) async fn refresh(node: &Node, timeout: Duration) {
    let refreshed = async {
        target_prepared(node).await;
        let (listed, is_listed) = oneshot::channel();
        // The caller may have gone.
        node.backups.handle.refresh(Box::new(move || listed.send(()).unwrap_or(())));
        is_listed.await
    };
    tokio::time::timeout(timeout, refreshed).await.ok();
}

/// Sums up the backups that this member can restore. `None` if it takes no backups.
pub(super) async fn report(node: &Node, request: &ClusterStatusRequest) -> Result<Option<BackupReport>> {
    let Some(target) = target(node) else { return Ok(None) };
    let now_ms = now_ms(node.started);
    let postpone = |due_ms| (due_ms <= now_ms && !request.skips_listing).then_some(now_ms + REPORT_LIST_INTERVAL_MS);
    if node.activity.backup_list_due_ms.try_update(Ordering::Relaxed, Ordering::Relaxed, postpone).is_ok() {
        refresh(node, REPORT_LIST_TIMEOUT).await;
    }
    let (backups, recipients) = (node.backups.handle.clone(), Some(node.backups.recipients.clone()));
    let is_in_data_dir = node.backups.is_in_data_dir && target.plugin.is_empty();
    let credentials = node.loaded_plugins.backup_credentials().unwrap_or_default();
    let target_warnings = node.loaded_plugins.backup_target_warnings();
    let schedule = schedule_plugin(node);
    let report = move || {
        let (status, tail) = (backups.status(), backups.tail.status());
        let inventory = Inventory::of_member(status.backups);
        let whole = || inventory.items.iter().filter(|item| item.fault.is_none()).map(|item| &item.backup);
        Some(BackupReport {
            last: whole().max_by_key(|backup| backup.order()).map(message),
            last_verified: status.last_verified.as_ref().map(message),
            trouble: status.problem.unwrap_or_default(),
            loss: status.loss.unwrap_or_default(),
            held: status.held,
            mass_deletion: status.mass_deletion.map(|held| mass_deletion_message(held, schedule)),
            lacks_recipients: status.lacks_recipients,
            recipients,
            earlier_history: status.earlier_history.map(|EarlierBackups { end, is_proven }| {
                let OwnBackups { revision, taken_ms, branch: history } = end;
                EarlierHistory { revision, taken_ms, history, target: Some(target.clone()), is_proven }
            }),
            gaps: u32::try_from(status.gaps.len()).unwrap_or(u32::MAX),
            unsaved_age_ms: Some(tail.age_ms),
            saved_index: Some(tail.saved_index),
            unsaved_age_limit_ms: tail.age_limit_ms,
            target: Some(target),
            tail_trouble: tail.trouble.unwrap_or_default(),
            corrupt: status.corrupt,
            delete_refusal: status.delete_refusal.unwrap_or_default(),
            unmarked_target: status.unmarked_target.unwrap_or_default(),
            download_failure: status.check_failure.unwrap_or_default(),
            is_unreadable: status.is_unreadable,
            read_ms: status.read_ms,
            catalog: status.catalog,
            later_writes: status
                .later_writes
                .map(|later| LaterWrites { revision: later.revision, branch: later.branch }),
            shared_as: status.shared_as,
            keys_trouble: status.keys_trouble.unwrap_or_default().to_owned(),
            is_in_data_dir,
            credentials,
            listing_age_ms: status.listing_age_ms,
            loss_age_ms: status.loss_age_ms,
            target_warnings,
        })
    };
    node.pools.medium.run(JobOwner::CLUSTER, report).await
}

pub fn configured_target(config: &BackupConfig, options: &Options) -> BackupTarget {
    let directory = config.dir.as_ref().map(|dir| std::path::absolute(dir).unwrap_or_else(|_| dir.clone()));
    let place = directory.map(|dir| dir.display().to_string()).or_else(|| options.backup_to.clone());
    let flag = if options.backup_to.is_some() { "--backup-to" } else { "--backup-dir" };
    BackupTarget {
        flag: place.as_ref().map(|_| flag.to_owned()).unwrap_or_default(),
        directory: place.unwrap_or_default(),
        is_encrypted: !config.recipients.is_empty(),
        ..BackupTarget::default()
    }
}

/// The target in force.
pub(super) fn target(node: &Node) -> Option<BackupTarget> {
    let of_flag = node.backups.target.clone();
    match node.loaded_plugins.backup_target() {
        Some((plugin, _)) => {
            Some(BackupTarget { directory: String::new(), plugin, overridden: of_flag.directory, ..of_flag })
        }
        None => Some(of_flag).filter(|target| !target.directory.is_empty()),
    }
}

/// Returns the name of the schedule plugin in force, and whether it can be rolled back.
fn schedule_plugin(node: &Node) -> Option<(String, bool)> {
    let name = node.loaded_plugins.backup_schedule()?;
    let plugin = node.plugins.get(&name)?;
    // After a rollback, the previous revision is the newer one, and another rollback is refused.
    let can_roll_back = plugin.previous.zip(plugin.current).is_some_and(|(old, new)| old.number < new.number);
    Some((name, can_roll_back))
}

fn mass_deletion_message(held: HeldDeletion, schedule: Option<(String, bool)>) -> MassDeletion {
    let HeldDeletion { backups, full_backups, at_ms } = held;
    let (plugin, can_roll_back) = schedule.unwrap_or_default();
    MassDeletion { backups, full_backups, at_ms, plugin, can_roll_back }
}

fn message(backup: &ExistingBackup) -> Backup {
    Backup {
        id: backup.id.clone(),
        base: backup.base.clone().unwrap_or_default(),
        revision: backup.revision,
        taken_ms: backup.taken_ms,
        bytes: backup.bytes,
        verified: backup.is_verified,
        raft_index: backup.index,
        is_encrypted: None,
    }
}
