//! The names of a cluster's members in the format of a backup, as `+nNAME,NAME,COUNT`.
//!
//! Some targets put the format into a file name. So a full backup has as many names as fit, and its verification
//! marker, whose name is shorter, repeats them.

use crate::format::values;
use crate::target::ObjectMeta;

/// A file name has 255 bytes. The rest is for the affixes of an unfinished upload.
const FILE_NAME_BYTES_MAX: usize = 240;
const NAME_CHARS_MAX: usize = 63;

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct MemberNames {
    /// The names that are recorded, sorted.
    pub(super) shown: Vec<String>,
    /// The number of all members.
    pub(super) count: u32,
}

impl MemberNames {
    /// Takes the names of all members. A member that has not started has an empty name, and is only counted.
    pub(crate) fn new(names: &[String]) -> Self {
        let mut shown: Vec<String> = names.iter().filter(|name| !name.is_empty()).map(|name| sanitized(name)).collect();
        shown.sort();
        Self { shown, count: u32::try_from(names.len()).unwrap_or(u32::MAX) }
    }

    /// Reads the member names from an object's format. Returns `None` if it has none.
    pub(super) fn of(meta: &ObjectMeta) -> Option<Self> {
        let (names, count) = values(&meta.format, 'n').next()?.rsplit_once(',')?;
        Some(Self { shown: names.split(',').map(sanitized).collect(), count: count.parse().ok()? })
    }

    /// Returns true if both lists record the same name for some member.
    pub(super) fn shares_name_with(&self, other: &Self) -> bool {
        self.shown.iter().any(|name| other.shown.contains(name))
    }

    /// Appends to an object's format as many names as fit into a file name. Leaves space for `suffix` behind them.
    pub(crate) fn append_to(&self, meta: &mut ObjectMeta, suffix: &str) {
        let ObjectMeta { id, base, revision, raft_index, cluster, format, .. } = &*meta;
        let base = base.as_deref().unwrap_or_default();
        let file_name = format!("{id}@{revision}@{raft_index}@{cluster:x}@{format}{suffix}@{base}");
        let used_bytes = escaped_bytes(&file_name);

        for name_count in (1..=self.shown.len()).rev() {
            let part = format!("+n{},{}", self.shown[..name_count].join(","), self.count);
            if used_bytes + escaped_bytes(&part) <= FILE_NAME_BYTES_MAX {
                meta.format += &part;
                return;
            }
        }
    }
}

/// Shortens a member's name, and replaces each character that is unsafe in a file name, a format or a terminal.
fn sanitized(name: &str) -> String {
    let is_safe = |character: char| character.is_ascii_alphanumeric() || "-_.".contains(character);
    name.chars().take(NAME_CHARS_MAX).map(|character| if is_safe(character) { character } else { '_' }).collect()
}

/// Returns the length of `text` in a file name. The SDK writes each separator of a format as three bytes.
fn escaped_bytes(text: &str) -> usize {
    text.len() + 2 * text.matches(['+', ',']).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_names_stay_text_and_long_ones_are_counted() {
        let names = ["a+h1,\u{1b}.age".to_owned(), String::new(), "y".repeat(300), "z".repeat(60)];
        let mut meta = ObjectMeta { id: "i".repeat(100), ..ObjectMeta::default() };
        MemberNames::new(&names).append_to(&mut meta, "");
        let shown = vec!["a_h1__.age".to_owned(), "y".repeat(NAME_CHARS_MAX)];
        assert_eq!(MemberNames::of(&meta), Some(MemberNames { shown, count: 4 }));
    }
}
