//! Lets the engine's compactions ask a [`RowFilter`] which rows to drop.

use fjall::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};

use super::{MakeRowFilter, RowFilter};

pub(super) struct Filters(pub(super) MakeRowFilter);

impl Factory for Filters {
    fn name(&self) -> &'static str {
        "kuorum-versions"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Filter((self.0)()))
    }
}

struct Filter(Box<dyn RowFilter>);

impl CompactionFilter for Filter {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        // A row is written once under its key, so nothing older can show through where it is taken away.
        Ok(if self.0.drops(item.key(), &item.value()?) { Verdict::Destroy } else { Verdict::Keep })
    }
}
