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
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use serde::{Deserialize, Serialize};

/// One put or deletion of a key.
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

/// Everything about a store that a comparison needs, except its versions.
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
    /// The fingerprint of the Raft log. It covers only the entries that are known to be committed.
    pub log: LogFingerprint,
    /// The revision that was restored, before any bump, if the cluster began with a restore.
    pub restored_revision: Option<i64>,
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

/// The result of looking for a copy's version in the live store.
enum Finding {
    Found,
    /// A compaction may have removed it.
    Compacted,
    Missing,
}

/// The result of looking for all of a copy's versions in the live store.
#[derive(Default)]
struct Evidence {
    /// Whether the copy has any version whose content is known.
    has_writes: bool,
    /// Whether the copy has a version that is not in the live store, and that no compaction explains.
    has_missing_writes: bool,
    /// The revision of the copy's newest version that the live store has too.
    newest_found: Option<Revision>,
    /// The revision of the newest put that is current in the copy, and may be compacted in the live store.
    newest_compacted_put: Option<Revision>,
    /// The number of live versions that the copy would have too if it were of the same history.
    foreign_writes: u64,
}

/// Walks through the live versions, in step with those of the copy.
struct LiveVersions<'a, I: Iterator> {
    versions: Peekable<I>,
    copy: &'a Summary,
    compacted: i64,
    /// The last version that was passed.
    passed: Option<Version>,
    /// The number of passed versions that the copy would have too if it were of the same history.
    foreign: u64,
}

/// Decides whether the live store covers the copy. Both lists must be in key order, with each key's newest version
/// first.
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
    let live_versions = LiveVersions { versions, copy, compacted: live.compacted, passed: None, foreign: 0 };
    let evidence = gather_evidence(copy_versions, live_versions)?;
    Ok(coverage_from(&evidence, copy, live))
}

/// Looks for each version of the copy among the live versions.
fn gather_evidence<E>(
    copy_versions: impl Iterator<Item = Result<Version, E>>,
    mut live_versions: LiveVersions<'_, impl Iterator<Item = Result<Version, E>>>,
) -> Result<Evidence, E> {
    let mut evidence = Evidence::default();
    let mut previous_key = None;
    for version in copy_versions {
        let version = version?;
        let finding = live_versions.find(&version)?;
        let is_current = previous_key.as_ref() != Some(&version.key);
        previous_key = Some(version.key);
        if version.content == Content::Lost {
            continue;
        }

        evidence.has_writes = true;
        let revision = Some(version.id.main);
        match finding {
            Finding::Found => evidence.newest_found = evidence.newest_found.max(revision),
            Finding::Missing => evidence.has_missing_writes = true,
            Finding::Compacted => {
                if is_current && matches!(version.content, Content::Put(_)) {
                    evidence.newest_compacted_put = evidence.newest_compacted_put.max(revision);
                }
            }
        }
    }

    // The live keys after the copy's last one may be foreign too. That matters only if the copy has writes.
    live_versions.pass_while(|_| evidence.has_writes)?;
    evidence.foreign_writes = live_versions.foreign;
    Ok(evidence)
}

/// Returns the coverage that the evidence and the two summaries prove. Proof of a loss comes before any doubt.
fn coverage_from(evidence: &Evidence, copy: &Summary, live: &Summary) -> Coverage {
    if evidence.has_missing_writes {
        return Coverage::Lacking(missing_writes_text(copy));
    }
    if copy.users.is_ahead_of(&live.users) {
        return Coverage::Lacking("changes of users or roles are missing in the cluster".to_owned());
    }
    if copy.plugins.is_ahead_of(&live.plugins) {
        return Coverage::Lacking("changes of plugins are missing in the cluster".to_owned());
    }

    // Only a common write shows a common history. It must not be older than any of the copy's current puts.
    let has_other_settings = !copy.users.is_within(&live.users) || !copy.plugins.is_within(&live.plugins);
    let needs_proof = evidence.has_writes || has_other_settings;
    let has_proof = evidence.newest_found.is_some() && evidence.newest_found >= evidence.newest_compacted_put;
    let is_proof_missing = needs_proof && !has_proof;

    if copy.log.contradicts(&live.log) {
        // A restore begins a new Raft log, which contradicts every earlier one even if no write was lost.
        if live.restored_revision.is_some_and(|restored| copy.revision <= restored) {
            let text = "the copy is from before the cluster was restored, so their Raft logs can't be compared";
            return Coverage::Unproved(text.to_owned());
        }
        let text = "the copy and the cluster committed different Raft entries at the same index".to_owned();
        return if is_proof_missing { Coverage::Lacking(text) } else { Coverage::Unproved(text) };
    }
    if copy.has_corrupt_end {
        return Coverage::Unproved("the copy's last WAL records are corrupt, and can't be compared".to_owned());
    }
    if evidence.has_writes && evidence.foreign_writes > 0 {
        let count = evidence.foreign_writes;
        return Coverage::Unproved(format!("the cluster has {count} other writes at the copy's revisions"));
    }
    if !is_proof_missing {
        return Coverage::Complete;
    }

    if evidence.has_writes {
        return Coverage::Unproved(format!(
            "the copy's newest writes are not in the cluster. They were either lost, or overwritten and compacted \
             (up to revision {})",
            live.compacted
        ));
    }
    let text = "the copy has other users or plugins than the cluster, and no keys to compare";
    Coverage::Unproved(text.to_owned())
}

