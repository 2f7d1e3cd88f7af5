//! Takes the steps that the [rule](super::rule) finds due, and logs them.

use std::mem::discriminant;

use kuorum_base::clock::Stopwatch;
use kuorum_base::files::disk_reserve;
use kuorum_base::{info, metrics};
use kuorum_store::mvcc::Store;
use kuorum_store::storage::{CollectionStats, StorageError};

use super::rule::{self, Facts, Load, Step};

/// How a pass has ended, if none of its steps has failed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PassEnd {
    Done,
    /// A step that was taken is still due. Taking it again would free no more.
    Stuck,
}

/// Frees the garbage of a store that serves no client, as far as the rule asks for that.
pub fn reclaim_garbage(store: &Store, quota_bytes: Option<u64>) -> Result<(), StorageError> {
    run_pass(store, &|| facts_of(store, quota_bytes, Load::Idle), &mut |_, _| ()).map(drop)
}

pub(super) fn facts_of(store: &Store, quota_bytes: Option<u64>, load: Load) -> Facts {
    // Half a reserve earlier than the refusal of writes, since freeing garbage needs space too.
    let disk_spare_bytes = store.disk_free_bytes().saturating_sub(disk_reserve::reserved_bytes() * 3 / 2);
    let versions = count_versions(store);
    Facts { sizes: store.sizes(), garbage: store.garbage(), versions, quota_bytes, disk_spare_bytes, load }
}

/// About the number of versions in the store: one for each key, and one for each revision of its history.
pub(super) fn count_versions(store: &Store) -> u64 {
    store.key_count() + store.revision().0.abs_diff(store.physically_compacted().0)
}

/// Takes each kind of step at most once, and calls `before` with it. After a failure the other steps still run, since
/// they may free the space that it lacked. The first failure is returned.
pub(super) fn run_pass(
    store: &Store,
    observe: &dyn Fn() -> Facts,
    before: &mut dyn FnMut(Step, &Facts),
) -> Result<PassEnd, StorageError> {
    let mut taken = Vec::new();
    let mut outcome = Ok(());
    loop {
        let facts = observe();
        let due = rule::due_steps(&facts);
        let Some(&step) = due.iter().find(|step| !taken.contains(&discriminant(*step))) else {
            return outcome.map(|()| if due.is_empty() { PassEnd::Done } else { PassEnd::Stuck });
        };
        taken.push(discriminant(&step));
        before(step, &facts);
        outcome = outcome.and(take_step(store, step));
    }
}

fn take_step(store: &Store, step: Step) -> Result<(), StorageError> {
    let started = Stopwatch::start();
    match step {
        Step::Measure => store.measure_garbage()?,
        Step::FreeValues(tolerance) => {
            let CollectionStats { copied_bytes, freed_bytes, postponed_bytes } = store.free_values(tolerance)?;
            if copied_bytes + freed_bytes + postponed_bytes > 0 {
                info!(
                    "collected garbage in value files",
                    "freed-bytes" = freed_bytes,
                    "copied-bytes" = copied_bytes,
                    "postponed-bytes" = postponed_bytes,
                    took = took(started)
                );
            }
        }
        Step::MergeTables => {
            let before = store.sizes().allocated_bytes;
            store.merge_tables()?;
            info!(
                "merged tables to free their garbage",
                "bytes-before" = before,
                "bytes-after" = store.sizes().allocated_bytes,
                took = took(started)
            );
        }
    }
    Ok(())
}

pub(super) fn defragment(store: &Store) -> Result<(), StorageError> {
    let started = Stopwatch::start();
    let metrics = &metrics::get().disk;
    let before = store.sizes().allocated_bytes;
    metrics.defrag_inflight.set(1.0);
    let result = store.defragment();
    metrics.defrag_inflight.set(0.0);
    metrics.defrag_seconds.record(started.elapsed().as_secs_f64());
    result?;
    let after = store.sizes().allocated_bytes;
    info!("finished defragmenting", "bytes-before" = before, "bytes-after" = after, took = took(started));
    Ok(())
}

fn took(started: Stopwatch) -> String {
    format!("{:.3}s", started.elapsed().as_secs_f64())
}
