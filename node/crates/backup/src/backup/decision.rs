//! The decisions about backups. Each is a pure function with one owner, and the simulation runs them all.
//!
//! | question | owner |
//! |---|---|
//! | Which backup is due, and which member takes it? | [`upload`] |
//! | Which member uploads the next piece of the tail? | [`tail_turn`] |
//! | When is the newest chain checked, and by which member? | [`checking`] |
//! | Which objects may be removed? | [`removal`] |
//! | When is a replaced target marked, and how long does that count? | [`moving`] |
//! | Which objects does a restore read? | [`reading`] |
//!
//! [`super::history`] tells them how the backups in a target are related.

pub(super) mod checking;
pub(super) mod moving;
pub(super) mod reading;
pub(super) mod removal;
pub(super) mod tail_turn;
pub(super) mod upload;
