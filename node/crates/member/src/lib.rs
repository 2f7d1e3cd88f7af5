//! The description of a member, which the server and its clients share.
//!
//! - [`flags`] derives a member's ids and timeouts from its flags. [`history`] distinguishes clusters with equal ids.
//! - [`member_state`] is what a member reports of itself, and [`pod`] where it runs.
//! - [`follower`] is what it reports before that, while it follows a running etcd.
//! - [`high_water`] is what it remembers of recoveries on other machines.
//! - [`leadership`] decides when `--leader-priority` transfers leadership.
//! - [`layout`] and [`takeover_layout`] name the files of a data directory.
//!
//! This crate writes no file, and knows nothing of how a member starts or heals.

pub mod flags;
pub mod follower;
pub mod high_water;
pub mod history;
pub mod layout;
pub mod leadership;
pub mod member_state;
pub mod pod;
pub mod takeover_layout;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
