//! The problems of one member: it does not answer, does not serve, lags, has corrupt data or nears its quota.
//!
//! The problems are returned without the member's name. The caller adds it.

use kuorum_base::clock::date;
use kuorum_base::command::Command;
use kuorum_lifecycle::peer_urls;
use kuorum_member::member_state::{MemberState, Phase};
use kuorum_proto::kuorum::v1::Severity::{Critical, Note, Warning};
use kuorum_proto::kuorum::v1::{ClientConnections, ClusterStatusResponse, MemberReport, MemberStatus, Problem};

use crate::codes::{ProblemCode, problem};
use crate::disk_problems::WAL_WAIT_MS_MAX;
use crate::quorum::any_member_serves_reads;
use crate::remedies::{Remedies, and_peer_certificates, check_disk_advice};
use crate::space_remedies::{QUOTA_PERCENT_MAX, quota_percent};
use crate::state_json::{state_of, states_of};
use crate::{
    alarm_problems, backup_problems, certificate_problems, disk_problems, plugin_problems, pods, refused_certificates,
    standby, states,
};

/// etcd refuses proposals on a member that is further behind (maxGapBetweenApplyAndCommitIndex).
const LAG_MAX: u64 = 5_000;
/// An API server waits this long for its watch.
const WATCH_LAG_MS_MAX: u64 = 3_000;
/// A leak has taken days to get here, so the rest leaves time to find it.
const CONNECTIONS_PERCENT_MAX: u64 = 80;
/// The time after a start within which members connect to each other.
pub(crate) const CONNECT_MS_MAX: u64 = 10_000;
/// The time after a pod's start in which its name may still lead to its former address. CoreDNS and a node's DNS cache
/// each keep a record for 30 s.
const POD_DNS_MS_MAX: u64 = 90_000;

/// Returns all problems of one member. `state` is that member's state, if it has reported one.
pub(crate) fn find(remedies: &Remedies<'_>, member: &MemberStatus, state: Option<&MemberState>) -> Vec<Problem> {
    let mut problems = Vec::new();
    match &member.report {
        Some(report) => problems.extend(find_in_report(remedies, member, report)),
        None => problems.extend(explain_missing_report(remedies, member, state)),
    }
    if let Some(state) = state {
        problems.extend(states::find(remedies, state));
        problems.extend(find_stale_peer_urls(remedies, member, state));
    }
    problems.extend(refused_certificates::find(remedies.status, member));
    problems.extend(standby::find(remedies, member, state));
    problems
}

/// Returns the problem that says why a member has sent no report. Returns `None` if the member's state explains that,
/// since [`states::find`] then reports it.
fn explain_missing_report(
    remedies: &Remedies<'_>,
    member: &MemberStatus,
    state: Option<&MemberState>,
) -> Option<Problem> {
    if member.has_reports {
        let text = "has not sent its report in time, so its state is unknown";
        let advice = "the member may be overloaded; check its CPU, its memory and its log";
        let found = problem(Warning, ProblemCode::MemberStalled, text, advice);
        let fact = "the process runs, but has not sent its report in time";
        return Some(found.summary("overloaded or stalled", &[fact], "check the member's CPU, memory and log"));
    }
    if member.is_reachable {
        let text = "runs an older build, so its lag, disk, certificates and plugins are not checked";
        let advice = format!("upgrade the member; {}", remedies.next_upgrade_step());
        let found = problem(Note, ProblemCode::OldBuild, text, &advice);
        return Some(found.summary("an older build can't be checked", &[], advice));
    }

    let peer_urls = member.peer_urls.join(",");
    if member.runs_etcd {
        let text = format!("still runs etcd at {peer_urls}: it gets no writes, and its clients' watches hang");
        let advice = "stop etcd there, and start Kuorum with the same flags";
        let fact = format!("etcd at {peer_urls} gets no writes, and its clients' watches hang");
        let found = problem(Warning, ProblemCode::RunsEtcd, text, advice);
        return Some(found.summary("etcd still runs in place of Kuorum", &[&fact], advice));
    }

    let Some(state) = state else { return Some(describe_silent_member(remedies, member)) };
    let is_in_raft = matches!(state.phase, Phase::NoLeader | Phase::Running);
    if state.wait_report.is_some() || !is_in_raft {
        return None;
    }
    // Without a serving member, no peer has tried to reach this one.
    if remedies.status.member_id == 0 {
        return None;
    }

    let text = "runs, but does not answer at its peer URL";
    let fix = format!("check the network to {peer_urls}{}", and_peer_certificates(remedies.status));
    let advice = format!("check the network to {peer_urls}, and the member's log");
    let fact = format!("the process answers clients, but its peers can't reach it at {peer_urls}");
    let found = problem(Warning, ProblemCode::MemberUnreachable, text, advice);
    Some(found.summary("running, but cut off from the cluster", &[&fact], fix))
}

