use kuorum_policy::backup_id::{BackupId, BackupKind};
use kuorum_store::mvcc::revision::Revision;

use super::*;
use crate::gap::BackupGap;
use crate::history::segments::tests::segment;
use crate::history::tests::listing;
use crate::restore::tests::{name, object};
use crate::target::ListedObject;

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

fn inventory(objects: &[ListedObject]) -> Inventory {
    Inventory::new(objects, None, &|_| true)
}

fn revision(revision: i64) -> RestorePoint {
    RestorePoint::Revision(Revision(revision))
}

fn reading(inventory: &Inventory, point: RestorePoint) -> Reading<'_> {
    let request = RestoreRequest { point, cluster: None, flag_style: FlagStyle::Short };
    Reading { inventory, request, unreadable: &[], unix_ms: DAY_MS }
}

/// The first revision of the route, and its length.
fn chain_shape(inventory: &Inventory, point: RestorePoint) -> Result<(i64, usize), String> {
    let route = reading(inventory, point).route().map_err(|refusal| refusal.text)?;
    Ok((route.chain[0].revision, route.chain.len()))
}

/// The route to the newest state, after these objects have failed.
fn route_without(objects: &[ListedObject], failed: &[usize]) -> Result<Route, NoRoute> {
    let inventory = inventory(objects);
    let failure = |position: &usize| Unreadable {
        backup: inventory.link(&objects[*position].meta.id).unwrap().backup.clone(),
        reason: Fault::corrupt("its checksum is wrong"),
    };
    let unreadable = Vec::from_iter(failed.iter().map(failure));
    Reading { unreadable: &unreadable, ..reading(&inventory, RestorePoint::Newest) }.route()
}

fn revisions(route: &Route) -> Vec<i64> {
    route.chain.iter().map(|backup| backup.revision).collect()
}

/// A full backup, two increments, a second full backup, the first chain's last increment, and the second chain's
/// first.
fn objects() -> Vec<ListedObject> {
    let ids = [
        name(10, 100, BackupKind::Full),
        name(20, 200, BackupKind::Increment),
        name(25, 250, BackupKind::Increment),
        name(30, 300, BackupKind::Full),
        name(31, 300, BackupKind::Increment),
        name(40, 400, BackupKind::Increment),
    ];
    let bases = [None, Some(0), Some(1), None, Some(2), Some(3)];
    ids.iter().zip(bases).map(|(id, base)| of(1, id, base.map(|base: usize| ids[base].as_str()))).collect()
}

/// A backup that names its branch. It has one log entry for each revision.
fn of(branch: u64, id: &str, base: Option<&str>) -> ListedObject {
    let mut object = object(id, base);
    object.meta.raft_index = BackupId::parse(id).unwrap().revision.0.unsigned_abs();
    object.meta.format = format!("a+h{branch:x}");
    object
}

#[test]
fn a_gap_is_named_by_the_restore_points_around_it() {
    let mut objects = objects();
    assert_eq!(inventory(&objects).gaps(), []);
    objects.remove(4);
    objects.push(of(2, &name(50, 500, BackupKind::Full), None));
    let gaps: Vec<String> = inventory(&objects).gaps().iter().map(BackupGap::to_string).collect();
    let between = "revision 250 at 1970-01-01T00:25:00Z and revision 300 at 1970-01-01T00:30:00Z";
    assert_eq!(gaps, [format!("no point in time between {between} can be restored")]);
}

#[test]
fn the_full_backup_after_a_revision_is_the_nearest_of_the_only_branch() {
    let mut objects = objects();
    let after = |objects: &[ListedObject], revision| inventory(objects).full_after(revision).map(|full| full.revision);
    assert_eq!([50, 100, 299, 300].map(|revision| after(&objects, revision)), [Some(100), Some(300), Some(300), None]);
    objects.push(of(2, &name(50, 500, BackupKind::Full), None));
    assert_eq!([50, 450].map(|revision| after(&objects, revision)), [None, Some(500)]);
}

