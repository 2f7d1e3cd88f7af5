use kuorum_policy::backup_id::BackupKind;
use kuorum_state::policy::backup::{chain, tip};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::history::segments::tests::segment;
use crate::restore::tests::{name, object};

const MINUTE_MS: u64 = 60_000;

fn backup(branch: u64, minute: u64, index: u64, base: Option<&str>) -> ListedObject {
    let kind = if base.is_some() { BackupKind::Increment } else { BackupKind::Full };
    let mut object = object(&name(minute, index.cast_signed(), kind), base);
    (object.meta.raft_index, object.meta.format) = (index, format!("a+h{branch:x}"));
    object
}

/// Full backups of one branch, taken at these minutes.
fn fulls(minutes: &[u64]) -> Vec<ListedObject> {
    sorted((1..).zip(minutes).map(|(index, minute)| backup(1, *minute, index, None)).collect())
}

fn sorted(mut objects: Vec<ListedObject>) -> Vec<ListedObject> {
    objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
    objects
}

/// The plan after a run in which the source has handed out `new`.
fn check_after(
    new: &[ListedObject],
    source: &[ListedObject],
    destination: &[ListedObject],
    keep_minutes: Option<u64>,
) -> CopyPlan {
    let new = &ids(new).into_iter().collect();
    let keep_ms = keep_minutes.map(|minutes| minutes * MINUTE_MS);
    plan(&Situation { source, destination, new, keep_ms, clock_ms: u64::MAX })
}

fn check(source: &[ListedObject], destination: &[ListedObject], keep_minutes: Option<u64>) -> CopyPlan {
    check_after(source, source, destination, keep_minutes)
}

fn ids(objects: &[ListedObject]) -> Vec<String> {
    objects.iter().map(|object| object.meta.id.clone()).collect()
}

#[test]
fn a_clock_that_jumps_costs_a_quarter_of_the_retention_at_most() {
    let expired = |last: u64| {
        let objects = fulls(&[100, 110, 120, 130, 140, 150, 160, 170, 180, last]);
        check(&objects, &objects, Some(80)).expired.len()
    };
    assert_eq!([180, 190, 1_000_000, 5].map(expired), [0, 1, 2, 0]);
    let objects = fulls(&[10, 20, 30, 40, 50, 60, 70]);
    let new = &ids(&objects).into_iter().collect();
    let situation = Situation { source: &objects, destination: &objects, new, keep_ms: Some(MINUTE_MS), clock_ms: 0 };
    assert_eq!(plan(&situation), CopyPlan::default(), "the backups are dated in the future");
}

#[test]
fn an_increment_waits_for_its_base_and_a_marker_follows_its_backup() {
    let full = backup(1, 10, 10, None);
    let second = backup(1, 20, 20, Some(&full.meta.id));
    let third = backup(1, 30, 30, Some(&second.meta.id));
    let marker = object(&name(1, 20, BackupKind::Marker), Some(&second.meta.id));
    let all = sorted(vec![full.clone(), second.clone(), third.clone(), marker.clone()]);
    assert_eq!(check(&all, &[], None).copy, [full.clone(), second.clone(), marker.clone(), third.clone()]);
    let headless = sorted(vec![second.clone(), third.clone(), marker.clone()]);
    assert_eq!(check(&headless, &[], None), CopyPlan { orphans: vec![second.clone()], ..CopyPlan::default() });
    assert_eq!(check(&headless, &[full], None).copy, [second, marker, third]);
}