/// Returns the problem of a member that gives no answer at all.
fn describe_silent_member(remedies: &Remedies<'_>, member: &MemberStatus) -> Problem {
    let mut fact = format!("no answer at {}", member.peer_urls.join(","));
    if member.seen_ms > 0 {
        fact += &format!(" since {}", date::text(member.seen_ms));
    }
    let in_pod = pods::unreachable_fix(&member.name, &states_of(remedies.status));
    let fix = in_pod.unwrap_or_else(|| format!("start {}, or check the network to it", member.name));

    let advice = unreachable_advice(remedies, member);
    let found = problem(Warning, ProblemCode::MemberUnreachable, "does not answer", advice);
    found.summary("down or unreachable", &[&fact], fix)
}

/// Says what to do about a member that gives no answer at all.
fn unreachable_advice(remedies: &Remedies<'_>, member: &MemberStatus) -> String {
    let status = remedies.status;
    if let Some(advice) = pods::unreachable_advice(&member.name, &states_of(status)) {
        return advice;
    }

    let mut advice = format!("start it, or check the network to {}", member.peer_urls.join(","));
    if member.seen_ms > 0 {
        advice += &format!(", where it last answered at {}", date::text(member.seen_ms));
    }
    if member.is_standby {
        advice += "; if the cluster has failed over to this standby, stop the other members, since the standby will \
            never get their writes";
    }

    // A member that a peer still reaches is alive, and must not be rebuilt or replaced.
    let mut peers = status.members.iter().filter(|peer| peer.id != status.member_id);
    if let Some(peer) = peers.find(|peer| is_connected(peer, member)) {
        advice += &format!("; {} is still connected to it", peer.name);
    } else if remedies.commits_writes {
        let verb = if member.is_learner { "remove" } else { "replace" };
        advice += &format!(
            "; if its data is lost or corrupt, start it with --auto-join, or first run kuorum member rebuild with its \
             usual flags; only if its machine is lost for good, {verb} it with {}",
            remedies.replace_command(member)
        );
    }
    advice
}

/// Returns true if `from` reports a connection to `to`.
fn is_connected(from: &MemberStatus, to: &MemberStatus) -> bool {
    from.report.as_ref().is_some_and(|report| report.connected.contains(&to.id))
}

/// Returns the problems of a member that has sent its report.
fn find_in_report(remedies: &Remedies<'_>, member: &MemberStatus, report: &MemberReport) -> Vec<Problem> {
    let status = remedies.status;
    let mut problems = disk_problems::find(member, report);

    problems.extend(plugin_problems::find_held_history(member, report));
    problems.extend(plugin_problems::find_compaction_override(report));
    if report.leader == member.id {
        problems.extend(plugin_problems::find_for_leader(remedies, report));
    }

    problems.extend(find_stall(status, member, report));
    problems.extend(find_unreached_peers(status, report));
    problems.extend(find_blocked_peer_port(status, member));

    // The lag of a standby is measured in time, and is a problem of its own.
    if member.lag > LAG_MAX && !member.is_standby {
        problems.push(describe_lag(member));
    }
    if !report.corruption.is_empty() {
        let text = format!("has corrupt data: {}", report.corruption);
        let found = problem(Critical, ProblemCode::DataCorrupt, text, corruption_advice(status));
        problems.push(found.summary("stored data is corrupt", &[&report.corruption], corruption_fix(status)));
    }

    problems.extend(find_nearly_full_quota(remedies, report));
    problems.extend(find_watch_lag(remedies, member, report));
    problems.extend(report.connections.as_ref().and_then(find_connection_shortage));
    problems.extend(certificate_problems::find(&report.certificates, status.now_ms));
    for failure in &report.reload_failures {
        let text = format!("can't reload a file, and still uses its earlier content: {failure}");
        let advice = "correct the file now, because the member needs it for its next start";
        let found = problem(Warning, ProblemCode::ReloadFailed, text, advice);
        problems.push(found.summary("a changed file can't be reloaded", &[failure], advice));
    }
    problems.extend(plugin_problems::find(remedies, report));
    if let Some(backups) = &report.backups {
        problems.extend(backup_problems::find_for_member(remedies, member, backups));
    }
    problems
}

