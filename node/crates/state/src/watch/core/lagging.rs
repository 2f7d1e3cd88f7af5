//! Lists the watchers that lag, for operators.

use std::cmp::Reverse;

use bytes::Bytes;
use kuorum_proto::kuorum::v1::LaggingWatcher;

use super::{SeenRevision, WatchCore};
use crate::watch::stream::WatchStream;
use crate::watch::watcher::WatchedKeys;

/// The sweeps that the timeline reaches back. A longer lag shows as this long.
const TIMELINE_MAX: usize = 3_600;
const LISTED_MAX: usize = 100;
/// So one stream does not fill the list.
const LISTED_PER_STREAM_MAX: usize = 10;
const KEY_BYTES_MAX: usize = 128;

impl WatchCore {
    /// The watchers that lack a change from before the last call, the slowest first. Call it once for each sweep.
    pub(in crate::watch) fn lagging(&mut self) -> Vec<LaggingWatcher> {
        let of_stream = |stream: &WatchStream| {
            let lags = stream.unsynced.iter().filter_map(|number| Some((Reverse(self.lag_ms(*number)?), *number)));
            least(lags.collect(), LISTED_PER_STREAM_MAX)
        };
        let slowest = least(self.streams.values().flat_map(of_stream).collect(), LISTED_MAX);
        if self.timeline.back().is_none_or(|last| last.revision < self.revision) {
            self.timeline.drain(..self.timeline.len() / TIMELINE_MAX);
            self.timeline.push_back(SeenRevision { revision: self.revision, seen_ms: self.now_ms });
        }
        slowest.into_iter().map(|(Reverse(lag_ms), number)| self.describe(number, lag_ms)).collect()
    }

    /// A watcher that began in the past lags only since it was created.
    fn lag_ms(&self, number: u64) -> Option<u64> {
        let watcher = &self.watchers[&number];
        let next = watcher.behind()?;
        let SeenRevision { seen_ms, .. } =
            self.timeline.get(self.timeline.partition_point(|seen| seen.revision < next))?;
        Some(self.now_ms.saturating_sub(watcher.created_ms.max(*seen_ms))).filter(|lag_ms| *lag_ms >= 1_000)
    }

    fn describe(&self, number: u64, lag_ms: u64) -> LaggingWatcher {
        let watcher = &self.watchers[&number];
        let (stream, WatchedKeys::One(key) | WatchedKeys::Range(key, _)) =
            (&self.streams[&watcher.stream], &watcher.watched);
        let owner = stream.owner.as_ref();
        LaggingWatcher {
            caller: owner.map(|owner| owner.caller.clone()),
            port: owner.map_or(0, |owner| owner.port.into()),
            member: String::new(),
            key: Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]),
            is_range: matches!(watcher.watched, WatchedKeys::Range(..)),
            revisions: watcher.behind().map_or(0, |next| self.revision.next().0.abs_diff(next.0)),
            lag_ms,
            is_stalled: stream.stalled_sweeps > 1,
        }
    }
}

fn least<T: Ord>(mut all: Vec<T>, count: usize) -> Vec<T> {
    if all.len() > count {
        all.select_nth_unstable(count);
        all.truncate(count);
    }
    all.sort_unstable();
    all
}
