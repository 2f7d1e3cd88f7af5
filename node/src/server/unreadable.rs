//! Decides about a committed entry that needs data which neither this member nor any peer gives just now.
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
//! A disk may read again what it could not read before. The promise keeps a member from applying then what the others refuse. For
//! the same reason a refusal is durable before the next entry is applied, and no member gets the entry from the Raft log any more.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use crossbeam_channel::{Receiver, RecvTimeoutError};
use kuorum_api::service::repair::Repair;
use kuorum_api::service::repair::entries::{BlockedEntry, PeerProgress};
use kuorum_base::inbox::Inbox;
use kuorum_base::{error, fatal, info, warn};
use kuorum_config::Config;
use kuorum_lifecycle::dir::{Marker, MemberDir};
use kuorum_proto::kuorum::v1::EntryState;
use kuorum_raft::apply_thread::{CorruptionHandler, Resolution};
use kuorum_raft::consensus::event::RaftEvent;
use kuorum_raft::consensus::handle::SharedStatus;
use kuorum_state::apply;
use kuorum_state::cluster::{MemberId, Members};
use kuorum_store::mvcc::CurrentStore;
use kuorum_store::storage::StorageError;
use kuorum_wal::Index;

use super::corruption::RebuildExit;
use super::handles::SharedHandles;

/// The pause between two attempts.
const POLL: Duration = Duration::from_millis(100);
/// Failed attempts in a row, while all members wait and answer, before this one gives up. Each fetches from all of them.
const ATTEMPTS_TO_GIVE_UP: u32 = 3;
/// Failed attempts in a row, after another member has applied the entry, before this one asks for a rebuild.
const ATTEMPTS_TO_REBUILD: u32 = 30;

pub(super) struct UnreadableEntries {
    dir: MemberDir,
    member_id: MemberId,
    members: Members,
    store: CurrentStore,
    status: Arc<SharedStatus>,
    raft: Arc<Inbox<RaftEvent>>,
    repair: Repair,
    exit: RebuildExit,
    /// Closed when the node stops.
    stop: Receiver<()>,
    /// The entry in [`Marker::GivenUp`].
    given_up: Option<Index>,
    /// The last verdict on the blocked entry, and the attempts since it changed.
    streak: Option<(Verdict, u32)>,
}

/// The conclusion from the other members' progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Unknown,
    Applied,
    AllWait,
    AllGaveUp,
    Refused,
}

impl UnreadableEntries {
    pub(super) fn new(config: &Config, handles: &SharedHandles, stop: Receiver<()>) -> Result<Self> {
        let dir = MemberDir::of(config);
        let path = dir.marker_path(Marker::GivenUp);
        let given_up = dir.read(Marker::GivenUp)?.map(|text| text.trim().parse().map(Index::new)).transpose();
        let given_up = given_up.with_context(|| format!("{}: unreadable; rebuild this member", path.display()))?;
        let raft = Arc::clone(&handles.links.inbox);
        if let Some(index) = apply::last_unreadable(&handles.state.store.get())? {
            raft.push(RaftEvent::Withhold { index });
        }
        Ok(Self {
            dir,
            member_id: handles.header_fields.member_id,
            members: handles.state.members.clone(),
            store: handles.state.store.clone(),
            status: Arc::clone(&handles.links.shared),
            raft,
            repair: handles.repair.clone(),
            exit: RebuildExit::new(config, &handles.repair),
            stop,
            given_up,
            streak: None,
        })
    }

    /// Asks the other members, and acts on their answers. `None` if this member has given up, and has to ask again.
    fn decide(&mut self, index: Index, cause: &str) -> io::Result<Option<Resolution>> {
        let state = if self.given_up == Some(index) { EntryState::GivenUp } else { EntryState::Waiting };
        self.repair.set_blocked(Some(BlockedEntry { index, cause: cause.to_owned(), state }));
        let is_alone = self.is_alone();
        let peers = if is_alone { Some(Vec::new()) } else { self.repair.progress_of_peers(index) };
        let verdict = peers.map_or(Verdict::Unknown, |peers| verdict(&peers, state));
        let attempts = self.streak.filter(|(last, _)| *last == verdict).map_or(0, |(_, count)| count.saturating_add(1));
        self.streak = Some((verdict, attempts));
        match (verdict, state) {
            (Verdict::Refused, _) | (Verdict::AllGaveUp, EntryState::GivenUp) => return Ok(Some(Resolution::Refuse)),
            (Verdict::AllWait | Verdict::AllGaveUp, EntryState::Waiting) if attempts >= ATTEMPTS_TO_GIVE_UP => {
                if is_alone {
                    return Ok(Some(Resolution::Refuse));
                }
                // A replay then begins at this entry.
                self.persist().map_err(io::Error::other)?;
                self.dir.write(Marker::GivenUp, index.to_string())?;
                self.given_up = Some(index);
            }
            (Verdict::Applied, _) if attempts >= ATTEMPTS_TO_REBUILD => self.exit.attempt(cause),
            (Verdict::Applied, EntryState::GivenUp) => self.withdraw()?,
            _ => {}
        }
        Ok((self.given_up != Some(index)).then_some(Resolution::Repeat))
    }

    fn is_alone(&self) -> bool {
        self.members.list().iter().all(|member| member.id == self.member_id)
    }

