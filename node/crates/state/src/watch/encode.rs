//! Encodes watch responses. A response is a small head of its own, and events that it shares with the responses to
//! others.

use std::collections::HashMap;

use bytes::{Buf as _, Bytes};
use kuorum_base::budget::Budget;
use kuorum_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use kuorum_proto::mvccpb::{KeyValue, event};
use kuorum_store::mvcc::query::ChangeKind;
use prost::Message;
use prost::encoding::{self, WireType, decode_varint, encode_key, encode_varint};

use crate::watch::event_bytes::EventBytes;

/// Longer keys and values are shared. Events of up to this size are copied for each stream, and counted there.
const COPIED_BYTES_MAX: usize = 1 << 10;
/// The field number of `events` in `WatchResponse`.
const EVENTS_TAG: u32 = 11;
/// The longest head in bytes. It has a header of four numbers, the watcher's id and the fragment flag. A field is one
/// byte and a number, and a number takes ten bytes at most.
pub(super) const HEAD_BYTES_MAX: usize = 2 + 4 * FIELD_BYTES_MAX + FIELD_BYTES_MAX + 2;
const FIELD_BYTES_MAX: usize = 11;
/// The field number of `watch_id` in `WatchResponse`.
const WATCH_ID_TAG: u32 = 2;

/// The encoded field `watch_id`.
#[derive(Clone, Copy, Debug)]
pub(super) struct WatchIdField {
    bytes: [u8; FIELD_BYTES_MAX],
    len: u8,
}

impl WatchIdField {
    /// No field, which protobuf reads as 0.
    pub(super) const NONE: Self = Self { bytes: [0; FIELD_BYTES_MAX], len: 0 };

    pub(super) fn new(watch_id: i64) -> Self {
        let mut bytes = [0; FIELD_BYTES_MAX];
        let mut free = &mut bytes[..];
        if watch_id != 0 {
            encoding::int64::encode(WATCH_ID_TAG, &watch_id, &mut free);
        }
        let len = u8::try_from(FIELD_BYTES_MAX - free.len()).expect("FIELD_BYTES_MAX is below 256");
        Self { bytes, len }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }
}

/// A `WatchResponse` in two parts, its head and its events.
#[derive(Clone, Debug)]
pub struct EncodedWatchResponse {
    head: [u8; HEAD_BYTES_MAX],
    head_bytes: u8,
    rest: EventBytes,
}

impl EncodedWatchResponse {
    /// Makes a response without events.
    pub(super) fn control(response: &WatchResponse) -> Self {
        Self { head: [0; HEAD_BYTES_MAX], head_bytes: 0, rest: Bytes::from(response.encode_to_vec()).into() }
    }

    /// Makes a response whose head is only the header, so that the watch id can follow it.
    pub(super) fn unaddressed(header: ResponseHeader, events: EventBytes) -> Self {
        Self::with_events(&WatchResponse { header: Some(header), ..WatchResponse::default() }, events)
    }

    /// Makes a copy whose head ends with this field.
    pub(super) fn addressed(&self, watch_id: &WatchIdField) -> Self {
        let mut copy = self.clone();
        copy.head_bytes += watch_id.len;
        copy.head[self.head().len()..usize::from(copy.head_bytes)].copy_from_slice(watch_id.bytes());
        copy
    }

    /// The header of a response with events.
    pub(super) fn header(&self) -> ResponseHeader {
        WatchResponse::decode(self.head()).ok().and_then(|head| head.header).expect("it was encoded here")
    }

    fn with_events(head: &WatchResponse, events: EventBytes) -> Self {
        let mut bytes = [0; HEAD_BYTES_MAX];
        let mut free = &mut bytes[..];
        head.encode(&mut free).expect("HEAD_BYTES_MAX is the longest head");
        let head_bytes = u8::try_from(HEAD_BYTES_MAX - free.len()).expect("HEAD_BYTES_MAX is below 256");
        Self { head: bytes, head_bytes, rest: events }
    }

    pub fn head(&self) -> &[u8] {
        &self.head[..usize::from(self.head_bytes)]
    }

    pub fn rest(&self) -> &EventBytes {
        &self.rest
    }

    pub fn decode(&self) -> WatchResponse {
        WatchResponse::decode(self.head().chain(self.rest.clone())).expect("it was encoded here")
    }
}

