//! Migration from a real etcd, and back to it.

mod follow_etcd;
mod in_place;
mod snapshot_round_trip;
