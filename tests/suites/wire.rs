//! Wire parity. Kuorum and a real etcd get the same requests and must give the same answers.
//!
//! `edges` runs hand-picked scripts, and `random` generated ones. `encodings` sends bytes that no client library
//! writes. `directed` has tests that a script cannot express, and `pages` compares the HTTP endpoints. `secured` checks which
//! certificates are accepted, and `users` makes every call for every kind of user. `falsified` proves
//! that a wrong answer is noticed. `downgrade` takes a cluster one version down and up again. `audit` reads the audit log.
//! `chains` compares the verification of generated certificate chains.
//! `origins` sends cross-origin requests, and `waiters` checks the queues of locks and elections.

mod audit;
mod chains;
mod directed;
mod downgrade;
mod edges;
mod encodings;
mod falsified;
mod gateway;
mod older_clients;
mod origins;
mod pages;
mod random;
mod secured;
mod users;
mod waiters;

use std::path::PathBuf;

/// A directory with this suite's own files.
fn own_directory(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("suites/wire").join(name)
}
