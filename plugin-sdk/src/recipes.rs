//! Whole policies of each kind.
//!
//! `kuorum plugin new NAME --kind KIND` writes a project. Each of these can be its `src/lib.rs`, with `{}` as its configuration.
//!
//! # Admission: locks need short leases
//!
//! Its `plugin.toml` has `admission.match = [{ ops = ["put"], prefix = "/locks/" }]`.
//!
//! ```
//! use std::time::Duration;
//!
//! use kuorum_plugin_sdk::admission::{Admission, Code, Op, Request, Verdict};
//! use kuorum_plugin_sdk::{Failure, NoConfig, Plugin, host::request_leases};
//!
//! struct ShortLocks;
//!
//! impl Plugin for ShortLocks {
//!     type Config = NoConfig;
//!     fn new(_: NoConfig) -> Result<Self, Failure> {
//!         Ok(Self)
//!     }
//! }
//!
//! impl Admission for ShortLocks {
//!     fn check(&mut self, request: &Request) -> Result<Verdict, Failure> {
//!         let is_long = |lease| request_leases::granted_ttl(lease).is_none_or(|ttl| ttl > Duration::from_mins(1));
//!         if request.ops.iter().any(|op| matches!(op, Op::Put(put) if is_long(put.lease))) {
//!             return Ok(Verdict::deny(Code::InvalidArgument, "a lock needs a lease of at most 60 s"));
//!         }
//!         Ok(Verdict::Allow)
//!     }
//! }
//!
//! kuorum_plugin_sdk::export!(ShortLocks: admission);
//! # use kuorum_plugin_sdk::{admission::PutOp, testing};
//! # testing::request_leases::set(1, 60);
//! # testing::request_leases::set(2, 61);
//! # let put = |lease| Request { ops: vec![PutOp { lease, ..PutOp::new("/locks/a", "") }.into()], ..Request::default() };
//! # assert_eq!([0, 1, 2].map(|lease| ShortLocks.check(&put(lease)) == Ok(Verdict::Allow)), [false, true, false]);
//! ```
//!
//! # Compaction: keep a week, and all since the last verified backup
//!
//! ```
//! use std::time::Duration;
//!
//! use kuorum_plugin_sdk::compaction::{Compaction, Input, Plan};
//! use kuorum_plugin_sdk::{Failure, NoConfig, Plugin, host::backup_status};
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
//!         let bounds = input.revision_older_than(Duration::from_hours(7 * 24)).zip(backup_status::last_verified());
//!         let compact_to = bounds.map(|(week_ago, backup)| week_ago.min(backup.revision));
//!         Ok(Plan { compact_to, ..Plan::wait_for(Duration::from_hours(1), "a week, and all since the verified backup") })
//!     }
//! }
//!
//! kuorum_plugin_sdk::export!(KeepWeek: compaction);
//! # let input = Input { timeline: vec![kuorum_plugin_sdk::compaction::Mark { revision: 9, at_ms: 0 }], ..Input::default() };
//! # assert_eq!(KeepWeek.plan_compaction(&input).unwrap().compact_to, None);
//! # kuorum_plugin_sdk::testing::backup_status::set(Some(backup_status::VerifiedBackup { revision: 7, taken_ms: 0, age_ms: 0 }));
//! # assert_eq!(KeepWeek.plan_compaction(&input).unwrap().compact_to, Some(7));
//! ```
//!
//! # Compaction with a state: once a day
//!
//! ```
#![doc = include_str!("../examples/once_a_day.rs")]
//! ```
//!
//! # Quota: warn at 80%
//!
//! ```
//! use std::time::Duration;
//!
//! use kuorum_plugin_sdk::quota::{Alarm, Decision, Input, Quota};
//! use kuorum_plugin_sdk::{Failure, NoConfig, Plugin};
//!
//! struct Warner;
//!
//! impl Plugin for Warner {
//!     type Config = NoConfig;
//!     fn new(_: NoConfig) -> Result<Self, Failure> {
//!         Ok(Self)
//!     }
//! }
//!
//! impl Quota for Warner {
//!     fn evaluate(&mut self, input: &Input) -> Result<Decision, Failure> {
//!         let is_full = input.quota_share(0.8).is_some_and(|bytes| input.members.iter().any(|it| it.in_use_bytes > bytes));
//!         let alarm = if is_full { Alarm::Warn } else { Alarm::None };
//!         Ok(Decision::new(alarm, Duration::from_secs(5), "80% of the quota"))
//!     }
//! }
//!
//! kuorum_plugin_sdk::export!(Warner: quota);
//! # let usage = |in_use_bytes| kuorum_plugin_sdk::quota::MemberUsage { member: 1, db_bytes: 0, in_use_bytes, disk_free_bytes: 0 };
//! # let input = |bytes| Input { quota_bytes: 1000, members: vec![usage(bytes)], ..Input::default() };
//! # assert_eq!([800, 801].map(|bytes| Warner.evaluate(&input(bytes)).unwrap().alarm), [Alarm::None, Alarm::Warn]);
//! ```
//!
//! # Backup schedule: every night
//!
//! ```
//! use kuorum_plugin_sdk::backup_schedule::{BackupSchedule, Input, Plan, Rules};
//! use kuorum_plugin_sdk::{Failure, NoConfig, Plugin};
//!
//! struct Nightly;
//!
//! impl Plugin for Nightly {
//!     type Config = NoConfig;
//!     fn new(_: NoConfig) -> Result<Self, Failure> {
//!         Ok(Self)
//!     }
//! }
//!
//! impl BackupSchedule for Nightly {
//!     fn plan_backup(&mut self, input: &Input) -> Result<Plan, Failure> {
//!         Rules::new("daily at 02:00 in Europe/Berlin", "7 daily, 4 weekly").plan(input)
//!     }
//! }
//!
//! kuorum_plugin_sdk::export!(Nightly: backup_schedule);
//! # assert_eq!(Nightly.plan_backup(&Input::default()).unwrap().action, kuorum_plugin_sdk::backup_schedule::Action::Full);
//! ```
//!
//! # Backup target: a directory
//!
//! Its `plugin.toml` has `files = [{ name = "backups" }]`.
//!
//! ```
//! use kuorum_plugin_sdk::{Failure, NoConfig, Plugin, backup_target::Blobs, host::files};
//!
//! struct Folder;
//!
//! impl Plugin for Folder {
//!     type Config = NoConfig;
//!
//!     fn new(_: NoConfig) -> Result<Self, Failure> {
//!         Ok(Self)
//!     }
//! }
//!
//! impl Blobs for Folder {
//!     type Writer = files::Writer;
//!
//!     fn create(&mut self, name: &str) -> Result<files::Writer, Failure> {
//!         Ok(files::create("backups", name)?)
//!     }
//!
//!     fn list(&mut self, prefix: &str) -> Result<Vec<(String, u64)>, Failure> {
//!         let entries = files::list_entries("backups", prefix)?.into_iter();
//!         Ok(entries.map(|entry| (entry.path, entry.bytes)).collect())
//!     }
//!
//!     fn get(&mut self, name: &str, offset: u64, max: u32) -> Result<Vec<u8>, Failure> {
//!         Ok(files::read("backups", name, offset, max)?)
//!     }
//!
//!     fn delete(&mut self, name: &str) -> Result<(), Failure> {
//!         Ok(files::remove("backups", name)?)
//!     }
//! }
//!
//! kuorum_plugin_sdk::export!(Folder: backup_target);
//! ```
