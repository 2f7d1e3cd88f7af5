//! Compares the data that a member has set aside with the cluster's, and reports it to `kuorum status`.
//!
//! [`disposal::decide`] says whether a copy may go. One that stays is reported until the operator deletes it.

use std::time::Duration;

use kuorum_base::backoff::Backoff;
use kuorum_base::clock::Stopwatch;
use kuorum_base::files::pinned;
use kuorum_base::{info, warn};
use kuorum_member::member_state::{Coverage, SetAsideCopy, SharedMemberState};
use kuorum_proto::etcdserverpb::AlarmType;
use kuorum_raft::consensus::RaftHandle;
use kuorum_state::alarm::Alarms;
use kuorum_store::mvcc::CurrentStore;

use crate::coverage::{self, Comparison};
use crate::dir::{MemberDir, SetAside};
use crate::disposal::{self, Disposal, Evidence};
use crate::error::FileError;
use crate::membership::MembershipWatch;
use crate::wait_log::WaitLog;

const TICK: Duration = Duration::from_secs(1);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a comparison that may end otherwise later. It doubles each time.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3_600);

pub struct Review {
    pub dir: MemberDir,
    pub store: CurrentStore,
    pub consensus: RaftHandle,
    pub alarms: Alarms,
    pub membership: MembershipWatch,
    pub state: SharedMemberState,
}

/// The pause since the last comparison.
struct Pause {
    length: Duration,
    since: Stopwatch,
    backoff: Backoff,
}

impl Pause {
    fn none() -> Self {
        let backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        Self { length: Duration::ZERO, since: Stopwatch::start(), backoff }
    }
}

impl Review {
    /// Starts the thread, which runs until the process ends.
    pub fn start(self) -> std::io::Result<()> {
        let run = move || {
            let mut log = WaitLog::default();
            let mut pause = Pause::none();
            loop {
                if let Err(error) = self.round(&mut pause) {
                    log.say("the data that was set aside can't be reviewed", error.to_string());
                }
                std::thread::sleep(TICK);
            }
        };
        std::thread::Builder::new().name("review".into()).spawn(run).map(drop)
    }

    fn round(&self, pause: &mut Pause) -> Result<(), FileError> {
        self.dir.finish_discarding()?;
        let mut copies = publish(&self.dir, &self.state)?;
        copies.retain(|copy| !copy.record.is_final);
        if copies.is_empty() {
            *pause = Pause::none();
            return Ok(());
        }
        if pause.since.elapsed() < pause.length || self.consensus.read_index_and_wait(BARRIER_TIMEOUT).is_err() {
            return Ok(());
        }
        let reviewed = copies.into_iter().try_for_each(|copy| self.review(copy));
        pause.length = pause.backoff.advance();
        pause.since = Stopwatch::start();
        reviewed.and_then(|()| publish(&self.dir, &self.state).map(drop))
    }

    /// Call this after a read barrier.
    fn review(&self, mut copy: SetAside) -> Result<(), FileError> {
        let is_alarm_raised = || !self.alarms.list(AlarmType::Corrupt.into()).is_empty();
        let was_alarm_raised = is_alarm_raised();
        let Comparison { revision, coverage, is_transient } =
            coverage::compare(&copy.path, &self.store.get(), &self.dir.review_dir());
        copy.record.revision = revision.or(copy.record.revision);
        match disposal::decide(Evidence {
            copy: copy.record.history.as_ref(),
            cluster: &self.membership.history(),
            coverage,
            is_alarm_raised: was_alarm_raised || is_alarm_raised(),
        }) {
            Disposal::Delete(proof) => {
                self.dir.discard_copy(&copy, proof)?;
                info!(
                    "deleted the former data, since the cluster has all that can be read of it",
                    path = copy.path,
                    "set-aside-for" = copy.record.reason,
                    at = revision.map(|revision| revision.to_string()).unwrap_or_default()
                );
                return Ok(());
            }
            Disposal::Keep(coverage) => {
                if let Coverage::Lacking(reason) | Coverage::Unproved(reason) = &coverage {
                    warn!(
                        "the former data is kept; see `kuorum status`",
                        path = copy.path.clone(),
                        reason = reason.as_str()
                    );
                }
                copy.record.coverage = coverage;
                copy.record.is_final = !is_transient;
            }
            Disposal::CompareAgain => {}
        }
        copy.save_record()
    }
}

/// Tells `kuorum status` of the copies, and returns them.
pub(crate) fn publish(dir: &MemberDir, state: &SharedMemberState) -> Result<Vec<SetAside>, FileError> {
    let copies = dir.set_aside()?;
    let report = |SetAside { path, record }: &SetAside| SetAsideCopy {
        path: std::path::absolute(pinned::name_of(path)).as_ref().unwrap_or(path).display().to_string(),
        reason: record.reason.clone(),
        revision: record.revision,
        coverage: record.coverage.clone(),
    };
    state.update(|state| state.set_aside = copies.iter().map(report).collect());
    Ok(copies)
}
