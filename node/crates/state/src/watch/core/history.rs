//! Serves the watchers that the recent changes cannot serve, from reads of the store's history. Watchers share a read.

use std::rc::Rc;

use kuorum_base::error;
use kuorum_store::mvcc::query::BadRevision;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{HistoryLimit, ReadError};

use super::WatchCore;
use super::unsynced::StoppedWatcher;
use super::unsynced::{RESPONSE_BYTES, first_revision};
use crate::watch::reads::{HistoryRead, HistorySpan, StoreRead};
use crate::watch::recent::NoPrevious;
use crate::watch::watcher::ReadKind;

/// Unfinished reads. Each has a thread, so one that is long or hangs leaves the others to other watchers.
pub(in crate::watch) const HISTORY_READS_MAX: usize = 3;
/// How many changes one read scans. That takes about 5 ms.
pub(super) const RECORDS_PER_READ: usize = 10_000;
/// The bytes of one read follow the free capacity of the outboxes. The smallest fits one response, so that nothing is
/// read twice.
const READ_BYTES_MIN: usize = RESPONSE_BYTES / 8 * 7;
const READ_BYTES_MAX: usize = 3 * RESPONSE_BYTES;
/// The backoff after a failed read, and the least time between two log lines about one.
const READ_BACKOFF_MS: u64 = 1_000;
/// Failed reads in a row after which a watcher is canceled. A peer that has a copy of a corrupt value may return
/// meanwhile.
pub(super) const READ_ATTEMPTS: u8 = 10;

#[derive(Default)]
pub(super) struct HistoryReads {
    /// The first revision of each unfinished read.
    running: Vec<Revision>,
    begun: usize,
    /// The end of the first backoff.
    pub(super) retry_ms: Option<u64>,
    log_at_ms: u64,
}

impl WatchCore {
    /// Begins as many reads for these watchers as may run. All of them wait, for their own read or for a free thread.
    pub(super) fn read_history(&mut self, mut watchers: Vec<(Revision, u64)>) {
        watchers.retain(|(next, number)| {
            let retry_ms = self.watchers[number].retry_ms;
            self.wait(*number, ReadKind::History);
            if retry_ms > self.now_ms {
                self.history.retry_ms = Some(self.history.retry_ms.map_or(retry_ms, |first| first.min(retry_ms)));
            }
            retry_ms <= self.now_ms && !self.history.running.contains(next)
        });
        while self.history.running.len() < HISTORY_READS_MAX
            && let Some(from) = first_revision(&watchers, self.history.begun + 1)
        {
            let room = |(_, number): &(_, u64)| self.streams[&self.watchers[number].stream].outbox.room(&self.options);
            let room = watchers.iter().filter(|(next, _)| *next == from).map(room).min().unwrap_or(0);
            let bytes_max = room.clamp(READ_BYTES_MIN, READ_BYTES_MAX);
            let wanting = watchers.iter().filter(|(_, number)| self.watchers[number].options.prev_kv);
            let read = HistoryRead {
                from,
                through: self.revision,
                limit: HistoryLimit {
                    revisions_max: self.options.limits.revisions_per_turn,
                    bytes_max,
                    records_max: RECORDS_PER_READ,
                },
                watchers: self.group(from, watchers.iter()),
                with_previous: self.group(from, wanting),
            };
            self.reads.push(StoreRead::History(self.store.clone(), Box::new(read)));
            self.history.running.push(from);
            self.history.begun += 1;
            self.sync_queue.mark_read();
            watchers.retain(|(next, _)| *next != from);
        }
    }

    pub(super) fn finish_history(&mut self, read: &HistoryRead, span: Result<HistorySpan, ReadError>) {
        self.history.running.retain(|from| *from != read.from);
        self.sync_queue.wake(ReadKind::History);
        let HistorySpan { changes, next, failure } = match span {
            Ok(span) => span,
            Err(error) => return self.fail_history(read, &error),
        };
        if let Some(error) = failure.filter(|_| self.may_log()) {
            error!("the previous value for watchers can't be read", error = error.to_string());
        }
        let changes: Vec<_> = changes.into_iter().map(Rc::new).collect();
        for StoppedWatcher { next, number, failure } in self.advance_groups(&read.watchers, &changes, read.from..next) {
            match failure {
                NoPrevious::Unreadable => self.count_failed_read(number, next),
                NoPrevious::TooLarge => {
                    let reason = format!("kuorum: the previous values of revision {} are too large to send", next.0);
                    self.cancel_unsynced(number, Revision(0), reason);
                }
                NoPrevious::Unread(_) | NoPrevious::Prefetching => unreachable!("a history read decides on each"),
            }
        }
    }

    fn fail_history(&mut self, read: &HistoryRead, error: &ReadError) {
        for number in read.watchers.all().flat_map(|(_, watchers)| watchers) {
            match error {
                _ if self.behind(*number) != Some(read.from) => {}
                ReadError::Refused(BadRevision::Compacted { compacted }) => {
                    self.cancel_unsynced(*number, *compacted, String::new());
                }
                error => {
                    if self.may_log() {
                        error!("the history for watchers can't be read", error = error.to_string());
                    }
                    self.count_failed_read(*number, read.from);
                }
            }
        }
    }

    fn may_log(&mut self) -> bool {
        let is_due = self.now_ms >= self.history.log_at_ms;
        if is_due {
            self.history.log_at_ms = self.now_ms + READ_BACKOFF_MS;
        }
        is_due
    }

    /// Makes a watcher back off, or cancels it if it has no attempt left.
    fn count_failed_read(&mut self, number: u64, from: Revision) {
        let watcher = self.watchers.get_mut(&number).expect("it was looked up for this read");
        (watcher.failed_reads, watcher.retry_ms) = (watcher.failed_reads + 1, self.now_ms + READ_BACKOFF_MS);
        if watcher.failed_reads >= READ_ATTEMPTS {
            let reason = format!("kuorum: the history from revision {} can't be read; see the member's log", from.0);
            self.cancel_unsynced(number, Revision(0), reason);
        }
    }
}
