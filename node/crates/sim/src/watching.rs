//! A simulated watch client: uses one stream to one member at a time, and resumes on another member if that one fails.

use bytes::Bytes;
use futures::FutureExt as _;
use kuorum_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use kuorum_proto::mvccpb::{Event, KeyValue, event::EventType};
use kuorum_state::watch::{WatchRequests, WatchResponses};

use crate::checker::Violation;
use crate::client::{TargetMember, range};
use crate::history::{ClientOperations, KeyChange, is_in};
use crate::member::ProcessId;
use crate::plan::RunParams;
use crate::random::Random;

const WATCHES_MAX: u64 = 3;

pub(super) struct WatchClient {
    stream: Option<SimWatchStream>,
    watches: Vec<SimWatch>,
}

struct SimWatchStream {
    member: u64,
    boot: u64,
    requests: WatchRequests,
    responses: WatchResponses,
}

/// One watch, over all the streams that carry it.
pub(super) struct SimWatch {
    key: Bytes,
    end: Bytes,
    previous: bool,
    /// The first revision whose changes may still be undelivered; 0 until the watch is created at the current revision.
    next_revision: i64,
    /// The index of the first change in the history that is not checked yet.
    position: usize,
    is_created: bool,
}

impl WatchClient {
    pub(super) fn new(plan: &RunParams, random: &mut Random) -> Self {
        let watch = |random: &mut Random| {
            let (key, end) = range(plan, random);
            SimWatch::new(key, end, random.permille(500))
        };
        let mut watches: Vec<SimWatch> = (0..random.between(1, WATCHES_MAX)).map(|_| watch(random)).collect();
        // An inverted range is refused, so clients do not send one.
        watches.retain(|watch| watch.end.is_empty() || *watch.end == [0] || watch.key < watch.end);
        Self { stream: None, watches }
    }

    /// The process that the stream is connected to.
    pub(super) fn on(&self) -> Option<ProcessId> {
        self.stream.as_ref().map(|stream| ProcessId { member: stream.member, boot: stream.boot })
    }

    /// Drops the stream, whose member may be gone.
    pub(super) fn leave(&mut self) {
        self.stream = None;
    }

    /// Opens a stream to a member, and resumes the watches there.
    pub(super) fn open(&mut self, peer: &TargetMember<'_>, history: &ClientOperations, random: &mut Random) {
        let (requests, responses) = peer.process.hub.open();
        for (number, watch) in (1..).zip(&mut self.watches) {
            watch.is_created = false;
            if watch.next_revision != 0 {
                watch.position = first_from(history, watch.next_revision);
            }
            requests.create(WatchCreateRequest {
                key: watch.key.clone(),
                range_end: watch.end.clone(),
                start_revision: watch.next_revision,
                watch_id: number,
                prev_kv: watch.previous,
                progress_notify: random.permille(500),
                ..WatchCreateRequest::default()
            });
        }
        self.stream = Some(SimWatchStream { member: peer.member, boot: peer.boot, requests, responses });
    }

    /// Requests a progress notification.
    pub(super) fn ask_progress(&self) {
        if let Some(stream) = &self.stream {
            stream.requests.request_progress();
        }
    }

    /// Receives and checks up to `most` responses.
    pub(super) fn poll(&mut self, most: usize, history: &ClientOperations) -> Result<(), Violation> {
        for _ in 0..most {
            let Some(stream) = &mut self.stream else { return Ok(()) };
            let Some(response) = stream.responses.next().now_or_never() else { return Ok(()) };
            let Some(response) = response.map(|response| response.decode()) else {
                return Err(format!("m{} closed a watch stream that it serves", stream.member));
            };
            let member = stream.member;
            if response.canceled {
                self.canceled(&response, history).map_err(|what| format!("m{member} {what}"))?;
                self.stream = None;
                return Ok(());
            }
            self.take(&response, history).map_err(|what| format!("m{member} {what}"))?;
        }
        Ok(())
    }

