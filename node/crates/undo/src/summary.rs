//! Sums up a plan by prefix, so that no key hides among many others.
//!
//! The steps are sorted by key. They are cut between the neighbours that share the shortest prefixes.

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

/// Reads the steps twice.
pub(super) fn by_prefix<Steps: Iterator<Item = Result<Step>>>(steps: impl Fn() -> Steps) -> Result<Vec<Group>> {
    let (mut cuts, mut previous) = (BTreeMap::<usize, u64>::new(), None::<Bytes>);
    for step in steps() {
        let key = step?.key;
        if let Some(depth) = previous.replace(key.clone()).and_then(|previous| cut_depth(&previous, &key)) {
            *cuts.entry(depth).or_default() += 1;
        }
    }
    let (mut count, mut depth_max) = (1, None);
    for (depth, more) in cuts {
        count += more;
        if count > GROUPS_MAX && depth_max.is_some() {
            break;
        }
        depth_max = Some(depth);
    }
    let (mut groups, mut previous) = (Vec::<Group>::new(), None::<Bytes>);
    for step in steps() {
        let step = step?;
        let is_cut = |previous: Bytes| cut_depth(&previous, &step.key).is_some_and(|depth| Some(depth) <= depth_max);
        if previous.replace(step.key.clone()).is_none_or(is_cut) {
            groups.push(Group { prefix: step.key.clone(), ..Group::default() });
        }
        let group = groups.last_mut().expect("the first step has begun a group");
        group.prefix.truncate(shared_bytes(&group.prefix, &step.key));
        *match step.action() {
            KeyAction::Create => &mut group.create,
            KeyAction::Overwrite => &mut group.overwrite,
            KeyAction::Delete => &mut group.delete,
            _ => &mut group.conflicts,
        } += 1;
    }
    Ok(groups)
}

/// The length of the prefix that two neighbours share. `None` if they only count on within one directory.
fn cut_depth(one: &[u8], next: &[u8]) -> Option<usize> {
    let depth = shared_bytes(one, next);

    let is_numbered =
        |key: &[u8]| key[depth..].iter().all(|byte| !byte.is_ascii_alphabetic() || byte.is_ascii_hexdigit());
    let counts_on = directory(one) == directory(next) && is_numbered(one) && is_numbered(next);
    (!counts_on).then_some(depth)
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
