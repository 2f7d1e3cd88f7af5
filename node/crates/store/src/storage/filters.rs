//! The hook into fjall's LSM compactions. It sees each record, lets a [`RecordFilter`] drop it, paces the compaction to the disk,
//! and reports the progress of a major compaction.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use fjall::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};

use super::major_compaction::RewriteThrottle;
use super::write_back::WritePacer;
use super::{FilterFactory, RecordFilter};

/// Bytes of records between two progress reports.
const REPORT_BYTES: usize = 64 << 10;

/// Returns fjall's callback that picks the filter factory for a keyspace name.
pub(super) fn by_keyspace(
    make_filter: FilterFactory,
    pacer: WritePacer,
    rewriting: Arc<RewriteThrottle>,
) -> impl Fn(&str) -> Option<Arc<dyn Factory>> {
    move |keyspace| {
        let make_filter = (keyspace == "kv").then(|| Arc::clone(&make_filter));
        let rewriting = AssertUnwindSafe(Arc::clone(&rewriting));
        Some(Arc::new(HookFactory { make_filter, pacer: pacer.clone(), rewriting }))
    }
}

struct HookFactory {
    make_filter: Option<FilterFactory>,
    pacer: WritePacer,
    // A panic ends the process.
    rewriting: AssertUnwindSafe<Arc<RewriteThrottle>>,
}

impl Factory for HookFactory {
    fn name(&self) -> &'static str {
        "kuorum-versions"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        let filter = self.make_filter.as_ref().map(|make| make());
        let (pacer, rewriting) = (self.pacer.clone(), Arc::clone(&self.rewriting));
        Box::new(CompactionHook { filter, pacer, rewriting, records: 0, bytes: 0 })
    }
}

struct CompactionHook {
    filter: Option<Box<dyn RecordFilter>>,
    pacer: WritePacer,
    rewriting: Arc<RewriteThrottle>,
    /// Records since the last report, and their bytes.
    records: u64,
    bytes: usize,
}

impl CompactionFilter for CompactionHook {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        let (key, value) = (item.key(), item.value()?);
        let bytes = key.len() + value.len();
        (self.records, self.bytes) = (self.records + 1, self.bytes + bytes);
        if self.bytes >= REPORT_BYTES {
            self.rewriting.advance(std::mem::take(&mut self.records), std::mem::take(&mut self.bytes) as u64);
        }
        if self.filter.as_mut().is_some_and(|filter| filter.should_drop(key, &value)) {
            // Each record key is written only once, so dropping it uncovers no older value.
            return Ok(Verdict::Destroy);
        }
        self.pacer.add(bytes);
        Ok(Verdict::Keep)
    }

    /// fjall calls this before it takes the lock under which it syncs the last table.
    fn finish(self: Box<Self>) {
        self.rewriting.finish();
        self.pacer.finish();
    }
}