    /// Checks that all changes have been delivered.
    pub(super) fn check_complete(&self, history: &ClientOperations) -> Result<(), Violation> {
        let Some(stream) = &self.stream else { return Ok(()) };
        let owed = self.watches.iter().filter(|watch| watch.is_created).find_map(|watch| watch.next(history));
        match owed.map(|position| &history.changes[position]) {
            Some(change) => Err(format!("m{} never told a watcher of {change:?}", stream.member)),
            None => Ok(()),
        }
    }

    fn take(&mut self, response: &WatchResponse, history: &ClientOperations) -> Result<(), Violation> {
        if response.watch_id == -1 {
            return self.watches.iter_mut().try_for_each(|watch| watch.take(response, history));
        }
        self.watch(response.watch_id)?.take(response, history)
    }

    /// Only a compaction ends a watch.
    fn canceled(&mut self, response: &WatchResponse, history: &ClientOperations) -> Result<(), Violation> {
        let watch = self.watch(response.watch_id)?;
        let compacted = response.compact_revision;
        if watch.next_revision >= compacted || compacted > history.compacted() {
            return Err(format!(
                "cancelled a watch owed changes from revision {} as compacted at {compacted} ({:?})",
                watch.next_revision, response.cancel_reason
            ));
        }
        watch.next_revision = compacted;
        Ok(())
    }

    fn watch(&mut self, id: i64) -> Result<&mut SimWatch, Violation> {
        let position = usize::try_from(id - 1).ok().filter(|position| *position < self.watches.len());
        position.map(|position| &mut self.watches[position]).ok_or(format!("speaks of a watch {id} that nobody made"))
    }
}

impl SimWatch {
    pub(super) fn new(key: Bytes, end: Bytes, previous: bool) -> Self {
        Self { key, end, previous, next_revision: 0, position: 0, is_created: false }
    }

    pub(super) fn take(&mut self, response: &WatchResponse, history: &ClientOperations) -> Result<(), Violation> {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if revision > history.revision() {
            return Err(format!("tells watchers of revision {revision}, which nobody has committed"));
        }
        if response.created {
            self.is_created = true;
            if self.next_revision == 0 {
                self.next_revision = revision + 1;
                self.position = first_from(history, self.next_revision);
            }
            return Ok(());
        }
        if response.events.is_empty() {
            return if self.is_created { self.progress(revision, history) } else { Ok(()) };
        }
        for event in &response.events {
            self.event(event, history)?;
        }
        Ok(())
    }

    /// Checks a progress notification: every change up to its revision must have been delivered.
    fn progress(&mut self, revision: i64, history: &ClientOperations) -> Result<(), Violation> {
        if let Some(owed) = self.next(history).map(|position| &history.changes[position])
            && owed.revision <= revision
        {
            return Err(format!(
                "notified a watcher of progress to revision {revision} before the change of {} at {}",
                owed.key.escape_ascii(),
                owed.revision
            ));
        }
        self.position = self.position.max(first_from(history, revision + 1));
        self.next_revision = self.next_revision.max(revision + 1);
        Ok(())
    }

    fn event(&mut self, event: &Event, history: &ClientOperations) -> Result<(), Violation> {
        let Some(position) = self.next(history) else {
            return Err(format!("told a watcher of a change that there was not: {event:?}"));
        };
        let expected = &history.changes[position];
        if !is_event_of(event, expected) || !self.is_previous_of(event, expected, history) {
            return Err(format!("told a watcher of {event:?}; next is {expected:?}"));
        }
        self.position = position + 1;
        self.next_revision = expected.revision + 1;
        Ok(())
    }

    fn is_previous_of(&self, event: &Event, change: &KeyChange, history: &ClientOperations) -> bool {
        match &event.prev_kv {
            None => !self.previous || change.before.is_none() || change.revision - 1 < history.compacted(),
            shown => self.previous && *shown == change.before,
        }
    }

    /// The index of the next change that this watch must receive.
    fn next(&self, history: &ClientOperations) -> Option<usize> {
        let rest = history.changes.iter().enumerate().skip(self.position);
        rest.into_iter().find(|(_, change)| is_in(&change.key, &self.key, &self.end)).map(|(position, _)| position)
    }
}

