//! The receiver of a Raft snapshot. It imports the records into a new store next to the one in use.

use std::collections::VecDeque;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kuorum_base::files::room;
use kuorum_base::inbox::Inbox;
use kuorum_base::{info, metrics, warn};
use kuorum_state::cluster::{self, Identity, MemberId};
use kuorum_store::mvcc::{self, AppliedMark, MvccOptions, Store, Writer};
use kuorum_store::storage::{Row, Space, StorageError};
use kuorum_wal::{Index, SnapshotMark};
use parking_lot::Mutex;

use super::head::{self, Head};
use crate::consensus::event::Event;
use crate::consensus::handle::Shared;
use crate::transport::{Conversation, Kind};

/// How long the sender may be silent while it reads its store.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Earlier received snapshots that are kept while another one arrives.
const ARRIVALS_KEPT: usize = 1;

/// A received Raft snapshot: a durable, open store that waits for Raft to accept it.
pub struct Arrival {
    pub mark: SnapshotMark,
    /// The name of its directory.
    pub name: String,
    pub store: Store,
    pub writer: Writer,
    pub applied: AppliedMark,
}

/// Receives Raft snapshots. Cheap to clone.
#[derive(Clone)]
pub struct Receiver(Arc<Inner>);

struct Inner {
    /// The directory with the store in use.
    dir: PathBuf,
    identity: Identity,
    /// Records that a compaction removes between two pauses.
    compaction_rows_max: usize,
    shared: Arc<Shared>,
    inbox: Arc<Inbox<Event>>,
    // A lock between the receiving connection's thread and the apply thread. It is held only briefly.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    receiving: bool,
    /// The index of the last snapshot that was taken for installation.
    taken: Index,
    /// Oldest first.
    arrivals: VecDeque<Arrival>,
}

impl Receiver {
    pub fn new(
        dir: PathBuf,
        identity: Identity,
        compaction_rows_max: usize,
        shared: Arc<Shared>,
        inbox: Arc<Inbox<Event>>,
    ) -> Receiver {
        Receiver(Arc::new(Inner { dir, identity, compaction_rows_max, shared, inbox, state: Mutex::default() }))
    }

    /// Takes the received snapshot at this index.
    pub fn take(&self, index: Index) -> Option<Arrival> {
        let mut state = self.0.state.lock();
        let place = state.arrivals.iter().position(|arrival| arrival.mark.index == index)?;
        state.taken = index;
        state.arrivals.remove(place)
    }

    /// Whether a snapshot at this index is obsolete or already received. Its directory may then be in use.
    fn is_here(&self, index: Index) -> bool {
        let state = self.0.state.lock();
        index <= state.taken.max(self.0.shared.applied())
            || state.arrivals.iter().any(|arrival| arrival.mark.index == index)
    }

    /// Receives a snapshot, on the thread of its connection.
    pub fn converse(&self, from: MemberId, mut connection: Conversation) {
        {
            let mut state = self.0.state.lock();
            if state.receiving {
                return connection.refuse("another snapshot is being received");
            }
            state.receiving = true;
        }
        let received = if connection.is_with_member {
            let transfers = metrics::get().transfers(metrics::Way::FromMember, &from.to_string());
            transfers.count(|| self.receive(from, &mut connection))
        } else {
            self.receive(from, &mut connection)
        };
        self.0.state.lock().receiving = false;
        match received {
            Ok(()) => {
                // If the acknowledgement is lost, the leader sends again. Raft does not depend on it.
                connection.send(Kind::Taken, |_| ()).ok();
            }
            Err(error) => {
                warn!(
                    "failed to receive a Raft snapshot",
                    "remote-peer-id" = from.to_string(),
                    error = error.to_string()
                );
                connection.refuse(&error.to_string());
            }
        }
    }

