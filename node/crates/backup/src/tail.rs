//! The tail of the backups: the writes since the newest backup, uploaded every few seconds.
//!
//! ```text
//!   full <-- increment <-- increment                the chain, written by the `backup` thread
//!                    ... segment segment segment    the tail, written by the `tail` thread
//! ```
//!
//! A tail segment is a small object with the next blocks of the spool. Its upload needs no listing, and waits for no
//! other work. Tail segments are not in the catalog, and are never merged: the next increment has the same entries,
//! and they are then removed. A restore replays the [segments](crate::history::segments) that continue the newest
//! backup.
//!
//! One member uploads at a time, in its [turn](crate::decision::tail_turn). The `backup` thread reports to the
//! uploader where the backups end, and checks the tail's [`continuity`].

mod age;
pub(crate) mod continuity;
mod uploader;

pub(crate) use age::AgeMeter;
pub(crate) use uploader::Uploader;
