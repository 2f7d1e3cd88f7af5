//! Decides about a committed entry that needs data which neither this member nor any peer gives just now. It does no
//! I/O.
//!
//! Every member must reach the same outcome, so apply waits, and asks the others how far they have come:
//!
//! | the others | this member |
//! |---|---|
//! | one is down or behind | repeats the entry, since that one may have the data |
//! | one has applied the entry | repeats it for a while, and then exits for a rebuild |
//! | all wait at the entry too | gives up: it promises in `member/given-up` not to apply the entry unless another member has |
//! | all have given up, or one has refused the entry | refuses it |
//!
//! A member gives up, and asks for a rebuild, only for a [lasting fault](Fault::is_lasting).
//!
//! A disk may read again what it could not read before. The promise keeps a member from applying then what the others
//! refuse. For the same reason a refusal is durable before the next entry is applied, and no member gets the entry from
//! the Raft log any more.

#[cfg(test)]
mod tests;

use kuorum_proto::kuorum::v1::EntryState;
use kuorum_wal::Index;

use crate::fault::Fault;

/// Failed attempts in a row, while all members wait and answer, before this one gives up. Each fetches from all of
/// them.
const ATTEMPTS_TO_GIVE_UP: u32 = 3;
/// Failed attempts in a row, after another member has applied the entry, before this one asks for a rebuild.
const ATTEMPTS_TO_REBUILD: u32 = 30;

/// The entry at which this member's apply waits.
#[derive(Debug)]
pub struct BlockedEntry {
    promise: Promise,
    /// The last failure of the entry.
    fault: Fault,
    blocked_at_ms: u64,
    progress: ClusterProgress,
    /// The attempts since `progress` changed.
    attempts: u32,
}

/// The state of this member's promise not to apply the entry unless another member has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Promise {
    None,
    /// The promise may or may not be on disk. The member keeps it, but does not report it to the others.
    Uncertain,
    Durable,
}

/// An input to the state machine of a blocked entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// Apply has tried the entry in vain, or has stopped before it for the promise.
    Failed(Fault),
    Answered(Peers),
    /// The outcome of [`Action::Promise`].
    Promised(Result<(), WriteFailure>),
    /// The outcome of [`Action::Withdraw`].
    Withdrawn(Result<(), WriteFailure>),
    /// The exit protocol has kept the member, after [`Action::Rebuild`].
    Stayed,
}

/// The result of asking the other members about an entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Peers {
    /// The cluster has no other member.
    None,
    /// This member does not serve its peers yet.
    Unconnected,
    /// The answers of all other members, learners too.
    Asked(Vec<PeerProgress>),
}

/// How far one other member has come with an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerProgress {
    Unreachable,
    /// It runs a build without repair, which would have exited if it could not apply the entry.
    OldBuild,
    At(EntryState),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteFailure {
    NoSpace,
    Other,
}

/// The apply thread's next step for a blocked entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// Pause, and then ask the others how far they have come.
    Ask,
    /// Apply the entry again.
    Repeat,
    /// Flush the store, so that a replay begins at this entry. Then write the promise durably.
    Promise,
    /// Remove the promise durably.
    Withdraw,
    Refuse,
    /// Ask the exit protocol.
    Rebuild,
    /// End the process. The engine takes no write after a failed flush, and the next start replays the WAL.
    Abort,
}

/// The conclusion from the other members' progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ClusterProgress {
    Unknown,
    Applied,
    AllWait,
    AllGaveUp,
    Refused,
}

impl BlockedEntry {
    pub fn new(now_ms: u64) -> Self {
        Self {
            promise: Promise::None,
            fault: Fault::ReadError,
            blocked_at_ms: now_ms,
            progress: ClusterProgress::Unknown,
            attempts: 0,
        }
    }

    /// Returns the state for an entry that an earlier process has given up.
    pub fn given_up(now_ms: u64) -> Self {
        Self { promise: Promise::Durable, ..Self::new(now_ms) }
    }

    /// Returns the state that this member reports to the others. Only a durable promise counts as given up.
    pub fn state(&self) -> EntryState {
        match self.promise {
            Promise::None | Promise::Uncertain => EntryState::Waiting,
            Promise::Durable => EntryState::GivenUp,
        }
    }

