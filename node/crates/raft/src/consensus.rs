//! Raft consensus: who leads, which entries are committed, and when a read is linearizable.
//!
//! [`driver`] owns the raft-rs node and is a plain function from events to effects. It does no I/O, reads no clock and
//! draws no random number, so a simulation can replay it. [`round`] executes the effects (WAL writes, apply, responses)
//! in the order that safety requires, both in the server and in the simulation. [`runner`] has the server's threads.
//! [`peer_handler`] receives peer messages, which [`wire`] encodes. All other code holds a [`RaftHandle`].
//!
//! Only the modules below name the crate `raft`.

mod convert;
pub mod driver;
pub mod effects;
pub mod event;
pub mod evicted;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod handle;
pub mod memory_log;
pub mod peer_handler;
pub mod pending;
#[cfg(any(test, feature = "testing"))]
pub mod promise;
pub mod proposals;
mod read_index;
pub mod round;
pub mod runner;
pub mod wal_writer;
pub mod wire;

pub use handle::RaftHandle;
