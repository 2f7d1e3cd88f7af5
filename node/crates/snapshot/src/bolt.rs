//! The file format of bbolt, etcd's storage engine. An etcd snapshot is such a file followed by its SHA-256.
//!
//! A [`BoltWriter`] makes a file from front to back, so the first bytes can go out before the last ones are made. A
//! [`BoltReader`] reads files made by etcd 3.4 and newer, both snapshots and databases. This module does not know the
//! meaning of the records.
//!
//! ```text
//! page 0, 1     headers (bbolt's meta pages): page size, root page, number of pages, transaction id, checksum.
//!               bbolt writes them alternately, and the newer valid one counts.
//! page 2 ...    the buckets, one after the other. Each is a B+ tree: leaves hold records, branches hold the first key
//!               and the page of each child. A branch follows its children, and the root comes last.
//! free pages    zeros, where the buckets took less space than planned
//! last page     the root bucket, a leaf that lists the buckets: name -> root page
//! 32 bytes      SHA-256 of all preceding bytes (snapshots only)
//!
//! a page        id u64 | kind u16 | entries u16 | overflow pages u32 | table of entries | keys and values | zeros
//! leaf entry    1 if it is a bucket u32 | where its key begins, from here u32 | key length u32 | value length u32
//! branch entry  where its key begins, from here u32 | key length u32 | page u64
//! ```
//!
//! The drawing shows the writer's order. In etcd's own files pages lie anywhere. All numbers are little-endian. If a
//! page is too small for its records, it continues in overflow pages.
//!
//! The headers name the last page, so the writer must know the layout before the first byte leaves. It gets the
//! layout from a [`FileLayout`], which needs the size of every record beforehand. A size may be overestimated. That
//! costs free pages, but it saves reading all values twice.
//!
//! The reader trusts nothing. It checks each field of a page before use. Keys must ascend from page to page, so no
//! file causes an endless read.

mod chunk;
mod draft;
mod error;
mod format;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod hash;
mod page;
mod plan;
mod reader;
mod records;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use chunk::Direction;
pub(crate) use error::{BoltReadError, BoltWriteError};
pub use hash::HashingWriter;
pub(crate) use plan::{FileLayout, PAGE_BYTES, RecordSize};
pub(crate) use reader::{BoltBucket, BoltReader};
pub(crate) use records::BoltRecord;
pub(crate) use writer::BoltWriter;
