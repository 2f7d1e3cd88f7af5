//! Verdicts from hashes and positions, and the times of comparisons.

use super::schedule::{SETTLED_MS_MIN, Schedule};
use super::*;

fn hash(hash: u32) -> HashReply {
    HashReply::Hash { hash, compacted: 5 }
}

fn by_hashes(replies: &[HashReply]) -> Agreement {
    compare_hashes(&Vec::from_iter((1..).map(MemberId).zip(replies.iter().cloned())))
}

fn at(member: u64, applied: u64, revision: i64) -> Position {
    let (member, applied) = (MemberId(member), Index::new(applied));
    Position {
        member,
        applied_min: applied,
        applied_max: applied,
        revision: Revision(revision),
        compacted: None,
        log: LogFingerprint::default(),
    }
}

fn minority(ids: &[u64]) -> Agreement {
    Agreement::Minority(ids.iter().copied().map(MemberId).collect())
}

#[test]
fn hashes_name_the_minority() {
    assert_eq!(by_hashes(&[hash(1), hash(1), hash(1)]), Agreement::Agree { all: true });
    assert_eq!(by_hashes(&[hash(1), hash(2), hash(1)]), minority(&[2]));
    assert_eq!(by_hashes(&[hash(2), hash(1), hash(1)]), minority(&[1]));
    assert_eq!(by_hashes(&[hash(1), hash(2), hash(1), hash(3), hash(1)]), minority(&[2, 4]));
}

#[test]
fn without_a_quorum_no_member_is_named() {
    assert_eq!(by_hashes(&[hash(1), hash(2)]), Agreement::Unclear);
    assert_eq!(by_hashes(&[hash(1), hash(2), hash(3)]), Agreement::Unclear);
    assert_eq!(by_hashes(&[hash(1), hash(2), HashReply::Nothing]), Agreement::Unclear);
    assert_eq!(compare_positions(&[at(1, 90, 50), at(2, 90, 71)], 3), Agreement::Unclear);
    assert_eq!(compare_positions(&[at(1, 90, 50), at(2, 90, 71), at(3, 90, 72)], 3), Agreement::Unclear);
}

#[test]
fn a_member_that_cannot_be_compared_is_not_named() {
    assert_eq!(by_hashes(&[hash(1), hash(1), HashReply::Nothing]), Agreement::Agree { all: false });
    let elsewhere = HashReply::Hash { hash: 2, compacted: 4 };
    assert_eq!(by_hashes(&[hash(1), hash(1), elsewhere]), Agreement::Agree { all: false });
}

#[test]
fn a_member_that_cannot_read_its_data_is_named() {
    let corrupt = HashReply::Corrupt(String::new());
    assert_eq!(by_hashes(&[hash(1), corrupt.clone(), HashReply::Nothing]), minority(&[2]));
    assert_eq!(by_hashes(&[corrupt]), minority(&[1]));
}

#[test]
fn another_revision_at_the_same_index_is_proof() {
    for revision in [50, 72] {
        assert_eq!(compare_positions(&[at(1, 90, revision), at(2, 90, 71), at(3, 90, 71)], 3), minority(&[1]));
    }
    // Under load no two indexes are equal.
    assert_eq!(compare_positions(&[at(1, 99, 60), at(2, 90, 71), at(3, 92, 73)], 3), minority(&[1]));
    let compacted = |member, revision| Position { compacted: Some(Revision(revision)), ..at(member, 90, 71) };
    assert_eq!(compare_positions(&[compacted(1, 60), compacted(2, 0), compacted(3, 60)], 3), minority(&[2]));
}

#[test]
fn a_member_that_lags_or_moves_on_during_its_report_is_no_proof() {
    let moving = Position { applied_max: Index::new(95), ..at(2, 90, 75) };
    assert_eq!(
        compare_positions(&[at(1, 90, 71), moving, at(3, 0, 1), at(3, 95, 75)], 3),
        Agreement::Agree { all: true }
    );
}

#[test]
fn hashes_are_compared_where_all_have_the_revision() {
    let check = |positions: &[Position]| {
        Vec::from_iter(common_revisions(positions, Index::new(90)).iter().map(|revision| revision.0))
    };
    assert_eq!(check(&[at(1, 90, 71), at(2, 90, 50), at(3, 91, 72)]), [50]);
    // A member that lags does not hide what came later.
    assert_eq!(check(&[at(1, 90, 71), at(2, 40, 30), at(3, 91, 72)]), [71, 30]);
    assert_eq!(check(&[Position { compacted: Some(Revision(31)), ..at(1, 90, 71) }, at(2, 40, 30)]), [71]);
    assert!(check(&[at(1, 90, 1), at(2, 90, 1)]).is_empty());
}

#[test]
fn the_alarm_needs_the_same_difference_twice() {
    assert_eq!(alarmed_members(&minority(&[2]), &minority(&[2])), [MemberId(2)]);
    assert_eq!(alarmed_members(&Agreement::Unclear, &Agreement::Unclear), [MemberId(0)]);
    assert!(alarmed_members(&Agreement::Unclear, &minority(&[2])).is_empty());
    assert!(alarmed_members(&minority(&[2]), &Agreement::Agree { all: true }).is_empty());
}

#[test]
fn each_connection_is_compared_once_and_one_that_lags_a_few_times() {
    const PAUSE_MS: u64 = 60_000;
    let check = |covered: &[MemberId], reconnects_at_ms: u64| {
        let mut schedule = Schedule::default();
        let is_compared = |now_ms: &u64| {
            let age_ms = now_ms.checked_sub(reconnects_at_ms).unwrap_or(*now_ms);
            schedule.observe(&BTreeMap::from([(MemberId(2), age_ms)]), *now_ms);
            schedule.is_due(PAUSE_MS, *now_ms).then(|| schedule.record(covered, *now_ms..*now_ms + 5_000)).is_some()
        };
        Vec::from_iter((0..1_000_000).step_by(1_000).filter(is_compared))
    };
    assert_eq!(check(&[MemberId(2)], 0), [SETTLED_MS_MIN]);
    assert_eq!(check(&[MemberId(2)], 20_000), [SETTLED_MS_MIN, SETTLED_MS_MIN + 5 * 5_000]);
    assert_eq!(check(&[MemberId(2)], 200_000), [SETTLED_MS_MIN, 200_000 + SETTLED_MS_MIN]);
    assert_eq!(check(&[], 0).len(), 5);
}
