//! `--auto-join`: a member without usable data joins the cluster that runs, or founds one together with all other founders.
//!
//! ```text
//! member/founding    this member has seen all founders without data, and has not started since
//! ```
//!
//! [`kuorum_state::cluster::auto_join`] has the rules. `peers` has the requests, and `reconcile` the part of a running member.
//! The waits here have no timeout: a restart would only wait again.

mod peers;
mod reconcile;

use std::fs::{self, File};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kuorum_api::rpc::BoundListeners;
use kuorum_base::clock::Stopwatch;
use kuorum_base::{info, warn};
use kuorum_config::Config;
use kuorum_lifecycle::member_state::{Phase, SharedMemberState};
use kuorum_state::cluster::auto_join::{Bootstrap, BootstrapStep, PeerState};
use kuorum_state::cluster::{ClusterId, MemberIdentity};
use kuorum_store::mvcc::MvccLimits;
use kuorum_store::storage;
use parking_lot::Mutex;

use self::peers::{Poll, WaitingFounder};
pub(super) use self::reconcile::{read_desired, start, wait_until_spare};
use super::data_dir::{self, DataDir, RemovedError};
use super::takeover::{self, DataLocation};
use super::{corruption, current, known_peers, rebuild, restore, write_synced};

pub(super) const AGREEMENT: &str = "founding";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long no member must have called before a founder agrees. One that runs dials twice a second.
const QUIET_MIN: Duration = Duration::from_secs(2);
/// How long a founder still answers. The others would otherwise wait for the end of its restore.
const FOUNDING_LINGER: Duration = Duration::from_millis(750);
/// The least time between two lines about a wait, and the time after which the same line is repeated.
const LOG_PAUSE: Duration = Duration::from_secs(2);
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

/// Opens the data directory. If that has no usable data, this first waits for a place in a cluster.
pub(super) fn open(
    config: &Config,
    limits: MvccLimits,
    listeners: &BoundListeners,
    state: &SharedMemberState,
) -> Result<(DataLocation, DataDir)> {
    if config.cluster.force_new {
        return corruption::open(config, limits);
    }
    rebuild::finish(config)?;
    // Opening the directory reports what can't be read.
    if !has_data(config).unwrap_or(true) {
        state.update(|state| state.phase = Phase::NoData);
        bootstrap(config, listeners, state)?;
        state.update(|state| state.phase = Phase::Starting);
    }
    let removed = |old: MemberIdentity| (format!("member {} was removed", old.member_id), Some(old.cluster_id));
    let opened = corruption::open_once(config, limits);
    if opened.is_ok() {
        remove_agreement(config)?;
    }
    let (reason, cluster) = match &opened {
        Ok((_, data)) if peers::was_removed(config, data.identity) => removed(data.identity),
        Ok(_) => return opened,
        Err(error) => match error.downcast_ref() {
            Some(RemovedError(_, identity)) => removed(*identity),
            None if corruption::needs_rebuild(error) => (format!("{error:#}"), known_peers::cluster(config)),
            None => return opened,
        },
    };
    let phase = if opened.as_ref().is_err_and(corruption::needs_rebuild) { Phase::Corrupt } else { Phase::Excluded };
    state.update(|state| state.phase = phase);
    drop(opened);
    warn!(
        "auto-join: the data is of no more use; it is deleted once a quorum has added this member anew",
        reason = reason
    );
    listeners
        .while_unavailable(state, (&|| "its data is corrupt, or it was removed".to_owned(), &drop), || {
            rejoin(config, cluster)
        })?
        .context(reason)?;
    state.update(|state| state.phase = Phase::Starting);
    corruption::open_once(config, limits)
}

/// Whether the directory has anything of a member of Kuorum or etcd. A restore that was cut short does not count.
fn has_data(config: &Config) -> Result<bool> {
    let member_dir = config.member.data_dir.join("member");
    let has_store = storage::has_entries(&member_dir.join(current::read(&member_dir)?.store))?;
    Ok(data_dir::has_wal(&config.member.wal_dir())?
        || (has_store && !member_dir.join(restore::MARKER).exists())
        || takeover::find(config)?.config.predecessor.is_some())
}

