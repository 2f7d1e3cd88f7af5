//! The operator's policies: the question, the answer, the native default, the guard rails.
//!
//! Where no plugin is enforced, every answer is the native default, which is etcd's own behaviour.

pub mod backup;
pub mod compaction;
pub mod epoch;
pub mod plan;
pub mod plugins;
pub mod quota;
pub mod timeline;
