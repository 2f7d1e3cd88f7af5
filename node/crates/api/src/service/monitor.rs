//! The service `kuorum.v1.Monitor`: the state and the activity of all members in one answer.
//!
//! The serving member asks each member for its build, and then for a report if that build has reports. Nothing here
//! needs a quorum. An answer names the members that it lacks. A member that waits answers no peer RPC, so [`Monitor`]
//! is told its state.
//!
//! This module gathers the reports and publishes the results. [`kuorum_diagnosis`] draws the conclusions.

pub mod events;
mod health;
mod hour_load;
pub mod leadership;
pub(crate) mod own_state;

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kuorum_base::clock::{Stopwatch, now_ms, unix_ms};
use kuorum_base::copy;
use kuorum_base::{files, metrics};
use kuorum_diagnosis::{CertificateRole, Observation, ProblemCode};
pub(super) use kuorum_lifecycle::advice::label;
use kuorum_member::member_state::Phase;
use kuorum_plugin_host::LastBackup;
use kuorum_policy::jobs::history_hold;
use kuorum_policy::loaded_plugins::refusals::caller_name;
use kuorum_proto::etcdserverpb::{AlarmMember, AlarmType};
use kuorum_proto::kuorum::v1::{
    AppliedRevision, BlockedPeer, CertificateStatus, ClusterAlarm, ClusterStatusRequest, ClusterStatusResponse,
    IdentityRequest, IdentityResponse, MemberBuild, MemberReport, MemberStatus, PluginRevision, PolicyStatus,
    QuotaAlarm, ReadableRange, RefusalsRequest, RefusalsResponse, RefusedWrite, ReportRequest, ReportResponse,
    Severity, TopRequest, TopResponse,
};
use kuorum_state::auth::Author;
use kuorum_state::cluster::{Level, Member, MemberId};
use kuorum_state::fingerprint::LogFingerprint;
use kuorum_state::limit::Limit;
use kuorum_state::policy::plugins::revisions_of;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::key_ranges::KeyRanges;
use tokio::time::timeout;

pub use self::health::{Monitor, ProbeResult};
use super::activity::top::{self, Viewer};
use super::backup::millis;
use super::caller::Caller;
use super::connection_slots::ConnectionSlots;
use super::peer_rpc::{PeerHandlers, PeerMethod, call_member};
use super::thread_pool::JobOwner;
use super::{Node, Result, authorization, backup, keys, member_build};

/// A member that takes longer for an answer counts as unreachable.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a member assesses the cluster by itself, for its metrics and events: while all is well, and otherwise.
const HEALTHY_INTERVAL: Duration = Duration::from_secs(5);
const UNHEALTHY_INTERVAL: Duration = Duration::from_secs(1);
const READABLE_RANGES_MAX: usize = 128;

pub(super) struct MemberAnswer {
    pub(super) member: Member,
    pub(super) is_reachable: bool,
    pub(super) build: Option<MemberBuild>,
    pub(super) report: Option<ReportResponse>,
}

pub(super) fn register_peer_handlers(handlers: &mut PeerHandlers) {
    handlers.register(PeerMethod::Report, |node, request| Box::pin(report_local(node, request)));
}

/// Keeps the health, its metrics and the events up to date. Runs on one I/O worker. `opened` resolves when clients are
/// served.
pub(crate) async fn run(node: Arc<Node>, opened: impl Future<Output = ()>) {
    health::export(&[]);
    let opened = futures::FutureExt::shared(opened);
    let assessing = async {
        // A member that starts without a quorum has metrics too.
        timeout(HEALTHY_INTERVAL, opened.clone()).await.ok();
        let request = ClusterStatusRequest { with_load: true, skips_listing: true, ..Default::default() };
        loop {
            let asked = leadership::Asked::now(&node);
            let status = assess(&node, request.clone()).await;
            let is_healthy = status.health() == Severity::Ok;
            leadership::follow(&node, asked, &status).await;
            if node.activity.leases.has_fresh() {
                let owners = Arc::clone(&node.activity.leases);
                let leases = node.leases.clone();
                let census = node.pools.medium.run(JobOwner::CLUSTER, move || owners.census(&leases));
                // A busy pool only puts this off.
                timeout(ANSWER_TIMEOUT, census).await.ok();
            }
            tokio::time::sleep(if is_healthy { HEALTHY_INTERVAL } else { UNHEALTHY_INTERVAL }).await;
        }
    };
    tokio::join!(assessing, events::observe(&node, opened.clone()));
}

