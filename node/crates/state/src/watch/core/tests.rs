//! Tests of what the core does while reads are unfinished, and while compactions overtake it.

use kuorum_store::mvcc::filter::CompactionFloor;
use kuorum_store::mvcc::revision::ChangeId;
use kuorum_store::mvcc::{LastApplied, MvccOptions, StoreWriter, record};
use kuorum_store::storage::{Keyspace, Storage};

use super::history::{READ_ATTEMPTS, RECORDS_PER_READ};
use super::sweep::STALLED_SWEEPS_MAX;
use super::*;
use crate::cluster::{ClusterId, MemberId};
use crate::watch::model;

struct Harness {
    core: WatchCore,
    writer: StoreWriter,
    storage: Storage,
    outboxes: Vec<Outbox>,
    _dir: tempfile::TempDir,
}

impl Harness {
    /// A core over a store whose key `k` was put `puts` times.
    fn new(puts: i64, options: WatchOptions) -> Self {
        let (dir, floor) = (tempfile::tempdir().unwrap(), CompactionFloor::new());
        let storage = Storage::open(&dir.path().join("store"), floor.filters()).unwrap();
        let (store, writer, _) =
            kuorum_store::mvcc::open(storage.clone(), floor, MvccOptions::small(dir.path().join("index"), 100))
                .unwrap();
        let core = WatchCore::new(store, Arc::new(HeaderFields::new(ClusterId(1), MemberId(2))), options);
        let mut harness = Self { core, writer, storage, outboxes: Vec::new(), _dir: dir };
        harness.put((0..puts).map(|_| "k"));
        harness
    }

    fn put(&mut self, keys: impl IntoIterator<Item = impl Into<bytes::Bytes>>) {
        for key in keys {
            let mut txn = self.writer.txn();
            txn.put(key.into(), "v".into(), 0);
            txn.finish();
        }
        self.commit();
    }

    /// Commits as if no previous value were cached.
    fn commit(&mut self) {
        let mut committed = self.writer.commit(LastApplied::default()).unwrap();
        committed.changes.iter_mut().for_each(model::forget_previous);
        self.core.handle(WatchInput::Committed(committed));
        self.core.run_turn();
    }

    fn compact_all(&mut self) {
        self.writer.compact(self.writer.revision()).unwrap();
        self.commit();
        self.core.store.compact_physically(self.writer.revision(), &mut || {}).unwrap();
        self.core.store.defragment().unwrap();
        self.core.store.release_views(0);
    }

    /// Watches a prefix with `prev_kv`, on a new stream.
    fn watch(&mut self, prefix: &'static str, start_revision: i64) -> usize {
        let (stream, outbox) = (self.outboxes.len(), Outbox::default());
        self.outboxes.push(outbox.clone());
        self.core.handle(WatchInput::Open(stream as u64, outbox));
        let (key, range_end) = (prefix.into(), format!("{prefix}~").into());
        let request = WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
        self.core.handle(WatchInput::Create(stream as u64, request));
        assert!(self.take(stream).unwrap().created);
        stream
    }

    fn take(&mut self, stream: usize) -> Option<WatchResponse> {
        let polled = self.outboxes[stream].take();
        if polled.resumes {
            self.core.handle(WatchInput::Drained(stream as u64));
        }
        polled.response.map(|response| response.decode())
    }

    fn read_all(&mut self, stream: usize) -> Vec<WatchResponse> {
        let first = self.take(stream);
        let rest = std::iter::from_fn(|| {
            while self.core.run_turn() | self.core.run_reads() {}
            self.take(stream)
        });
        first.into_iter().chain(rest).collect()
    }

    /// The number of events with `prev_kv`, and whether the watcher is canceled.
    fn outcome(&mut self, stream: usize) -> (usize, bool) {
        let responses = self.read_all(stream);
        let events = responses.iter().flat_map(|response| &response.events);
        (events.filter(|event| event.prev_kv.is_some()).count(), responses.iter().any(|response| response.canceled))
    }
}

