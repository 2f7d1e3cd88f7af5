//! etcd's v3.7 interface in Kuorum's own words, and the types and clients generated from it.
//!
//! The files under `proto/` are ours; the names, field numbers and enum values in them are etcd's, read from the Go
//! modules `go.etcd.io/etcd/api/v3` and `go.etcd.io/etcd/server/v3` at 3.7.3 and `go.etcd.io/raft/v3` at 3.7.0. What
//! Kuorum adds has field numbers from 2000 up; `proto/etcdserverpb/raft_internal.proto` lists them.
//! `tests/round_trip.rs` holds every message of etcd's against bytes that etcd's own Go code wrote. The package `kuorum` is
//! ours alone.
//!
//! After a change of a `.proto` file, run `make proto`. It writes `src/generated`.
//!
//! Every bytes field is [`bytes::Bytes`], so decoding from one shares its memory. Messages are copies of the wire:
//! nothing here checks a value. [`decode`] takes what clients send as etcd takes it. Clients take a channel made elsewhere; there is no `connect`.

#![allow(
    clippy::all,
    clippy::allow_attributes_without_reason,
    clippy::too_many_lines,
    reason = "the crate is generated code"
)]

mod decoding;

pub use decoding::{decode, list_elements, mended};

/// The description of every message and service: an encoded `google.protobuf.FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");

/// Keys, watches, leases, members, maintenance and users, and what the log holds of them.
pub mod etcdserverpb {
    include!("generated/etcdserverpb.rs");
}

/// Keys and events.
pub mod mvccpb {
    include!("generated/mvccpb.rs");
}

/// Users, roles and permissions.
pub mod authpb {
    include!("generated/authpb.rs");
}

/// Members and cluster settings in the log.
pub mod membershippb {
    include!("generated/membershippb.rs");
}

/// Elections kept on the server.
pub mod v3electionpb {
    include!("generated/v3electionpb.rs");
}

/// Locks kept on the server.
pub mod v3lockpb {
    include!("generated/v3lockpb.rs");
}

/// Frames of an etcd write-ahead log.
pub mod walpb {
    include!("generated/walpb.rs");
}

/// Consensus records on an etcd disk.
pub mod raftpb {
    include!("generated/raftpb.rs");
}

/// The frame of an etcd `.snap` file.
pub mod snappb {
    include!("generated/snappb.rs");
}

/// Leases as stored.
pub mod leasepb {
    include!("generated/leasepb.rs");
}

/// Kuorum's own messages and services.
pub mod kuorum {
    /// Plugins, backups, upgrades, monitoring and browsing, and what the log holds of them.
    pub mod v1 {
        include!("generated/kuorum.v1.rs");
    }
}
