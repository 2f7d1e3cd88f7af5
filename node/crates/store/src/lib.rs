//! The MVCC key-value store.
//!
//! Owns revisions, the key index, history, compaction and HashKV ([`mvcc`]), on top of the storage engine
//! ([`storage`]). No other crate names fjall. The applied index commits in one batch with the data. The store is not
//! synced on commit: after a crash, the caller replays entries from the applied index. [`external_sort`] is an external
//! sort, for hashes and snapshots. [`bursts`] groups the changes into the rows of `kuorum keys log`.
//!
//! Knows nothing of requests, Raft, the WAL, users or watchers. To this crate a lease is a number.

pub mod bursts;
pub mod external_sort;
pub mod mvcc;
pub mod storage;
