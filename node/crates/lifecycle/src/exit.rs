//! Decides whether a running member may leave: for a stop with `--auto-join`, or to be rebuilt. It does no I/O.
//!
//! 1. The member takes a [`VoterSurvey`] of the other voters, and asks [`begin`].
//! 2. It announces that it leaves, and gets the turn if it needs one.
//! 3. It takes another survey, and asks [`conclude`]. If it has to stay, it takes the announcement back.
//!
//! Of two members that leave at once, at least one sees the other's announcement, and does not count on it.
//!
//! A corrupt voter still holds the Raft log, so the quorum may rely on it. But it wants to leave too, and older builds
//! do so unannounced. So only the holder of the *turn* counts on corrupt voters. The turn is a lease with a fixed id:
//! the Raft log orders its grants, every release applies them, and it expires by itself. An alarm may forbid leases.
//! Then only healthy voters count.
//!
//! A corrupt member's apply may be blocked, and its member list stale. So a healthy voter counts and takes the turn for
//! it, by [`grant`].

#[cfg(test)]
mod tests;

use std::fmt;

use kuorum_proto::kuorum::v1::{MemberBuild, MemberReport};
use kuorum_state::cluster::MemberId;
use kuorum_wal::Index;

use crate::plan::Shortage;
use crate::replacement::quorum;

/// The id of the lease that is the turn, and its TTL. Its holder must have exited within that time.
pub const TURN_LEASE: i64 = i64::from_be_bytes(*b"kuorum/t");
pub const TURN_TTL_SECONDS: i64 = 10;
/// The longest fsync of a voter that keeps up.
const WAL_WAIT_MS_MAX: u64 = 2_000;
/// How long a member that the quorum has needed outlasts a cluster that seems to be down. Another one may only be slow.
const DOWN_MS_MIN: u64 = 15_000;

/// Why a member wants to leave.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// The member has received a signal to stop.
    Stop,
    /// Its data has a lasting fault.
    Rebuild,
}

/// A member's answer to a request for its report.
#[derive(Clone, Debug, Default)]
pub struct Answer {
    pub is_reachable: bool,
    /// `None` for a build that does not describe itself.
    pub build: Option<MemberBuild>,
    pub report: Option<MemberReport>,
    /// Whether the alarm CORRUPT names the member.
    pub is_alarmed: bool,
}

/// How far a leaving member can count on another voter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Health {
    /// Writes can count on it, and it can give a rebuilt member its data.
    Healthy,
    /// It holds the committed Raft log, and stays while another member has the turn.
    Corrupt,
    /// It may exit at any time.
    Leaving,
    /// It is behind, or its disk is full or hangs.
    Impaired,
    Unreachable,
}

/// The voters, seen for one member that wants to leave.
#[derive(Clone, Debug)]
pub struct VoterSurvey {
    /// Whether that member votes.
    pub is_voter: bool,
    pub others: Vec<Voter>,
}

#[derive(Clone, Debug)]
pub struct Voter {
    pub id: MemberId,
    pub name: String,
    pub health: Health,
    /// Whether the voter has received a signal to stop.
    pub is_stopping: bool,
}

/// Whether the leaving member holds the turn, and so may count on corrupt voters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Turn {
    Held,
    NotHeld,
}

/// How a member gets the turn, after it has announced that it leaves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TurnSource {
    Unneeded,
    /// It proposes the lease itself.
    Own,
    /// It asks this voter, whose consent counts as the turn.
    Voter(MemberId),
}

/// Why a member stays.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StayReason {
    NoHealthyVoter,
    /// The quorum needs the member. These voters are not healthy.
    Quorum(Vec<String>),
    TurnTaken,
    /// The cluster has no quorum anyway, or all its members stop.
    ClusterDown,
    /// The text of the voter that was asked for the turn.
    Refused(String),
    Unanswered,
    Unconnected,
    /// A rebuild would wait for disk space in this directory.
    NoDiskSpace {
        dir: String,
        needed_bytes: u64,
    },
}