    fn receive(&self, from: MemberId, connection: &mut Conversation) -> io::Result<()> {
        let head = match connection.receive(SILENCE_MAX)? {
            (Kind::Head, payload) => Head::decode(payload).map_err(io::Error::other)?,
            _ => return Err(io::Error::other("rows without a head")),
        };
        let mark = head.mark;
        if self.is_here(mark.index) {
            return Err(io::Error::other(format!("the rows as of entry {} are here already", mark.index)));
        }
        while let Some(unwanted) = self.unwanted() {
            self.remove(unwanted);
        }
        let name = format!("store-{:x}", mark.index.get());
        let path = self.0.dir.join(&name);
        self.clear(&name)?;
        let options = MvccOptions::new(self.0.dir.join(index_dump(&name)), self.0.compaction_rows_max);
        let identity = self.0.identity.to_row();
        let own_row = (cluster::IDENTITY_ROW, identity);
        let mut rows = Rows { dir: &self.0.dir, connection, waiting: VecDeque::new(), count: 0, sum: 0 };
        let made = mvcc::import(&path, own_row, options, &mut || rows.next()).map_err(io::Error::other);
        let made = made.and_then(|made| match made.2 {
            applied if (applied.index, applied.term) == (mark.index, mark.term) => Ok(made),
            applied => Err(io::Error::other(format!("rows as of entry {}, not {}", applied.index, mark.index))),
        });
        let (store, writer, applied) = made.inspect_err(|_| {
            // Best effort: the next start removes what is left.
            self.clear(&name).ok();
        })?;
        fs::File::open(&self.0.dir)?.sync_all()?;
        info!(
            "received and saved database snapshot",
            "remote-peer-id" = from.to_string(),
            "snapshot-index" = mark.index.get()
        );
        let arrival = Arrival { mark: mark.clone(), name, store, writer, applied };
        self.0.state.lock().arrivals.push_back(arrival);
        self.0.inbox.push(Event::SnapshotArrived { from, term: head.term, mark });
        Ok(())
    }

    /// Takes out an earlier snapshot that Raft no longer needs. The newest one stays unless it is applied: Raft may have just
    /// accepted it, and the apply thread then needs it.
    fn unwanted(&self) -> Option<Arrival> {
        let applied = self.0.shared.applied();
        let arrivals = &mut self.0.state.lock().arrivals;
        let is_surplus =
            |place: usize, arrival: &Arrival| arrival.mark.index <= applied || place + ARRIVALS_KEPT < arrivals.len();
        let place = arrivals.iter().enumerate().position(|(place, arrival)| is_surplus(place, arrival))?;
        arrivals.remove(place)
    }

    fn remove(&self, unwanted: Arrival) {
        let Arrival { name, store, writer, .. } = unwanted;
        drop((store, writer));
        // Best effort: the next start removes what is left.
        self.clear(&name).ok();
    }

    /// Removes a store and its index checkpoint.
    fn clear(&self, name: &str) -> io::Result<()> {
        let path = self.0.dir.join(name);
        if path.exists() {
            fs::remove_dir_all(path)?;
        }
        let dump = self.0.dir.join(index_dump(name));
        if dump.exists() {
            fs::remove_file(dump)?;
        }
        Ok(())
    }
}

/// The file name of a store's index checkpoint, from the name of the store's directory.
pub fn index_dump(store: &str) -> String {
    format!("index{}", store.strip_prefix("store").unwrap_or(store))
}

/// Refuses a snapshot that does not fit on the disk next to the store in use.
fn check_room(dir: &Path, needed_bytes: u64) -> io::Result<()> {
    room::check(dir, needed_bytes).map_err(|error| {
        let (needed_mib, left_mib) = (needed_bytes.div_ceil(1 << 20), room::left_bytes(dir) >> 20);
        let words = format!(
            "{}: the member needs {needed_mib} MiB for it beside its own store, and has {left_mib} MiB; make room on its disk, \
             or stop it and run `kuorum member rebuild`, which removes its own store first",
            head::NO_ROOM
        );
        io::Error::new(error.kind(), words)
    })
}

/// Reads the records of a snapshot from a connection, one by one.
struct Rows<'a> {
    /// The directory that receives them.
    dir: &'a Path,
    connection: &'a mut Conversation,
    waiting: VecDeque<(Space, Row)>,
    count: u64,
    sum: u32,
}

