//! The operator's policies: their replicated state, their built-in defaults, and the guard rails on plugins.
//!
//! Where no plugin is enforced, the built-in default applies, which is etcd's own behaviour.

pub mod backup;
pub mod catalog;
pub mod clock_jump;
pub mod compaction;
pub mod deletion_hold;
pub mod epoch;
pub mod held_back;
pub mod history_hold;
pub mod outbox;
pub mod plan;
pub mod plugins;
pub mod quota;
pub mod timeline;
