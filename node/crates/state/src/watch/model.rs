//! Tests random watchers against random writes. Each watcher must see the model's history in order and in whole
//! revisions, with nothing twice and no progress notification ahead of an event.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use kuorum_base::budget::Budget;
use kuorum_proto::etcdserverpb::{WatchCreateRequest, WatchResponse, watch_create_request::FilterType};
use kuorum_proto::mvccpb::{self, event::EventType};
use kuorum_store::mvcc::filter::CompactionFloor;
use kuorum_store::mvcc::query::{Change, PreviousVersion};
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{self, LastApplied, MvccLimits, MvccOptions, Store, StoreWriter};
use kuorum_store::storage::Storage;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;

use super::core::{WatchCore, WatchInput};
use super::outbox::Outbox;
use super::reads::StoreRead;
use super::{WatchLimits, WatchOptions};
use crate::cluster::{ClusterId, HeaderFields, MemberId};

const SEEDS: u64 = 30;
/// Further seeds, which run with the shipped limits.
const SHIPPED_SEEDS: u64 = 6;
const STEPS: usize = 400;
const STREAMS: u64 = 3;

pub(super) fn options() -> WatchOptions {
    WatchOptions {
        fragment_bytes: 200,
        progress_interval_ms: 1_000,
        feed_bytes_max: 1 << 20,
        recent_bytes_max: 1 << 20,
        stream_bytes_max: 1 << 20,
        budget: Budget::new(1 << 20),
        limits: WatchLimits::SMALL,
    }
}

/// Makes a change look as if its previous value had not been cached.
pub(super) fn forget_previous(change: &mut Change) {
    if let PreviousVersion::Known(_) = change.previous {
        change.previous = PreviousVersion::Unread { record_bytes: 1, id: None };
    }
}

/// A change in the model. `value` is `None` for a delete, and `before` is the value that the key had.
#[derive(Clone, PartialEq, Debug)]
struct ModelChange {
    revision: i64,
    key: String,
    value: Option<String>,
    before: Option<String>,
}

/// A watcher in the model, with its request and its progress.
#[derive(Clone, Debug)]
struct ModelWatcher {
    request: WatchCreateRequest,
    /// The first revision for the watcher. Known once the watcher is created.
    start: i64,
    /// How many of the model's changes were checked already.
    seen: usize,
    fragments_open: bool,
    /// The compacted revision when the watcher was requested.
    compacted: i64,
}

impl ModelWatcher {
    fn wants(&self, change: &ModelChange) -> bool {
        let key = &self.request.key[..];
        let end = &self.request.range_end[..];
        let own = if end.is_empty() {
            change.key.as_bytes() == key
        } else {
            change.key.as_bytes() >= key && (end == [0] || change.key.as_bytes() < end)
        };
        let filter = if change.value.is_some() { FilterType::Noput } else { FilterType::Nodelete };
        own && change.revision >= self.start && !self.request.filters.contains(&i32::from(filter))
    }

    /// The next change that the watcher must receive.
    fn next<'a>(&self, history: &'a [ModelChange]) -> Option<(usize, &'a ModelChange)> {
        history.iter().enumerate().skip(self.seen).find(|(_, change)| self.wants(change))
    }
}

/// A watch core over a real store, driven by hand.
struct WatchHarness {
    store: Store,
    writer: StoreWriter,
    core: WatchCore,
    outboxes: BTreeMap<u64, Outbox>,
    applied: LastApplied,
    _directory: TempDir,
}

impl WatchHarness {
    fn new(options: WatchOptions, limits: MvccLimits) -> Self {
        let directory = TempDir::new().unwrap();
        let floor = CompactionFloor::new();
        let storage = Storage::open(&directory.path().join("store"), floor.filters()).unwrap();
        let mvcc_options = MvccOptions { limits, ..MvccOptions::new(directory.path().join("index"), 100) };
        let (store, writer, applied) = mvcc::open(storage, floor, mvcc_options).unwrap();
        let header_fields = Arc::new(HeaderFields::new(ClusterId(1), MemberId(2)));
        let core = WatchCore::new(store.clone(), header_fields, options);
        Self { store, writer, core, outboxes: BTreeMap::new(), applied, _directory: directory }
    }