fn first_from(history: &ClientOperations, revision: i64) -> usize {
    history.changes.partition_point(|change| change.revision < revision)
}

fn is_event_of(event: &Event, change: &KeyChange) -> bool {
    match &change.now {
        Some(kv) => event.r#type() == EventType::Put && event.kv.as_ref() == Some(kv),
        None => {
            let kv = KeyValue { key: change.key.clone(), mod_revision: change.revision, ..KeyValue::default() };
            event.r#type() == EventType::Delete && event.kv == Some(kv)
        }
    }
}

#[cfg(test)]
mod tests {
    use kuorum_proto::etcdserverpb::{PutRequest, ResponseHeader};
    use kuorum_state::command::Command;
    use kuorum_wal::{EntryKind, Index, LogEntry, Term};

    use super::*;

    /// Keys "a" and "b" in turn, at revisions 2 to 5.
    fn history() -> ClientOperations {
        let mut history = ClientOperations::new();
        for index in 1..=4_u64 {
            let key = if index % 2 == 1 { "a" } else { "b" };
            let put = Command::Put(PutRequest { key: key.into(), ..PutRequest::default() });
            let entry = LogEntry {
                term: Term::new(1),
                index: Index::new(index),
                kind: EntryKind::Normal,
                data: put.encode(index, kuorum_state::command::AdmissionStamp::default()),
            };
            history.commit(1, &entry, 0).unwrap();
        }
        history
    }

    fn response(revision: i64, events: &[Event]) -> WatchResponse {
        let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        WatchResponse { header, events: events.to_vec(), ..WatchResponse::default() }
    }

    fn event(history: &ClientOperations, position: usize) -> Event {
        let change = &history.changes[position];
        Event { r#type: EventType::Put.into(), kv: change.now.clone(), prev_kv: change.before.clone() }
    }

    /// A watch of "a" that begins before everything.
    fn watch(history: &ClientOperations) -> SimWatch {
        let mut watch = SimWatch::new("a".into(), Bytes::new(), true);
        watch.take(&WatchResponse { created: true, ..response(1, &[]) }, history).unwrap();
        watch
    }

    fn assert_violation(result: Result<(), Violation>, words: &str) {
        let violation = result.expect_err(words);
        assert!(violation.contains(words), "{violation}");
    }

    #[test]
    fn events_in_order_and_progress_behind_them_are_right() {
        let history = history();
        let mut watch = watch(&history);
        watch.take(&response(2, &[event(&history, 0)]), &history).unwrap();
        watch.take(&response(3, &[]), &history).unwrap();
        watch.take(&response(5, &[event(&history, 2)]), &history).unwrap();
        watch.take(&response(5, &[]), &history).unwrap();
        assert_eq!((watch.next_revision, watch.next(&history)), (6, None));
    }

    #[test]
    fn events_out_of_order_missing_twice_or_false_are_seen() {
        let history = history();
        let [first, second, other] = [0, 2, 1].map(|position| event(&history, position));
        let told = |events: &[Event]| watch(&history).take(&response(5, events), &history);
        assert_violation(told(&[second.clone(), first.clone()]), "told a watcher of");
        assert_violation(told(&[first.clone(), first.clone()]), "told a watcher of");
        assert_violation(told(&[other]), "told a watcher of");
        assert_violation(
            told(&[Event { prev_kv: None, ..first.clone() }, Event { prev_kv: None, ..second.clone() }]),
            "told a watcher of",
        );
        assert_violation(told(&[first, second.clone(), second]), "that there was not");
        assert_violation(watch(&history).take(&response(6, &[]), &history), "nobody has committed");
    }

    #[test]
    fn progress_before_an_event_is_seen() {
        let history = history();
        assert_violation(
            watch(&history).take(&response(2, &[]), &history),
            "progress to revision 2 before the change of a at 2",
        );
        watch(&history).take(&response(1, &[]), &history).unwrap();
    }
}