impl fmt::Display for StayReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoHealthyVoter => f.write_str("no other voter serves intact data"),
            Self::Quorum(missing) if missing.is_empty() => f.write_str("the cluster has only two voters"),
            Self::Quorum(missing) => {
                write!(
                    f,
                    "the other voters are not a quorum without this member; down, behind or stopping: {}",
                    missing.join(", ")
                )
            }
            Self::TurnTaken => f.write_str("another member is leaving first, or an alarm is raised"),
            Self::ClusterDown => f.write_str("the cluster has no quorum"),
            Self::Refused(text) => f.write_str(text),
            Self::NoDiskSpace { dir, needed_bytes } => write!(
                f,
                "a rebuild keeps the old data and fetches a new copy, which takes {} MiB of free space in {dir}; free \
                 some disk space",
                needed_bytes.div_ceil(1 << 20)
            ),
            Self::Unanswered => f.write_str("the other members do not answer in time"),
            Self::Unconnected => f.write_str("this member is not connected to the other members"),
        }
    }
}

impl Answer {
    /// Judges how far a leaving member can count on the voter that gave this answer. `committed` is the asking member's
    /// commit index from before it asked.
    pub fn health(&self, committed: Index) -> Health {
        if !self.is_reachable {
            return Health::Unreachable;
        }

        let build = self.build.clone().unwrap_or_default();
        let Some(report) = &self.report else {
            // A build without reports only has to answer.
            return if build.has_reports || self.is_alarmed { Health::Impaired } else { Health::Healthy };
        };

        let is_corrupt = self.is_alarmed || !report.corruption.is_empty();
        // A corrupt member announces each request for the turn. If that counted, two of them could block each other
        // forever.
        if report.is_leaving && (report.is_stopping || !is_corrupt) {
            return Health::Leaving;
        }

        let is_writing = !report.is_wal_blocked && report.wal_wait_ms < WAL_WAIT_MS_MAX;
        if !is_writing {
            return Health::Impaired;
        }

        if is_corrupt {
            let has_log = report.serves_reads || report.committed >= committed.get();
            // A build without repair exits without a turn.
            return if has_log && build.has_repair { Health::Corrupt } else { Health::Impaired };
        }
        if report.serves_reads && !report.is_preparing_guard { Health::Healthy } else { Health::Impaired }
    }

    pub fn is_stopping(&self) -> bool {
        self.report.as_ref().is_some_and(|report| report.is_stopping)
    }
}

impl VoterSurvey {
    /// Returns a healthy voter that is not stopping, to which a leaving leader transfers leadership at each attempt. A
    /// corrupt leader could not send a Raft snapshot to a member that is rebuilt, and only a leader that stays removes
    /// surplus members.
    pub fn successor(&self) -> Option<MemberId> {
        self.others.iter().find(|voter| voter.health == Health::Healthy && !voter.is_stopping).map(|voter| voter.id)
    }

    fn count(&self, health: Health) -> usize {
        self.others.iter().filter(|voter| voter.health == health).count()
    }

    /// Returns the size of a quorum of all voters, including the leaving member if it votes.
    fn quorum(&self) -> usize {
        quorum(self.others.len() + usize::from(self.is_voter))
    }

    /// Checks that the voters that stay are a quorum. Corrupt voters count only if the turn is held.
    fn check(&self, turn: Turn) -> Result<(), StayReason> {
        let healthy = self.count(Health::Healthy);
        if healthy + self.count(Health::Corrupt) < self.quorum() {
            let missing = self.others.iter().filter(|voter| voter.health != Health::Healthy);
            return Err(StayReason::Quorum(missing.map(|voter| voter.name.clone()).collect()));
        }

        let needs_corrupt_voters = healthy < self.quorum();
        if needs_corrupt_voters && turn == Turn::NotHeld {
            return Err(StayReason::TurnTaken);
        }
        Ok(())
    }