    fn open(&mut self, stream: u64) {
        let outbox = Outbox::default();
        self.outboxes.insert(stream, outbox.clone());
        self.core.handle(WatchInput::Open(stream, outbox));
    }

    /// Commits the writes. Passes the changes to the core, or tells it only that there were some.
    fn commit(&mut self, pass_on: bool) {
        self.applied.index = self.applied.index.next();
        let mut committed = self.writer.commit(self.applied).unwrap();
        committed.changes.iter_mut().filter(|change| change.id.main.0 % 3 == 0).for_each(forget_previous);
        if !pass_on {
            committed.omit_changes();
        }
        self.core.handle(WatchInput::Committed(committed));
    }

    fn compact(&mut self, to: Revision) {
        self.writer.compact(to).unwrap();
        self.commit(true);
    }

    /// Removes the compacted versions on disk. A real store does that some time after the compaction.
    fn compact_physically(&mut self) {
        while self.core.run_turn() {}
        self.core.sweep();
        self.core.run_turn();
        self.store.release_views(0);
        self.store.compact_physically(self.store.compacted(), &mut || {}).unwrap();
    }

    /// Reads one response for the client, as `WatchResponses::next` does.
    fn read(&mut self, stream: u64) -> Option<WatchResponse> {
        loop {
            let taken = self.outboxes[&stream].take();
            if taken.resumes {
                self.core.handle(WatchInput::Drained(stream));
            }
            if taken.response.is_some() || !taken.resumes {
                return taken.response.map(|response| response.decode());
            }
            while self.core.run_turn() {}
        }
    }
}

struct WatchModel {
    seed: u64,
    random: StdRng,
    harness: WatchHarness,
    history: Vec<ModelChange>,
    now: BTreeMap<String, String>,
    revision: i64,
    compacted: i64,
    /// Requested watchers in the order of the requests. Their responses are still to come.
    requested: BTreeMap<u64, Vec<ModelWatcher>>,
    watching: BTreeMap<(u64, i64), ModelWatcher>,
    events: usize,
    /// Reads that end later, in any order.
    reads: Vec<StoreRead>,
}

