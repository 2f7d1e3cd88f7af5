//! The decisions about backups. Each is a pure function with one owner, and the simulation runs them all.
//!
//! | question | owner |
//! |---|---|
//! | Which backup is due, and which member takes it? | [`upload`] |
//! | Which member uploads the next tail segment? | [`tail_turn`] |
//! | When is the newest chain checked, and by which member? | [`checking`] |
//! | Which objects may be removed? | [`removal`] |
//! | When is a replaced target marked? | [`moving`] |
//! | Which objects does a restore read? | [`reading`] |
//!
//! # Terms
//!
//! The [crate root](crate) defines the common terms.
//!
//! - A *route* is the objects that a restore reads, in their order.
//! - To *read back* an object is to download it and to check its checksums.
//!
//! # Invariants
//!
//! 1. A decision does no I/O and reads no clock. It imports only modules that keep the same rule.
//! 2. An expired backup or a tail segment is removed only after its replacement was read back.
//! 3. A restore gives the state that was asked for, or is refused. It never gives an older one unasked.
//! 4. A route stays within one branch.
//! 5. The members need no agreement on who uploads. If two upload the same entries, nothing is lost.

pub(crate) mod checking;
pub(crate) mod moving;
pub(crate) mod reading;
pub(crate) mod removal;
pub(crate) mod tail_turn;
pub(crate) mod upload;
