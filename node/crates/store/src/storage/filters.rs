//! The hook into fjall's LSM compactions. It sees each record, lets a [`RowFilter`] drop it, paces the compaction to the disk,
//! and reports the progress of a major compaction.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use fjall::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};

use super::rewriting::Rewriting;
use super::write_back::Pace;
use super::{MakeRowFilter, RowFilter};

/// Bytes of records between two progress reports.
const REPORT_BYTES: usize = 64 << 10;

/// Returns fjall's callback that picks the filter factory for a keyspace name.
pub(super) fn by_space(
    make_filter: MakeRowFilter,
    pace: Pace,
    rewriting: Arc<Rewriting>,
) -> impl Fn(&str) -> Option<Arc<dyn Factory>> {
    move |space| {
        let make_filter = (space == "kv").then(|| Arc::clone(&make_filter));
        Some(Arc::new(Filters { make_filter, pace: pace.clone(), rewriting: AssertUnwindSafe(Arc::clone(&rewriting)) }))
    }
}

struct Filters {
    make_filter: Option<MakeRowFilter>,
    pace: Pace,
    // A panic ends the process.
    rewriting: AssertUnwindSafe<Arc<Rewriting>>,
}

impl Factory for Filters {
    fn name(&self) -> &'static str {
        "kuorum-versions"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        let rule = self.make_filter.as_ref().map(|make| make());
        Box::new(Filter { rule, pace: self.pace.clone(), rewriting: Arc::clone(&self.rewriting), rows: 0, bytes: 0 })
    }
}

struct Filter {
    rule: Option<Box<dyn RowFilter>>,
    pace: Pace,
    rewriting: Arc<Rewriting>,
    /// Records since the last report, and their bytes.
    rows: u64,
    bytes: usize,
}

impl CompactionFilter for Filter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        let (key, value) = (item.key(), item.value()?);
        let bytes = key.len() + value.len();
        (self.rows, self.bytes) = (self.rows + 1, self.bytes + bytes);
        if self.bytes >= REPORT_BYTES {
            self.rewriting.advance(std::mem::take(&mut self.rows), std::mem::take(&mut self.bytes) as u64);
        }
        if self.rule.as_mut().is_some_and(|rule| rule.drops(key, &value)) {
            // Each record key is written only once, so dropping it uncovers no older value.
            return Ok(Verdict::Destroy);
        }
        self.pace.add(bytes);
        Ok(Verdict::Keep)
    }

    /// fjall calls this before it takes the lock under which it syncs the last table.
    fn finish(self: Box<Self>) {
        self.rewriting.finish();
        self.pace.finish();
    }
}