pub(crate) async fn status(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: ClusterStatusRequest,
) -> Result<ClusterStatusResponse> {
    let permit = authorization::permit_monitoring(&node, &caller).await?;
    if permit.limited_user().is_none() {
        return Ok(assess(&node, request).await);
    }

    // This status is not published: it lacks details, and its advice has an endpoint of the caller's choice.
    let mut observation = observe(&node, request).await;
    kuorum_diagnosis::redact(&mut observation);
    Ok(ClusterStatusResponse { is_redacted: true, ..kuorum_diagnosis::assess(observation) })
}

async fn assess(node: &Node, request: ClusterStatusRequest) -> ClusterStatusResponse {
    let status = kuorum_diagnosis::assess(observe(node, request).await);
    publish(node, &status);
    status
}

async fn observe(node: &Node, request: ClusterStatusRequest) -> Observation {
    // Taken before the members are asked, so that entries committed meanwhile do not count as lag.
    let raft = node.consensus.status();
    let answers = ask_all(node, &ReportRequest { status: Some(request.clone()), ..ReportRequest::default() }).await;
    let mut members: Vec<MemberStatus> = answers.into_iter().map(member_status).collect();
    node.monitor.recall(&mut members, &request);
    let warning = node.plugins.quota().decision().filter(|decision| decision.alarm() == QuotaAlarm::Warn);
    Observation {
        now_ms: unix_ms(),
        cluster_id: node.header_fields.cluster_id,
        member_id: node.header_fields.member_id,
        leader: raft.leader,
        committed: raft.committed.get(),
        members,
        alarms: node.alarms.list(AlarmType::None.into()).iter().map(cluster_alarm).collect(),
        quota_warning: warning.map(|decision| decision.reason),
        policies: policies(node),
        switched_off: node.plugins.list().iter().filter_map(|plugin| plugin.switched_off.clone()).collect(),
        history: node.plugins.catalog().get().history.clone(),
        endpoint: request.endpoint,
    }
}

/// Passes an assessment on to the plugins, the metrics and the events.
fn publish(node: &Node, status: &ClusterStatusResponse) {
    let verified = status.last_verified_backup.as_ref();
    node.loaded_plugins.set_last_verified_backup(
        verified.map(|backup| LastBackup { revision: backup.revision, taken_ms: backup.taken_ms }),
    );
    node.monitor.publish(status);
    // Without news of a standby, its lag is at least the time for which this member has waited for some.
    let standbys = status.members.iter().filter(|member| member.is_standby);
    let lag_ms = standbys.map(|member| member.standby_lag_ms.unwrap_or_else(|| node.monitor.known_for_ms(member.id)));
    metrics::get().set_standby_lag(Duration::from_millis(lag_ms.max().unwrap_or(0)).as_secs_f64());
    metrics::get().set_failing_plugins(kuorum_diagnosis::failing_plugins(status));
}

fn member_status(MemberAnswer { member, is_reachable, build, report }: MemberAnswer) -> MemberStatus {
    let MemberBuild { version, commit, level, level_max, has_reports, .. } = build.unwrap_or_default();
    let report = report.and_then(|report| report.status);
    let mut report = report.map(|report| MemberReport { log_fingerprint: bytes::Bytes::new(), ..report });
    MemberStatus {
        is_reachable,
        version,
        commit,
        level,
        level_max,
        has_reports,
        state_json: report.as_mut().map(|report| std::mem::take(&mut report.state_json)).unwrap_or_default(),
        report,
        ..kuorum_diagnosis::unreached_member(&member)
    }
}

fn cluster_alarm(alarm: &AlarmMember) -> ClusterAlarm {
    let name =
        AlarmType::try_from(alarm.alarm).map_or_else(|_| alarm.alarm.to_string(), |kind| kind.as_str_name().into());
    ClusterAlarm { alarm: name, member_id: alarm.member_id }
}

fn policies(node: &Node) -> Vec<PolicyStatus> {
    let plugins = node.plugins.list();
    let statuses = node.loaded_plugins.statuses(&plugins);
    let policy = |(name, revision): (&str, &PluginRevision)| {
        let status = statuses.iter().find(|status| status.name == name && status.revision == revision.number);
        let kinds = status.map(|status| status.kinds.clone()).unwrap_or_default();
        let has_previous = plugins.iter().any(|plugin| plugin.name == name && plugin.previous.is_some());
        let has_receivers = revision.outside.as_ref().is_some_and(|outside| !outside.http.is_empty());
        let are_notices_paused = has_receivers && node.plugins.are_notices_paused(name);
        PolicyStatus {
            name: name.to_owned(),
            revision: revision.number,
            mode: revision.mode,
            kinds,
            has_previous,
            are_notices_paused,
        }
    };
    plugins.iter().flat_map(revisions_of).map(policy).collect()
}