/// Charges each shared value to the budget once, for as long as any stream holds it.
pub(super) struct SharedValues {
    budget: Budget,
    /// By address and length.
    charged: HashMap<(usize, usize), Bytes>,
}

impl SharedValues {
    pub(super) fn new(budget: &Budget) -> Self {
        Self { budget: budget.clone(), charged: HashMap::new() }
    }

    pub(super) fn clear(&mut self) {
        self.charged = HashMap::new();
    }

    fn charge(&mut self, value: Bytes) -> Bytes {
        self.charged.entry((value.as_ptr().addr(), value.len())).or_insert_with(|| self.budget.track(value)).clone()
    }
}

/// Encodes events as fields of a response.
#[derive(Default)]
pub(super) struct EventWriter {
    copied: Vec<u8>,
    /// Long keys and values, each with its offset in `copied`.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
}

impl EventWriter {
    pub(super) fn bytes(&self) -> usize {
        self.copied.len() + self.shared_bytes
    }

    pub(super) fn copied_bytes(&self) -> usize {
        self.copied.len()
    }

    /// The field numbers here are those of `Event`, and below those of `KeyValue`.
    pub(super) fn push(&mut self, kind: ChangeKind, kv: &KeyValue, previous: Option<&KeyValue>) {
        let delete = (kind == ChangeKind::Delete).then_some(event::EventType::Delete as i32);
        let length = delete.map_or(0, |kind| encoding::int32::encoded_len(1, &kind))
            + encoding::message::encoded_len(2, kv)
            + previous.map_or(0, |previous| encoding::message::encoded_len(3, previous));
        self.copied.reserve(length.min(COPIED_BYTES_MAX) + 1 + encoding::encoded_len_varint(length as u64));
        self.begin_field(EVENTS_TAG, length);
        delete.inspect(|kind| encoding::int32::encode(1, kind, &mut self.copied));
        self.key_value(2, kv);
        previous.inspect(|previous| self.key_value(3, previous));
    }

    fn key_value(&mut self, tag: u32, kv: &KeyValue) {
        let KeyValue { key, create_revision, mod_revision, version, value, lease } = kv;
        self.begin_field(tag, kv.encoded_len());
        self.bytes_field(1, key);
        self.number_field(2, *create_revision);
        self.number_field(3, *mod_revision);
        self.number_field(4, *version);
        self.bytes_field(5, value);
        self.number_field(6, *lease);
    }

    fn begin_field(&mut self, tag: u32, length: usize) {
        encode_key(tag, WireType::LengthDelimited, &mut self.copied);
        encode_varint(length as u64, &mut self.copied);
    }

    fn number_field(&mut self, tag: u32, number: i64) {
        if number != 0 {
            encoding::int64::encode(tag, &number, &mut self.copied);
        }
    }

    fn bytes_field(&mut self, tag: u32, bytes: &Bytes) {
        if bytes.is_empty() {
            return;
        }
        self.begin_field(tag, bytes.len());
        if bytes.len() <= COPIED_BYTES_MAX {
            return self.copied.extend_from_slice(bytes);
        }
        self.shared.push((self.copied.len(), bytes.clone()));
        self.shared_bytes += bytes.len();
    }

    pub(super) fn finish(self, values: &mut SharedValues) -> EventBytes {
        let copied = Bytes::from(self.copied.into_boxed_slice());
        let copied = if copied.len() > COPIED_BYTES_MAX { values.budget.track(copied) } else { copied };
        let Some(&(last, _)) = self.shared.last() else { return copied.into() };
        let mut from = 0;
        let pair = |(to, value)| [copied.slice(std::mem::replace(&mut from, to)..to), values.charge(value)];
        self.shared.into_iter().flat_map(pair).chain([copied.slice(last..)]).collect()
    }
}

