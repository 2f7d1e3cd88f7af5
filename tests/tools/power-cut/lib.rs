//! Intercepts the syncs of a program, and models what a power cut leaves of its files.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

pub mod disk;
pub mod fault;
