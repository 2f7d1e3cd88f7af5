//! A running member with `--auto-join`: it gets itself promoted, removes surplus members, and stops only when it can be
//! spared.
//!
//! A *surplus* member is one that the file of `--desired-members` does not list. A standby is never surplus.

pub mod surplus;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kuorum_base::files::named;
use kuorum_base::{info, warn};
use kuorum_config::{Config, Options};
use kuorum_member::flags::url_texts;
use kuorum_member::member_state::{DesiredMember, SharedMemberState};
use kuorum_proto::etcdserverpb::AlarmType;
use kuorum_state::cluster::Member;
use kuorum_state::refusal::Refusal;
use tokio::time::timeout;

use self::surplus::{LEARNER_GRACE_MS, RunState, SurplusDecision, UnlistedLearners};
use super::condition::ALARM_TEXT;
use super::departure::{ask_to_leave, exit_for_rebuild};
use super::local_node::{LocalNode, MemberAnswer, Session};
use super::replace;
use crate::exit::{Purpose, StayReason, StopWait};
use crate::wait_log::WaitLog;

const TICK: Duration = Duration::from_secs(1);
/// How long a read may take on a learner that has caught up.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two attempts to stop. It is random, so that one of several members gets to go first.
const EXIT_PAUSE_MS: std::ops::Range<u64> = 200..2_000;
/// How often that pause looks for the member's removal.
const PAUSE_POLL_MS: u64 = 2;
/// How many desired members the member's state lists. A cluster has at most a few.
const PUBLISHED_MEMBERS_MAX: usize = 32;

/// Why the members are not those of `--desired-members`.
#[derive(Debug)]
pub enum DesiredError {
    File {
        path: PathBuf,
        reason: String,
    },
    /// The members at these peer URLs are not listed, and still run.
    Unlisted {
        path: PathBuf,
        urls: Vec<String>,
    },
    /// The learners at these peer URLs are not listed, and may be newer than the file.
    Spared {
        path: PathBuf,
        urls: Vec<String>,
    },
    Refused(Refusal),
}

impl fmt::Display for DesiredError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, reason } => write!(f, "--desired-members {}: {reason}", path.display()),
            Self::Unlisted { path, urls } => {
                write!(
                    f,
                    "{} does not list the members at {}: list them, or stop those that run",
                    path.display(),
                    urls.join(", ")
                )
            }
            Self::Spared { path, urls } => write!(
                f,
                "{} does not list the learners at {}; the file may be out of date, so a learner is removed only after \
                 {} minutes",
                path.display(),
                urls.join(", "),
                LEARNER_GRACE_MS / 60_000
            ),
            Self::Refused(refusal) => refusal.fmt(f),
        }
    }
}

impl std::error::Error for DesiredError {}

/// Starts the auto-join thread, which runs until this member is removed.
pub fn start(options: &Options, node: &Arc<LocalNode>, state: SharedMemberState) -> std::io::Result<()> {
    let options = options.clone();
    let node = Arc::clone(node);
    std::thread::Builder::new().name("auto-join".into()).spawn(move || run(&node, &options, &state))?;
    Ok(())
}

fn run(node: &Arc<LocalNode>, options: &Options, state: &SharedMemberState) {
    let mut log = WaitLog::default();
    let mut learners = UnlistedLearners::default();
    while !node.handles.members.was_removed(node.id()) {
        follow_alarm(node);
        if let Err(error) = publish_desired(options, state) {
            state.update(|state| state.desired_members_error = Some(error.to_string()));
        }
        reconcile(node, options, &mut learners, &mut log);
        std::thread::sleep(TICK);
    }
}

/// Exits for a rebuild if the alarm CORRUPT names only this member. With several alarms, an operator must decide who is
/// right.
fn follow_alarm(node: &Arc<LocalNode>) {
    let alarms = node.handles.alarms.list(AlarmType::Corrupt.into());
    let names_only_this_member = alarms.len() == 1 && alarms[0].member_id == node.id().0;
    if names_only_this_member {
        node.condition.raise_alarm();
        exit_for_rebuild(node, ALARM_TEXT);
    } else {
        node.condition.clear_alarm();
    }
}

