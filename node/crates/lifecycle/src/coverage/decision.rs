//! Decides whether the live store has everything that a copy holds. It reads nothing itself.
//!
//! Revisions, terms and indexes prove nothing, since a fork repeats them with other content. So each version of the
//! copy must be in the live store with the same value, unless a compaction explains its absence. That alone would pass
//! a fork that is compacted away. So the copy's newest current put, or a later write, must be found too. Whatever
//! precedes it is then the same history.

use std::collections::BTreeSet;
use std::iter::Peekable;

use kuorum_member::member_state::Coverage;
use kuorum_state::fingerprint::LogFingerprint;
use kuorum_store::mvcc::revision::ChangeId;
use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Version {
    pub key: Vec<u8>,
    pub id: ChangeId,
    pub content: Content,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Content {
    /// The digest of the value.
    Put(u128),
    Deletion,
    /// A put whose value can't be read.
    Lost,
}

/// A store apart from its versions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Summary {
    pub revision: i64,
    pub compacted: i64,
    /// Later versions of a copy follow a lost entry, so their revisions may be off.
    pub exact_through: i64,
    /// Whether a copy lists all its versions above its compacted revision.
    pub has_all_versions: bool,
    /// The entries in a copy's WAL that it did not know to be committed.
    pub uncommitted_entries: usize,
    /// Whether a copy's WAL ends in corrupt records. Their bytes remain, and no later write shows their history.
    pub has_corrupt_end: bool,
    /// It covers only the entries that are known to be committed.
    pub log: LogFingerprint,
    pub users: Settings,
    pub plugins: Settings,
}

/// The users and roles, or the plugins.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Settings {
    /// The auth revision, or the policy epoch.
    pub generation: u64,
    pub digests: BTreeSet<u128>,
}

/// The place of a copy's version in the live store.
enum Finding {
    Found,
    /// A compaction may have removed it.
    Compacted,
    Lacking,
}

/// Walks through the live versions, in step with those of the copy.
struct LiveVersions<'a, I: Iterator> {
    versions: Peekable<I>,
    copy: &'a Summary,
    compacted: i64,
    /// The last version that was passed.
    passed: Option<Version>,
    /// The versions that the copy would have too if it were of the same history.
    foreign: u64,
}

/// Both lists must be in key order, with each key's newest version first.
///
/// # Errors
/// The first error in either list.
pub fn decide<E>(
    copy: &Summary,
    copy_versions: impl Iterator<Item = Result<Version, E>>,
    live: &Summary,
    live_versions: impl Iterator<Item = Result<Version, E>>,
) -> Result<Coverage, E> {
    let versions = live_versions.peekable();
    let mut live_versions = LiveVersions { versions, copy, compacted: live.compacted, passed: None, foreign: 0 };
    let (mut lacks_writes, mut has_writes, mut newest_found, mut newest_current) = (false, false, None, None);
    let mut last_key = None;
    for version in copy_versions {
        let version = version?;
        let (finding, revision) = (live_versions.find(&version)?, Some(version.id.main));
        let is_current = last_key.as_ref() != Some(&version.key);
        last_key = Some(version.key);
        match (version.content, finding) {
            (Content::Lost, _) => continue,
            (_, Finding::Found) => newest_found = newest_found.max(revision),
            (_, Finding::Lacking) => lacks_writes = true,
            (Content::Put(_), Finding::Compacted) if is_current => newest_current = newest_current.max(revision),
            (Content::Put(_) | Content::Deletion, Finding::Compacted) => {}
        }
        has_writes = true;
    }
    live_versions.pass_while(|_| has_writes)?;
    let settings = [("users or roles", &copy.users, &live.users), ("plugins", &copy.plugins, &live.plugins)];
    let differs = |copy: &Settings, live: &Settings| !copy.digests.is_subset(&live.digests);
    let is_ahead = |(_, copy, live): &&(&str, &Settings, &Settings)| {
        copy.generation > live.generation || (copy.generation == live.generation && differs(copy, live))
    };
    let needs_proof = has_writes || settings.iter().any(|(_, copy, live)| differs(copy, live));
    let is_unmatched = needs_proof && (newest_found.is_none() || newest_found < newest_current);
    Ok(if lacks_writes {
        Coverage::Lacking(lacking_text(copy))
    } else if let Some((what, ..)) = settings.iter().find(is_ahead) {
        Coverage::Lacking(format!("the cluster lacks changes of {what}"))
    } else if copy.log.contradicts(&live.log) {
        let text = "the cluster has committed other Raft entries in the place of its own".to_owned();
        if is_unmatched { Coverage::Lacking(text) } else { Coverage::Unproved(text) }
    } else if copy.has_corrupt_end {
        Coverage::Unproved("its last WAL records are corrupt, and can't be compared".to_owned())
    } else if has_writes && live_versions.foreign > 0 {
        Coverage::Unproved(format!("the cluster has {} other writes at the copy's revisions", live_versions.foreign))
    } else if is_unmatched {
        Coverage::Unproved(match has_writes {
            true => {
                format!(
                    "the cluster lacks its newest writes, which were either lost, or replaced and compacted \
                     (up to revision {})",
                    live.compacted
                )
            }
            false => {
                "the copy has other users or plugins, and no write that shows it to be of the same history".to_owned()
            }
        })
    } else {
        Coverage::Complete
    })
}

