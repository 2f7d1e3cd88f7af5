//! Durability and corruption. Acknowledged writes must survive a crash, and corrupt data must be detected or repaired.

mod corrupt_files;
pub(crate) mod corrupt_members;
mod garbage;
mod kill;
mod large_values;
pub(crate) mod store_transfers;
pub(crate) mod value_repair;
mod wal_corruption;
