//! Sums up a plan by prefix, so that no key hides among many others.
//!
//! The steps are sorted by key. A *cut* between two neighbours begins a new group. Its *depth* is the length of the
//! prefix that they share. The cuts with the smallest depths are made.

use std::collections::BTreeMap;

use anyhow::Result;
use bytes::Bytes;
use kuorum_store::bursts::{directory, shared_bytes};

use super::plan::{KeyAction, Step};

/// The most groups, unless the first byte in which the keys differ makes more.
const GROUPS_MAX: u64 = 20;

/// Adjacent steps of a plan.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct Group {
    /// For one step, its key.
    pub(super) prefix: Bytes,
    pub(super) create: u64,
    pub(super) overwrite: u64,
    pub(super) delete: u64,
    pub(super) conflicts: u64,
}

impl Group {
    pub(super) fn keys(&self) -> u64 {
        self.create + self.overwrite + self.delete + self.conflicts
    }
}

/// Groups the steps of a plan by prefix, and counts the actions of each group. Calls `steps` twice, to read them twice.
pub(super) fn by_prefix<Steps: Iterator<Item = Result<Step>>>(steps: impl Fn() -> Steps) -> Result<Vec<Group>> {
    let depth_max = deepest_cut(steps())?;

    let mut groups: Vec<Group> = Vec::new();
    let mut previous_key: Option<Bytes> = None;
    for step in steps() {
        let step = step?;
        let begins_group = match &previous_key {
            Some(previous) => cut_depth(previous, &step.key).is_some_and(|depth| depth <= depth_max),
            None => true,
        };
        if begins_group {
            groups.push(Group { prefix: step.key.clone(), ..Group::default() });
        }

        let group = groups.last_mut().expect("the first step has begun a group");
        group.prefix.truncate(shared_bytes(&group.prefix, &step.key));
        match step.action() {
            KeyAction::Create => group.create += 1,
            KeyAction::Overwrite => group.overwrite += 1,
            KeyAction::Delete => group.delete += 1,
            _ => group.conflicts += 1,
        }
        previous_key = Some(step.key);
    }
    Ok(groups)
}

/// Returns the greatest depth up to which all cuts can be made within [`GROUPS_MAX`] groups. The cuts of the smallest
/// depth are always made, however many they are. Returns 0 if the steps have no cut at all.
fn deepest_cut(steps: impl Iterator<Item = Result<Step>>) -> Result<usize> {
    let mut cuts_by_depth: BTreeMap<usize, u64> = BTreeMap::new();
    let mut previous_key: Option<Bytes> = None;
    for step in steps {
        let key = step?.key;
        if let Some(previous) = &previous_key
            && let Some(depth) = cut_depth(previous, &key)
        {
            *cuts_by_depth.entry(depth).or_default() += 1;
        }
        previous_key = Some(key);
    }

    let mut group_count = 1;
    let mut depth_max = None;
    for (depth, cuts) in cuts_by_depth {
        group_count += cuts;
        if group_count > GROUPS_MAX && depth_max.is_some() {
            break;
        }
        depth_max = Some(depth);
    }
    Ok(depth_max.unwrap_or(0))
}

/// Returns the length of the prefix that two neighbouring keys share. Returns `None` if they must stay in one group,
/// because they are in the same directory and differ only in a number, as `/orders/17` and `/orders/2f` do.
fn cut_depth(key: &[u8], next: &[u8]) -> Option<usize> {
    let depth = shared_bytes(key, next);

    let differ_in_number = looks_like_number(&key[depth..]) && looks_like_number(&next[depth..]);
    if directory(key) == directory(next) && differ_in_number {
        return None;
    }
    Some(depth)
}

/// Returns true if the only letters in `bytes` are hexadecimal digits.
fn looks_like_number(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| !byte.is_ascii_alphabetic() || byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups(mut keys: Vec<String>) -> Vec<String> {
        keys.sort();
        let steps = || keys.iter().map(|key| Ok(Step { key: key.clone().into(), ..Step::default() }));
        let text = |group: Group| format!("{} {}", group.keys(), group.prefix.escape_ascii());
        by_prefix(steps).unwrap().into_iter().map(text).collect()
    }

    #[test]
    fn one_key_does_not_hide_among_many() {
        for (pattern, token, expected) in [
            ("/orders/#", "/tokens/stolen", ["3000 /orders/", "1 /tokens/stolen"]),
            ("order#", "token", ["3000 order", "1 token"]),
            ("/app/k#", "/app/password", ["3000 /app/k", "1 /app/password"]),
        ] {
            let keys = (0..3_000).map(|number| pattern.replace('#', &number.to_string()));
            assert_eq!(groups(keys.chain([token.to_owned()]).collect()), expected);
        }
        let users = (0..3_000).map(|number| format!("/users/{number}/name"));
        let found = groups(users.chain(["/users/admin/name".to_owned()]).collect());
        assert!(found.len() <= 20 && found.last().unwrap() == "1 /users/admin/name", "{found:?}");
    }
}