    /// Checks that the quorum survives a stop of the member. A learner may always stop. The error is
    /// [`StayReason::ClusterDown`] if staying would not save the quorum.
    fn check_stop(&self, turn: Turn) -> Result<(), StayReason> {
        if !self.is_voter {
            return Ok(());
        }
        let Err(stay_reason) = self.check(turn) else { return Ok(()) };

        let mut reachable = self.others.iter().filter(|voter| voter.health != Health::Unreachable);
        // The leaving member is reachable too.
        let has_quorum = reachable.clone().count() + 1 >= self.quorum();
        let are_all_stopping = reachable.all(|voter| voter.is_stopping);
        if are_all_stopping || !has_quorum { Err(StayReason::ClusterDown) } else { Err(stay_reason) }
    }
}

/// Refuses the exit of a member whose rebuild would only wait for disk space. The member serves more by staying.
pub fn check_disk_space(shortage: Option<Shortage>) -> Result<(), StayReason> {
    match shortage {
        Some(Shortage { dir, needed_bytes, .. }) => Err(StayReason::NoDiskSpace { dir, needed_bytes }),
        None => Ok(()),
    }
}

/// Decides whether the member may announce its exit. Returns how it then gets the turn, or why it stays.
pub fn begin(purpose: Purpose, survey: &VoterSurvey) -> Result<TurnSource, StayReason> {
    match purpose {
        Purpose::Stop => {
            if survey.check_stop(Turn::NotHeld).is_ok() {
                return Ok(TurnSource::Unneeded);
            }
            survey.check_stop(Turn::Held)?;
            Ok(TurnSource::Own)
        }
        Purpose::Rebuild => {
            let healthy = survey.others.iter().filter(|voter| voter.health == Health::Healthy);
            // A voter that is not stopping comes first.
            let voter = healthy.min_by_key(|voter| voter.is_stopping).ok_or(StayReason::NoHealthyVoter)?;
            Ok(TurnSource::Voter(voter.id))
        }
    }
}

/// Decides whether to exit, by a survey from after the announcement and the request for the turn.
pub fn conclude(purpose: Purpose, survey: &VoterSurvey, turn: Turn) -> Result<(), StayReason> {
    match purpose {
        Purpose::Stop => survey.check_stop(turn),
        Purpose::Rebuild if turn == Turn::NotHeld => Err(StayReason::TurnTaken),
        // A voter of an older build overlooks announcements when it consents.
        Purpose::Rebuild if survey.count(Health::Leaving) > 0 => grant(survey, turn),
        Purpose::Rebuild => Ok(()),
    }
}

/// Decides for another member whether it may exit for a rebuild. The voter proposes the lease only if the turn would
/// suffice, and then decides by a new survey, since the previous holder may have left just now.
pub fn grant(survey: &VoterSurvey, turn: Turn) -> Result<(), StayReason> {
    survey.check(turn)?;
    if survey.count(Health::Healthy) == 0 { Err(StayReason::NoHealthyVoter) } else { Ok(()) }
}

/// Remembers when the quorum last needed a member that is trying to stop.
#[derive(Default)]
pub struct StopWait {
    needed_at_ms: Option<u64>,
}

impl StopWait {
    /// Takes the reason why an attempt to stop has failed, and returns whether the member exits all the same. It does
    /// if the cluster seems to be down, unless the quorum has needed the member lately.
    pub fn gives_way(&mut self, stay_reason: &StayReason, now_ms: u64) -> bool {
        let seems_down = matches!(stay_reason, StayReason::ClusterDown | StayReason::Unconnected);
        if !seems_down {
            self.needed_at_ms = Some(now_ms);
            return false;
        }

        match self.needed_at_ms {
            Some(needed_at_ms) => now_ms.saturating_sub(needed_at_ms) >= DOWN_MS_MIN,
            None => true,
        }
    }
}
