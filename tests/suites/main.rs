//! The black-box suites. They are one binary, so that the harness and its generic code are compiled and linked once.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod auth;
mod backup;
mod cluster;
mod deployment;
mod docs;
mod error_messages;
mod limits;
mod migration;
mod monitoring;
mod plugin;
mod recovery;
mod restore;
mod start;
mod storage;
mod undo;
mod upgrade;
mod wire;
