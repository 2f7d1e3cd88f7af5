//! The foundation that every layer uses.
//!
//! Owns the clocks, file access, logging, metrics, queues and memory budgets, and the few types and bounds that layers share
//! without depending on each other.
//!
//! Knows nothing of keys, Raft, requests or plugins, and opens no network connection.

pub mod bounds;
pub mod budget;
pub mod clock;
pub mod files;
pub mod inbox;
pub mod method;
pub mod metrics;
pub mod position;
pub mod sabotage;
pub mod trace;
