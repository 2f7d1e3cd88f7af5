//! Splits requests by their kind, and by the directories of their keys. A directory ends with a slash.
//! Within one directory, keys with a common stem, such as `tmp`, are set apart in the same way.

use std::collections::{BTreeMap, VecDeque};

use kuorum_proto::kuorum::v1::LogEntry;

use super::{Kind, Part, writes};

/// The most parts of one kind. A loop over more directories stays whole.
const PARTS_MAX: usize = 16;
/// A stem is a prefix of this many letters, with this many writes.
const STEM_LETTERS: usize = 2;
const STEM_WRITES: u64 = 4;

/// No part is empty.
pub(super) fn split(requests: Part<'_>) -> Vec<Part<'_>> {
    by_kind(requests).into_iter().flat_map(by_directories).flat_map(by_kind).collect()
}

/// A request that puts and deletes is undone as a whole. The burst that has it must then have both kinds.
fn by_kind(requests: Part<'_>) -> Vec<Part<'_>> {
    let has_both = requests.iter().any(|request| Kind::of(request) == Kind::Both);
    grouped(&requests, |request| match Kind::of(request) {
        Kind::Deletes | Kind::Puts if has_both => Kind::Both,
        kind => kind,
    })
}

/// Splits the upper levels first, as long as the parts are few.
fn by_directories(requests: Part<'_>) -> Vec<Part<'_>> {
    let (mut open, mut done) = (VecDeque::from([requests]), Vec::new());
    while let Some(part) = open.pop_front() {
        let parts = by_one_level(&part);
        match parts.len() > 1 && done.len() + open.len() + parts.len() <= PARTS_MAX {
            true => open.extend(parts),
            false => done.push(part),
        }
    }
    done
}

/// Splits by the subdirectories of the common directory. Empty if it has none, and no stem.
fn by_one_level<'a>(part: &[&'a LogEntry]) -> Vec<Part<'a>> {
    let common = common_prefix(part);
    let subdirectory = |request: &'a LogEntry| {
        let slash = request.common_prefix[common.len()..].iter().position(|byte| *byte == b'/')?;
        Some(&request.common_prefix[..=common.len() + slash])
    };
    let first_byte =
        |request: &'a LogEntry| &request.common_prefix[..request.common_prefix.len().min(common.len() + 1)];
    let has_stem = |group: &Part<'_>| {
        let stem = common_prefix(group).get(common.len()..common.len() + STEM_LETTERS).unwrap_or_default();
        let is_word = stem.iter().all(u8::is_ascii_alphabetic) && !stem.is_empty();
        is_word && group.iter().map(|request| writes(request)).sum::<u64>() >= STEM_WRITES
    };
    if !part.iter().any(|request| subdirectory(request).is_some()) && !grouped(part, first_byte).iter().any(has_stem) {
        return Vec::new();
    }
    // No prefix sets a request apart that writes on both sides of it. Its revision does.
    let is_wide = |request: &LogEntry| request.common_prefix.len() == common.len() && writes(request) > 1;
    if part.iter().any(|request| is_wide(request)) {
        return part.chunk_by(|newer, older| is_wide(newer) == is_wide(older)).map(<[_]>::to_vec).collect();
    }
    // The keys right in the directory stay together, unless their prefix covers a subdirectory.
    let together = grouped(part, subdirectory);
    let by_first_byte = |request| subdirectory(request).unwrap_or_else(|| first_byte(request));
    match without_overlaps(together) {
        parts if parts.len() > 1 => parts,
        _ => without_overlaps(grouped(part, by_first_byte)),
    }
}

/// Joins the parts whose common prefix begins with that of another.
fn without_overlaps(mut parts: Vec<Part<'_>>) -> Vec<Part<'_>> {
    parts.sort_by_cached_key(|part| common_prefix(part));
    let (mut apart, mut covering): (Vec<Part<'_>>, &[u8]) = (Vec::new(), &[]);
    for part in parts {
        let prefix = common_prefix(&part);
        match apart.last_mut().filter(|_| prefix.starts_with(covering)) {
            Some(last) => last.extend(part),
            None => {
                covering = prefix;
                apart.push(part);
            }
        }
    }
    apart.iter_mut().for_each(|part| part.sort_by_key(|request| std::cmp::Reverse(request.last_revision)));
    apart
}

fn grouped<'a, Key: Ord>(requests: &[&'a LogEntry], key_of: impl Fn(&'a LogEntry) -> Key) -> Vec<Part<'a>> {
    let mut parts = BTreeMap::<Key, Part<'a>>::new();
    requests.iter().for_each(|request| parts.entry(key_of(request)).or_default().push(request));
    parts.into_values().collect()
}

fn common_prefix<'a>(part: &[&'a LogEntry]) -> &'a [u8] {
    let prefixes = part.iter().map(|request| &request.common_prefix[..]);
    prefixes.reduce(|common, prefix| &common[..shared_bytes(common, prefix)]).unwrap_or_default()
}

/// The length of the common prefix of two keys.
pub fn shared_bytes(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

/// A key up to its last slash, and with it.
pub fn directory(key: &[u8]) -> &[u8] {
    &key[..key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1)]
}