fn describe_lag(member: &MemberStatus) -> Problem {
    let text = format!("is {} entries behind the leader", member.lag);
    let check = check_disk_advice(member);
    let advice = format!("the member may be catching up after a start; if this lasts, check its network, and {check}");
    let fact = format!("{} committed entries are not applied yet, which is normal after a start", member.lag);
    let found = problem(Warning, ProblemCode::Lag, text, advice);
    found.summary("far behind the leader", &[&fact], format!("if this lasts, {check}"))
}

/// Returns a warning if this member serves no linearizable read while another member does.
fn find_stall(status: &ClusterStatusResponse, member: &MemberStatus, report: &MemberReport) -> Option<Problem> {
    // If no member serves reads, that is one problem of the cluster.
    if report.serves_reads || !any_member_serves_reads(status) {
        return None;
    }

    let is_wal_stuck = report.wal_wait_ms >= WAL_WAIT_MS_MAX || report.is_wal_blocked;
    let reports = status.members.iter().filter_map(|other| other.report.as_ref());
    let receives_snapshot = reports.flat_map(|other| &other.copies).any(|copy| copy.receiver == member.id);
    let (fix, further_advice) = if is_wal_stuck {
        ("the member can't write its WAL; repair its disk, or free space on it".to_owned(), String::new())
    } else if receives_snapshot {
        let if_restarting = "; if the transfer keeps restarting, see the leader's log";
        ("wait until the member has received the leader's snapshot".to_owned(), if_restarting.to_owned())
    } else {
        let fix = format!("check its network to the leader{}", and_peer_certificates(status));
        (fix, format!(", and {}", check_disk_advice(member)))
    };

    let text = if report.leader == 0 { "knows no leader" } else { "serves no linearizable read within a second" };
    let found = problem(Warning, ProblemCode::MemberStalled, text, format!("{fix}{further_advice}"));
    Some(found.summary("running, but not serving requests", &[&format!("the member {text}")], fix))
}

/// Returns a warning for each running peer to which the reporting member has no connection.
fn find_unreached_peers(status: &ClusterStatusResponse, report: &MemberReport) -> Vec<Problem> {
    let mut problems = Vec::new();
    for peer in &status.members {
        let Some(peer_report) = &peer.report else { continue };

        let had_time_to_connect = peer_report.uptime_ms.min(report.uptime_ms) >= CONNECT_MS_MAX;
        if had_time_to_connect && !is_new_pod(peer) && report.unconnected.contains(&peer.id) {
            let text = format!("does not reach {0}, although {0} is running", peer.name);
            let advice = format!("check its network to {}{}", peer.peer_urls.join(","), and_peer_certificates(status));
            let fact = format!("no connection to {}, which is running", peer.name);
            let found = problem(Warning, ProblemCode::MemberUnreachable, text, &advice);
            problems.push(found.summary("the network between members is broken", &[&fact], advice));
        }
    }
    problems
}

/// Returns true if a member's pod has started so recently that its peers may not find it in DNS yet.
fn is_new_pod(member: &MemberStatus) -> bool {
    let has_just_started = member.report.as_ref().is_some_and(|report| report.uptime_ms < POD_DNS_MS_MAX);
    has_just_started && state_of(member).is_some_and(|state| state.pod.is_some())
}

