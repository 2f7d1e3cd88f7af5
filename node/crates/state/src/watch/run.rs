//! A run of responses for one watcher. All watchers with the same keys and options share the responses, so a run costs
//! the watch thread one step for each watcher, however many revisions it has.

use std::ops::Range;
use std::sync::Arc;

use bytes::Buf as _;
use kuorum_store::mvcc::revision::Revision;

use crate::watch::encode::{EncodedWatchResponse, WatchIdField};
use crate::watch::event_bytes::EventBytes;

/// The memory of a shared response, without its events.
pub(super) const RESPONSE_OVERHEAD_BYTES: usize = size_of::<SharedResponse>();

/// Consecutive responses for one watcher. Never empty. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ResponseRun {
    shared: Arc<[SharedResponse]>,
    /// The responses that belong to this run.
    range: Range<usize>,
    /// It ends the head of each response.
    watch_id: WatchIdField,
}

#[derive(Debug)]
struct SharedResponse {
    response: EncodedWatchResponse,
    /// The revision of its first event.
    from: Revision,
    /// The bytes of the events in the responses before it.
    offset: usize,
}

impl ResponseRun {
    /// Makes a run of responses, each with the revision of its first event. `None` if there are none.
    pub(super) fn new(responses: impl ExactSizeIterator<Item = (Revision, EncodedWatchResponse)>) -> Option<Self> {
        let (count, mut end) = (responses.len(), 0);
        let share = |(from, response): (Revision, EncodedWatchResponse)| {
            let offset = end;
            end += response.rest().remaining();
            SharedResponse { response, from, offset }
        };
        (count > 0).then(|| Self {
            shared: responses.map(share).collect(),
            range: 0..count,
            watch_id: WatchIdField::NONE,
        })
    }

    /// Makes a run of one complete response. `from` is the revision of its first event, if it has one.
    pub(super) fn of_one(from: Revision, response: EncodedWatchResponse) -> Self {
        Self::new(std::iter::once((from, response))).expect("there is one")
    }

    /// Addresses responses that have no watch id yet.
    pub(super) fn for_watcher(self, watch_id: i64) -> Self {
        Self { watch_id: WatchIdField::new(watch_id), ..self }
    }

    /// The responses, each as the two parts of its head, and its events.
    pub fn parts(&self) -> impl ExactSizeIterator<Item = ([&[u8]; 2], &EventBytes)> {
        self.responses().iter().map(|shared| ([shared.response.head(), self.watch_id.bytes()], shared.response.rest()))
    }

    /// The responses without the watch id, each with the revision of its first event.
    pub(super) fn unaddressed(&self) -> impl Iterator<Item = (Revision, &EncodedWatchResponse)> {
        self.responses().iter().map(|shared| (shared.from, &shared.response))
    }

    pub(super) fn into_first(self) -> EncodedWatchResponse {
        self.responses()[0].response.addressed(&self.watch_id)
    }

    /// The revision of the first event.
    pub(super) fn first_revision(&self) -> Revision {
        self.responses()[0].from
    }

    pub(super) fn event_bytes(&self) -> usize {
        let (first, last) = (&self.shared[self.range.start], &self.shared[self.range.end - 1]);
        last.offset + last.response.rest().remaining() - first.offset
    }

    /// The approximate memory that the run holds. Counts shared events in full, and the responses that were split off
    /// too.
    pub(super) fn held_bytes(&self) -> usize {
        self.shared.len() * RESPONSE_OVERHEAD_BYTES + self.event_bytes()
    }

    /// Splits off the first responses: one, and as many more as take at most `bytes_max` with their overhead. `None` if
    /// that would leave nothing.
    pub(super) fn split_first(&mut self, bytes_max: usize) -> Option<Self> {
        let mut bytes = 0;
        let fits = |shared: &&SharedResponse| {
            bytes += RESPONSE_OVERHEAD_BYTES + shared.response.rest().remaining();
            bytes <= bytes_max
        };
        let end = self.range.start + self.responses().iter().take_while(fits).count().max(1);
        (end < self.range.end)
            .then(|| Self { range: std::mem::replace(&mut self.range.start, end)..end, ..self.clone() })
    }

    fn responses(&self) -> &[SharedResponse] {
        &self.shared[self.range.clone()]
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kuorum_proto::etcdserverpb::{ResponseHeader, WatchResponse};
    use kuorum_proto::mvccpb::Event;
    use prost::Message as _;

    use super::*;

    fn response(revision: i64, watch_id: i64) -> WatchResponse {
        let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        WatchResponse { header, watch_id, events: vec![Event { r#type: 1, ..Event::default() }], ..Default::default() }
    }

    #[test]
    fn a_run_is_encoded_as_by_prost_however_it_is_split() {
        let events = Bytes::from(WatchResponse { header: None, ..response(0, 0) }.encode_to_vec());
        let shared = |revision: u8| {
            let header = response(revision.into(), 0).header.unwrap();
            (Revision(revision.into()), EncodedWatchResponse::unaddressed(header, events.clone().into()))
        };
        for watch_id in [0, 7, -1] {
            let mut run = ResponseRun::new((2..7).map(shared)).unwrap().for_watcher(watch_id);
            let one = run.split_first(0).unwrap();
            let two = run.split_first(2 * (RESPONSE_OVERHEAD_BYTES + events.len())).unwrap();
            assert!(run.split_first(usize::MAX).is_none());
            assert_eq!((run.first_revision(), run.event_bytes()), (Revision(5), 2 * events.len()));
            assert_eq!([&one, &two, &run].map(|run| run.parts().len()), [1, 2, 2]);
            let parts = one.parts().chain(two.parts()).chain(run.parts());
            for (revision, (head, events)) in (2..).zip(parts) {
                assert_eq!([head[0], head[1], events.chunk()].concat(), response(revision, watch_id).encode_to_vec());
            }
            assert_eq!(run.into_first().decode(), response(5, watch_id));
        }
    }
}
