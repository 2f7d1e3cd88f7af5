//! The hook into fjall's merges. It sees each record, drops the obsolete ones, and paces the merge to the disk.

use std::cell::RefCell;
use std::sync::{Arc, RwLock};

use fjall::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};
use lsm_tree::AnyTree;

use super::trees::FilterHooks;
use super::write_back::WritePacer;
use super::{FilterFactory, Keyspace, RecordFilter, tables};

thread_local! {
    /// The tree that this thread rewrites.
    static REWRITTEN: RefCell<Option<AnyTree>> = const { RefCell::new(None) };
}

/// The key below which the records of `rev` are obsolete.
// A lock, since the disk thread raises it and merges read it. fjall wants it to be unwind safe, which parking_lot's is
// not.
#[derive(Clone, Default)]
pub(super) struct RevFloor(Arc<RwLock<Vec<u8>>>);

struct BelowFloor(Vec<u8>);

impl RevFloor {
    pub(super) fn set(&self, key: &[u8]) {
        let mut floor = self.0.write().expect("a panic ends the process");
        assert!(**floor <= *key, "the floor of `rev` falls from {floor:?} to {key:?}");
        key.clone_into(&mut floor);
    }

    fn filters(&self) -> FilterFactory {
        let floor = Arc::clone(&self.0);
        Arc::new(move || Box::new(BelowFloor(floor.read().expect("a panic ends the process").clone())))
    }
}

impl RecordFilter for BelowFloor {
    fn should_drop(&mut self, key: &[u8]) -> bool {
        *key < *self.0
    }
}

/// The filters of [`Keyspace::ALL`].
pub(super) type Filters = [Option<FilterFactory>; 3];

pub(super) fn all(kv_filter: FilterFactory, rev_floor: &RevFloor) -> Filters {
    [Some(kv_filter), Some(rev_floor.filters()), None]
}

pub(super) fn hooks(filters: Filters, pacer: WritePacer) -> FilterHooks {
    Arc::new(move |keyspace| {
        let make_filter = match keyspace {
            "kv" => filters[Keyspace::Kv as usize].clone(),
            "rev" => filters[Keyspace::Rev as usize].clone(),
            _ => None,
        };
        Some(Arc::new(HookFactory { make_filter, pacer: pacer.clone() }))
    })
}

/// Runs merges that replace all tables of a tree, see [`tables::prefetch_trailers`].
pub(super) fn rewriting<T>(tree: &AnyTree, rewrite: impl FnOnce() -> T) -> T {
    REWRITTEN.set(Some(tree.clone()));
    let outcome = rewrite();
    REWRITTEN.set(None);
    outcome
}

struct HookFactory {
    make_filter: Option<FilterFactory>,
    pacer: WritePacer,
}

impl Factory for HookFactory {
    fn name(&self) -> &'static str {
        "kuorum-versions"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        let filter = self.make_filter.as_ref().map(|make| make());
        Box::new(MergeHook { filter, pacer: self.pacer.clone(), kept: 0 })
    }
}

struct MergeHook {
    filter: Option<Box<dyn RecordFilter>>,
    pacer: WritePacer,
    /// The number of records that stay.
    kept: u64,
}

impl CompactionFilter for MergeHook {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        if self.filter.as_mut().is_some_and(|filter| filter.should_drop(item.key())) {
            // This may uncover an older copy of the record. That copy is just as obsolete.
            return Ok(Verdict::Destroy);
        }
        self.kept += 1;
        self.pacer.add(item.key().len() + item.value()?.len());
        Ok(Verdict::Keep)
    }

    /// fjall calls this before it takes the lock under which it syncs the last table.
    fn finish(self: Box<Self>) {
        REWRITTEN.with_borrow(|tree| tree.iter().for_each(|tree| tables::prefetch_trailers(tree, self.kept)));
        self.pacer.finish();
    }
}