/// Returns a warning if peers can't open a connection to this member. Only their reports show that.
fn find_blocked_peer_port(status: &ClusterStatusResponse, member: &MemberStatus) -> Option<Problem> {
    if is_new_pod(member) {
        return None;
    }

    let mut callers = Vec::new();
    let mut errors = Vec::new();
    for peer in &status.members {
        let Some(report) = &peer.report else { continue };
        if let Some(blocked) = report.blocked_peers.iter().find(|blocked| blocked.id == member.id) {
            callers.push(peer.name.as_str());
            errors.push(&blocked.error);
        }
    }
    let error = errors.first()?;
    let callers = callers.join(", ");

    let effect = if member.is_leader {
        "while it leads, no member can join by --auto-join (etcdctl move-leader helps)"
    } else {
        "the corruption check can't compare its data"
    };
    let peer_urls = member.peer_urls.join(",");
    let text = format!("accepts no peer connection from {callers} ({error}): it serves, but {effect}");
    let advice = format!(
        "let {callers} reach {peer_urls}: check the firewall, DNS, and that member's --listen-peer-urls and peer certificate; \
         if the member has moved, change its peer URL; for the risks, see \"A member that can only call out\" in the \
         manual"
    );
    let fact = format!("{callers} can't connect: {error}");
    let fix = format!("check the firewall, and the member's --listen-peer-urls{}", and_peer_certificates(status));
    Some(problem(Warning, ProblemCode::PeerBlocked, text, advice).summary("the peer port is blocked", &[&fact], fix))
}

/// Returns a warning if the member list has other peer URLs for a member than its flags.
fn find_stale_peer_urls(remedies: &Remedies<'_>, member: &MemberStatus, state: &MemberState) -> Option<Problem> {
    let mismatch = peer_urls::to_report(state, &state.data.as_ref()?.members)?;
    // Without a quorum, this member may have missed the correction of its entry.
    if mismatch.listed != member.peer_urls {
        return None;
    }

    let listed = mismatch.listed.join(",");
    let text = format!("advertises {}, but the member list has {listed} for it", state.peer_urls.join(","));
    let correct_flags = "otherwise correct its --initial-advertise-peer-urls, and restart it";
    let (fix, reason) = if remedies.commits_writes {
        let update = remedies.command(Command::MemberUpdate { id: member.id, peer_urls: &state.peer_urls });
        (format!("if the member has moved, run {update}"), ", since the other members dial the listed URL")
    } else {
        let ask_all = "if the member has moved, name the current endpoints of all members in --endpoints";
        (ask_all.to_owned(), ", and follow the advice for the lost quorum")
    };
    let found = problem(Warning, ProblemCode::PeerUrl, &text, format!("{fix}{reason}; {correct_flags}"));
    Some(found.summary("the peer URL differs from the member list", &[&format!("the member {text}")], fix))
}

/// Returns the next step for a member with corrupt data.
fn corruption_fix(status: &ClusterStatusResponse) -> &'static str {
    if status.members.iter().all(reports_corruption) {
        "keep the data directories, and follow \"data-corrupt\" in the manual"
    } else if status.members.iter().all(|member| member.is_reachable) {
        "wait while the member repairs its values from the others"
    } else {
        "start the members that are down, so that the values can be repaired from them"
    }
}

/// Says what to do about a member with corrupt data. That depends on whether other members can supply intact data.
pub(crate) fn corruption_advice(status: &ClusterStatusResponse) -> String {
    let last_resort = "keep the data directory, and follow \"Recover from a lost value\" in the manual for a value, or \
        \"Salvage a damaged member\" for a table";
    let rebuild = "if the member exits instead, rebuild it with --auto-join or kuorum member rebuild";

    if status.members.len() == 1 {
        format!("no other member has the data, so {last_resort}")
    } else if status.members.iter().all(reports_corruption) {
        format!(
            "every member has corrupt data, so do not rebuild any member; unless they repair each other, {last_resort}"
        )
    } else if status.members.iter().all(|member| member.is_reachable) {
        format!(
            "wait while the member repairs its values from the others, unless it reports that it can't write them; \
             {rebuild}; if the repair makes no progress and no member has a good copy, {last_resort}"
        )
    } else {
        format!(
            "start the members that are down, so that this member can repair its values from them; {rebuild}; if no \
             member has a good copy, {last_resort}"
        )
    }
}