#[test]
fn a_clock_that_was_set_back_changes_no_order() {
    let mut objects = objects();
    let ids = [name(21, 400, BackupKind::Full), name(22, 410, BackupKind::Increment)];
    objects.extend([of(1, &ids[0], None), of(1, &ids[1], Some(&ids[0]))]);
    let inventory = inventory(&objects);
    assert_eq!(
        [RestorePoint::Newest, revision(405)].map(|point| chain_shape(&inventory, point)),
        [Ok((400, 2)), Ok((400, 2))]
    );
    assert!(
        chain_shape(&inventory, RestorePoint::Time(24 * 60_000)).is_err(),
        "the backups that reach it are older ones"
    );
    assert_eq!(inventory.gaps(), []);
}

#[test]
fn a_restore_point_is_reached_by_the_newest_chain_that_has_it() {
    let inventory = inventory(&objects());
    let minute = |minute: u64| RestorePoint::Time(minute * 60_000);
    for (point, expected) in [
        (RestorePoint::Newest, (300, 2)),
        (revision(100), (100, 2)),
        (revision(101), (100, 2)),
        (revision(200), (100, 3)),
        (revision(299), (100, 4)),
        (revision(300), (300, 2)),
        (revision(310), (300, 2)),
        (minute(10), (100, 1)),
        (minute(25), (100, 3)),
        (minute(30), (300, 1)),
    ] {
        assert_eq!(chain_shape(&inventory, point), Ok(expected), "{point:?}");
    }
    for (point, nearest) in [
        (revision(99), "is revision 100 at 1970-01-01T00:10:00Z; to accept that, give --revision 100 instead"),
        (minute(9), "is revision 100 at 1970-01-01T00:10:00Z; to accept that, give --revision 100 instead"),
        (revision(401), "is revision 400 at 1970-01-01T00:40:00Z; to accept that, give --revision 400 instead"),
        (minute(41), "is revision 400 at 1970-01-01T00:40:00Z; to accept that, give --revision 400 instead"),
    ] {
        let message = chain_shape(&inventory, point).unwrap_err();
        assert!(message.ends_with(nearest) && !message.contains("since"), "{message}");
    }
}

#[test]
fn segments_continue_the_newest_backup_and_a_lost_one_is_named() {
    let full = of(1, &name(10, 10, BackupKind::Full), None);
    let whole = [full, segment(5, 9), segment(9, 12), segment(12, 15), segment(15, 18)];
    let minute = |minute: u64| RestorePoint::Time(minute * 60_000);
    let points = [RestorePoint::Newest, revision(10), revision(12), revision(18), minute(12), minute(13)];
    assert_eq!(points.map(|point| chain_shape(&inventory(&whole), point).unwrap().1), [4, 2, 3, 4, 2, 3]);
    let refused = chain_shape(&inventory(&whole), revision(19)).unwrap_err();
    let nearest = "is revision 18 at 1970-01-01T00:18:00Z; to accept that, give --revision 18 instead";
    assert!(refused.ends_with(nearest), "{refused}");
    let mut corrupt = whole[..4].to_vec();
    corrupt[3].is_complete = false;
    assert_eq!(chain_shape(&Inventory::new(&corrupt, None, &|_| false), RestorePoint::Newest), Ok((10, 2)));
    for objects in [[&whole[..3], &whole[4..]].concat(), corrupt] {
        let inventory = inventory(&objects);
        let refused = chain_shape(&inventory, RestorePoint::Newest).unwrap_err();
        assert!(refused.ends_with("add --revision 12"), "{refused}");
        assert_eq!(chain_shape(&inventory, revision(12)), Ok((10, 2)));
        let refused = chain_shape(&inventory, revision(14)).unwrap_err();
        assert!(refused.contains("tail is lost: the nearest that can be restored is revision 12"), "{refused}");
    }
    // A cluster that was restored from revision 11 has reused the later ones.
    let objects = [&whole[..], &[of(2, &name(30, 16, BackupKind::Full), None)]].concat();
    assert!(chain_shape(&inventory(&objects), revision(16)).unwrap_err().contains("several clusters"));
}

