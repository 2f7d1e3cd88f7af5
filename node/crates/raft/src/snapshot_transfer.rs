//! Raft snapshot transfer, to a member that needs entries which the leader's log has dropped.
//!
//! The leader exports all records of its store as of its last commit, and streams them over a dedicated connection, at
//! the [pace](kuorum_base::copy::pace) of copies ([`send`]). The receiver imports them into a new store next to the one
//! in use ([`receive`]), and acknowledges once that is durable. Raft then decides whether to install the snapshot, and
//! the apply thread installs it. An interrupted transfer starts over. A member receives one at a time, and the leader
//! sends one to each member that needs it.
//!
//! ```text
//! leader                                       receiver
//!   header   term, last entry, members   ->
//!   records  the store's size            ->    refuses if its disk lacks the space
//!   values   in the order of their files ->    verifies each, and appends it to a new store
//!   records  keyspace, records ...       ->    imports them
//!   end      record count, checksum      ->    syncs and opens the store, notifies Raft
//!                                        <-    acknowledgement
//! ```
//!
//! Below feature level 6 there are no frames of values, and the records have their values inline.

#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod payload;
mod receive;
mod send;

pub use receive::{ReceivedSnapshot, ReceiverOptions, SnapshotReceiver, checkpoint_name};
pub use send::SnapshotSender;
