//! Reads a policy file with all that it refers to, and brings a cluster to what it says.
//!
//! ```text
//!   file --> policies (components fetched and checked) --+
//!                                                        +--> plan --> diff
//!   the cluster's plugins and quota ---------------------+         \-> rollout: load all, then change modes
//! ```
//!
//! A plan depends only on the file and the cluster's state, so a run that was interrupted leaves nothing that the next
//! does not see. `apply`, `configure` and a founding member ([`initial`]) use the same plan and rollout.

pub(crate) mod builtin;
pub(crate) mod content;
pub(crate) mod diff;
pub(crate) mod effects;
mod file;
pub(crate) mod initial;
pub(crate) mod loading;
pub(crate) mod plan;
pub(crate) mod policies;
pub(crate) mod registry;
pub(crate) mod rollout;
pub(crate) mod trial;
pub(crate) mod unmatched;
pub(crate) mod wildcard;