pub(crate) async fn top(node: Arc<Node>, caller: Arc<Caller>, request: TopRequest) -> Result<TopResponse> {
    keys::check_length(&request.prefix)?;
    let asked = ReportRequest { top: Some(request.clone()), ..ReportRequest::default() };
    let (reports, missing) = reports_for(&node, &caller, asked).await?;
    let rankings = reports.into_iter().filter_map(|(member, report)| Some((member, report.top?))).collect();
    Ok(TopResponse { missing, ..top::merge(&request, rankings) })
}

pub(crate) async fn refusals(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: RefusalsRequest,
) -> Result<RefusalsResponse> {
    let asked = ReportRequest { refusals: Some(request), ..ReportRequest::default() };
    let (reports, missing) = reports_for(&node, &caller, asked).await?;
    let mut all = RefusalsResponse { missing, ..RefusalsResponse::default() };
    for (member, report) in reports {
        let RefusalsResponse { refused, shadow, .. } = report.refusals.unwrap_or_default();
        let named = |write| RefusedWrite { member: member.clone(), ..write };
        all.refused.extend(refused.into_iter().map(named));
        all.shadow.extend(shadow.into_iter().map(named));
    }
    for writes in [&mut all.refused, &mut all.shadow] {
        writes.sort_by_key(|write| Reverse(write.at_ms));
    }
    Ok(all)
}

pub(crate) async fn identity(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: IdentityRequest,
) -> Result<IdentityResponse> {
    let health = node.monitor.health();
    let severity = health.as_ref().map(|health| health.severity);
    let (problem, group) = health.map(|health| (health.problem, health.group)).unwrap_or_default();
    // Reads go on while disks hang.
    let is_stalled = problem.as_ref().and_then(ProblemCode::of) == Some(ProblemCode::Stalled)
        || if request.checks_reads { !serves_reads(&node).await } else { node.consensus.status().leader.is_none() };
    let permit = authorization::permit(&node, &caller, |_, _| Ok(())).await?;
    let auth_enabled = node.users.auth.is_enabled();
    let refuses_calls = node.is_learner() || node.is_corrupt();
    let public = IdentityResponse { auth_enabled, is_stalled, refuses_calls, ..IdentityResponse::default() };
    let member = node.members.get(node.header_fields.member_id).as_ref().map(label).unwrap_or_default();
    let describe = move || {
        if permit.limited_user().is_some_and(Author::is_anonymous) {
            return Ok(public);
        }
        let listed = |keys: KeyRanges| {
            let ranges = keys.iter().take(READABLE_RANGES_MAX).map(keys::wire_range);
            ranges.map(|(key, range_end)| ReadableRange { key, range_end }).collect::<Vec<_>>()
        };
        let writable = permit.writable()?;
        let is_root = permit.limited_user().is_none();
        let knows_writable = writable.iter().nth(READABLE_RANGES_MAX).is_none();
        Ok(IdentityResponse {
            readable: listed(permit.readable()?),
            writable: listed(writable),
            knows_writable,
            health: severity.map(Into::into),
            problem: problem.filter(|_| is_root),
            group: group.filter(|_| is_root),
            may_monitor: permit.may_monitor(),
            user: permit.author.user,
            is_root,
            member,
            ..public
        })
    };
    node.pools.medium.run(JobOwner::of(&node, &caller), describe).await?
}

/// Asks all members under the caller's permissions. Returns the reports by member name, and the names of the other
/// members.
async fn reports_for(
    node: &Node,
    caller: &Caller,
    request: ReportRequest,
) -> Result<(Vec<(String, ReportResponse)>, Vec<String>)> {
    let permit = authorization::permit_browsing(node, caller).await?;
    let user = permit.limited_user().map(|author| author.user.clone());
    let request = ReportRequest { user, auth_revision: permit.author.revision, ..request };
    let _turn = timeout(node.request_timeout, node.activity.queries.acquire())
        .await
        .map_err(|_| Refusal::TooManyRequests(Limit::Jobs))?;
    let mut reports = Vec::new();
    let mut missing = Vec::new();
    for MemberAnswer { member, report, .. } in ask_all(node, &request).await {
        match report {
            Some(report) => reports.push((label(&member), report)),
            None => missing.push(label(&member)),
        }
    }
    permit.confirm(node).map(|()| (reports, missing))
}

pub(super) async fn ask_all(node: &Node, request: &ReportRequest) -> Vec<MemberAnswer> {
    join_all(node.members.list().into_iter().map(|member| ask(node, member, request))).await
}