/// Takes one step towards the desired members: a learner asks for its promotion, and the leader removes a surplus
/// member.
fn reconcile(node: &Arc<LocalNode>, options: &Options, learners: &mut UnlistedLearners, log: &mut WaitLog) {
    let raft = node.handles.consensus.status();
    let own = node.handles.members.get(node.id());
    let wants_promotion = !options.is_standby && own.is_some_and(|own| own.is_learner && own.has_started());

    if wants_promotion && raft.leader.is_some() {
        match node.run(promote_self).unwrap_or(Err(Refusal::Stopped)) {
            Ok(()) => info!("auto-join: this member has caught up, and is a voter now"),
            Err(refusal) => log.say("auto-join: this member is not promoted yet", refusal.to_string()),
        }
        return;
    }

    if raft.is_leader
        && let Some(path) = &options.desired_members
        && let Err(error) = remove_surplus(node, path, learners)
    {
        log.say("auto-join: the cluster's members do not match --desired-members", error.to_string());
    }
}

/// Has the leader promote this member, if it has caught up. Apply checks that it has prepared the plugins.
async fn promote_self(Session { node, calls }: Session) -> Result<(), Refusal> {
    // The leader is content with 90% of all entries ever written. A linearizable read proves that none is missing.
    let Ok(read) = timeout(READ_TIMEOUT, node.handles.consensus.read_index()).await else {
        return Err(Refusal::LearnerNotReady);
    };
    read?;

    calls.promote(node.id()).await
}

/// Reads the file of `--desired-members` into the member's state, so that `kuorum status` can name those that are
/// missing. After an error the state keeps the earlier list.
pub fn publish_desired(options: &Options, state: &SharedMemberState) -> Result<(), DesiredError> {
    let Some(path) = &options.desired_members else { return Ok(()) };
    let mut desired = read_desired(path)?;
    desired.truncate(PUBLISHED_MEMBERS_MAX);
    state.update(|state| {
        state.desired_members = desired;
        state.desired_members_error = None;
    });
    Ok(())
}

/// Reads the names and peer URLs in the file of `--desired-members`. A file without members is an error.
fn read_desired(path: &Path) -> Result<Vec<DesiredMember>, DesiredError> {
    let failure = |reason: String| DesiredError::File { path: path.to_owned(), reason };
    let text = named::read_text(path).map_err(|error| failure(error.to_string()))?;
    let members = kuorum_config::member_list(&text).map_err(|error| failure(error.to_string()))?;
    if members.is_empty() {
        return Err(failure("the file lists no member: write NAME=PEER_URL for each member".to_owned()));
    }
    Ok(members.into_iter().map(|(name, urls)| DesiredMember { name, peer_urls: url_texts(&urls) }).collect())
}

/// Returns whether the file of `--desired-members` lists this member, by its name or by a peer URL. A file that can't
/// be read lists nobody.
pub(crate) fn is_desired(config: &Config, options: &Options) -> bool {
    let Some(path) = &options.desired_members else { return false };
    let Ok(desired) = read_desired(path) else { return false };

    let own_urls = url_texts(&config.cluster.advertise_peer_urls);
    desired.iter().any(|entry| entry.lists(&config.member.name, &own_urls))
}

/// Returns whether the desired members include `member`, by its name or by a peer URL.
fn is_listed(member: &Member, desired: &[DesiredMember]) -> bool {
    desired.iter().any(|entry| entry.lists(&member.name, &member.peer_urls))
}

