//! The black-box suites. They are one binary, so that the harness and its generic code are compiled and linked once.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod bad_input;
mod cluster;
mod crash;
mod plugin;
mod wire;