#[test]
fn a_restore_never_falls_back_silently() {
    let complete = objects();
    let id = |position: usize| complete[position].meta.id.as_str();
    // The backup that is lost, and the route around it or the revision that can be restored instead.
    for (lost, outcome) in [(5, Err(300)), (3, Ok((100, 5))), (4, Ok((300, 2))), (2, Ok((300, 2))), (0, Ok((300, 2)))] {
        let mut corrupt = complete.clone();
        corrupt[lost].is_complete = false;
        corrupt[lost].meta = object(id(lost), None).meta;
        corrupt[lost].meta.cluster = 0;
        let mut missing = complete.clone();
        missing.remove(lost);
        missing.push(object(&name(41, 400, BackupKind::Marker), Some(id(5))));
        for (objects, state) in [(corrupt, "corrupt"), (missing, "missing")] {
            let inventory = inventory(&objects);
            let fault = format!("{} is {state}", id(lost));
            let marked = inventory.items.iter().find(|item| item.backup.id == id(lost));
            // Nothing builds on the last increment of a chain, so its loss goes unnoticed.
            let marked = marked.map(|item| item.fault.as_ref().unwrap().to_string());
            assert_eq!(marked, (lost != 4 || state == "corrupt").then(|| fault.clone()));
            let newest = chain_shape(&inventory, RestorePoint::Newest);
            match outcome {
                Err(instead) => {
                    let message = newest.unwrap_err();
                    assert!(
                        message.contains(&fault) && message.ends_with(&format!("--revision {instead}")),
                        "{message}"
                    );
                    assert!(chain_shape(&inventory, revision(instead)).is_ok());
                }
                Ok(shape) => assert_eq!(newest, Ok(shape), "{fault}"),
            }
        }
    }
    let unfinished = ListedObject { is_complete: false, ..object(&name(50, 500, BackupKind::Increment), None) };
    let objects = [&complete[..], &[unfinished]].concat();
    assert_eq!(chain_shape(&Inventory::new(&objects, None, &|_| false), RestorePoint::Newest), Ok((300, 2)));
}

#[test]
fn a_cluster_bootstrapped_again_does_not_hide_its_old_backups() {
    let mut objects = objects();
    objects.push(of(2, &name(50, 3, BackupKind::Full), None));
    let inventory = inventory(&objects);
    for point in [RestorePoint::Newest, revision(3)] {
        let refused = chain_shape(&inventory, point).unwrap_err();
        assert!(refused.contains("Choose one: --cluster 1 (") && refused.contains("), or --cluster 2 ("), "{refused}");
    }
    assert_eq!(chain_shape(&inventory, revision(400)), Ok((300, 2)));
    assert_eq!(chain_shape(&Inventory::new(&objects, Some(2), &|_| true), revision(3)), Ok((3, 1)));
}

#[test]
fn an_empty_cluster_does_not_hide_the_backups_of_a_restored_one() {
    let objects = listing(&["a 50 +h1+m1+f1+e1", "b 40 +h2+m2+f1+r2", "a 1 +h3+m3+f1+e3"]);
    assert_eq!(chain_shape(&inventory(&objects[..2]), RestorePoint::Newest), Ok((40, 1)));
    let inventory = inventory(&objects);
    for point in [RestorePoint::Newest, RestorePoint::Time(3 * 60_000)] {
        let refused = chain_shape(&inventory, point).unwrap_err();
        assert!(refused.contains("Choose one: --cluster 2 (") && refused.contains("), or --cluster 3 ("), "{refused}");
    }
    assert_eq!(chain_shape(&inventory, RestorePoint::Time(2 * 60_000)), Ok((40, 1)));
    assert_eq!(chain_shape(&Inventory::new(&objects, Some(3), &|_| true), RestorePoint::Newest), Ok((1, 1)));
}