/// Returns when this member has joined, or may found the cluster.
fn bootstrap(config: &Config, listeners: &BoundListeners, state: &SharedMemberState) -> Result<()> {
    data_dir::check_can_bootstrap(config)?;
    let member_dir = config.member.data_dir.join("member");
    data_dir::make_dir(&member_dir)?;
    info!("auto-join: this member has no data, and asks the others");
    if config.cluster.joins_existing {
        if !corruption::has_others(config) {
            bail!(
                "this member has no data, and --initial-cluster-state is \"existing\"; {}",
                corruption::RESTORE_ADVICE
            );
        }
        let answer = || "it has no data either, and --initial-cluster-state=existing forbids a new cluster".to_owned();
        return listeners.while_unavailable(state, (&answer, &drop), || rejoin(config, None))?;
    }
    let (nonce, has_agreed) = (rand::random(), AtomicBool::new(member_dir.join(AGREEMENT).exists()));
    let answer = || WaitingFounder::answer(config, nonce, has_agreed.load(Ordering::Acquire));
    // A member that was added later may be missing in --initial-cluster. It keeps dialling.
    // A lock, since the thread that accepts sees the calls.
    let last_call = Mutex::new((Stopwatch::start(), String::new()));
    let on_raft = |from: SocketAddr| {
        *last_call.lock() = (
            Stopwatch::start(),
            format!("a member of a cluster calls from {}: name it in --initial-cluster, or stop it. ", from.ip()),
        )
    };
    listeners.while_unavailable(state, (&answer, &on_raft), || {
        let (mut bootstrap, mut log) = (Bootstrap::new(has_agreed.load(Ordering::Acquire)), WaitLog::default());
        loop {
            let poll = Poll::run(config)?;
            let call = Some(last_call.lock().clone())
                .filter(|(at, _)| at.elapsed() < QUIET_MIN && !has_agreed.load(Ordering::Acquire));
            let states = [poll.states(config), call.iter().map(|_| PeerState::Unknown).collect()].concat();
            match bootstrap.step(&states) {
                BootstrapStep::Wait => log.say(
                    "auto-join: waiting for a running member, or for all founders",
                    call.map(|(_, text)| text).unwrap_or_default() + &poll.failures(),
                ),
                BootstrapStep::Agree => {
                    let written = write_synced(&member_dir.join(AGREEMENT), b"")
                        .and_then(|()| File::open(&member_dir)?.sync_all());
                    written.with_context(|| member_dir.display().to_string())?;
                    has_agreed.store(true, Ordering::Release);
                    info!("auto-join: no founder has data; waiting until all have seen that");
                }
                BootstrapStep::Found => {
                    warn!(
                        "auto-join: founding a new cluster, since no founder had data",
                        restores = config.restore.is_some()
                    );
                    std::thread::sleep(FOUNDING_LINGER);
                    return Ok(());
                }
                BootstrapStep::Join => match rebuild::rebuild_by(config, |config, _| poll.join(config, None)) {
                    Err(error) if error.is::<peers::NotAdded>() => log.say(WAITING_TO_JOIN, error.to_string()),
                    joined => return joined.map(drop),
                },
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    })?
}

const WAITING_TO_JOIN: &str = "auto-join: waiting for a leader with a quorum to add this member";

/// Waits until this member is added as a learner, and then deletes its data. It joins no other cluster than the given one.
fn rejoin(config: &Config, cluster: Option<ClusterId>) -> Result<()> {
    let mut log = WaitLog::default();
    let joined = rebuild::rebuild_by(config, |config, _| {
        loop {
            match Poll::run(config)?.join(config, cluster) {
                Ok(identity) => return Ok(identity),
                Err(error) => log.say(WAITING_TO_JOIN, error.to_string()),
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    });
    joined.map(drop)
}

/// The agreement must be gone before the member votes. It would let the member take its id again after a loss of its WAL.
fn remove_agreement(config: &Config) -> Result<()> {
    let member_dir = config.member.data_dir.join("member");
    let path = member_dir.join(AGREEMENT);
    if !path.exists() {
        return Ok(());
    }
    fs::remove_file(&path)
        .and_then(|()| File::open(&member_dir)?.sync_all())
        .with_context(|| path.display().to_string())
}

/// Logs the reason for a wait when it changes, and now and then.
#[derive(Default)]
struct WaitLog(Option<(String, Stopwatch)>);

impl WaitLog {
    fn say(&mut self, message: &str, reason: String) {
        let is_due = |(said, at): &(String, Stopwatch)| {
            at.elapsed() >= if *said == reason { REMINDER_INTERVAL } else { LOG_PAUSE }
        };
        if !reason.is_empty() && self.0.as_ref().is_none_or(is_due) {
            warn!(message, reason = reason);
            self.0 = Some((reason, Stopwatch::start()));
        }
    }
}
