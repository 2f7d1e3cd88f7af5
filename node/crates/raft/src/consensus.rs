//! Agreement on the order of entries: who leads, what is committed, when a read is linearizable.
//!
//! [`driver`] owns the raft state machine and is a plain function from an event to effects; nothing in it does I/O,
//! reads a clock or draws a random number, so a simulation can replay it. [`round`] carries out the effects (log, apply
//! queue, answers) in the order that safety asks for, in the node and in the simulation. [`runner`] has the node's threads.
//! [`inlet`] is where other members' messages come in, in the form that [`wire`] gives them. Everyone else holds a
//! [`Handle`].
//!
//! Only the modules below name the crate `raft`.

pub mod answers;
pub mod driver;
pub mod effects;
pub mod event;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod handle;
pub mod inlet;
pub mod log_writer;
pub mod older;
#[cfg(any(test, feature = "testing"))]
pub mod promise;
pub mod proposals;
mod read_index;
pub mod round;
pub mod runner;
pub mod tail;
pub mod wire;

pub use handle::Handle;
