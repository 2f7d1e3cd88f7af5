//! The quota, full disks, and the limits that protect a member and its clients from a greedy client.

mod bursts;
mod connections;
mod decoded_size;
mod expensive_writes;
mod fair_shares;
mod full_disk;
mod greedy_clients;
mod quota;
mod refusals;
mod stalled_readers;
pub(crate) mod store_copies;
mod watch_floods;