#[test]
fn a_tail_segment_goes_only_when_a_backup_at_the_destination_covers_it() {
    let full = backup(1, 10, 10, None);
    let increment = backup(1, 20, 20, Some(&full.meta.id));
    let source = sorted(vec![full.clone(), increment.clone(), segment(10, 15), segment(15, 20), segment(20, 25)]);
    let behind = check(&source, &sorted(vec![full.clone(), segment(10, 15)]), None);
    assert_eq!((behind.segments, behind.covered), (vec![segment(20, 25)], vec![]));
    let broken = check(&[], &sorted(vec![increment.clone(), segment(10, 15)]), None);
    assert_eq!(broken, CopyPlan::default(), "the increment can't be restored");
    let later = backup(1, 22, 22, Some(&increment.meta.id));
    let ahead = sorted(vec![full.clone(), increment.clone(), later.clone(), segment(10, 15), segment(20, 25)]);
    let (source, new) = (sorted(vec![full, increment, later.clone(), segment(20, 25)]), [later]);
    assert_eq!(check_after(&new, &source, &ahead, None).covered, ids(&[segment(10, 15)]));
    assert_eq!(check_after(&new, &ahead, &ahead, None).covered, ids(&[]), "the source still needs it");
    assert_eq!(check(&source, &ahead, None).covered, ids(&[]), "a restore may have listed it before this run");
}

#[test]
fn only_old_remains_that_nothing_needs_are_removed() {
    let unfinished = |object: &ListedObject| ListedObject { is_complete: false, ..object.clone() };
    let objects = fulls(&[10, 20, 30, 9_000, 9_001]);
    let increment = backup(1, 9_002, 9, Some(&objects[2].meta.id));
    let destination = sorted(objects.iter().map(unfinished).chain([increment]).collect());
    let source = [objects[1].clone(), backup(1, 9_003, 10, None)];
    assert_eq!(check(&source, &destination, Some(60)).expired, ids(&objects[..1]));
    assert_eq!(check(&source, &destination, None).expired, ids(&[]));
    assert_eq!(check_after(&[], &source, &destination, Some(60)).expired, ids(&[]));
}

#[test]
fn remains_stay_if_they_may_belong_to_another_branch() {
    let remains = |branch, minute, is_named: bool| {
        let mut object = ListedObject { is_complete: false, ..backup(branch, minute, 1, None) };
        object.meta.format.retain(|_| is_named);
        object
    };
    let source = [backup(1, 9_000, 10, None)];
    let destination = [remains(2, 10, true), remains(2, 20, false), backup(2, 30, 5, None), remains(1, 5_000, false)];
    assert_eq!(check(&source, &destination, Some(60)).expired, ids(&destination[3..]));
}

#[test]
fn only_a_newer_backup_of_the_same_branch_allows_a_deletion() {
    let own = fulls(&[10, 20, 30, 40, 50, 60, 70, 80]);
    let other = [backup(2, 90, 1, None)];
    let destination = sorted([&own[..], &[segment(1, 2)]].concat());
    let source = [&own[..], &other].concat();
    for new in [&other[..], &own[..1], &own[6..7]] {
        let plan = check_after(new, &source, &destination, Some(1));
        assert_eq!((plan.expired.len(), plan.covered.len(), plan.held), (0, 0, 3), "{new:?}");
    }
    let plan = check_after(&own[7..], &source, &destination, Some(1));
    assert_eq!((plan.expired.len(), plan.covered.len(), plan.staying), (3, 1, ids(&own[7..])));
    assert_eq!(check(&other, &destination, Some(1)), CopyPlan { copy: other.to_vec(), ..CopyPlan::default() });
}

#[test]
fn the_chain_that_a_restore_takes_is_read_back_with_that_of_the_newest_full_backup() {
    let mut objects = fulls(&[10, 20, 30, 40, 50, 60, 70]);
    objects.push(backup(1, 71, 8, Some(&objects[5].meta.id)));
    assert_eq!(check(&objects, &objects, Some(1)).staying, ids(&objects[5..]));
}

/// A cluster that backs up, and has bad days.
struct Source {
    objects: Vec<ListedObject>,
    branch: u64,
    minute: u64,
    index: u64,
    tip: Option<ListedObject>,
}

