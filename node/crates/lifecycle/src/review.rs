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

/// The handles that the review thread needs.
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
        std::thread::Builder::new().name("review".into()).spawn(move || self.run())?;
        Ok(())
    }

    fn run(&self) -> ! {
        let mut log = WaitLog::default();
        let mut pause = Pause::none();
        loop {
            if let Err(error) = self.round(&mut pause) {
                log.say("checking whether the data that was set aside is still needed failed", error.to_string());
            }
            std::thread::sleep(TICK);
        }
    }

    /// Publishes the copies that are set aside. Once the pause has passed, it also reviews those that have no final
    /// result yet.
    fn round(&self, pause: &mut Pause) -> Result<(), FileError> {
        self.dir.finish_discarding()?;
        let mut copies = publish(&self.dir, &self.state)?;
        copies.retain(|copy| !copy.record.is_final);
        if copies.is_empty() {
            *pause = Pause::none();
            return Ok(());
        }

        if pause.since.elapsed() < pause.length {
            return Ok(());
        }
        // The store must have all acknowledged writes, or a copy could seem to have more than the cluster.
        if self.consensus.read_index_and_wait(BARRIER_TIMEOUT).is_err() {
            return Ok(());
        }

        let reviewed = copies.into_iter().try_for_each(|copy| self.review(copy));
        // A failed review is followed by a pause too.
        pause.length = pause.backoff.advance();
        pause.since = Stopwatch::start();
        reviewed?;

        publish(&self.dir, &self.state)?;
        Ok(())
    }

    /// Compares one copy with the store. It deletes the copy if the cluster has all its data, and otherwise saves the
    /// result with the copy. Call it after a read barrier.
    fn review(&self, mut copy: SetAside) -> Result<(), FileError> {
        let was_alarm_raised = self.is_corrupt_alarm_raised();
        let Comparison { revision, coverage, is_transient } =
            coverage::compare(&copy.path, &self.store.get(), &self.dir.review_dir());
        copy.record.revision = revision.or(copy.record.revision);

        let disposal = disposal::decide(Evidence {
            copy: copy.record.history.as_ref(),
            cluster: &self.membership.history(),
            coverage,
            is_alarm_raised: was_alarm_raised || self.is_corrupt_alarm_raised(),
        });

        match disposal {
            Disposal::Delete(proof) => {
                self.dir.discard_copy(&copy, proof)?;
                info!(
                    "deleted the former data, since the cluster has everything that was readable in it",
                    path = copy.path,
                    "set-aside-for" = copy.record.reason,
                    at = revision.map(|revision| revision.to_string()).unwrap_or_default()
                );
                return Ok(());
            }
            Disposal::Keep(coverage) => {
                if let Coverage::Lacking(reason) | Coverage::Unproved(reason) = &coverage {
                    warn!(
                        "the former data is kept, since it may have writes that the cluster lacks; see \
                         `kuorum status` for the steps",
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

    fn is_corrupt_alarm_raised(&self) -> bool {
        !self.alarms.list(AlarmType::Corrupt.into()).is_empty()
    }
}

/// Publishes the copies that are set aside for `kuorum status`, and returns them.
pub(crate) fn publish(dir: &MemberDir, state: &SharedMemberState) -> Result<Vec<SetAside>, FileError> {
    let copies = dir.set_aside()?;
    let reports = copies.iter().map(report_of).collect();
    state.update(|state| state.set_aside = reports);
    Ok(copies)
}

/// Describes a copy for `kuorum status`, with an absolute path if there is one.
fn report_of(SetAside { path, record }: &SetAside) -> SetAsideCopy {
    let absolute = std::path::absolute(pinned::name_of(path));
    SetAsideCopy {
        path: absolute.as_ref().unwrap_or(path).display().to_string(),
        reason: record.reason.clone(),
        revision: record.revision,
        coverage: record.coverage.clone(),
    }
}