fn reports_corruption(member: &MemberStatus) -> bool {
    member.report.as_ref().is_some_and(|report| !report.corruption.is_empty())
}

/// Returns a warning if a member's store is close to its quota.
fn find_nearly_full_quota(remedies: &Remedies<'_>, report: &MemberReport) -> Option<Problem> {
    let percent = quota_percent(report, report.db_bytes);
    // The alarm for the quota has the same figures and the same remedy.
    if percent < QUOTA_PERCENT_MAX || alarm_problems::has_quota_alarm(remedies.status) {
        return None;
    }

    let text = format!("has used {percent}% of its quota: {}", remedies.describe_store_usage(report));
    let advice = remedies.if_writes_commit(remedies.free_quota_advice().unwrap_or_default());
    let fix = remedies.if_writes_commit(remedies.free_quota_fix()?);
    let found = problem(Warning, ProblemCode::Quota, text, advice);
    // The fix is for the fullest store, so the figures are too.
    let [usage, growth] = remedies.usage_facts();
    // The alarm is raised only by the next put.
    let headline = if percent < 100 { "the store is nearly full" } else { "the store is full" };
    Some(found.summary(headline, &[&usage, &growth], fix))
}

/// Returns a warning if the member has nearly as many client connections as it accepts.
fn find_connection_shortage(connections: &ClientConnections) -> Option<Problem> {
    let ClientConnections { open, limit, idle, top_address, top_address_open, is_limited_by_memory } = connections;
    if open.saturating_mul(100) < limit.saturating_mul(CONNECTIONS_PERCENT_MAX) {
        return None;
    }

    let effect = match (open >= limit, *idle > 0) {
        (false, _) => "",
        (true, true) => ", so each new one closes an idle one",
        (true, false) => ", so new clients wait",
    };
    let text = format!(
        "uses {open} of its {limit} client connections{effect}: {idle} are idle, and {top_address_open} come from \
         {top_address}"
    );
    let resource = if *is_limited_by_memory { "more memory" } else { "a higher limit on open files" };
    let advice = format!(
        "restart the program at {top_address} if it leaks connections; otherwise restart the member with {resource}"
    );
    let fact = format!("{open} of {limit} are in use; {idle} are idle, and {top_address_open} come from {top_address}");
    let fix = format!("restart the program at {top_address} if it leaks connections");
    let found = problem(Warning, ProblemCode::Connections, text, advice);
    Some(found.summary("client connections are running out", &[&fact], fix))
}

/// Returns a warning if the member is slow to prepare watch events, or else if its slowest watcher is far behind.
fn find_watch_lag(remedies: &Remedies<'_>, member: &MemberStatus, report: &MemberReport) -> Option<Problem> {
    if report.watch_lag_ms >= WATCH_LAG_MS_MAX {
        let text = format!("takes {} s to prepare the events for its watchers", report.watch_lag_ms / 1_000);
        let advice = format!("check its CPU, and {}", check_disk_advice(member));
        let found = problem(Warning, ProblemCode::WatchLag, &text, &advice);
        return Some(found.summary("watch events are delivered late", &[&format!("the member {text}")], advice));
    }

    let watcher = report.slowest_watcher.as_ref()?;
    if watcher.lag_ms < WATCH_LAG_MS_MAX {
        return None;
    }

    let address = &watcher.caller.as_ref()?.address;
    let cause = if watcher.is_stalled { "does not read, or reads too slowly" } else { "is catching up" };
    let lag = format!("{} s and {} revisions behind", watcher.lag_ms / 1_000, watcher.revisions);
    let client = format!("its client at {address}, port {}, {cause}", watcher.port);
    let text = format!("has a watcher that is {lag}: {client}");
    let top = remedies.command(Command::Top);
    let advice = format!("if this lasts, restart that client; {top} lists the watchers that lag");
    let found = problem(Warning, ProblemCode::WatchLag, text, advice);
    Some(found.summary("a watcher falls behind", &[&format!("{lag}: {client}")], "if this lasts, restart that client"))
}
