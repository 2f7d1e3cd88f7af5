//! Encodes watch responses. Each event is encoded once for all its receivers. A response is a small head of its own,
//! and events that it shares with the responses to others.

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use kuorum_proto::mvccpb::{Event, KeyValue, event};
use kuorum_store::mvcc::query::ChangeKind;
use prost::Message;
use prost::encoding::{WireType, decode_varint, encode_key, encode_varint, encoded_len_varint};

/// The field number of `events` in `WatchResponse`.
const EVENTS_TAG: u32 = 11;
/// The longest head in bytes. It has a header of four numbers, the watcher's id and the fragment flag. A field is one
/// byte and a number, and a number takes ten bytes at most.
const HEAD_BYTES_MAX: usize = 2 + 4 * 11 + 11 + 2;

/// A `WatchResponse` in two parts, its head and its events.
#[derive(Clone, Debug)]
pub struct EncodedWatchResponse {
    head: [u8; HEAD_BYTES_MAX],
    head_bytes: u8,
    rest: Bytes,
}

impl EncodedWatchResponse {
    /// Makes a response without events.
    pub(super) fn control(response: &WatchResponse) -> Self {
        Self { head: [0; HEAD_BYTES_MAX], head_bytes: 0, rest: response.encode_to_vec().into() }
    }

    fn with_events(head: &WatchResponse, events: Bytes) -> Self {
        let mut bytes = [0; HEAD_BYTES_MAX];
        let mut free = &mut bytes[..];
        head.encode(&mut free).expect("HEAD_BYTES_MAX is the longest head");
        let head_bytes = u8::try_from(HEAD_BYTES_MAX - free.len()).expect("HEAD_BYTES_MAX is below 256");
        Self { head: bytes, head_bytes, rest: events }
    }

    pub fn head(&self) -> &[u8] {
        &self.head[..usize::from(self.head_bytes)]
    }

    pub fn rest(&self) -> &Bytes {
        &self.rest
    }

    pub fn decode(&self) -> WatchResponse {
        let bytes = [self.head(), self.rest()].concat();
        WatchResponse::decode(&bytes[..]).expect("it was encoded here")
    }
}

