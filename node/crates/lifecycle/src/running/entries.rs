//! Carries out the decisions of [`crate::give_up`] on the apply thread, and tells peers how far this member has come
//! with an entry.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use crossbeam_channel::{Receiver, RecvTimeoutError};
use futures::future::join_all;
use kuorum_base::files::is_no_space;
use kuorum_base::inbox::Inbox;
use kuorum_base::{error, fatal, info, warn};
use kuorum_proto::kuorum::v1::{EntryRequest, EntryResponse, EntryState};
use kuorum_raft::apply_thread::{CorruptionHandler, Resolution, cause_of};
use kuorum_raft::consensus::event::RaftEvent;
use kuorum_state::apply;
use kuorum_state::cluster::MemberId;
use kuorum_state::refusal::Refusal;
use kuorum_store::storage::StorageError;
use kuorum_wal::Index;
use tokio::time::timeout;

use super::condition::BlockedApply;
use super::departure::exit_for_rebuild;
use super::fetch::ANSWER_TIMEOUT;
use super::local_node::{LocalNode, RepairRequest, Session};
use crate::dir::Marker;
use crate::error::FileError;
use crate::fault::Fault;
use crate::give_up::{self, Action, BlockedEntry, Event, PeerProgress, Peers, WriteFailure};

/// The pause between two attempts.
const POLL: Duration = Duration::from_millis(100);

pub struct UnreadableEntries {
    node: Arc<LocalNode>,
    raft: Arc<Inbox<RaftEvent>>,
    /// Closed when the node stops.
    stop: Receiver<()>,
    /// The entry that `member/given-up` may name.
    given_up: Option<Index>,
    blocked: Option<BlockedAt>,
    /// The last write that has failed for this entry.
    write_error: String,
}

struct BlockedAt {
    index: Index,
    entry: BlockedEntry,
}

impl UnreadableEntries {
    pub fn new(node: &Arc<LocalNode>, raft: Arc<Inbox<RaftEvent>>, stop: Receiver<()>) -> anyhow::Result<Self> {
        let (dir, marker) = (&node.handles.dir, Marker::GivenUp);
        let given_up = dir.read(marker)?.map(|text| text.trim().parse().map(Index::new)).transpose();
        let given_up = given_up
            .with_context(|| format!("{}: unreadable; rebuild this member", dir.marker_path(marker).display()))?;
        if let Some(index) = apply::last_unreadable(&node.handles.store.get())? {
            raft.push(RaftEvent::Withhold { index });
        }
        Ok(Self { node: Arc::clone(node), raft, stop, given_up, blocked: None, write_error: String::new() })
    }

    /// Passes an event to the entry's state machine, and publishes its state.
    fn step(&mut self, index: Index, cause: &str, event: Event) -> Action {
        let now_ms = self.node.now_ms();
        // A Raft snapshot may have passed an earlier entry.
        self.blocked.take_if(|blocked| blocked.index != index);
        let BlockedAt { entry, .. } = self.blocked.get_or_insert_with(|| {
            error!("writes wait for corrupt data that a Raft entry needs", index = index.get(), error = cause);
            let new = if self.given_up == Some(index) { BlockedEntry::given_up } else { BlockedEntry::new };
            BlockedAt { index, entry: new(now_ms) }
        });
        let action = entry.handle(event, now_ms);
        self.node.condition.set_blocked(Some(BlockedApply { index, cause: cause.to_owned(), state: entry.state() }));
        action
    }

    fn ask_peers(&self, index: Index) -> Peers {
        let others = self.node.others();
        if others.is_empty() {
            return Peers::None;
        }
        let asked = self.node.run(|session| async move {
            join_all(others.iter().map(|member| progress_of(&session, member.id, index))).await
        });
        asked.map_or(Peers::Unconnected, Peers::Asked)
    }

    fn promise(&mut self, index: Index) -> Result<(), WriteFailure> {
        self.node.handles.store.get().persist().map_err(|error| {
            let is_full = matches!(error, StorageError::NoSpace { .. });
            self.note(if is_full { WriteFailure::NoSpace } else { WriteFailure::Other }, error.to_string())
        })?;
        self.given_up = Some(index);
        self.node.handles.dir.write(Marker::GivenUp, index.to_string()).map_err(|error| self.note_io(&error))
    }

    /// Takes back the promise, once the entry's outcome is known.
    fn withdraw(&mut self) -> Result<(), WriteFailure> {
        self.node.handles.dir.remove(Marker::GivenUp).map_err(|error| self.note_io(&error))?;
        self.given_up = None;
        Ok(())
    }

    fn note_io(&mut self, error: &FileError) -> WriteFailure {
        let failure = if is_no_space(&error.cause) { WriteFailure::NoSpace } else { WriteFailure::Other };
        self.note(failure, error.to_string())
    }

    fn note(&mut self, failure: WriteFailure, error: String) -> WriteFailure {
        if failure == WriteFailure::NoSpace && self.write_error.is_empty() {
            error!("writes wait until the store can be flushed", error = error.as_str());
        }
        self.write_error = error;
        failure
    }

