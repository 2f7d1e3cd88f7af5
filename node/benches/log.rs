//! Appending to the WAL, without the sync: encoding, checksums and one write.

use std::sync::Arc;

use bytes::Bytes;
use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use kuorum::log::{Disk, EntryKind, FileDisk, HardState, Index, Log, LogEntry, LogOptions, MemDisk, Metadata, Term};
use tempfile::TempDir;

mod settings;

/// A put of some 250 bytes.
const ENTRY_BYTES: usize = 300;
/// The entries of one iteration. Each uses a new WAL, since a growing one would fill the memory or the disk.
const ENTRIES: u64 = 4_096;
/// One segment holds all entries of an iteration.
const OPTIONS: LogOptions = LogOptions { segment_bytes: 4 << 20, unsafe_no_fsync: false };

/// An empty WAL and its directory.
struct EmptyWal {
    log: Log,
    _dir: Option<TempDir>,
}

impl EmptyWal {
    fn on(disk: Arc<dyn Disk>, dir: Option<TempDir>) -> Self {
        let log =
            Log::create(disk, Metadata { node_id: 1, cluster_id: 1, data_dir: 0 }, OPTIONS).expect("the disk is empty");
        Self { log, _dir: dir }
    }

    fn in_memory() -> Self {
        Self::on(Arc::new(MemDisk::new()), None)
    }

    /// Uses the build directory, since the temporary directory may be a tmpfs.
    fn in_files() -> Self {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("the build directory can be written");
        let disk = FileDisk::open(dir.path()).expect("a new directory is nobody's");
        Self::on(Arc::new(disk), Some(dir))
    }
}

fn entries() -> Vec<LogEntry> {
    let data = Bytes::from(vec![b'v'; ENTRY_BYTES]);
    let entry =
        |index| LogEntry { term: Term::new(1), index: Index::new(index), kind: EntryKind::Normal, data: data.clone() };
    (1..=ENTRIES).map(entry).collect()
}

/// Time and throughput of a round of [`ENTRIES`].
fn append(criterion: &mut Criterion) {
    let entries = entries();
    let mut group = criterion.benchmark_group("log/append");
    group.throughput(Throughput::Elements(ENTRIES));
    let disks = [("memory", EmptyWal::in_memory as fn() -> EmptyWal), ("file", EmptyWal::in_files)];
    for (disk, make) in disks {
        for batch in [1, 16, 256] {
            group.bench_with_input(BenchmarkId::new(disk, batch), &batch, |bencher, batch| {
                let round = |empty: &mut EmptyWal| {
                    for entries in entries.chunks(*batch) {
                        let state = HardState { term: Term::new(1), vote: 1, commit: entries[0].index - 1 };
                        empty.log.append(entries, Some(&state), false).expect("the disk has free space");
                    }
                };
                bencher.iter_batched_ref(make, round, BatchSize::PerIteration);
            });
        }
    }
}

criterion_group! {
    name = log;
    config = settings::criterion();
    targets = append
}
criterion_main!(log);
