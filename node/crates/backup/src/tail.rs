//! The tail of the backups: the writes since the newest backup, uploaded every few seconds.
//!
//! ```text
//!   full <-- increment <-- increment          the chain, by the `backup` thread
//!                    ... piece piece piece    the tail, by the `tail` thread
//! ```
//!
//! A piece is a small object with the next blocks of the spool. Its upload lists nothing, and waits for no other work.
//! Pieces are in no catalog, and are never merged: the next increment has the same entries, and they are then removed.
//! A restore appends the [`segments`] that continue the newest backup.
//!
//! One member uploads, by a [turn](crate::decision::tail_turn) of its own. The `backup` thread tells it where the
//! backups end, and does the [`continuity`].

mod age;
pub(crate) mod continuity;
mod uploader;

pub(crate) use age::AgeMeter;
pub(crate) use uploader::Uploader;

pub(crate) use crate::history::segments;
pub use crate::inventory::tails::RestorableTail;
pub use crate::tail_handle::{TailHandle, TailStatus};
