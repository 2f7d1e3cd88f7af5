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
//! [`crate::history`] tells them how the backups in a target are related.

pub(crate) mod checking;
pub(crate) mod moving;
pub(crate) mod reading;
pub(crate) mod removal;
pub(crate) mod tail_turn;
pub(crate) mod upload;
