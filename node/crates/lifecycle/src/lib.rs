//! A member's life: how it starts, heals and leaves.
//!
//! Each decision is a pure function, which the server and the simulation share. When in doubt, a member keeps its data,
//! waits, and says why. This crate knows nothing of clients and their requests.
//!
//! - [`dir`] owns the data directory, its markers, and every deletion in it.
//! - [`plan`] decides what a start does. [`start`] executes that, with [`open`], [`restore`], [`rebuild`], [`force`]
//!   and [`takeover`]. [`peers`] has its requests to other members. [`force_request`] asks a running member for a
//!   forced start.
//! - [`review`] compares data that was set aside with the cluster's, and [`disposal`] decides whether it may go.
//! - [`salvage`] reads whatever a corrupt directory holds. [`coverage`] proves with it that the cluster has all of a
//!   copy.
//! - [`membership`] and [`second_cluster`] notice that a running member's peers dispute its membership. [`dropped`]
//!   decides whether it then continues to serve. [`peer_urls`] notices that the member list has a stale address.
//! - [`advice`] says what to do without a quorum, from the states that the members report.
//! - [`repair`], [`give_up`], [`divergence`], [`exit`] and [`replacement`] decide how a running member heals and
//!   leaves. [`running`] executes that.

pub mod advice;
pub mod called;
pub mod coverage;
pub mod dir;
mod discovery;
pub mod disposal;
pub mod divergence;
pub mod dropped;
pub mod error;
pub mod exit;
pub mod fault;
pub mod force;
pub mod force_request;
pub mod give_up;
pub mod hashes;
pub mod membership;
pub mod open;
pub mod peer_urls;
pub mod peers;
pub mod plan;
pub mod rebuild;
pub mod recovery;
pub mod repair;
pub mod replacement;
pub mod restore;
pub mod review;
pub mod running;
pub mod salvage;
pub mod second_cluster;
pub mod start;
pub mod takeover;
pub mod wait_log;
