//! The tail of the backups: the writes since the newest backup, uploaded every few seconds.
//!
//! ```text
//!   full <-- increment <-- increment          the chain, by the `backup` thread
//!                    ... piece piece piece    the tail, by the `tail` thread
//! ```
//!
//! A piece is a small object with the next blocks of the spool. Its upload lists nothing, and waits for no other work. Pieces are
//! in no catalog, and are never merged: the next increment has the same entries, and they are then removed. A restore appends the
//! [`pieces`] that continue the newest backup.

pub(super) mod pieces;