impl WatchModel {
    fn new(seed: u64, mvcc_limits: MvccLimits, limits: WatchLimits) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let options = WatchOptions {
            recent_bytes_max: [0, 400, 5_000, 1 << 20][random.random_range(0..4)],
            stream_bytes_max: [0, 300, 2_000, 1 << 20][random.random_range(0..4)],
            limits,
            ..options()
        };
        let mut harness = WatchHarness::new(options, mvcc_limits);
        (0..STREAMS).for_each(|stream| harness.open(stream));
        Self {
            seed,
            random,
            harness,
            history: Vec::new(),
            now: BTreeMap::new(),
            revision: 1,
            compacted: -1,
            requested: BTreeMap::new(),
            watching: BTreeMap::new(),
            events: 0,
            reads: Vec::new(),
        }
    }

    fn key(&mut self) -> String {
        ["a", "b", "c", "d", "e", "f"][self.random.random_range(0..6)].to_owned()
    }

    /// Writes one batch of one to three requests. Each writes one to three different keys.
    fn write(&mut self) {
        for _ in 0..self.random.random_range(1..=3) {
            let keys: BTreeSet<String> = (0..self.random.random_range(1..=3)).map(|_| self.key()).collect();
            let revision = self.revision + 1;
            let mut txn = self.harness.writer.txn();
            for key in keys {
                let before = self.now.get(&key).cloned();
                let value = self.random.random_bool(0.7).then(|| format!("{key}{revision}"));
                match &value {
                    Some(value) => {
                        txn.put(key.clone().into(), value.clone().into(), 0);
                        self.now.insert(key.clone(), value.clone());
                    }
                    None if before.is_none() => continue,
                    None => {
                        txn.delete_range(key.as_bytes(), b"");
                        self.now.remove(&key);
                    }
                }
                self.revision = revision;
                self.history.push(ModelChange { revision, key, value, before });
            }
            txn.finish();
        }
        let pass_on = self.random.random_bool(0.9);
        self.harness.commit(pass_on);
    }

    fn create(&mut self) {
        let stream = self.random.random_range(0..STREAMS);
        let mut request = WatchCreateRequest { key: self.key().into(), ..WatchCreateRequest::default() };
        match self.random.random_range(0..4) {
            0 => request.range_end = "\0".into(),
            1 => request.range_end = "g".into(),
            _ => {}
        }
        request.start_revision = match self.random.random_range(0..4) {
            0 => 0,
            1 => self.revision + self.random.random_range(1..5),
            _ => self.random.random_range(1..=self.revision),
        };
        for filter in [FilterType::Noput, FilterType::Nodelete] {
            if self.random.random_bool(0.15) {
                request.filters.push(filter.into());
            }
        }
        request.prev_kv = self.random.random_bool(0.4);
        request.progress_notify = self.random.random_bool(0.4);
        request.fragment = self.random.random_bool(0.3);
        let watching = ModelWatcher {
            request: request.clone(),
            start: request.start_revision,
            seen: 0,
            fragments_open: false,
            compacted: self.compacted,
        };
        self.requested.entry(stream).or_default().push(watching);
        self.harness.core.handle(WatchInput::Create(stream, request));
    }

    fn compact(&mut self) {
        if self.compacted < self.revision {
            let to = self.random.random_range(self.compacted.max(0) + 1..=self.revision);
            self.compacted = to;
            self.harness.compact(Revision(to));
            if self.random.random_bool(0.5) {
                self.harness.compact_physically();
            }
        }
    }

    /// Ends one of the unfinished reads. Returns false if there is none.
    fn finish_read(&mut self) -> bool {
        self.reads.extend(self.harness.core.take_reads());
        if self.reads.is_empty() {
            return false;
        }
        let read = self.reads.swap_remove(self.random.random_range(0..self.reads.len()));
        self.harness.core.handle(WatchInput::Read(read.run()));
        true
    }

    fn step(&mut self) {
        if self.random.random_bool(0.4) {
            self.finish_read();
        }
        match self.random.random_range(0..100) {
            0..40 => self.write(),
            40..50 => self.create(),
            50..52 => self.compact(),
            52..55 => {
                let chosen = self.random.random_range(0..self.watching.len().max(1));
                if let Some((stream, id)) = self.watching.keys().nth(chosen).copied() {
                    self.harness.core.handle(WatchInput::Cancel { stream, id });
                }
            }
            55..60 => {
                let stream = self.random.random_range(0..STREAMS);
                self.harness.core.handle(WatchInput::Progress(stream));
            }
            60..65 => {
                let now_ms = u64::try_from(self.revision).unwrap() * 300;
                self.harness.core.handle(WatchInput::Tick { now_ms });
            }
            65..78 => drop(self.harness.core.run_turn()),
            78..80 => drop(self.harness.core.sweep()),
            _ => {
                let stream = self.random.random_range(0..STREAMS);
                for _ in 0..self.random.random_range(1..20) {
                    let Some(response) = self.harness.read(stream) else { break };
                    self.check(stream, &response);
                }
            }
        }
    }

    fn check(&mut self, stream: u64, response: &WatchResponse) {
        let seed = self.seed;
        let revision = response.header.unwrap().revision;
        if response.created {
            assert!(!response.canceled, "seed {seed}: {response:?}");
            let mut watching = self.requested.get_mut(&stream).unwrap().remove(0);
            if watching.start == 0 {
                watching.start = revision + 1;
            }
            let known = self.watching.insert((stream, response.watch_id), watching);
            assert!(known.is_none(), "seed {seed}: id {} is given twice", response.watch_id);
            return;
        }
        if response.canceled {
            let Some(watching) = self.watching.remove(&(stream, response.watch_id)) else {
                // A compaction cancelled this watcher before its client did.
                return;
            };
            if response.compact_revision != 0 {
                assert!(watching.start < watching.compacted, "seed {seed}: a later compaction cancels {watching:?}");
            }
            return;
        }
        if response.events.is_empty() {
            for ((of, id), watching) in &self.watching {
                if *of == stream && (response.watch_id == -1 || response.watch_id == *id) {
                    let next = watching.next(&self.history).map(|(_, change)| change);
                    let late = next.is_none_or(|next| next.revision > revision);
                    assert!(late, "seed {seed}: progress to {revision} of {watching:?} overtakes {next:?}");
                }
            }
            return;
        }
        let mut watching = self.watching[&(stream, response.watch_id)].clone();
        for event in &response.events {
            self.check_event(&mut watching, event);
        }
        let last = self.history[watching.seen - 1].revision;
        assert!(last <= revision, "seed {seed}: an event of {last} in a response of {revision}");
        let cut = watching.next(&self.history).is_some_and(|(_, next)| next.revision == last);
        assert!(!cut || response.fragment, "seed {seed}: revision {last} is cut for {watching:?}");
        assert!(watching.request.fragment || !response.fragment, "seed {seed}: a fragment nobody asked for");
        watching.fragments_open = response.fragment;
        self.watching.insert((stream, response.watch_id), watching);
    }

    fn check_event(&mut self, watching: &mut ModelWatcher, event: &mvccpb::Event) {
        let seed = self.seed;
        let Some((position, change)) = watching.next(&self.history) else {
            panic!("seed {seed}: {watching:?} is told of {event:?}, which it must not see");
        };
        let kv = event.kv.as_ref().unwrap();
        let value = (event.r#type() == EventType::Put).then(|| String::from_utf8(kv.value.to_vec()).unwrap());
        let told = (kv.mod_revision, &kv.key[..], value);
        assert_eq!(told, (change.revision, change.key.as_bytes(), change.value.clone()), "seed {seed}: {watching:?}");
        match event.prev_kv.as_ref().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap()) {
            Some(before) => {
                assert!(watching.request.prev_kv, "seed {seed}: a previous version nobody asked for");
                assert_eq!(Some(before), change.before, "seed {seed}: {change:?}");
            }
            None => {
                let compacted = change.revision - 1 < watching.compacted;
                let none = !watching.request.prev_kv || change.before.is_none() || compacted;
                assert!(none, "seed {seed}: the version before {change:?} is missing");
            }
        }
        watching.seen = position + 1;
        self.events += 1;
    }

    /// Lets every client read everything. Then every watcher that was not cancelled must have seen all its changes.
    fn finish(mut self) -> usize {
        let mut was_idle = false;
        for round in 0.. {
            assert!(round < 100_000, "seed {}: no end of catching up", self.seed);
            let mut idle = true;
            for stream in 0..STREAMS {
                while let Some(response) = self.harness.read(stream) {
                    idle = false;
                    self.check(stream, &response);
                }
            }
            idle &= !self.harness.core.run_turn() & !self.finish_read();
            // The last turn may have queued responses.
            if std::mem::replace(&mut was_idle, idle) && idle {
                break;
            }
        }
        for (id, watching) in &self.watching {
            let missed = watching.next(&self.history);
            assert!(missed.is_none(), "seed {}: {id:?} {watching:?} was never told of {missed:?}", self.seed);
            assert!(!watching.fragments_open, "seed {}: {id:?} waits for a last fragment", self.seed);
        }
        assert!(self.requested.values().all(Vec::is_empty), "seed {}: a request without a response", self.seed);
        self.events
    }
}

#[test]
#[ignore = "slow"]
fn every_watcher_sees_exactly_its_part_of_the_history() {
    let events = check(0..SEEDS, MvccLimits::SMALL, WatchLimits::SMALL);
    assert!(events > 10_000, "only {events} events were looked at");
}

#[test]
fn every_watcher_sees_exactly_its_part_of_the_history_with_the_shipped_limits() {
    let events = check(SEEDS..SEEDS + SHIPPED_SEEDS, MvccLimits::SHIPPED, WatchLimits::SHIPPED);
    assert!(events > 1_000, "only {events} events were looked at");
}

/// Returns the number of events that the watchers got.
fn check(seeds: Range<u64>, mvcc_limits: MvccLimits, limits: WatchLimits) -> usize {
    let mut events = 0;
    for seed in kuorum_base::seed::range(seeds) {
        let mut world = WatchModel::new(seed, mvcc_limits, limits);
        for _ in 0..STEPS {
            world.step();
        }
        events += world.finish();
    }
    events
}