/// The revisions of the events in each response. Checks that a response of one revision has it in its header.
fn revisions(responses: &[WatchResponse]) -> Vec<Vec<i64>> {
    let of = |response: &WatchResponse| {
        let revisions: Vec<_> = response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect();
        assert!(revisions.len() > 1 || revisions == [response.header.unwrap().revision], "{response:?}");
        revisions
    };
    responses.iter().map(of).collect()
}

#[test]
fn a_watcher_that_keeps_up_gets_a_response_for_each_revision_even_if_it_waits_for_previous_values() {
    let mut harness = Harness::new(2, model::options());
    let [live, replaying] = [0, 2].map(|start| harness.watch("k", start));
    assert_eq!(revisions(&harness.read_all(replaying)), [[2, 3]]);
    harness.put(["k1", "other", "k2", "k3"]);
    harness.put(["k1", "k2", "k3"]);
    assert_eq!(harness.core.synced.len(), 0, "both wait for a prefetch");
    for stream in [live, replaying] {
        assert_eq!(revisions(&harness.read_all(stream)), [[4], [6], [7], [8], [9], [10]]);
    }
}

#[test]
fn revisions_are_packed_only_while_a_client_is_far_behind() {
    let options = WatchOptions { stream_bytes_max: 1_000, limits: WatchLimits::SHIPPED, ..model::options() };
    let mut harness = Harness::new(0, options);
    let (stream, mut keys) = (harness.watch("k", 0), (0..).map(|number| format!("k{number}")));
    for (held_back, expected) in [(128, vec![1; 138]), (129, [&[1; 10][..], &[129]].concat()), (5, vec![1; 15])] {
        // The outbox shrinks to its usual size.
        harness.core.sweep();
        harness.core.sweep();
        harness.put(keys.by_ref().take(10));
        harness.put(keys.by_ref().take(held_back));
        assert_eq!(revisions(&harness.read_all(stream)).iter().map(Vec::len).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn a_client_that_stops_within_a_run_gets_the_rest_once() {
    let mut harness = Harness::new(0, WatchOptions { stream_bytes_max: 300, ..model::options() });
    let stream = harness.watch("k", 0);
    harness.put((0..6).map(|number| format!("k{number}")));
    assert_eq!(revisions(&[harness.take(stream).unwrap()]), [[2]]);
    for _ in 0..3 {
        harness.core.sweep();
        harness.core.reclaim_some();
    }
    assert_eq!(harness.core.counts().slow_watchers, 1);
    assert_eq!(revisions(&harness.read_all(stream)), [[3], [4], [5], [6], [7]]);
}

#[test]
fn headers_of_a_watcher_that_catches_up_cover_nothing_that_is_still_to_come() {
    let puts = 3 * i64::try_from(WatchLimits::SMALL.revisions_per_turn).unwrap();
    let mut harness = Harness::new(puts, model::options());
    let stream = harness.watch("k", 2);
    let headers: Vec<_> = harness.read_all(stream).iter().map(|response| response.header.unwrap().revision).collect();
    assert_eq!(headers, [1 + puts / 3, 1 + 2 * (puts / 3), 1 + puts]);
}

#[test]
fn a_watcher_whose_history_stays_unreadable_is_canceled_with_a_reason_and_delays_no_other() {
    let mut harness = Harness::new(5, model::options());
    let mut batch = harness.storage.batch();
    batch.put(Keyspace::Rev, record::rev_key(ChangeId { main: Revision(3), sub: 0 }), [0xff]);
    batch.commit().unwrap();
    let corrupt = harness.watch("k", 2);
    for second in 1..u64::from(READ_ATTEMPTS) {
        assert_eq!(harness.read_all(corrupt), []);
        let other = harness.watch("k", 4);
        assert_eq!(harness.outcome(other), (3, false));
        harness.core.tick(second * 1_000);
    }
    let [canceled] = &harness.read_all(corrupt)[..] else { panic!("not one response") };
    assert_eq!((canceled.canceled, canceled.compact_revision), (true, 0));
    assert!(canceled.cancel_reason.contains("from revision 2 can't be read"), "{canceled:?}");
    assert_eq!(harness.core.counts().slow_watchers, 0);
}

#[test]
fn a_watcher_far_behind_blocks_no_other() {
    let puts = 3 * i64::try_from(RECORDS_PER_READ).unwrap();
    let mut harness = Harness::new(puts, model::options());
    let [far, _] = [1, puts - 10].map(|start| harness.watch("other", start));
    assert_eq!(harness.core.sweep(), Some(Revision(1)));
    harness.core.run_turn();
    harness.core.run_reads();
    assert_eq!(harness.core.counts().slow_watchers, 1);
    assert!(harness.core.sweep() > Some(Revision(1)));
    harness.read_all(far);
    assert_eq!((harness.core.counts().slow_watchers, harness.core.sweep()), (0, None));
}

#[test]
fn a_read_that_hangs_holds_up_only_the_watchers_that_need_it() {
    let mut harness = Harness::new(1, model::options());
    let [waiting, also_waiting, other] = ["k", "k", "o"].map(|prefix| harness.watch(prefix, 0));
    harness.put(["k"]);
    let Ok([hanging]) = <[_; 1]>::try_from(harness.core.take_reads()) else { panic!("not one read for both") };
    harness.core.handle(WatchInput::Progress(waiting as u64));
    harness.put(["o", "o"]);
    assert_eq!(harness.outcome(other), (1, false));
    assert_eq!((harness.read_all(waiting), harness.core.counts().slow_watchers), (Vec::new(), 0));
    harness.compact_all();
    harness.core.handle(WatchInput::Read(hanging.run()));
    assert_eq!(harness.outcome(also_waiting), (1, false));
    assert_eq!(harness.read_all(waiting).iter().map(|response| response.watch_id).collect::<Vec<_>>(), [0, -1]);
}

#[test]
fn a_large_delete_and_a_compaction_unsync_no_other_watcher_and_cancel_none() {
    let mut harness = Harness::new(1, model::options());
    harness.put((0..1_000).map(|number| format!("e{number}")));
    let [deleted, other] = ["e", "k"].map(|prefix| harness.watch(prefix, 0));
    let mut txn = harness.writer.txn();
    txn.delete_range(b"e", b"f");
    txn.finish();
    harness.commit();
    assert_eq!(harness.core.counts().slow_watchers, 1);
    harness.put(["k", "k"]);
    harness.compact_all();
    assert_eq!([deleted, other].map(|stream| harness.outcome(stream)), [(1_000, false), (2, false)]);
}

#[test]
fn compactions_cancel_a_watcher_only_after_its_client_has_long_stopped_reading() {
    for (sweeps, expected) in [(2, (120, false)), (STALLED_SWEEPS_MAX + 1, (1, true))] {
        let mut harness =
            Harness::new(1, WatchOptions { stream_bytes_max: 0, recent_bytes_max: 0, ..model::options() });
        let stream = harness.watch("k", 0);
        harness.put(["k"]);
        harness.core.run_reads();
        for puts in [39, 40, 40] {
            harness.put(vec!["k"; puts]);
            harness.compact_all();
        }
        for _ in 0..sweeps {
            harness.core.sweep();
        }
        harness.core.publish_retained();
        harness.core.store.release_views(0);
        assert_eq!(harness.outcome(stream), expected);
    }
}

#[test]
fn nothing_is_read_for_a_client_that_has_stopped_reading() {
    let mut harness = Harness::new(1, WatchOptions { stream_bytes_max: 0, ..model::options() });
    let stream = harness.watch("k", 0);
    for _ in 0..3 {
        harness.put(["k"]);
        while harness.core.run_reads() | harness.core.run_turn() {}
        harness.core.sweep();
    }
    harness.put(["k"]);
    assert!(!harness.core.run_reads());
    assert_eq!(harness.outcome(stream), (4, false));
}
