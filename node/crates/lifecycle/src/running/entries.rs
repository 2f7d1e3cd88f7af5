//! Carries out the decisions of [`crate::give_up`] on the apply thread, and reports to peers how far this member has
//! come with an entry.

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
use kuorum_store::mvcc::ReplayNeeds;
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

/// Handles the committed Raft entries that apply can't execute, because they need corrupt data.
pub struct UnreadableEntries {
    node: Arc<LocalNode>,
    raft: Arc<Inbox<RaftEvent>>,
    /// Closed when the node stops.
    stop: Receiver<()>,
    /// The entry that `member/given-up` may name.
    given_up: Option<Index>,
    blocked: Option<BlockedAt>,
    /// The error of the last write that failed for this entry.
    write_error: String,
}

struct BlockedAt {
    index: Index,
    entry: BlockedEntry,
}

impl UnreadableEntries {
    /// Creates the handler, with the entry that an earlier process has given up or refused. Fails if the marker
    /// `member/given-up` or the store can't be read.
    pub fn new(node: &Arc<LocalNode>, raft: Arc<Inbox<RaftEvent>>, stop: Receiver<()>) -> anyhow::Result<Self> {
        let dir = &node.handles.dir;
        let mut given_up = None;
        if let Some(text) = dir.read(Marker::GivenUp)? {
            let index = text.trim().parse().with_context(|| {
                let path = dir.marker_path(Marker::GivenUp);
                format!("the file {} is corrupt; rebuild this member with `kuorum member rebuild`", path.display())
            })?;
            given_up = Some(Index::new(index));
        }

        // No member may get a refused entry from this member's Raft log, also after a restart.
        if let Some(index) = apply::last_unreadable(&node.handles.store.get())? {
            raft.push(RaftEvent::Withhold { index });
        }
        Ok(Self { node: Arc::clone(node), raft, stop, given_up, blocked: None, write_error: String::new() })
    }

    /// Passes an event to the state machine of the entry at `index`, publishes the entry's state, and returns the next
    /// action.
    fn step(&mut self, index: Index, cause: &str, event: Event) -> Action {
        let now_ms = self.node.now_ms();
        // A Raft snapshot may have passed an earlier entry.
        self.blocked.take_if(|blocked| blocked.index != index);

        let BlockedAt { entry, .. } = self.blocked.get_or_insert_with(|| {
            error!("writes wait for corrupt data that a Raft entry needs", index = index.get(), error = cause);
            let was_given_up = self.given_up == Some(index);
            let entry = if was_given_up { BlockedEntry::given_up(now_ms) } else { BlockedEntry::new(now_ms) };
            BlockedAt { index, entry }
        });

        let action = entry.handle(event, now_ms);
        self.node.condition.set_blocked(Some(BlockedApply { index, cause: cause.to_owned(), state: entry.state() }));
        action
    }

    /// Asks all other members how far they have come with the entry at `index`.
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

    /// Flushes the store, and writes the promise not to apply the entry at `index` unless another member has.
    fn promise(&mut self, index: Index) -> Result<(), WriteFailure> {
        // After the flush, a replay of the WAL begins at this entry.
        if let Err(error) = self.node.handles.store.get().persist() {
            let is_disk_full = matches!(error, StorageError::NoSpace { .. });
            let failure = if is_disk_full { WriteFailure::NoSpace } else { WriteFailure::Other };
            return Err(self.record_write_error(failure, error.to_string()));
        }

        // The marker may reach the disk even if its write reports an error.
        self.given_up = Some(index);
        let written = self.node.handles.dir.write(Marker::GivenUp, index.to_string());
        written.map_err(|error| self.record_file_error(&error))
    }

    /// Takes back the promise, once the entry's outcome is known.
    fn withdraw(&mut self) -> Result<(), WriteFailure> {
        self.node.handles.dir.remove(Marker::GivenUp).map_err(|error| self.record_file_error(&error))?;
        self.given_up = None;
        Ok(())
    }

    /// Records a failed write or removal of the marker, and returns the kind of failure.
    fn record_file_error(&mut self, error: &FileError) -> WriteFailure {
        let failure = if is_no_space(&error.cause) { WriteFailure::NoSpace } else { WriteFailure::Other };
        self.record_write_error(failure, error.to_string())
    }

    /// Keeps the error for a later abort, and returns `failure`. A full disk is logged if it is the entry's first
    /// error.
    fn record_write_error(&mut self, failure: WriteFailure, error: String) -> WriteFailure {
        if failure == WriteFailure::NoSpace && self.write_error.is_empty() {
            error!("writes wait until the store can be flushed; free some disk space", error = error.as_str());
        }
        self.write_error = error;
        failure
    }

    /// Waits for the next attempt. Returns false if the node stops.
    fn wait_for_retry(&self) -> bool {
        self.stop.recv_timeout(POLL) != Err(RecvTimeoutError::Disconnected)
    }

