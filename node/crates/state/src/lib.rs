//! The replicated state machine.
//!
//! Owns the commands in Raft entries, their admission checks, and what applying them does to the MVCC store, the
//! lessor, RBAC, membership, alarms and policies. Owns the watchers of the resulting events.
//!
//! Apply is deterministic: it reads no clock, draws no random number, never awaits and calls no plugin. The crate knows
//! nothing of how entries are replicated, of connections, or of Wasm.

pub mod admission;
pub mod alarm;
pub mod apply;
pub mod auth;
pub mod cluster;
pub mod command;
pub mod fingerprint;
pub mod lease;
pub mod limit;
pub mod policy;
pub mod refusal;
pub mod watch;

/// The records of the `sys` keyspace in which members with the same state may differ.
pub const LOCAL_RECORDS: [&[u8]; 2] = [cluster::IDENTITY_KEY, fingerprint::RECORD_KEY];

/// A key in the `sys` keyspace, and its new value. `None` removes the record.
type RecordChange = (Vec<u8>, Option<Vec<u8>>);