impl Rows<'_> {
    fn next(&mut self) -> Result<Option<(Space, Row)>, StorageError> {
        let failed = |source: io::Error| StorageError::Io { path: PathBuf::from("a member's snapshot"), source };
        loop {
            if let Some(row) = self.waiting.pop_front() {
                self.count += 1;
                return Ok(Some(row));
            }
            let (kind, payload) = self.connection.receive(SILENCE_MAX).map_err(failed)?;
            match kind {
                Kind::Rows => {
                    self.sum = crc32c::crc32c_append(self.sum, payload);
                    let (space, rows) = head::decode_rows(payload).map_err(io::Error::other).map_err(failed)?;
                    let needed_bytes = head::decode_size(space, &rows).unwrap_or(payload.len() as u64);
                    check_room(self.dir, needed_bytes).map_err(failed)?;
                    let own = |(name, _): &Row| space == Space::Sys && name == cluster::IDENTITY_ROW;
                    let before = rows.len();
                    self.waiting.extend(rows.into_iter().filter(|row| !own(row)).map(|row| (space, row)));
                    // Counted but not imported: this member keeps its own identity record.
                    self.count += (before - self.waiting.len()) as u64;
                }
                Kind::End => {
                    let end = head::decode_end(payload).map_err(io::Error::other).map_err(failed)?;
                    if end != (self.count, self.sum) {
                        return Err(failed(io::Error::other("rows are missing or differ from those that were sent")));
                    }
                    return Ok(None);
                }
                _ => return Err(failed(io::Error::other("a frame that has no place among rows"))),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kuorum_state::cluster::ClusterId;
    use kuorum_store::mvcc::filter::Floor;
    use kuorum_store::storage::Storage;
    use kuorum_wal::Term;

    use super::*;

    fn arrival(dir: &std::path::Path, index: u64) -> Arrival {
        let name = format!("store-{index:x}");
        let floor = Floor::new();
        let storage = Storage::open(&dir.join(&name), floor.filters()).unwrap();
        let options = MvccOptions::new(dir.join(index_dump(&name)), 10);
        let (store, writer, applied) = mvcc::open(storage, floor, options).unwrap();
        let mark = SnapshotMark { index: Index::new(index), term: Term::new(1), voters: vec![1], learners: Vec::new() };
        Arrival { mark, name, store, writer, applied }
    }

    #[test]
    fn rows_that_are_here_or_were_taken_are_not_received_again() {
        let dir = tempfile::tempdir().unwrap();
        let identity = Identity { cluster_id: ClusterId(1), member_id: MemberId(1) };
        let (shared, inbox) = (Arc::new(Shared::new(Index::new(5), 0)), Arc::new(Inbox::new()));
        let receiver = Receiver::new(dir.path().to_owned(), identity, 10, shared, inbox);
        assert!(receiver.is_here(Index::new(5)) && !receiver.is_here(Index::new(6)));
        receiver.0.state.lock().arrivals.push_back(arrival(dir.path(), 10));
        assert!(receiver.is_here(Index::new(10)) && !receiver.is_here(Index::new(9)));
        let taken = receiver.take(Index::new(10)).unwrap();
        // The published applied index is still lower, but the snapshot's directory is in use.
        assert!(
            receiver.is_here(Index::new(10)) && receiver.is_here(Index::new(9)) && !receiver.is_here(Index::new(11))
        );
        assert!(receiver.take(Index::new(10)).is_none());
        drop(taken);
    }

    #[test]
    fn the_last_that_arrived_is_kept_while_others_come() {
        let dir = tempfile::tempdir().unwrap();
        let identity = Identity { cluster_id: ClusterId(1), member_id: MemberId(1) };
        let shared = Arc::new(Shared::new(Index::new(5), 0));
        let receiver = Receiver::new(dir.path().to_owned(), identity, 10, Arc::clone(&shared), Arc::new(Inbox::new()));
        for index in 10..20 {
            receiver.0.state.lock().arrivals.push_back(arrival(dir.path(), index));
        }
        while let Some(unwanted) = receiver.unwanted() {
            receiver.remove(unwanted);
        }
        let kept: Vec<Index> = receiver.0.state.lock().arrivals.iter().map(|arrival| arrival.mark.index).collect();
        assert_eq!(kept.len(), ARRIVALS_KEPT);
        assert_eq!(kept.last(), Some(&Index::new(19)));
        assert!(!dir.path().join("store-a").exists() && dir.path().join("store-13").exists());
        shared.set_applied(Index::new(30));
        assert_eq!(receiver.unwanted().unwrap().mark.index, kept[0]);
    }
}
