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
//! - A *target* is the storage that has the backups. An *object* is a backup, a tail segment or a marker in it. A
//!   *listing* is the metadata of all its objects.
//! - A *full backup* is a snapshot of the store. An *increment* has the Raft entries since another backup, its *base*.
//! - A *chain* is a full backup and the increments that build on it.
//! - The *tail* is the writes since the newest backup. They are uploaded every few seconds, as *tail segments*.
//! - A *marker* is a small object that records one fact about a backup, for example that it was verified.
//! - A *branch* is the objects that come from one Raft log, see [`crate::history`].
//! - A *route* is the objects that a restore reads, in their order.
//! - To *read back* an object is to download it and to check its checksums.
//! - The *owner* is the member that took the newest backup. Another member takes over only when its *turn* comes.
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