    /// Takes back the promise, once the entry's outcome is known.
    fn withdraw(&mut self) -> io::Result<()> {
        self.dir.remove(Marker::GivenUp)?;
        self.given_up = None;
        Ok(())
    }

    /// Waits for the next attempt. Returns false if the node stops.
    fn pause(&self) -> bool {
        self.stop.recv_timeout(POLL) != Err(RecvTimeoutError::Disconnected)
    }

    /// Makes the store durable. Waits while the disk is full.
    fn persist(&self) -> Result<(), StorageError> {
        let mut is_logged = false;
        loop {
            match self.store.get().persist() {
                Err(error @ StorageError::NoSpace { .. }) if self.pause() => {
                    if !std::mem::replace(&mut is_logged, true) {
                        error!("writes wait until the store can be flushed", error = error.to_string());
                    }
                }
                persisted => return persisted,
            }
        }
    }
}

impl CorruptionHandler for UnreadableEntries {
    fn given_up(&self) -> Option<Index> {
        self.given_up
    }

    fn resolve(&mut self, index: Index, cause: &str) -> Resolution {
        if self.streak.is_none() {
            error!("writes wait for corrupt data that a Raft entry needs", index = index.get(), error = cause);
        }
        while self.pause() {
            match self.decide(index, cause) {
                Ok(Some(Resolution::Refuse)) => {
                    error!(
                        "refused a Raft entry whose data no member can read; if its write was acknowledged before a \
                         restart, it is undone, and later revisions are lower by one",
                        index = index.get(),
                        error = cause
                    );
                    return Resolution::Refuse;
                }
                Ok(Some(resolution)) => return resolution,
                Ok(None) => {}
                Err(error) => warn!("member/given-up can't be written", error = error.to_string()),
            }
        }
        Resolution::Stop
    }

    fn finish(&mut self, index: Index) {
        let is_refused = apply::last_unreadable(&self.store.get()).map(|refused| refused == Some(index));
        match is_refused.and_then(|is_refused| is_refused.then(|| self.persist()).transpose()) {
            Ok(Some(())) => self.raft.push(RaftEvent::Withhold { index }),
            Ok(None) => info!("writes no longer wait for corrupt data", index = index.get()),
            Err(error) => {
                fatal!("the store failed; the member stops so that nothing is lost", error = error.to_string())
            }
        }
        // A file that stays names an applied entry, and the next start removes it.
        if self.given_up.is_some() && self.withdraw().is_err() {
            self.given_up = None;
        }
        self.streak = None;
        self.repair.set_blocked(None);
    }

    /// Spares a lone member the replay. It would have to refuse an acknowledged write if the value were damaged by then.
    fn protect_replay(&mut self) {
        if self.is_alone()
            && let Err(error) = self.store.get().persist()
        {
            warn!("the store can't be flushed after a write that needs an old value", error = error.to_string());
        }
    }

    /// Keeps a corrupt voter in Raft until it is its turn to exit.
    fn fail(&mut self, error: &StorageError) {
        let has_other_voters = self.members.list().iter().any(|it| !it.is_learner && it.id != self.member_id);
        if !error.is_corruption() || !has_other_voters {
            return;
        }
        let (index, cause) = (self.status.applied().next(), error.to_string());
        self.repair.set_blocked(Some(BlockedEntry { index, cause: cause.clone(), state: EntryState::NotReached }));
        while self.pause() {
            self.exit.attempt(&cause);
        }
    }
}

fn verdict(peers: &[PeerProgress], own: EntryState) -> Verdict {
    let count = |state| peers.iter().filter(|peer| **peer == PeerProgress::At(state)).count();
    // A member gives up only among builds with repair. One that was rolled back since may have refused the entry.
    let is_old_applied = own == EntryState::Waiting && peers.contains(&PeerProgress::OldBuild);
    if count(EntryState::Refused) > 0 {
        Verdict::Refused
    } else if count(EntryState::Applied) > 0 || is_old_applied {
        Verdict::Applied
    } else if count(EntryState::GivenUp) == peers.len() {
        Verdict::AllGaveUp
    } else if count(EntryState::GivenUp) + count(EntryState::Waiting) == peers.len() {
        Verdict::AllWait
    } else {
        Verdict::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_given_up_only_if_every_member_waits() {
        use EntryState::{Applied, GivenUp, NotReached, Refused, Waiting};
        use PeerProgress::{At, OldBuild, Unreachable};
        for (peers, own, expected) in [
            (&[][..], Waiting, Verdict::AllGaveUp),
            (&[At(Waiting), At(GivenUp)], Waiting, Verdict::AllWait),
            (&[At(GivenUp), At(GivenUp)], GivenUp, Verdict::AllGaveUp),
            (&[At(GivenUp), Unreachable], GivenUp, Verdict::Unknown),
            (&[At(Waiting), At(NotReached)], Waiting, Verdict::Unknown),
            (&[At(Refused), Unreachable], GivenUp, Verdict::Refused),
            (&[At(Applied), At(GivenUp)], GivenUp, Verdict::Applied),
            (&[OldBuild, At(Waiting)], Waiting, Verdict::Applied),
            (&[OldBuild, At(GivenUp)], GivenUp, Verdict::Unknown),
        ] {
            assert_eq!(verdict(peers, own), expected, "{peers:?}");
        }
    }
}
