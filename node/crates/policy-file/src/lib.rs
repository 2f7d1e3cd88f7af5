//! Reads a policy file with all that it refers to, and brings a cluster to what it says.
//!
//! ```text
//!   file --> policies (components fetched and checked) --+
//!                                                        +--> plan --> diff
//!   the cluster's plugins and quota ---------------------+         \-> rollout: load all, then change modes
//! ```
//!
//! A plan depends only on the file and the cluster's state, so a run that was interrupted leaves nothing that the next
//! does not see. `apply`, `configure` and an initial member ([`initial`]) use the same plan and rollout.

pub mod builtin;
pub mod content;
pub mod diff;
pub mod effects;
mod file;
mod guard_rules;
pub mod initial;
pub mod loading;
pub mod plan;
pub mod policies;
pub mod preflight;
pub mod preview;
pub mod quota_change;
pub mod registry;
pub mod rollout;
pub mod unmatched;
pub mod url_target;
pub mod wildcard;
