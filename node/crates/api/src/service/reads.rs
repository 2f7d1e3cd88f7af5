//! Reads, each where it holds up nobody.
//!
//! A read begins on the shard, where other clients wait for it. One that turns out to look at more than a little is given up
//! there and done anew on a thread beside it (see [`super::lanes`]), and one that is too much for that lane in the one for long
//! work. What a read finds is encoded in the same place, once there is room for it.

use std::sync::Arc;
use std::time::Duration;

use kuorum_base::budget::{Held, Use};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::{Meter, ReadError, Store};
use parking_lot::Mutex;

use super::caller::Caller;
use super::encoded::MESSAGE_BYTES_MAX;
use super::lanes::Lane;
use super::{Node, refusal_of};

/// The limits of a read on a shard: half a millisecond, twenty times the cost of the detour.
pub(super) const ON_SHARD: Meter = Meter { keys: 1_000, bytes: 512 << 10, scans: false, kept_bytes: usize::MAX };
/// The limits of a read in the lane for medium work: some twenty milliseconds.
const MEDIUM: Meter = Meter { keys: 65_536, bytes: 8 << 20, scans: true, kept_bytes: usize::MAX };
/// Bytes that a long read may find at first. If that is too little it begins anew, with [`GROWTH`] times as much.
const FOUND_BYTES_FIRST: usize = 64 << 20;
const GROWTH: usize = 4;
/// An answer is in memory a second time once it is encoded.
const COPIES: usize = 2;

/// A read of the store. It may be carried out several times, each time within what a meter allows.
pub(super) trait Read: Send + Sync + 'static {
    type Found: Send + 'static;
    /// The most that the read may find, in bytes of memory.
    const FOUND_BYTES_MAX: usize = MESSAGE_BYTES_MAX;

    /// # Errors
    /// `Large` and `TooLarge` where the meter allows no more.
    fn read(&self, store: &Store, meter: &mut Meter) -> Result<Self::Found, ReadError>;

    /// Whether what was found counts in the budget.
    fn is_counted(found: &Self::Found) -> bool;
}

/// Carries out a read, all of whose answer is in memory at a time.
pub(super) async fn read<R: Read>(node: &Node, caller: &Arc<Caller>, read: R) -> Result<R::Found, Refusal> {
    if let Some(found) = on_shard(node, caller, &read).await? {
        return Ok(found);
    }
    let read = Arc::new(read);
    match medium(node, caller, &read).await? {
        Some(found) => Ok(found),
        None => long(node, caller, read).await,
    }
}

/// Carries out a read if it takes little time.
pub(super) async fn on_shard<R: Read>(node: &Node, caller: &Caller, read: &R) -> Result<Option<R::Found>, Refusal> {
    while !caller.is_busy() {
        let was_full = node.budget.is_full(Use::SmallAnswer);
        let mut meter = ON_SHARD;
        let found = read.read(&node.store.get(), &mut meter);
        caller.kept_busy(ON_SHARD.keys - meter.keys, ON_SHARD.bytes - meter.bytes);
        let found = unless_large(found)?;
        if !was_full || !found.as_ref().is_some_and(R::is_counted) {
            return Ok(found);
        }
        // The smallest answers need no room. This one does, and is given up until there is some.
        drop(found);
        node.room(Use::SmallAnswer).await?;
    }
    Ok(None)
}

/// Carries out a read unless it is a long one.
pub(super) async fn medium<R: Read>(node: &Node, caller: &Caller, read: &Arc<R>) -> Result<Option<R::Found>, Refusal> {
    let (store, read) = (node.store.get(), Arc::clone(read));
    let read = move || read.read(&store, &mut MEDIUM.clone());
    unless_large(with_room(node, (Use::LargeAnswer, &node.lanes.medium), caller, node.patience, read).await?)
}

fn unless_large<T>(found: Result<T, ReadError>) -> Result<Option<T>, Refusal> {
    match found {
        Err(ReadError::Large) => Ok(None),
        found => found.map(Some).map_err(refusal_of),
    }
}

/// Carries out a read whatever it has to look at.
pub(super) async fn long<R: Read>(node: &Node, caller: &Caller, read: Arc<R>) -> Result<R::Found, Refusal> {
    // Others need some of what large answers may take.
    let most = (node.budget.mark(Use::Events) / COPIES).min(R::FOUND_BYTES_MAX);
    // Less than all, so that on a small machine one slow client does not keep others from it.
    let mut kept_bytes = FOUND_BYTES_FIRST.min(most / 2);
    loop {
        // For both copies, before the first is made. A read that finds more lets go of all, so none waits for another that waits
        // for it.
        let room = tokio::time::timeout(node.patience, node.budget.hold_large(kept_bytes * COPIES));
        // Whoever goes before it is his turn gives it back at once.
        let room = Waiting(Arc::new(Mutex::new(Some(room.await.map_err(|_| Refusal::NoRoom)?))));
        let (store, read, held) = (node.store.get(), Arc::clone(&read), Arc::clone(&room.0));
        let found = move || {
            let room = held.lock().take();
            let found = read.read(&store, &mut Meter { kept_bytes, ..Meter::UNBOUNDED });
            drop(room);
            found
        };
        match node.lanes.long.run(caller.peer, found).await? {
            Err(ReadError::TooLarge) if kept_bytes < most => kept_bytes = kept_bytes.saturating_mul(GROWTH).min(most),
            found => return found.map_err(refusal_of),
        }
    }
}

/// Room for a read that has not begun.
struct Waiting(Arc<Mutex<Option<Held>>>);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.lock().take();
    }
}

/// Has a lane do work whose result waits for a client. It begins only while there is room, for which it waits for so long. So no
/// more is in memory beyond the budget than what the threads of the lane are at.
pub(super) async fn with_room<T: Send + 'static>(
    node: &Node,
    (purpose, lane): (Use, &Lane),
    caller: &Caller,
    patience: Duration,
    work: impl Fn() -> T + Send + Sync + 'static,
) -> Result<T, Refusal> {
    let work = Arc::new(work);
    loop {
        let room = tokio::time::timeout(patience, node.budget.wait_for_room(purpose));
        room.await.map_err(|_| Refusal::NoRoom)?;
        let (budget, work) = (node.budget.clone(), Arc::clone(&work));
        let begin = move || (!budget.is_full(purpose)).then(|| work());
        if let Some(done) = lane.run(caller.peer, begin).await? {
            return Ok(done);
        }
    }
}
