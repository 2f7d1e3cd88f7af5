//! The SDK for authors of Kuorum's policy plugins.
//!
//! A plugin is a Wasm component that decides a policy of a running cluster: which writes are admitted, when history is
//! compacted, when space runs out, when backups are taken and where they are stored. A plugin is a type that implements
//! [`Plugin`] and one trait for each of its kinds:
//!
//! | kind | trait | question |
//! |---|---|---|
//! | [`admission`] | [`Admission`](admission::Admission) | may this write be proposed? |
//! | [`compaction`] | [`Compaction`](compaction::Compaction) | how much history may be discarded? |
//! | [`quota`] | [`Quota`](quota::Quota) | is the space running out? |
//! | [`backup_schedule`] | [`BackupSchedule`](backup_schedule::BackupSchedule) | is it time for a backup? |
//! | [`backup_target`] | [`BackupTarget`](backup_target::BackupTarget) | where are backups stored? |
//!
//! [`export!`] exports the type as a component. The module of each kind shows a complete plugin.
//!
//! A plugin has no clock, no randomness, no files and no network. The call's [`Ctx`] carries the time, and [`host`] has all
//! host calls. On targets other than wasm32 the host calls go to the fakes in [`testing`], so `cargo test` runs a plugin
//! unchanged.

#![warn(missing_docs)]
#![expect(clippy::test_attr_in_doctest, reason = "the pages show the examples with their tests, which run as examples")]

pub mod admission;
pub mod backup_schedule;
pub mod backup_target;
#[doc(hidden)]
pub mod bindings;
#[cfg(any(feature = "bundled-calendar", not(target_arch = "wasm32")))]
#[doc(hidden)]
pub mod calendar;
pub mod compaction;
mod export;
pub mod host;
mod key;
#[doc(hidden)]
pub mod kubernetes;
mod plugin;
pub mod quota;
#[cfg(not(target_arch = "wasm32"))]
pub mod testing;

pub use bindings::lifecycle::{
    exports::kuorum::policy::lifecycle::FieldError,
    kuorum::policy::types::{Ctx, Failure, MemberId, Revision},
};
#[doc(hidden)]
pub use export::{Adapter, Exported, Slot};
pub use key::{KeyRange, Prefix};
pub use plugin::{NoConfig, Plugin};