async fn ask(node: &Node, member: Member, request: &ReportRequest) -> MemberAnswer {
    let stopwatch = Stopwatch::start();
    let answer = timeout(ANSWER_TIMEOUT, member_build::ask(node, member.id, Level(0))).await;
    if member.id != node.header_fields.member_id {
        // A build from before feature levels is not called.
        let has_answered = matches!(answer, Ok(Ok(Some(_))));
        node.monitor.note_round_trip(member.id, has_answered.then(|| stopwatch.elapsed()));
    }

    let Ok(Ok(build)) = answer else {
        return MemberAnswer { member, is_reachable: false, build: None, report: None };
    };
    let has_reports = build.as_ref().is_some_and(|build| build.has_reports);
    let report = if has_reports { report_of(node, member.id, request).await } else { None };
    MemberAnswer { member, is_reachable: true, build, report }
}

async fn report_of(node: &Node, member: MemberId, request: &ReportRequest) -> Option<ReportResponse> {
    timeout(ANSWER_TIMEOUT, call_member(node, member, PeerMethod::Report, request, report_local)).await.ok()?.ok()
}

async fn report_local(node: &Node, request: &ReportRequest) -> Result<ReportResponse> {
    let mut response = ReportResponse::default();
    // The name as the sample has it.
    let user = request.user.as_deref().map(|user| caller_name(Some(user), None, ([0; 4], 0).into()).user);
    if let Some(status) = &request.status {
        response.status = Some(member_report(node, status).await?);
    }
    if request.chosen_in_term > 0 {
        leadership::record_choice(node, request.chosen_in_term);
    }
    if request.refusals.is_some() {
        let mut refused = node.activity.refusals.list();
        refused.retain(|write| user.is_none() || write.caller.as_ref().map(|caller| &caller.user) == user.as_ref());
        let shadow = user.is_none().then(|| node.loaded_plugins.broadcaster().shadow_denials().list());
        response.refusals = Some(RefusalsResponse { refused, shadow: shadow.unwrap_or_default(), missing: Vec::new() });
    }
    if let Some(top) = request.top.clone() {
        // The member that asks can't cancel this work.
        let _turn = node.activity.rankings.try_acquire().map_err(|_| Refusal::TooManyRequests(Limit::Jobs))?;
        let mut window = node.activity.window(&top, now_ms(node.started));
        let users = node.users.auth.view();
        let author = request.user.clone().map(|user| Author { user, revision: request.auth_revision });
        let owners = Arc::clone(&node.activity.leases);
        let leases = node.leases.clone();
        let watch = node.watch.clone();
        let rank = move || -> Result<_> {
            window.holders = owners.census(&leases);
            window.watchers = watch.lagging();
            // Fails if this member's users are not those that the serving member checked.
            let readable = author.map(|author| authorization::readable(&users, &author)).transpose()?;
            let viewer = user.zip(readable).map(|(user, readable)| Viewer { user, readable });
            let leases = if viewer.is_none() { leases.count() as u64 } else { 0 };
            Ok(TopResponse { leases, ..window.rank(&top, viewer.as_ref()) })
        };
        response.top = Some(node.pools.medium.run(JobOwner::CLUSTER, rank).await??);
    }
    Ok(response)
}

/// The check of `/readyz`. It goes through the raft and apply threads, even on a lone member.
async fn serves_reads(node: &Node) -> bool {
    node.consensus.status().leader.is_some()
        && matches!(timeout(READ_TIMEOUT, node.consensus.read_index()).await, Ok(Ok(())))
}

fn blocked_peers(node: &Node) -> Vec<BlockedPeer> {
    let blocked = |id: MemberId| Some(BlockedPeer { id: id.0, error: node.peers.transport.blocked_because(id)? });
    node.members.list().into_iter().filter_map(|member| blocked(member.id)).collect()
}