/// Encodes an event as a field of a response, with the field's key and length.
pub(super) fn event(kind: ChangeKind, kv: &KeyValue, previous: Option<&KeyValue>) -> Bytes {
    let kind = match kind {
        ChangeKind::Put => event::EventType::Put,
        ChangeKind::Delete => event::EventType::Delete,
    };
    let event = Event { r#type: kind.into(), kv: Some(kv.clone()), prev_kv: previous.cloned() };
    let length = event.encoded_len();
    let mut bytes = Vec::with_capacity(length + 1 + encoded_len_varint(length as u64));
    encode_key(EVENTS_TAG, WireType::LengthDelimited, &mut bytes);
    encode_varint(length as u64, &mut bytes);
    event.encode_raw(&mut bytes);
    bytes.into()
}

/// Joins encoded events into one piece.
pub(super) fn join(events: &[&Bytes]) -> Bytes {
    match events {
        [one] => Bytes::clone(one),
        several => {
            let mut joined = Vec::with_capacity(several.iter().map(|event| event.len()).sum());
            several.iter().for_each(|event| joined.extend_from_slice(event));
            joined.into()
        }
    }
}

/// Calls `send` with a response that holds these events. Splits it into several responses if `fragment_bytes` is set
/// and the response reaches that size.
///
/// A fragment ends before the event that would take it to `fragment_bytes`, but it holds at least one event. Every
/// fragment except the last says that more follow (etcd: sendFragments).
pub(super) fn with_events(
    header: ResponseHeader,
    watch_id: i64,
    events: Bytes,
    fragment_bytes: Option<usize>,
    send: &mut impl FnMut(EncodedWatchResponse),
) {
    let head = |fragment: bool| WatchResponse { header: Some(header), watch_id, fragment, ..WatchResponse::default() };
    let whole = head(false);
    let mut rest = events;
    if let Some(limit) = fragment_bytes.filter(|limit| whole.encoded_len() + rest.len() >= *limit) {
        let fragment = head(true);
        let bytes_max = limit.saturating_sub(fragment.encoded_len());
        loop {
            let part = rest.split_to(fitting_len(&rest, bytes_max));
            if rest.is_empty() {
                rest = part;
                break;
            }
            send(EncodedWatchResponse::with_events(&fragment, part));
        }
    }
    send(EncodedWatchResponse::with_events(&whole, rest));
}

/// The length of the first events that together take less than `bytes_max` bytes. Covers at least one event.
fn fitting_len(events: &[u8], bytes_max: usize) -> usize {
    let mut end = 0;
    loop {
        // Skips the field key, which is one byte.
        let Some(mut rest) = events.get(end + 1..) else { return end };
        let length = decode_varint(&mut rest).expect("it was encoded here");
        let next = events.len() - rest.len() + usize::try_from(length).expect("it is in memory");
        if end > 0 && next >= bytes_max {
            return end;
        }
        end = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv(key: &str, value_bytes: usize) -> KeyValue {
        KeyValue {
            key: key.to_owned().into(),
            value: vec![b'v'; value_bytes].into(),
            mod_revision: 7,
            ..KeyValue::default()
        }
    }

    fn responses(header: ResponseHeader, events: &[Bytes], fragment_bytes: Option<usize>) -> Vec<EncodedWatchResponse> {
        let mut responses = Vec::new();
        let events = join(&events.iter().collect::<Vec<_>>());
        with_events(header, 5, events, fragment_bytes, &mut |response| responses.push(response));
        responses
    }

    #[test]
    fn a_response_decodes_to_what_went_in() {
        let header = ResponseHeader { revision: 9, cluster_id: 1, member_id: 2, raft_term: 3 };
        let events =
            [event(ChangeKind::Put, &kv("a", 3), None), event(ChangeKind::Delete, &kv("b", 0), Some(&kv("b", 1)))];
        let [response] = &responses(header, &events, None)[..] else { panic!("one response") };
        let response = response.decode();
        assert_eq!((response.header, response.watch_id, response.events.len()), (Some(header), 5, 2));
        assert_eq!(response.events[1].prev_kv, Some(kv("b", 1)));
    }

    #[test]
    fn the_longest_head_fits() {
        let header = ResponseHeader { revision: -1, cluster_id: u64::MAX, member_id: u64::MAX, raft_term: u64::MAX };
        let head = WatchResponse { header: Some(header), watch_id: -1, fragment: true, ..WatchResponse::default() };
        assert_eq!(EncodedWatchResponse::with_events(&head, Bytes::new()).decode(), head);
        assert_eq!(head.encoded_len(), HEAD_BYTES_MAX);
    }

    #[test]
    fn fragments_stay_below_the_limit_and_all_but_the_last_say_so() {
        let events: Vec<Bytes> = (0..5).map(|_| event(ChangeKind::Put, &kv("a", 400), None)).collect();
        let responses = responses(ResponseHeader::default(), &events, Some(1_000));
        assert!(responses.iter().all(|response| response.head().len() + response.rest().len() < 1_000));
        let decoded: Vec<WatchResponse> = responses.iter().map(EncodedWatchResponse::decode).collect();
        assert_eq!(decoded.iter().map(|response| response.events.len()).collect::<Vec<_>>(), [2, 2, 1]);
        assert_eq!(decoded.iter().map(|response| response.fragment).collect::<Vec<_>>(), [true, true, false]);
    }

    #[test]
    fn an_event_larger_than_the_limit_travels_alone() {
        let events: Vec<Bytes> = [2_000, 10].map(|size| event(ChangeKind::Put, &kv("a", size), None)).into();
        let responses = responses(ResponseHeader::default(), &events, Some(1_000));
        assert_eq!(responses.iter().map(|response| response.decode().events.len()).collect::<Vec<_>>(), [1, 1]);
    }
}