#[test]
fn a_broken_chain_that_was_replaced_does_not_count() {
    let mut objects = objects();
    // The newest is the last increment of the chain before.
    objects.truncate(5);
    assert_eq!(chain_shape(&inventory(&objects), RestorePoint::Newest), Ok((300, 1)));
    objects.remove(1);
    assert_eq!(chain_shape(&inventory(&objects), RestorePoint::Newest), Ok((300, 1)));
    let message = chain_shape(&inventory(&objects), revision(150)).unwrap_err();
    let nearest = "r200-increment is missing: the nearest that can be restored is revision 100 at \
        1970-01-01T00:10:00Z, or revision 300 at 1970-01-01T00:30:00Z; to accept that, give --revision 100 or \
        --revision 300 instead";
    assert!(message.starts_with("no backup reaches revision 150, since "), "{message}");
    assert!(message.ends_with(nearest), "{message}");
}

#[test]
fn a_newest_backup_from_the_future_is_named_if_another_branch_may_be_meant() {
    let ahead = name(5 * 24 * 60, 100, BackupKind::Full);
    assert_eq!(chain_shape(&inventory(&[of(1, &ahead, None)]), RestorePoint::Newest), Ok((100, 1)));
    let objects = [of(1, &ahead, None), of(2, &name(10, 200, BackupKind::Full), None)];
    let refused = chain_shape(&inventory(&objects), RestorePoint::Newest).unwrap_err();
    assert!(refused.contains(&ahead), "{refused}");
}

#[test]
fn a_segment_from_the_future_hides_no_write() {
    let mut ahead = segment(12, 15);
    ahead.meta.id = ahead.meta.id.replace("19700101", "19700301");
    let objects = [of(1, &name(10, 10, BackupKind::Full), None), segment(9, 12), ahead, segment(15, 18)];
    assert_eq!(revisions(&route_without(&objects, &[]).unwrap()), [10, 12, 15, 18]);
}

#[test]
fn a_fresh_full_backup_mends_a_corrupt_chain() {
    // The old chain's last increment is newer than the fresh full backup, and has the same entries.
    let mut objects = objects();
    objects.truncate(5);
    objects[4].meta.raft_index += 1;
    let route = route_without(&objects, &[1]).unwrap();
    assert_eq!(route.chain[0].id, objects[3].meta.id);
}

#[test]
fn a_corrupt_full_backup_is_passed_over_by_the_chain_before_it() {
    let objects = objects();
    let route = route_without(&objects, &[3]).unwrap();
    assert_eq!(revisions(&route), [100, 200, 250, 300, 400]);
    assert_eq!(route.passed_over, [format!("backup {} can't be read: its checksum is wrong", objects[3].meta.id)]);
}

#[test]
fn segments_stand_in_for_a_corrupt_increment() {
    let ids = [name(10, 10, BackupKind::Full), name(16, 15, BackupKind::Increment)];
    let objects =
        [of(1, &ids[0], None), of(1, &ids[1], Some(&ids[0])), segment(9, 12), segment(12, 15), segment(15, 18)];
    assert_eq!(revisions(&route_without(&objects, &[]).unwrap()), [10, 15, 18]);
    let route = route_without(&objects, &[1]).unwrap();
    assert_eq!((revisions(&route), route.passed_over.len()), (vec![10, 12, 15, 18], 1));
    let refused = route_without(&objects, &[1, 3]).unwrap_err();
    assert!(refused.text.contains("up to revision 18") && refused.text.ends_with("--revision 12"), "{}", refused.text);
    assert_eq!(refused.fallback.len(), 2);
}