/// Calls `send` with a response that holds these events. Splits it into several responses if it reaches
/// `fragment_bytes`.
///
/// A fragment ends before the event that would take it to `fragment_bytes`, but it holds at least one event. Every
/// fragment except the last says that more follow (etcd: sendFragments).
pub(super) fn with_events(
    header: ResponseHeader,
    watch_id: i64,
    events: EventBytes,
    fragment_bytes: usize,
    send: &mut impl FnMut(EncodedWatchResponse),
) {
    let head = |fragment: bool| WatchResponse { header: Some(header), watch_id, fragment, ..WatchResponse::default() };
    let whole = head(false);
    let mut rest = events;
    if whole.encoded_len() + rest.remaining() >= fragment_bytes {
        let fragment = head(true);
        let bytes_max = fragment_bytes.saturating_sub(fragment.encoded_len());
        loop {
            let part = rest.split_to(fitting_len(&rest, bytes_max));
            if !rest.has_remaining() {
                rest = part;
                break;
            }
            send(EncodedWatchResponse::with_events(&fragment, part));
        }
    }
    send(EncodedWatchResponse::with_events(&whole, rest));
}

/// The length of the first events that together take less than `bytes_max` bytes. Covers at least one event.
fn fitting_len(events: &EventBytes, bytes_max: usize) -> usize {
    let (mut rest, mut end) = (events.clone(), 0);
    while rest.has_remaining() {
        // Skips the field key, which is one byte.
        rest.advance(1);
        let length = decode_varint(&mut rest).expect("it was encoded here");
        rest.advance(usize::try_from(length).expect("it is in memory"));
        let next = events.remaining() - rest.remaining();
        if end > 0 && next >= bytes_max {
            break;
        }
        end = next;
    }
    end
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

    fn responses(value_sizes: &[usize], fragment_bytes: usize) -> Vec<EncodedWatchResponse> {
        let (mut writer, mut responses) = (EventWriter::default(), Vec::new());
        value_sizes.iter().for_each(|bytes| writer.push(ChangeKind::Put, &kv("a", *bytes), None));
        let events = writer.finish(&mut SharedValues::new(&Budget::new(0)));
        with_events(ResponseHeader::default(), 5, events, fragment_bytes, &mut |response| responses.push(response));
        responses
    }

    #[test]
    fn events_are_encoded_as_by_prost_and_a_large_value_is_shared_and_charged_once() {
        let large = KeyValue { create_revision: 2, version: 3, lease: -4, ..kv("b", 5_000) };
        let (budget, mut writer, mut expected) = (Budget::new(0), EventWriter::default(), WatchResponse::default());
        for (r#type, kv, prev_kv) in [(0, large.clone(), Some(kv("b", 3))), (1, kv("b", 0), Some(large.clone()))] {
            writer.push(if r#type == 0 { ChangeKind::Put } else { ChangeKind::Delete }, &kv, prev_kv.as_ref());
            expected.events.push(kuorum_proto::mvccpb::Event { r#type, kv: Some(kv), prev_kv });
        }
        let events = writer.finish(&mut SharedValues::new(&budget));
        assert_eq!(events.slices().collect::<Vec<_>>().concat(), expected.encode_to_vec());
        assert_eq!(events.slices().filter(|slice| slice.as_ptr() == large.value.as_ptr()).count(), 2);
        assert_eq!(budget.reserved_bytes(), 5_000);
        drop(events);
        assert_eq!(budget.reserved_bytes(), 0);
    }

    #[test]
    fn the_longest_head_fits() {
        let header = ResponseHeader { revision: -1, cluster_id: u64::MAX, member_id: u64::MAX, raft_term: u64::MAX };
        let head = WatchResponse { header: Some(header), watch_id: -1, fragment: true, ..WatchResponse::default() };
        assert_eq!(EncodedWatchResponse::with_events(&head, Bytes::new().into()).decode(), head);
        assert_eq!(head.encoded_len(), HEAD_BYTES_MAX);
    }

    #[test]
    fn fragments_stay_below_the_limit_and_all_but_the_last_say_so() {
        let responses = responses(&[4_000; 5], 10_000);
        assert!(responses.iter().all(|response| response.head().len() + response.rest().remaining() < 10_000));
        let decoded: Vec<WatchResponse> = responses.iter().map(EncodedWatchResponse::decode).collect();
        assert_eq!(decoded.iter().map(|response| response.events.len()).collect::<Vec<_>>(), [2, 2, 1]);
        assert_eq!(decoded.iter().map(|response| response.fragment).collect::<Vec<_>>(), [true, true, false]);
    }

    #[test]
    fn an_event_larger_than_the_limit_travels_alone() {
        let responses = responses(&[2_000, 10], 1_000);
        assert_eq!(responses.iter().map(|response| response.decode().events.len()).collect::<Vec<_>>(), [1, 1]);
    }
}