impl Source {
    fn step(&mut self, random: &mut StdRng) {
        (self.minute, self.index) = (self.minute + random.random_range(1..30), self.index + 1);
        match random.random_range(0..40) {
            0 => self.objects.clear(),
            1 => (self.branch, self.tip) = (self.branch + 1, None),
            2 => (self.minute, self.tip) = (self.minute + 10_000, None),
            3 => (self.minute, self.tip) = (self.minute.saturating_sub(5_000), None),
            4 | 5 => self.objects.retain(|_| random.random_range(0..8) > 0),
            6..16 => self.tip = None,
            _ => {}
        }
        let base = self.tip.take();
        let new = backup(self.branch, self.minute, self.index, base.as_ref().map(|base| base.meta.id.as_str()));
        if random.random_range(0..4) == 0 {
            let id = name(self.minute, self.index.cast_signed(), BackupKind::Marker);
            self.objects.push(object(&id, Some(&new.meta.id)));
        }
        self.objects = sorted([std::mem::take(&mut self.objects), vec![new.clone()]].concat());
        self.tip = Some(new);
    }
}

/// The newest backup and the newest verified one of each branch.
fn precious(objects: &[ListedObject]) -> Vec<String> {
    let of = |branch: Vec<ExistingBackup>| {
        let verified = branch.iter().filter(|backup| backup.is_verified).max_by_key(|backup| backup.order());
        Vec::from_iter(tip(&branch).into_iter().chain(verified).map(|backup| backup.id.clone()))
    };
    by_branch(&complete_backups(objects, None)).flat_map(of).collect()
}

fn is_whole(objects: &[ListedObject]) -> bool {
    let backups = complete_backups(objects, None);
    backups.iter().all(|backup| chain(&backups, &backup.id).is_some())
        && markers(objects).all(|(_, base)| has_complete(objects, base))
}

#[test]
#[ignore = "slow"]
fn no_run_of_bad_days_breaks_a_chain_or_makes_a_copy_go_in_circles() {
    let mut deleted = 0;
    for seed in kuorum_base::seed::range(0..40) {
        let mut random = StdRng::seed_from_u64(seed);
        let keep = (seed % 4 > 0).then(|| random.random_range(1..200));
        let mut source = Source { objects: Vec::new(), branch: 1, minute: 100_000, index: 0, tip: None };
        let mut destination = Vec::new();
        for _ in 0..60 {
            source.step(&mut random);
            let copy = check(&source.objects, &destination, keep).copy;
            // A copy may be killed, or find the destination full.
            let count = if random.random_range(0..4) == 0 { random.random_range(0..=copy.len()) } else { copy.len() };
            for object in &copy[..count] {
                assert!(!has_complete(&destination, &object.meta.id), "seed {seed}: {object:?} is overwritten");
                assert!(object.meta.base.as_ref().is_none_or(|base| has_complete(&destination, base)), "seed {seed}");
                destination = sorted([destination, vec![object.clone()]].concat());
            }
            let before = check_after(&copy[..count], &source.objects, &destination, keep);
            let precious = precious(&destination);
            let is_advanced = |id: &String| {
                let of = |id: &str| find(&destination, id).unwrap().meta.clone();
                let backup = of(id).base.map_or_else(|| of(id), |base| of(&base));
                copy[..count].iter().any(|new| new.meta.format == backup.format)
            };
            assert!(before.expired.iter().all(is_advanced), "seed {seed}: {before:?}");
            assert!(keep.is_some() || before.expired.is_empty(), "seed {seed}");
            assert!(precious.iter().all(|id| !before.expired.contains(id)), "seed {seed}: {before:?}");
            destination.retain(|object| !before.expired.contains(&object.meta.id));
            assert!(is_whole(&destination), "seed {seed}: {before:?}");
            let again = ids(&check(&source.objects, &destination, keep).copy);
            assert!(again.iter().all(|id| !before.expired.contains(id)), "seed {seed}: {again:?} come back");
            deleted += before.expired.len();
        }
    }
    assert!(deleted > 0, "{deleted}");
}
