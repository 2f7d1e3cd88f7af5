//! Segments that are missing or shortened, in a closed WAL and in an open one.

use super::*;
use crate::synced_end::END_NAME;

const ROOMY: LogOptions = LogOptions { segment_bytes: 8_192, ..SMALL };

fn append(log: &mut Log, term: u64, count: u64) {
    for _ in 0..count {
        let index = log.last_index().next().get();
        log.append(&[entry(term, index, filled(7, 200))], Some(&state(term, index - 1)), true).unwrap();
    }
}

/// A WAL with this many synced appends. 80 fill two segments and a part of the third.
fn written(count: u64) -> (MemDisk, Log) {
    let disk = MemDisk::new();
    let mut log = create(&disk, ROOMY);
    append(&mut log, 1, count);
    (disk, log)
}

fn all_files(disk: &MemDisk) -> Vec<Option<Vec<u8>>> {
    disk.list().unwrap().iter().map(|name| disk.contents(name)).collect()
}

#[track_caller]
fn assert_refused(disk: &MemDisk, named: &str) {
    let before = all_files(disk);
    let error = open(disk, ROOMY).err().expect("the WAL opens");
    assert!(error.is_corruption() && error.to_string().contains(named), "{named}: {error}");
    assert!(all_files(disk) == before, "a refused WAL was changed");
}

#[test]
fn each_missing_or_emptied_segment_is_named() {
    for (count, position) in [(5, 0), (80, 1), (80, 2)] {
        let (disk, _) = written(count);
        let name = segments(&disk).remove(position);
        disk.replace(&name, Vec::new());
        assert_refused(&disk, &name);
        // A gap in the middle is named by its neighbours.
        let named = segments(&disk).remove(if position == 1 { 0 } else { position });
        disk.remove(&name).unwrap();
        assert_refused(&disk, &named);
    }
}

#[test]
fn the_newest_segment_is_known_after_a_power_cut() {
    let (disk, _) = written(80);
    disk.crash(0);
    let name = segments(&disk).remove(2);
    disk.remove(&name).unwrap();
    assert_refused(&disk, &name);
}

#[test]
fn a_missing_oldest_segment_is_refused_if_it_had_entries_after_the_mark() {
    let (disk, mut log) = written(0);
    log.append(&[entry(1, 1, "marked"), entry(1, 2, filled(7, 9_000))], Some(&state(1, 1)), true).unwrap();
    log.mark_snapshot(&SnapshotMark { index: Index::new(1), term: Term::new(1), ..SnapshotMark::default() }).unwrap();
    let names = segments(&disk);
    disk.remove(&names[0]).unwrap();
    assert_refused(&disk, &names[1]);
}

#[test]
fn a_segment_that_is_cut_before_its_last_append_is_named() {
    for position in [1, 2] {
        let (disk, _) = written(80);
        let name = segments(&disk).remove(position);
        let bytes = disk.contents(&name).unwrap();
        // An append has three frames.
        for start in frames(&bytes).into_iter().rev().skip(4) {
            for cut in [start, start + 3, start + 11] {
                disk.replace(&name, bytes[..cut].to_vec());
                assert_refused(&disk, &name);
            }
        }
    }
}

#[test]
fn zeros_in_place_of_synced_records_are_refused_unless_a_torn_write_or_a_copy_explains_them() {
    let end = written(20).1.end();
    for erased in (1..3_000).step_by(13) {
        let (disk, _) = written(20);
        let name = segments(&disk).remove(0);
        disk.open(&name).unwrap().write_at(&filled(0, erased), end - erased).unwrap();
        if erased > 800 {
            assert_refused(&disk, &name);
            assert!(WalRemains::read(Arc::new(disk.clone())).unwrap().lost_end.is_some(), "a salvage misses the loss");
            disk.replace(&name, disk.contents(&name).unwrap());
        }
        if !(513..=800).contains(&erased) {
            let entries = open(&disk, ROOMY).unwrap().1.entries;
            assert_eq!(open(&disk, ROOMY).unwrap().1.entries, entries, "the second start");
        }
    }
}