/// Has no count: a compaction or a revision bump hides the loss of new keys.
fn lacking_text(copy: &Summary) -> String {
    match copy.uncommitted_entries {
        0 => "keys differ".to_owned(),
        _ => "keys differ, and its last entries were not marked as committed".to_owned(),
    }
}

impl<E, I: Iterator<Item = Result<Version, E>>> LiveVersions<'_, I> {
    fn find(&mut self, wanted: &Version) -> Result<Finding, E> {
        let (exact_through, compacted) = (self.copy.exact_through, self.compacted);
        let is_exact = wanted.id.main.0 <= exact_through;
        let is_newer = |live: &Version| match is_exact {
            true => live.id > wanted.id,
            false => {
                live.id.main.0 > exact_through && live.content != wanted.content && wanted.content != Content::Lost
            }
        };
        self.pass_while(|live| live.key < wanted.key || (live.key == wanted.key && is_newer(live)))?;
        let next =
            self.versions.peek().and_then(|next| next.as_ref().ok()).filter(|next| next.key == wanted.key).cloned();
        let is_in_place = |next: &Version| if is_exact { next.id == wanted.id } else { next.id.main.0 > exact_through };
        if let Some(next) =
            next.as_ref().filter(|next| is_in_place(next) && (is_exact || wanted.content != Content::Lost))
        {
            self.passed = self.versions.next().transpose()?;
            return Ok(if next.content == wanted.content { Finding::Found } else { Finding::Lacking });
        }
        let is_compacted = if is_exact { wanted.id.main.0 <= compacted } else { exact_through < compacted };
        let is_superseded =
            self.passed.as_ref().is_some_and(|newer| newer.key == wanted.key && newer.id.main.0 <= compacted);
        // A compaction that has removed the wanted version has removed all older ones.
        let has_older_put = next.is_some_and(|next| next.content != Content::Deletion);
        Ok(if is_compacted && (is_superseded || !has_older_put) { Finding::Compacted } else { Finding::Lacking })
    }

    /// Passes versions that the copy does not have.
    fn pass_while(&mut self, is_passed: impl Fn(&Version) -> bool) -> Result<(), E> {
        while let Some(live) = self.versions.next_if(|live| live.as_ref().ok().is_none_or(&is_passed)) {
            let (live, copy) = (live?, self.copy);
            let is_shared = (copy.compacted + 1..=copy.exact_through).contains(&live.id.main.0);
            self.foreign += u64::from(copy.has_all_versions && is_shared);
            self.passed = Some(live);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kuorum_store::mvcc::revision::Revision;

    use super::*;

    /// A store after writes such as `a=1`, `-a` and `a=?`, which is lost. `|` compacts. `~` is a lost entry that wrote
    /// nothing.
    fn store(writes: &str) -> (Summary, Vec<Result<Version, Infallible>>) {
        let (mut versions, mut revision, mut compacted, mut exact_through) = (Vec::<Version>::new(), 1, -1, None);
        for write in writes.split_whitespace() {
            revision += i64::from(write != "|");
            let (key, content) = match (write, write.split_once('=')) {
                ("|", _) => {
                    compacted = revision;
                    continue;
                }
                ("~", _) => {
                    exact_through = Some(revision - 1);
                    continue;
                }
                (_, Some((key, "?"))) => (key, Content::Lost),
                (_, Some((key, value))) => (key, Content::Put(value.parse().unwrap())),
                (_, None) => (&write[1..], Content::Deletion),
            };
            versions.push(Version { key: key.into(), id: ChangeId { main: Revision(revision), sub: 0 }, content });
        }
        versions.sort_by(|one, other| (&one.key, other.id).cmp(&(&other.key, one.id)));
        versions.dedup_by(|older, newer| older.key == newer.key && newer.id.main.0 <= compacted);
        versions.retain(|version| version.content != Content::Deletion || version.id.main.0 >= compacted);
        let (users, plugins, exact_through) =
            (Settings::default(), Settings::default(), exact_through.unwrap_or(revision));
        let summary = Summary {
            revision,
            compacted,
            exact_through,
            has_all_versions: true,
            uncommitted_entries: 0,
            has_corrupt_end: false,
            log: LogFingerprint::default(),
            users,
            plugins,
        };
        (summary, versions.into_iter().map(Ok).collect())
    }

    fn check(copy: &str, live: &str, [copy_users, live_users]: [Settings; 2]) -> &'static str {
        let ((copy, copy_versions), (live, live_versions)) = (store(copy), store(live));
        let (copy, live) = (Summary { users: copy_users, ..copy }, Summary { users: live_users, ..live });
        match decide(&copy, copy_versions.into_iter(), &live, live_versions.into_iter()).unwrap() {
            Coverage::Complete => "complete",
            Coverage::Lacking(_) => "lacking",
            Coverage::Unproved(_) => "unproved",
            Coverage::Pending => "pending",
        }
    }

    #[test]
    fn only_a_prefix_of_the_live_history_is_covered() {
        for (copy, live, expected) in [
            ("", "a=1", "complete"),
            ("a=? b=?", "", "complete"),
            ("a=1 b=1 -a", "a=1 b=1 -a", "complete"),
            ("a=1 a=? b=1", "a=1 a=2 b=1 a=3", "complete"),
            ("a=1 c=1 a=2 b=1", "a=1 c=1 a=2 b=1 a=3 -c d=1 |", "complete"),
            ("a=1 a=2 | b=1", "a=1 a=2 b=1 a=3", "complete"),
            ("a=1 lock=1 -lock", "a=1 lock=1 -lock b=1 |", "complete"),
            ("a=1 ~ a=2 b=1", "a=1 a=2 b=1 a=3", "complete"),
            // An empty cluster, and a survivor that is behind.
            ("a=1", "", "lacking"),
            ("a=1 b=1", "a=1", "lacking"),
            ("a=1 -a", "a=1", "lacking"),
            ("a=1 ~ a=2", "a=1 a=3", "lacking"),
            // Forks that use the same revisions.
            ("a=1 b=1", "a=1 b=2 b=1", "lacking"),
            ("a=1 b=1", "a=1 c=1 b=1", "lacking"),
            ("a=1 a=2", "a=1 b=1 b=2 |", "lacking"),
            ("a=1 -a", "a=1 b=1 b=2 |", "lacking"),
            ("a=1 b=1", "a=1 c=1 c=2 |", "unproved"),
            ("a=1 b=1", "a=1 b=2 b=3 |", "unproved"),
            ("a=1 b=1 beat=1", "a=1 c=1 beat=1 d=1 |", "unproved"),
            // The same history, without evidence.
            ("a=1", "a=1 a=2 |", "unproved"),
        ] {
            assert_eq!(check(copy, live, Default::default()), expected, "{copy} against {live}");
        }
    }

    #[test]
    fn users_are_covered_if_they_are_the_same_or_have_changed_later() {
        let users = |generation, digests: &[u128]| Settings { generation, digests: digests.iter().copied().collect() };
        for (writes, copy, live, expected) in [
            ("", users(3, &[1]), users(4, &[1, 2]), "complete"),
            ("a=1", users(3, &[1]), users(4, &[2]), "complete"),
            ("", users(3, &[1]), users(4, &[2]), "unproved"),
            ("a=1", users(3, &[1]), users(3, &[2]), "lacking"),
            ("a=1", users(4, &[]), users(3, &[1]), "lacking"),
        ] {
            assert_eq!(check(writes, writes, [copy.clone(), live.clone()]), expected, "{copy:?} against {live:?}");
        }
    }
}