    /// Flushes the store, which makes the refusal of an entry durable. It retries while the disk is full. Any other
    /// error ends the process.
    fn persist_refusal(&mut self) {
        loop {
            match self.node.handles.store.get().persist() {
                Ok(()) => return,
                Err(error @ StorageError::NoSpace { .. }) if self.wait_for_retry() => {
                    self.record_write_error(WriteFailure::NoSpace, error.to_string());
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

    /// Blocks apply at the entry at `index` until it is decided whether to repeat the entry, to refuse it, or to stop.
    fn resolve(&mut self, index: Index, error: Option<&StorageError>) -> Resolution {
        let cause = &cause_of(error);
        let mut event = Event::Failed(error.map_or(Fault::ReadError, Fault::of));
        loop {
            event = match self.step(index, cause, event) {
                Action::Ask if self.wait_for_retry() => Event::Answered(self.ask_peers(index)),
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
                        "refused a Raft entry whose data no member can read; if a client saw this write succeed before \
                         a restart, the write is now lost, and later revisions are lower by one",
                        index = index.get(),
                        error = cause.as_str()
                    );
                    return Resolution::Refuse;
                }
            };
        }
    }

    /// Cleans up after apply has passed the entry at `index`. If the entry was refused, the refusal is made durable,
    /// and Raft no longer sends the entry to other members.
    fn finish(&mut self, index: Index) {
        match apply::last_unreadable(&self.node.handles.store.get()) {
            Ok(refused) if refused == Some(index) => {
                self.persist_refusal();
                self.raft.push(RaftEvent::Withhold { index });
            }
            Ok(_) => info!("writes no longer wait for corrupt data", index = index.get()),
            Err(error) => abort(&error.to_string()),
        }

        // A marker that can't be removed names an applied entry, and the next start removes it.
        if self.given_up.is_some() && self.withdraw().is_err() {
            self.given_up = None;
        }

        self.blocked = None;
        self.write_error.clear();
        self.node.condition.set_blocked(None);
    }

    /// Saves the old values that the writes of a lone member have needed. A replay would have to refuse those
    /// acknowledged writes if the values were corrupt by then.
    fn protect_replay(&mut self, needs: ReplayNeeds, index: Index) {
        match self.node.handles.store.get().protect_replay(needs, index) {
            Ok(()) => {}
            Err(error @ StorageError::NoSpace { .. }) => {
                warn!(
                    "the store can't be flushed after a write that needs an old value; free some disk space",
                    error = error.to_string()
                );
            }
            Err(error) => abort(&error.to_string()),
        }
    }

    /// Handles a failure of the whole store. A corrupt member stays in Raft until it may exit for a rebuild. The call
    /// returns at once if no rebuild is needed or possible, and otherwise only if the node stops.
    fn fail(&mut self, error: &StorageError) {
        let has_other_voters = self.node.others().iter().any(|member| !member.is_learner);
        // A read error can't be tried again here, so the next start does that.
        let needs_rebuild = error.is_corruption() && Fault::of(error) != Fault::ReadError;
        if !needs_rebuild || !has_other_voters {
            return;
        }

        let index = self.node.handles.consensus.status().applied.next();
        let cause = error.to_string();
        let blocked = BlockedApply { index, cause: cause.clone(), state: EntryState::NotReached };
        self.node.condition.set_blocked(Some(blocked));

        while self.wait_for_retry() {
            exit_for_rebuild(&self.node, &cause);
        }
    }
}

fn abort(error: &str) -> ! {
    fatal!("the store failed; the member stops so that nothing is lost", error = error)
}

/// Asks one member how far it has come with the entry at `index`.
async fn progress_of(session: &Session, member: MemberId, index: Index) -> PeerProgress {
    let request = RepairRequest::Entry(EntryRequest { index: index.get() });
    match timeout(ANSWER_TIMEOUT, session.ask::<EntryResponse>(member, request)).await {
        Ok(Ok(Some(response))) => PeerProgress::At(response.state()),
        Ok(Ok(None)) => PeerProgress::OldBuild,
        Ok(Err(_)) | Err(_) => PeerProgress::Unreachable,
    }
}

/// Answers a peer that can't apply an entry, with this member's state for that entry.
pub fn serve(node: &LocalNode, request: &EntryRequest) -> Result<EntryResponse, Refusal> {
    let index = Index::new(request.index);
    let has_passed = node.handles.consensus.status().applied >= index;

    let state = if has_passed {
        let last_refused = apply::last_unreadable(&node.handles.store.get());
        let last_refused = last_refused.map_err(|error| Refusal::Internal(error.to_string()))?;
        give_up::state_of_passed(index, last_refused)
    } else {
        node.condition.state_of_blocked(index).unwrap_or(EntryState::NotReached)
    };
    Ok(EntryResponse { state: state.into() })
}