impl Settings {
    /// Returns true if `live` has every record of these settings unchanged.
    fn is_within(&self, live: &Self) -> bool {
        self.digests.is_subset(&live.digests)
    }

    /// Returns true if these settings have changes that `live` can't have had: they are of a later generation, or
    /// differ in the same generation.
    fn is_ahead_of(&self, live: &Self) -> bool {
        self.generation > live.generation || (self.generation == live.generation && !self.is_within(live))
    }
}

/// Describes a copy whose writes are missing in the cluster. The text gives no count, since a compaction or a revision
/// bump hides the loss of new keys.
fn missing_writes_text(copy: &Summary) -> String {
    match copy.uncommitted_entries {
        0 => "keys differ".to_owned(),
        _ => "keys differ, and the copy's last WAL entries were not marked as committed".to_owned(),
    }
}

impl<E, I: Iterator<Item = Result<Version, E>>> LiveVersions<'_, I> {
    /// Advances to the place of `wanted`, a version of the copy, and returns whether the live store has it.
    ///
    /// A version after a lost entry has no exact revision. It is matched by content, among the live versions after the
    /// last exact revision.
    fn find(&mut self, wanted: &Version) -> Result<Finding, E> {
        let exact_through = self.copy.exact_through;
        let is_exact = wanted.id.main.0 <= exact_through;
        self.pass_while(|live| comes_before(live, wanted, exact_through))?;

        let next_of_key = match self.versions.peek() {
            Some(Ok(next)) if next.key == wanted.key => Some(next.clone()),
            Some(_) | None => None,
        };
        if let Some(next) = &next_of_key {
            let is_counterpart = if is_exact {
                next.id == wanted.id
            } else {
                next.id.main.0 > exact_through && wanted.content != Content::Lost
            };
            if is_counterpart {
                self.passed = self.versions.next().transpose()?;
                return Ok(if next.content == wanted.content { Finding::Found } else { Finding::Missing });
            }
        }

        // The version is absent, which only a compaction can explain.
        let compacted = self.compacted;
        let is_in_compacted_range = if is_exact { wanted.id.main.0 <= compacted } else { exact_through < compacted };
        let is_superseded =
            self.passed.as_ref().is_some_and(|newer| newer.key == wanted.key && newer.id.main.0 <= compacted);
        // A compaction that has removed the wanted version has removed all older ones.
        let has_older_put = next_of_key.is_some_and(|next| next.content != Content::Deletion);
        if is_in_compacted_range && (is_superseded || !has_older_put) {
            Ok(Finding::Compacted)
        } else {
            Ok(Finding::Missing)
        }
    }

    /// Skips live versions while `should_pass` holds, and counts those at revisions that the copy lists completely.
    fn pass_while(&mut self, should_pass: impl Fn(&Version) -> bool) -> Result<(), E> {
        // An error is taken too, so that it is returned.
        while let Some(live) = self.versions.next_if(|live| live.as_ref().ok().is_none_or(&should_pass)) {
            let live = live?;
            let copy_revisions = self.copy.compacted + 1..=self.copy.exact_through;
            if self.copy.has_all_versions && copy_revisions.contains(&live.id.main.0) {
                self.foreign += 1;
            }
            self.passed = Some(live);
        }
        Ok(())
    }
}

/// Returns true if `live` is listed before the place where `wanted`, a version of the copy, would be. The copy's
/// revisions are exact up to `exact_through`.
fn comes_before(live: &Version, wanted: &Version, exact_through: i64) -> bool {
    if live.key != wanted.key {
        return live.key < wanted.key;
    }
    if wanted.id.main.0 <= exact_through {
        return live.id > wanted.id;
    }

    // Without an exact revision, each later live version with other content is assumed to be newer.
    live.id.main.0 > exact_through && live.content != wanted.content && wanted.content != Content::Lost
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kuorum_store::mvcc::LastApplied;
    use kuorum_wal::{Index, Term};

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
            restored_revision: None,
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
    fn the_new_log_of_a_restore_proves_no_loss() {
        let log =
            |index, term| LogFingerprint::new(None, LastApplied { index: Index::new(index), term: Term::new(term) });
        let compare = |restored_revision| {
            let ((copy, copy_versions), (live, live_versions)) = (store("a=1 a=2"), store("a=1 a=2 a=3 |"));
            let copy = Summary { log: log(5, 3), ..copy };
            let live = Summary { log: log(9, 2), restored_revision, ..live };
            decide(&copy, copy_versions.into_iter(), &live, live_versions.into_iter()).unwrap()
        };

        assert!(matches!(compare(Some(3)), Coverage::Unproved(_)));
        assert!(matches!(compare(Some(2)), Coverage::Lacking(_)), "the copy is ahead of the restored revision");
        assert!(matches!(compare(None), Coverage::Lacking(_)));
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
