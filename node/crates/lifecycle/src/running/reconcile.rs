//! A running member with `--auto-join`: it gets itself promoted, removes surplus members, and stops only when it can be
//! spared.

pub mod surplus;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kuorum_base::files::named;
use kuorum_base::{info, warn};
use kuorum_config::{Config, Options, Url};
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
                write!(f, "{} does not list {}: list them, or stop them", path.display(), urls.join(", "))
            }
            Self::Spared { path, urls } => write!(
                f,
                "{} does not list {}, but may be out of date: a learner is removed only after {} minutes",
                path.display(),
                urls.join(", "),
                LEARNER_GRACE_MS / 60_000
            ),
            Self::Refused(refusal) => refusal.fmt(f),
        }
    }
}

impl std::error::Error for DesiredError {}

/// Starts the thread, which runs until the process ends.
pub fn start(options: &Options, node: &Arc<LocalNode>) -> std::io::Result<()> {
    let (options, node) = (options.clone(), Arc::clone(node));
    let run = move || {
        let (mut log, mut learners) = (WaitLog::default(), UnlistedLearners::default());
        while !node.handles.members.was_removed(node.id()) {
            follow_alarm(&node);
            reconcile(&node, &options, &mut learners, &mut log);
            std::thread::sleep(TICK);
        }
    };
    std::thread::Builder::new().name("auto-join".into()).spawn(run).map(drop)
}

/// Exits for a rebuild if the alarm CORRUPT names only this member. With several alarms, an operator must decide who is
/// right.
fn follow_alarm(node: &Arc<LocalNode>) {
    if matches!(&node.handles.alarms.list(AlarmType::Corrupt.into())[..], [only] if only.member_id == node.id().0) {
        node.condition.raise_alarm();
        exit_for_rebuild(node, ALARM_TEXT);
    } else {
        node.condition.clear_alarm();
    }
}

fn reconcile(node: &Arc<LocalNode>, options: &Options, learners: &mut UnlistedLearners, log: &mut WaitLog) {
    let (members, raft) = (&node.handles.members, node.handles.consensus.status());
    let wants_vote = |own: Member| own.is_learner && own.has_started() && !options.is_standby;
    if raft.leader.is_some() && members.get(node.id()).is_some_and(wants_vote) {
        match node.run(promote_self).unwrap_or(Err(Refusal::Stopped)) {
            Ok(()) => info!("auto-join: this member has caught up, and is a voter now"),
            Err(refusal) => log.say("auto-join: this member is not promoted yet", refusal.to_string()),
        }
    } else if let Some(path) = options.desired_members.as_deref().filter(|_| raft.is_leader)
        && let Err(error) = remove_surplus(node, path, learners)
    {
        log.say("auto-join: the members are not the desired ones", error.to_string());
    }
}

/// Has the leader promote this member, if it has caught up. Apply checks that it has prepared the plugins.
async fn promote_self(Session { node, calls }: Session) -> Result<(), Refusal> {
    // The leader is content with 90% of all entries ever written.
    timeout(READ_TIMEOUT, node.handles.consensus.read_index()).await.map_err(|_| Refusal::LearnerNotReady)??;
    calls.promote(node.id()).await
}

/// Reads the file of `--desired-members`.
pub fn read_desired(path: &Path) -> Result<Vec<(String, Vec<Url>)>, DesiredError> {
    let failure = |reason: String| DesiredError::File { path: path.to_owned(), reason };
    let text = named::read_text(path).map_err(|error| failure(error.to_string()))?;
    let members = kuorum_config::member_list(&text).map_err(|error| failure(error.to_string()))?;
    if members.is_empty() {
        return Err(failure("it lists no member: write NAME=PEER_URL for each".to_owned()));
    }
    Ok(members)
}

/// Whether the file of `--desired-members` lists the member with these flags. One that can't be read lists nobody.
pub(crate) fn is_desired(config: &Config, options: &Options) -> bool {
    let desired = options.desired_members.as_deref().and_then(|path| read_desired(path).ok()).unwrap_or_default();
    let is_own = |url: &Url| config.cluster.advertise_peer_urls.contains(url);
    desired.iter().any(|(name, urls)| *name == config.member.name || urls.iter().any(is_own))
}

fn remove_surplus(node: &Arc<LocalNode>, path: &Path, learners: &mut UnlistedLearners) -> Result<(), DesiredError> {
    let desired = read_desired(path)?;
    let is_desired = |member: &Member| {
        let is_at = |url: &Url| member.peer_urls.iter().any(|own| own == url.text());
        member.has_standby_flag || desired.iter().any(|(name, urls)| *name == member.name || urls.iter().any(is_at))
    };
    let surplus = Vec::from_iter(node.handles.members.list().into_iter().filter(|member| !is_desired(member)));
    learners.observe(&surplus, node.handles.consensus.status().term, node.now_ms());
    if surplus.is_empty() {
        return Ok(());
    }
    let (path, urls) = (path.to_owned(), surplus.iter().flat_map(|member| member.peer_urls.clone()).collect());
    // The file may be that of another cluster.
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
    let outcome = node.run(|session| async move { replace::remove(&session.node, id).await });
    outcome.unwrap_or(Err(Refusal::Stopped)).map_err(DesiredError::Refused)?;
    info!(
        "auto-join: removed a member that is no longer desired",
        name = removed.name,
        "remote-peer-id" = id.to_string()
    );
    Ok(())
}

/// Asks these members whether they run. One that has changed meanwhile is left out.
async fn run_states(Session { node, calls }: Session, unlisted: Vec<Member>) -> Vec<(Member, RunState)> {
    let with_state = |MemberAnswer { member, is_reachable, report, .. }| {
        let state = match report {
            _ if !is_reachable && node.handles.peers.connected_for(member.id).is_none() => RunState::Down,
            Some(report) if report.is_stopping => RunState::Stopping,
            Some(_) | None => RunState::Running,
        };
        (member, state)
    };
    calls.reports().await.into_iter().filter(|answer| unlisted.contains(&answer.member)).map(with_state).collect()
}

/// Goes on serving for as long as this member's exit would cost the quorum, or until `is_forced` says so. `record` gets
/// the text of an event when the wait begins.
pub fn wait_until_spare(node: &Arc<LocalNode>, mut is_forced: impl FnMut() -> bool, record: impl FnOnce(String)) {
    let (mut log, mut wait, mut record) = (WaitLog::default(), StopWait::default(), Some(record));
    node.condition.set_stopping();
    while !is_forced() {
        let Some(own) = node.handles.members.get(node.id()).filter(|own| !own.is_learner) else { return };
        let Err(stay_reason) = ask_to_leave(node, Purpose::Stop) else { return };
        if wait.gives_way(&stay_reason, node.now_ms()) {
            return;
        }
        if stay_reason != StayReason::ClusterDown {
            if let Some(record) = record.take() {
                record(format!("{} puts off its stop for the quorum; {stay_reason}", own.name));
            }
            let message = "auto-join: the stop waits, since the quorum needs this member; a second signal forces it";
            log.say(message, stay_reason.to_string());
        }
        std::thread::sleep(Duration::from_millis(rand::random_range(EXIT_PAUSE_MS)));
    }
    warn!("auto-join: received a second signal; the cluster may lose its quorum");
}
