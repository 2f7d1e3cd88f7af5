//! The MVCC key-value store.
//!
//! Owns revisions, the key index, history, compaction and the hash ([`mvcc`]), on top of the storage engine ([`storage`]). No other
//! crate names fjall. The applied index commits in one batch with the data.
//!
//! Knows nothing of requests, Raft, the WAL, users or watchers. To this crate a lease is a number.

pub mod mvcc;
pub mod sorted;
pub mod storage;
