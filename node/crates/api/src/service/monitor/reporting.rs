//! The problems that a member reports in its metrics and events.

use std::fmt;

/// The text of an event of the kind `problem`.
#[derive(Clone, Copy)]
pub(super) struct ProblemChange<'a> {
    pub(super) code: &'a str,
    pub(super) member: &'a str,
    pub(super) has_begun: bool,
}

impl<'a> ProblemChange<'a> {
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let (code, rest) = text.split_once(' ')?;
        let (change, member) = rest.split_once(" on ")?;
        Some(Self { code, member, has_begun: change == "began" })
    }
}

impl fmt::Display for ProblemChange<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} on {}", self.code, if self.has_begun { "began" } else { "ended" }, self.member)
    }
}