    /// Waits for the next attempt. Returns false if the node stops.
    fn pause(&self) -> bool {
        self.stop.recv_timeout(POLL) != Err(RecvTimeoutError::Disconnected)
    }

    /// Makes a refusal durable. Waits while the disk is full.
    fn persist(&mut self) {
        loop {
            match self.node.handles.store.get().persist() {
                Ok(()) => return,
                Err(error @ StorageError::NoSpace { .. }) if self.pause() => {
                    self.note(WriteFailure::NoSpace, error.to_string());
                }
                Err(error) => abort(&error.to_string()),
            }
        }
    }
}

impl CorruptionHandler for UnreadableEntries {
    fn given_up(&self) -> Option<Index> {
        self.given_up
    }

    fn resolve(&mut self, index: Index, error: Option<&StorageError>) -> Resolution {
        let cause = &cause_of(error);
        let mut event = Event::Failed(error.map_or(Fault::ReadError, Fault::of));
        loop {
            event = match self.step(index, cause, event) {
                Action::Ask if self.pause() => Event::Answered(self.ask_peers(index)),
                Action::Ask => return Resolution::Stop,
                Action::Repeat => return Resolution::Repeat,
                Action::Promise => Event::Promised(self.promise(index)),
                Action::Withdraw => Event::Withdrawn(self.withdraw()),
                Action::Rebuild => {
                    exit_for_rebuild(&self.node, cause);
                    Event::Stayed
                }
                Action::Abort => abort(&self.write_error),
                Action::Refuse => {
                    error!(
                        "refused a Raft entry whose data no member can read; if its write was acknowledged before a \
                         restart, it is undone, and later revisions are lower by one",
                        index = index.get(),
                        error = cause.as_str()
                    );
                    return Resolution::Refuse;
                }
            };
        }
    }

    fn finish(&mut self, index: Index) {
        match apply::last_unreadable(&self.node.handles.store.get()) {
            Ok(refused) if refused == Some(index) => {
                self.persist();
                self.raft.push(RaftEvent::Withhold { index });
            }
            Ok(_) => info!("writes no longer wait for corrupt data", index = index.get()),
            Err(error) => abort(&error.to_string()),
        }
        // A file that stays names an applied entry, and the next start removes it.
        if self.given_up.is_some() && self.withdraw().is_err() {
            self.given_up = None;
        }
        self.blocked = None;
        self.write_error.clear();
        self.node.condition.set_blocked(None);
    }

    /// Spares a lone member the replay. It would have to refuse an acknowledged write if the value were corrupt by
    /// then.
    fn protect_replay(&mut self) {
        if !self.node.others().is_empty() {
            return;
        }
        match self.node.handles.store.get().persist() {
            Ok(()) => {}
            Err(error @ StorageError::NoSpace { .. }) => {
                warn!("the store can't be flushed after a write that needs an old value", error = error.to_string());
            }
            Err(error) => abort(&error.to_string()),
        }
    }

    /// Keeps a corrupt voter in Raft until it may exit. A read error can't be tried again here, so the next start does
    /// that.
    fn fail(&mut self, error: &StorageError) {
        let has_other_voters = self.node.others().iter().any(|member| !member.is_learner);
        if !error.is_corruption() || Fault::of(error) == Fault::ReadError || !has_other_voters {
            return;
        }
        let (index, cause) = (self.node.handles.consensus.status().applied.next(), error.to_string());
        self.node.condition.set_blocked(Some(BlockedApply {
            index,
            cause: cause.clone(),
            state: EntryState::NotReached,
        }));
        while self.pause() {
            exit_for_rebuild(&self.node, &cause);
        }
    }
}

fn abort(error: &str) -> ! {
    fatal!("the store failed; the member stops so that nothing is lost", error = error)
}

async fn progress_of(session: &Session, member: MemberId, index: Index) -> PeerProgress {
    let request = RepairRequest::Entry(EntryRequest { index: index.get() });
    match timeout(ANSWER_TIMEOUT, session.ask::<EntryResponse>(member, request)).await {
        Ok(Ok(Some(response))) => PeerProgress::At(response.state()),
        Ok(Ok(None)) => PeerProgress::OldBuild,
        Ok(Err(_)) | Err(_) => PeerProgress::Unreachable,
    }
}

/// Answers a peer that can't apply an entry.
pub fn serve(node: &LocalNode, request: &EntryRequest) -> Result<EntryResponse, Refusal> {
    let index = Index::new(request.index);
    let state = if node.handles.consensus.status().applied >= index {
        let refused = apply::last_unreadable(&node.handles.store.get());
        give_up::state_of_passed(index, refused.map_err(|error| Refusal::Internal(error.to_string()))?)
    } else {
        node.condition.state_of_blocked(index).unwrap_or(EntryState::NotReached)
    };
    Ok(EntryResponse { state: state.into() })
}
