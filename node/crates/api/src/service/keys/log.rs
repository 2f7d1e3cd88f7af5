//! `Keys/Log`: when the keys below a prefix were written.
//!
//! A change of a key that the caller may not read is dropped first, so it affects no count, burst or common prefix.
//! A page has whole revisions only.

use std::sync::Arc;

use kuorum_proto::kuorum::v1::{LogEntry, LogRequest, LogResponse};
use kuorum_state::policy::timeline::{Present, Timeline};
use kuorum_store::bursts::{LogPage, Write};
use kuorum_store::mvcc::Store;
use kuorum_store::mvcc::change_log::{ChangeLogPosition, KeyChange};
use kuorum_store::mvcc::key_ranges::KeyRanges;
use kuorum_store::mvcc::query::BadRevision;
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use kuorum_store::storage::StorageError;

use super::point_in_time::{present, uncertainty_ms};
use super::steps::{self, ScanProgress, SteppedScan};
use super::{limit_of, visible_below};
use crate::service::caller::Caller;
use crate::service::thread_pool::JobOwner;
use crate::service::{Node, Result, refusal_of};

pub(crate) async fn log(node: Arc<Node>, caller: Arc<Caller>, request: LogRequest) -> Result<LogResponse> {
    node.consensus.read_barrier().await?;
    let (permit, visible) = visible_below(&node, &caller, &request.prefix, &[]).await?;
    let present = present(&node);
    if request.revision > present.revision.0 {
        return Err(BadRevision::Future { current: present.revision }.into());
    }
    let newest = if request.revision > 0 { Revision(request.revision) } else { present.revision };
    let limit = limit_of(request.limit);
    let scan = LogScan {
        page: LogPage::default(),
        request,
        visible,
        timeline: node.plugins.timeline().clone(),
        present,
        newest,
        position: ChangeLogPosition { next: Some(ChangeId::end_of(newest)), compacted: Revision(0) },
        revision: None,
    };
    let LogScan { page, position, timeline, .. } = steps::run(&node, &caller, scan).await?;
    let group = move || {
        let (mut entries, cut) = page.finish(limit);
        for entry in &mut entries {
            let first = Revision(entry.first_revision);
            entry.uncertainty_ms = timeline.with_times(present, |times| uncertainty_ms(times, first));
        }
        (entries, cut)
    };
    let (entries, cut) = node.pools.medium.run(JobOwner::of(&node, &caller), group).await?;
    let next_revision = cut.or(position.next.map(|next| next.main.0)).unwrap_or(0);
    permit.confirm(&node).map(|()| LogResponse {
        entries,
        next_revision,
        compact_revision: position.compacted.0.max(0),
    })
}

struct LogScan {
    request: LogRequest,
    visible: KeyRanges,
    timeline: Timeline,
    present: Present,
    /// The revision at which this call began.
    newest: Revision,
    position: ChangeLogPosition,
    /// The visible changes of the revision that is being read.
    revision: Option<LogEntry>,
    page: LogPage,
}

impl SteppedScan for LogScan {
    fn step(&mut self, store: &Store) -> Result<ScanProgress> {
        let Some(from) = self.position.next else { return Ok(ScanProgress::Done) };
        let after = Revision(self.request.after_revision);
        let mut added = Ok(());
        let position = store.visit_changes_back(from, after, &mut |revision, key, change| {
            if added.is_ok() {
                added = self.add(Write { revision, key, change }, store);
            }
        });
        self.position = added.and(position).map_err(|error| refusal_of(error.into()))?;
        // A compaction between two steps may have taken the rest of the revision.
        self.revision.take_if(|entry| entry.last_revision <= self.position.compacted.0);
        let next = self.position.next.map(|next| next.main);
        self.finish_revision_unless(next);
        Ok(match next {
            Some(next) if next == self.newest => ScanProgress::Unresumable,
            Some(_) if self.page.is_full() => ScanProgress::Done,
            Some(_) => ScanProgress::Resumable,
            None => ScanProgress::Done,
        })
    }
}

impl LogScan {
    fn add(&mut self, write: Write<'_>, store: &Store) -> Result<(), StorageError> {
        let is_wanted = write.change == KeyChange::Deleted || !self.request.deletes_only;
        if !is_wanted || !write.key.starts_with(&self.request.prefix) || !self.visible.contains(write.key) {
            return Ok(());
        }
        self.finish_revision_unless(Some(write.revision));
        write.count(&mut self.revision, store)
    }

    /// Adds the revision that is being read to the page, unless the next change belongs to it.
    fn finish_revision_unless(&mut self, next: Option<Revision>) {
        let Some(entry) = self.revision.take_if(|entry| Some(Revision(entry.last_revision)) != next) else { return };
        let at_ms = self.timeline.with_times(self.present, |times| times.time_of(Revision(entry.last_revision)));
        self.page.push(LogEntry { first_ms: at_ms.unwrap_or(0), last_ms: at_ms.unwrap_or(0), ..entry });
    }
}
