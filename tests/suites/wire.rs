//! Wire parity. Kuorum and a real etcd get the same requests and must give the same answers.
//!
//! `edges` runs hand-picked scripts, and `random_requests` generated ones. `streams_and_hashes` has the tests that a
//! script cannot express.

mod certificate_chains;
mod client_certificates;
mod comparison_self_test;
mod downgrade;
mod edges;
mod encodings;
mod http_endpoints;
mod invalid_requests;
mod json_gateway;
mod large_responses;
mod lock_queues;
mod older_clients;
mod random_requests;
mod streams_and_hashes;
mod users;

use std::path::PathBuf;

/// A directory with this suite's own files.
fn own_directory(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("suites/wire").join(name)
}
