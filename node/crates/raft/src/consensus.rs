//! Agreement on the order of entries: who leads, what is committed, when a read is linearizable.
//!
//! [`driver`] owns the raft state machine and is a plain function from an event to effects; nothing in it does I/O,
//! reads a clock or draws a random number, so a simulation can replay it. [`round`] carries out the effects (log, apply
//! queue, answers) in the order that safety asks for, in the node and in the simulation. [`runner`] has the node's threads.
//! [`inlet`] is where other members' messages come in, in the form that [`wire`] gives them. Everyone else holds a
//! [`Handle`].
//!
//! Only the modules below name the crate `raft`.

pub(crate) mod answers;
pub(crate) mod driver;
pub(crate) mod effects;
pub(crate) mod event;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fuzz;
pub(crate) mod handle;
pub(crate) mod inlet;
pub(crate) mod log_writer;
pub(crate) mod older;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod promise;
pub(crate) mod proposals;
mod read_index;
pub(crate) mod round;
pub(crate) mod runner;
pub(crate) mod tail;
pub(crate) mod wire;

pub(crate) use handle::Handle;