async fn member_report(node: &Node, request: &ClusterStatusRequest) -> Result<MemberReport> {
    let applied_when_asked = node.consensus.status().applied.get();
    let (serves_reads, backups) = tokio::join!(serves_reads(node), backup::report(node, request));
    let raft = node.consensus.status();
    let sizes = node.sizes();
    let store = node.store.get();
    let uptime_ms = now_ms(node.started);
    let others = node.members.list().into_iter().filter(|member| member.id != node.header_fields.member_id);
    let (connected, unconnected) =
        others.map(|other| other.id.0).partition(|id| node.peers.transport.connected_for(MemberId(*id)).is_some());
    let phase = if serves_reads { Phase::Running } else { Phase::NoLeader };
    Ok(MemberReport {
        connected,
        unconnected,
        blocked_peers: blocked_peers(node),
        corruption: kuorum_base::files::pinned::with_names(&node.own.lifecycle.condition.corruption()).into_owned(),
        leader: raft.leader.map_or(0, |leader| leader.0),
        term: raft.term.get(),
        committed: raft.committed.get(),
        applied: raft.applied.get(),
        applied_when_asked,
        revision: store.revision().0,
        keys: store.key_count(),
        db_bytes: sizes.allocated_bytes,
        in_use_bytes: sizes.in_use_bytes,
        quota_bytes: node.admitter.quota_bytes().unwrap_or(0),
        disk_free_bytes: node.admitter.disk_free_bytes(),
        is_disk_full: node.admitter.is_disk_full(),
        is_defragmenting: node.own.disk.is_defragmenting(),
        uptime_ms,
        serves_reads: serves_reads && !node.own.lifecycle.condition.has_resigned(),
        refusing_plugins: node.loaded_plugins.refusing(),
        is_preparing_guard: node.loaded_plugins.preparing_guard().is_some(),
        skips_fsync: Some(node.monitor.skips_fsync),
        fsync_p99_us: metrics::get().recent.fsyncs.p99_us(),
        certificates: certificates(node),
        reload_failures: reload_failures(node),
        standings: node.loaded_plugins.statuses(&node.plugins.list()),
        load: if request.with_load { node.activity.load(uptime_ms) } else { Vec::new() },
        backups: backups?,
        copies: copy::running().into_iter().map(backup::copy_progress).collect(),
        has_backup_tail: node.backups.handle.tail.is_enabled(),
        wal_wait_ms: millis(files::WAL_WRITES.oldest()),
        flush_wait_ms: millis(files::FLUSHES.oldest()),
        is_wal_blocked: node.admitter.free_space().is_wal_blocked(),
        disk_lacking_bytes: node.admitter.free_space().lacking_bytes(),
        history_bytes: Some(store.history_bytes()),
        compacted_revision: store.compacted().0.max(0),
        auto_compaction: node.monitor.auto_compaction.clone(),
        history_held_for: super::plugin::history_held_for(node),
        replaced_policies: history_hold::reported_holders(&node.job_context()),
        is_clock_distrusted: kuorum_policy::jobs::compaction_plan::is_clock_distrusted(&node.job_context()),
        compaction_override: node.loaded_plugins.overrides().recent(unix_ms()),
        connections: node.client_slots.get().map(ConnectionSlots::usage),
        watch_lag_ms: millis(node.watch.lag()),
        slowest_watcher: node.watch.lagging().into_iter().next(),
        is_stopping: node.own.lifecycle.condition.is_stopping(),
        is_leaving: node.own.lifecycle.condition.is_leaving(),
        state_json: own_state::in_phase(node, phase).to_json(),
        // A record that can't be read is reported as corruption.
        applied_revision: (store.applied_revision().ok())
            .map(|(index, revision)| AppliedRevision { index: index.get(), revision: revision.0 }),
        log_fingerprint: LogFingerprint::of_store(&store).unwrap_or_default().to_bytes().into(),
        rebuild_flags: node.monitor.rebuild_flags.clone(),
        cores: u32::try_from(node.monitor.machine.cores).unwrap_or(u32::MAX),
        memory_limit_bytes: node.monitor.machine.memory_bytes,
        peer_latencies: node.monitor.peer_latencies(),
        refused_handshakes: node.monitor.refused_handshakes.lock().clone(),
        events: if request.with_events { node.monitor.events.list() } else { Vec::new() },
    })
}

fn reload_failures(node: &Node) -> Vec<String> {
    let tls = &node.own.tls;
    let credentials = node.monitor.credentials_refusal.lock().clone();
    let desired_members = node.own.state.get().desired_members_error;
    let refusals = [tls.clients.refusal(), tls.peers.refusal(), credentials, desired_members];
    let mut failures = Vec::from_iter(refusals.into_iter().flatten());
    // Both ports may use the same files.
    failures.dedup();
    failures
}

pub(crate) fn certificates(node: &Node) -> Vec<CertificateStatus> {
    let mut all = Vec::new();
    for (port, credentials) in [("client port", &node.own.tls.clients), ("peer port", &node.own.tls.peers)] {
        all.extend(credentials.in_use().into_iter().map(|(role, file, certificate)| CertificateStatus {
            role: CertificateRole { port, usage: role }.to_string(),
            file: file.map(|file| file.display().to_string()).unwrap_or_default(),
            not_before_s: Some(certificate.not_before_s()),
            not_after_s: certificate.not_after_s(),
            subject: certificate.subject.text,
        }));
    }
    all
}
