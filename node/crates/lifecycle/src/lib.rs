//! A member's life: how it starts, heals and leaves.
//!
//! Each decision is a pure function, which the server and the simulation share. When in doubt, a member keeps its data, waits,
//! and says why. This crate knows nothing of clients and their requests.

pub mod divergence;
pub mod exit;
pub mod fault;
pub mod give_up;
pub mod history;
pub mod member_state;
pub mod recovery;
pub mod repair;
pub mod replacement;
