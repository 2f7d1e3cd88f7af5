//! What a running member does by itself to heal, and to leave. These modules do the I/O for the pure decisions of this
//! crate.
//!
//! | module | carries out | on the thread |
//! |---|---|---|
//! | `fetch` | [`crate::repair`] | that reads a corrupt value |
//! | [`entries`] | [`crate::give_up`] | apply |
//! | [`departure`] | [`crate::exit`] | scrub, apply, auto-join, main |
//! | [`replace`] | [`crate::replacement`] | the I/O worker that got the request |
//! | [`reconcile`] | promotion and removals of `--auto-join` | auto-join |
//! | [`standby`] | the record and the lag of `--standby` | standby |
//! | [`comparison`] | [`crate::divergence`] | scheduler |
//!
//! They share a [`LocalNode`], and reach the other members through [`PeerCalls`], which the API layer implements.

pub mod comparison;
mod condition;
pub mod departure;
pub mod entries;
pub mod fetch;
mod local_node;
pub mod reconcile;
pub mod replace;
pub mod standby;

pub use self::condition::Condition;
pub use self::local_node::{CONNECTED_MIN, Handles, LocalNode, MemberAnswer, PeerCalls, RepairRequest};