#[test]
fn a_rehearsal_is_not_taken_for_the_successor_of_a_cluster_whose_tail_goes_on() {
    let mut objects = listing(&["a 10 +h1+m1+f1+e1", "b 10 +h2+m2+f1+r2"]);
    assert_eq!(route_without(&objects, &[]).unwrap().chain[0].branch, 2);
    objects.push(segment(100, 103));
    let refused = route_without(&objects, &[]).unwrap_err().text;
    assert!(refused.contains("Choose one: --cluster 2 (") && refused.contains("), or --cluster 1 ("), "{refused}");
}

#[test]
fn clusters_that_share_a_target_are_distinguished() {
    let of = |cluster: u64, minute, revision| {
        let mut object = object(&name(minute, revision, BackupKind::Full), None);
        object.meta.cluster = cluster;
        object
    };
    let chain_shape = |objects: &[ListedObject], cluster, point| {
        chain_shape(&Inventory::new(objects, cluster, &|_| true), point).map(|(revision, _)| revision)
    };
    // The clusters that the offered history IDs select.
    let offered = |objects: &[ListedObject], refusal: &str| {
        let ids = refusal.split("--cluster ").skip(1).map(|rest| rest.split(' ').next().unwrap());
        let newest_of = |id| chain_shape(objects, Some(id), RestorePoint::Newest).unwrap();
        let cluster_of = |id| [0xa, 0xb].into_iter().find(|cluster| newest_of(*cluster) == newest_of(id)).unwrap();
        Vec::from_iter(ids.map(|id| cluster_of(u64::from_str_radix(id, 16).unwrap())))
    };
    let time = RestorePoint::Time(120_000);
    // The second was restored from revision 5 of the first.
    let mut objects = vec![of(0xa, 1, 5), of(0xa, 2, 9), of(0xb, 3, 7), of(0xb, 4, 9), of(0xb, 5, 11)];
    assert_eq!((chain_shape(&objects, None, RestorePoint::Newest), chain_shape(&objects, None, time)), (Ok(11), Ok(9)));
    assert_eq!(chain_shape(&objects, None, revision(11)), Ok(11));
    // The second had a revision 5 too, though no backup of it.
    for shared in [9, 5] {
        let refused = chain_shape(&objects, None, revision(shared)).unwrap_err();
        assert_eq!(offered(&objects, &refused), [0xa, 0xb], "{refused}");
        assert_eq!(chain_shape(&objects, Some(0xa), revision(shared)), Ok(shared));
    }
    objects.push(of(0xa, 6, 10));
    for point in [RestorePoint::Newest, time] {
        let refused = chain_shape(&objects, None, point).unwrap_err();
        assert_eq!(offered(&objects, &refused), [0xb, 0xa], "{refused}");
    }
    assert_eq!(
        (
            chain_shape(&objects, Some(0xa), RestorePoint::Newest),
            chain_shape(&objects, Some(0xb), RestorePoint::Newest)
        ),
        (Ok(10), Ok(11))
    );
}

#[test]
fn a_missing_key_is_named_before_an_earlier_state_is_offered() {
    let objects = objects();
    let inventory = inventory(&objects);
    let refusal = |point, kind| {
        let failure = |object: &ListedObject| Unreadable {
            backup: inventory.link(&object.meta.id).unwrap().backup.clone(),
            reason: Fault { kind, text: "it does not open".to_owned() },
        };
        let unreadable = Vec::from_iter(objects[3..].iter().map(failure));
        Reading { unreadable: &unreadable, ..reading(&inventory, point) }.route().unwrap_err().text
    };
    for point in [RestorePoint::Newest, revision(400)] {
        let text = refusal(point, FaultKind::KeyMissing);
        assert!(text.split_once("Only if that key is gone for good").unwrap().1.contains("250"), "{text}");
        assert!(!refusal(point, FaultKind::Corrupt).contains("key"));
    }
}