#[test]
fn what_another_build_does_to_the_wal_stops_no_start() {
    // That build leaves the file as it is.
    let check = |other_build: &dyn Fn(&MemDisk, Log)| {
        let (disk, log) = written(80);
        let recorded = disk.contents(END_NAME).unwrap();
        other_build(&disk, log);
        disk.replace(END_NAME, recorded);
        assert_eq!(open(&disk, ROOMY).unwrap().1.foreign, [""; 0]);
    };
    check(&|_, mut log| append(&mut log, 1, 1));
    check(&|_, mut log| {
        append(&mut log, 1, 100);
        let mark = SnapshotMark { index: log.last_index(), term: Term::new(1), ..SnapshotMark::default() };
        log.mark_snapshot(&mark).unwrap();
        assert!(log.release_marked().unwrap() > 3);
    });
    // It rebuilds the member.
    check(&|disk, _| {
        segments(disk).iter().for_each(|name| disk.remove(name).unwrap());
        drop(Log::create(Arc::new(disk.clone()), Metadata { data_dir: 2, ..METADATA }, ROOMY).unwrap());
    });
    // It goes on without the newest segment.
    check(&|disk, _| {
        [&segments(disk)[2], END_NAME].into_iter().for_each(|name| disk.remove(name).unwrap());
        let (mut log, _) = open(disk, LogOptions { segment_bytes: 1 << 20, ..ROOMY }).unwrap();
        append(&mut log, 2, 1);
    });
}

#[test]
fn a_corrupt_record_of_the_end_is_ignored() {
    let (disk, _) = written(5);
    let recorded = disk.contents(END_NAME).unwrap();
    for at in 0..recorded.len() {
        let mut flipped = recorded.clone();
        flipped[at] ^= 0x40;
        for bytes in [flipped, recorded[..at].to_vec()] {
            disk.replace(END_NAME, bytes);
            assert_eq!(open(&disk, ROOMY).unwrap().1.entries.len(), 5);
        }
    }
}

#[test]
fn a_wal_without_syncs_starts_after_a_power_cut() {
    let (disk, _) = written(5);
    let (mut log, _) = open(&disk, LogOptions { unsafe_no_fsync: true, ..ROOMY }).unwrap();
    append(&mut log, 1, 80);
    disk.crash(1);
    assert_eq!(open(&disk, ROOMY).unwrap().1.entries.len(), 5);
}

#[test]
fn segments_that_are_deleted_from_an_open_wal_are_written_again() {
    let (disk, mut log) = written(80);
    segments(&disk).iter().for_each(|name| disk.remove(name).unwrap());
    append(&mut log, 1, 1);
    disk.set_capacity(Some(100));
    assert!(log.reader().rescue_deleted_segments().unwrap_err().is_no_space());
    disk.set_capacity(None);
    log.reader().rescue_deleted_segments().unwrap();
    append(&mut log, 1, 1);
    disk.crash(0);
    assert_eq!(open(&disk, ROOMY).unwrap().1.entries.len(), 82);
}

#[test]
fn a_cut_in_an_open_wal_is_reported_until_its_segment_is_released() {
    let (disk, mut log) = written(5);
    let (name, reader) = (segments(&disk).remove(0), log.reader());
    disk.open(&name).unwrap().truncate(4_000).unwrap();
    reader.rescue_deleted_segments().expect("only zeros are lost");
    disk.open(&name).unwrap().truncate(500).unwrap();
    for count in [1, 40] {
        append(&mut log, 1, count);
        let error = reader.rescue_deleted_segments().unwrap_err();
        assert!(error.is_corruption() && error.to_string().contains(&name), "{error}");
    }
    let mark = SnapshotMark { index: log.last_index(), term: Term::new(1), ..SnapshotMark::default() };
    log.mark_snapshot(&mark).unwrap();
    log.release_marked().unwrap();
    reader.rescue_deleted_segments().unwrap();
}
