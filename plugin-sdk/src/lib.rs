//! The SDK for authors of Kuorum's policy plugins.
//!
//! A plugin is a type that implements [`Plugin`] and the trait of its kind. [`export!`] makes it a Wasm component.
//!
//! | trait | decides | gets | returns |
//! |---|---|---|---|
//! | [`Compaction`](compaction::Compaction) | how much history is kept | [`Input`](compaction::Input) | [`Plan`](compaction::Plan) |
//! | [`BackupSchedule`](backup_schedule::BackupSchedule) | when backups are taken and deleted | [`Input`](backup_schedule::Input) | [`Plan`](backup_schedule::Plan) |
//! | [`Quota`](quota::Quota) | when space runs out | [`Input`](quota::Input) | [`Decision`](quota::Decision) |
//! | [`Admission`](admission::Admission) | which writes are allowed | [`Request`](admission::Request) | [`Verdict`](admission::Verdict) |
//! | [`BackupTarget`](backup_target::BackupTarget) | where backups are stored | [`Meta`](backup_target::Meta) and bytes | [`Stored`](backup_target::Stored) |
//!
//! ```
//! use std::time::Duration;
//!
//! use kuorum_plugin_sdk::compaction::{Compaction, Input, Plan};
//! use kuorum_plugin_sdk::{Failure, NoConfig, Plugin};
//!
//! struct KeepWeek;
//!
//! impl Plugin for KeepWeek {
//!     type Config = NoConfig;
//!     fn new(_: NoConfig) -> Result<Self, Failure> {
//!         Ok(Self)
//!     }
//! }
//!
//! impl Compaction for KeepWeek {
//!     fn plan_compaction(&mut self, input: &Input) -> Result<Plan, Failure> {
//!         let compact_to = input.revision_older_than(Duration::from_hours(7 * 24));
//!         Ok(Plan { compact_to, ..Plan::wait_for(Duration::from_hours(1), "keeps a week") })
//!     }
//! }
//!
//! kuorum_plugin_sdk::export!(KeepWeek: compaction);
//! ```
//!
//! The first three kinds can remember a value in [`host::plugin_state`]. A plugin has no clock, files or network: [`Ctx::now`]
//! returns the time, and [`host`] has the rest. `println!` writes to the plugin's [log](host::log). Under `cargo test`,
//! [`testing`] fakes the host.
//!
//! `kuorum plugin new NAME --kind KIND` writes a project, and [`recipes`] has whole policies of each kind.

#![deny(missing_docs)]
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
pub mod duration;
mod export;
mod failure;
pub mod host;
mod key;
mod plugin;
mod print;
pub mod quota;
#[cfg(any(doc, doctest))]
pub mod recipes;
#[cfg(not(target_arch = "wasm32"))]
pub mod testing;
mod units;

pub use bindings::lifecycle::{
    exports::kuorum::policy::lifecycle::FieldError,
    kuorum::policy::types::{Ctx, MemberId, Revision},
};
#[doc(hidden)]
pub use duration::ms;
#[doc(hidden)]
pub use export::{Adapter, Exported, Slot};
pub use failure::Failure;
pub use key::{KeyRange, Prefix};
#[doc(hidden)]
pub use kuorum_plugin_support::kubernetes;
pub use plugin::{NoConfig, Plugin};
#[doc(hidden)]
pub use print::Stream as __Stream;