/// Removes at most one member that the file at `path` does not list, and that is down or stopping. The error says why
/// no surplus member was removed.
fn remove_surplus(node: &Arc<LocalNode>, path: &Path, learners: &mut UnlistedLearners) -> Result<(), DesiredError> {
    let desired = read_desired(path)?;
    let mut surplus = node.handles.members.list();
    surplus.retain(|member| !member.has_standby_flag && !is_listed(member, &desired));
    learners.observe(&surplus, node.handles.consensus.status().term, node.now_ms());
    if surplus.is_empty() {
        return Ok(());
    }

    let path = path.to_owned();
    let urls = surplus.iter().flat_map(|member| member.peer_urls.clone()).collect();
    // A file that does not list the leader may be that of another cluster.
    if surplus.iter().any(|member| member.id == node.id()) {
        return Err(DesiredError::Unlisted { path, urls });
    }

    let states = node.run(|session| run_states(session, surplus)).ok_or(DesiredError::Refused(Refusal::Stopped))?;
    let removed = match learners.decide(&states, node.now_ms()) {
        SurplusDecision::Remove(member) => member.clone(),
        SurplusDecision::Running => return Err(DesiredError::Unlisted { path, urls }),
        SurplusDecision::Spared => return Err(DesiredError::Spared { path, urls }),
    };

    let id = removed.id;
    assert!(id != node.id(), "the leader {id} must not remove itself as a surplus member");
    let outcome = node.run(|session| async move { replace::remove(&session.node, id).await });
    outcome.unwrap_or(Err(Refusal::Stopped)).map_err(DesiredError::Refused)?;
    info!(
        "auto-join: removed a member that is no longer desired",
        name = removed.name,
        "remote-peer-id" = id.to_string()
    );
    Ok(())
}

/// Asks the unlisted members whether they run. A member whose entry in the member list has changed meanwhile is left
/// out.
async fn run_states(Session { node, calls }: Session, unlisted: Vec<Member>) -> Vec<(Member, RunState)> {
    let mut states = Vec::new();
    for MemberAnswer { member, is_reachable, report, .. } in calls.reports().await {
        if !unlisted.contains(&member) {
            continue;
        }

        let state = if !is_reachable && node.handles.peers.connected_for(member.id).is_none() {
            RunState::Down
        } else if report.is_some_and(|report| report.is_stopping) {
            RunState::Stopping
        } else {
            RunState::Running
        };
        states.push((member, state));
    }
    states
}

/// Blocks for as long as this member's exit would cost the quorum, or until `is_forced` returns true. The member serves
/// meanwhile. `record` gets the text of an event when the wait begins.
pub fn wait_until_spare(node: &Arc<LocalNode>, mut is_forced: impl FnMut() -> bool, record: impl FnOnce(String)) {
    let mut log = WaitLog::default();
    let mut wait = StopWait::default();
    let mut record = Some(record);
    node.condition.set_stopping();

    while !is_forced() {
        // The quorum needs neither a removed member nor a learner.
        let Some(own) = node.handles.members.get(node.id()) else { return };
        if own.is_learner {
            return;
        }

        let Err(stay_reason) = ask_to_leave(node, Purpose::Stop) else { return };
        if wait.gives_way(&stay_reason, node.now_ms()) {
            return;
        }

        if stay_reason != StayReason::ClusterDown {
            if let Some(record) = record.take() {
                record(format!("{} puts off its stop for the quorum; {stay_reason}", own.name));
            }
            log.say(
                "auto-join: the stop waits, since the quorum needs this member; a second signal forces the stop",
                stay_reason.to_string(),
            );
        }
        // A removed member must close its client ports at once, since no write that it forwards can commit.
        pause_unless(rand::random_range(EXIT_PAUSE_MS), || node.handles.members.was_removed(node.id()));
    }
    warn!("auto-join: received a second signal; the cluster may lose its quorum");
}

/// Sleeps for about this long, or until `is_over` returns true.
fn pause_unless(pause_ms: u64, mut is_over: impl FnMut() -> bool) {
    for _ in 0..pause_ms / PAUSE_POLL_MS {
        if is_over() {
            return;
        }
        std::thread::sleep(Duration::from_millis(PAUSE_POLL_MS));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_ends_with_its_condition_or_its_time() {
        let checks = |pause_ms, checks_until_over| {
            let mut count = 0;
            pause_unless(pause_ms, || {
                count += 1;
                count == checks_until_over
            });
            count
        };
        assert_eq!([checks(u64::MAX, 3), checks(2 * PAUSE_POLL_MS, 9)], [3, 2]);
    }
}
