//! The parts of a plugin's plan that a guard rail changed, with the reasons. `plugin tail` and `plugin simulate` show
//! them.

use std::fmt;

use kuorum_store::mvcc::revision::Revision;

use crate::cluster::MemberId;

/// A part of a plan that is not executed as the plugin asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeldBack {
    pub part: PlanPart,
    /// The guard rail, as a sentence.
    pub reason: &'static str,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlanPart {
    Compaction {
        requested: Revision,
        allowed: Option<Revision>,
    },
    Defragmentation(MemberId),
    LowerAlarm,
    Backup,
    /// An increment that is replaced by a full backup.
    Increment,
    /// The number of backups that stay.
    Deletion(usize),
    NextCall {
        requested_ms: u32,
        allowed_ms: u64,
    },
}

impl fmt::Display for HeldBack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.part {
            PlanPart::Compaction { requested, allowed: None } => write!(f, "the compaction to {}", requested.0),
            PlanPart::Compaction { requested, allowed: Some(allowed) } => {
                write!(f, "the compaction to {}, which stops at {}", requested.0, allowed.0)
            }
            PlanPart::Defragmentation(member) => write!(f, "the defragmentation of member {member}"),
            PlanPart::LowerAlarm => f.write_str("the lower alarm"),
            PlanPart::Backup => f.write_str("the backup"),
            PlanPart::Increment => f.write_str("the increment, which becomes a full backup"),
            PlanPart::Deletion(1) => f.write_str("the deletion of 1 backup"),
            PlanPart::Deletion(count) => write!(f, "the deletion of {count} backups"),
            PlanPart::NextCall { requested_ms, allowed_ms } => {
                write!(f, "the next call in {requested_ms} ms, which comes in {allowed_ms} ms")
            }
        }?;
        write!(f, ": {}", self.reason)
    }
}
