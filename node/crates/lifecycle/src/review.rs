//! Reports the data that a member has set aside.

use kuorum_base::warn;

use crate::dir::{MemberDir, SetAside};
use crate::member_state::{SetAsideCopy, SharedMemberState};

/// Tells `kuorum status` of the copies, and returns them.
pub(crate) fn publish(dir: &MemberDir, state: &SharedMemberState) -> Vec<SetAside> {
    let copies = match dir.set_aside() {
        Ok(copies) => copies,
        Err(error) => {
            warn!("the data that was set aside can't be listed", error = error.to_string());
            return Vec::new();
        }
    };
    let report = |SetAside { path, record }: &SetAside| SetAsideCopy {
        path: std::path::absolute(path).as_ref().unwrap_or(path).display().to_string(),
        reason: record.reason.clone(),
        revision: record.revision,
        coverage: record.coverage.clone(),
    };
    state.update(|state| state.set_aside = copies.iter().map(report).collect());
    copies
}