    /// Takes an event, and returns what the apply thread does next.
    pub fn handle(&mut self, event: Event, now_ms: u64) -> Action {
        match event {
            Event::Failed(fault) => {
                self.fault = fault;
                Action::Ask
            }
            Event::Answered(peers) => self.decide(&peers, now_ms),
            Event::Promised(Ok(())) => {
                assert!(self.promise == Promise::Uncertain, "a promise was written without an Action::Promise");
                self.promise = Promise::Durable;
                Action::Ask
            }
            Event::Withdrawn(Ok(())) => {
                self.promise = Promise::None;
                Action::Repeat
            }
            Event::Promised(Err(failure)) | Event::Withdrawn(Err(failure)) => match failure {
                WriteFailure::NoSpace => Action::Ask,
                WriteFailure::Other => Action::Abort,
            },
            Event::Stayed => self.wait(),
        }
    }

    /// Chooses the next action from the other members' answers, by the table in the module comment.
    fn decide(&mut self, peers: &Peers, now_ms: u64) -> Action {
        let progress = match peers {
            Peers::None => ClusterProgress::AllGaveUp,
            Peers::Unconnected => ClusterProgress::Unknown,
            Peers::Asked(peers) => cluster_progress(peers, self.state()),
        };
        if progress == self.progress {
            self.attempts = self.attempts.saturating_add(1);
        } else {
            self.progress = progress;
            self.attempts = 0;
        }

        let is_lasting = self.fault.is_lasting(now_ms.saturating_sub(self.blocked_at_ms));
        let may_give_up = self.promise != Promise::Durable && is_lasting && self.attempts >= ATTEMPTS_TO_GIVE_UP;
        let needs_rebuild = is_lasting && self.attempts >= ATTEMPTS_TO_REBUILD;

        match progress {
            ClusterProgress::Refused => Action::Refuse,
            ClusterProgress::AllGaveUp if self.promise == Promise::Durable => Action::Refuse,
            ClusterProgress::AllWait | ClusterProgress::AllGaveUp if may_give_up => {
                // A lone member has nobody to make a promise to.
                if *peers == Peers::None {
                    return Action::Refuse;
                }
                self.promise = Promise::Uncertain;
                Action::Promise
            }
            // Another member has applied the entry, which ends the promise.
            ClusterProgress::Applied if self.promise != Promise::None => {
                self.promise = Promise::Uncertain;
                Action::Withdraw
            }
            ClusterProgress::Applied if needs_rebuild => Action::Rebuild,
            ClusterProgress::Unknown
            | ClusterProgress::Applied
            | ClusterProgress::AllWait
            | ClusterProgress::AllGaveUp => self.wait(),
        }
    }

    /// Returns the action while nothing is decided. A member that has promised must not apply the entry, so it only
    /// asks again.
    fn wait(&self) -> Action {
        if self.promise == Promise::None { Action::Repeat } else { Action::Ask }
    }
}

/// Returns whether a member that has passed the entry at `index` has refused or applied it. The last refusal suffices,
/// since no later entry is refused before the asking member has passed this one too.
pub fn state_of_passed(index: Index, last_refused: Option<Index>) -> EntryState {
    if last_refused == Some(index) { EntryState::Refused } else { EntryState::Applied }
}

/// Sums up how far the other members have come with the entry. `own` is this member's state for it.
fn cluster_progress(peers: &[PeerProgress], own: EntryState) -> ClusterProgress {
    let count = |state| peers.iter().filter(|peer| **peer == PeerProgress::At(state)).count();
    // A member gives up only among builds with repair. One that was rolled back since may have refused the entry.
    let has_old_build_applied = own == EntryState::Waiting && peers.contains(&PeerProgress::OldBuild);

    if count(EntryState::Refused) > 0 {
        ClusterProgress::Refused
    } else if count(EntryState::Applied) > 0 || has_old_build_applied {
        ClusterProgress::Applied
    } else if count(EntryState::GivenUp) == peers.len() {
        ClusterProgress::AllGaveUp
    } else if count(EntryState::GivenUp) + count(EntryState::Waiting) == peers.len() {
        ClusterProgress::AllWait
    } else {
        ClusterProgress::Unknown
    }
}
