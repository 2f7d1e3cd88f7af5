//! A fake of the members that a backup schedule sees.

use std::cell::RefCell;

use crate::backup_schedule::Member;

thread_local! {
    static MEMBERS: RefCell<Vec<Member>> = const { RefCell::new(Vec::new()) };
}

/// Sets the members. By default there are none.
pub fn set(mut members: Vec<Member>) {
    members.sort_by_key(|member| member.id);
    MEMBERS.set(members);
}

pub(crate) fn members() -> Vec<Member> {
    MEMBERS.with_borrow(Clone::clone)
}
