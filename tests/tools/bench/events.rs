//! Reads responses field by field. Decoding them whole would cost more than serving them.

/// The size of the time at the start of a value, in bytes.
pub(crate) const TIME_BYTES: usize = 8;
/// The field numbers of ResponseHeader, WatchResponse, Event and KeyValue.
const HEADER: u64 = 1;
const HEADER_REVISION: u64 = 3;
const CREATED: u64 = 3;
const CANCELED: u64 = 4;
const EVENTS: u64 = 11;
const EVENT_KV: u64 = 2;
const EVENT_PREV_KV: u64 = 3;
const KV_MOD_REVISION: u64 = 3;
const KV_VALUE: u64 = 5;

#[derive(Clone, Copy, Default)]
pub(crate) struct Event {
    pub(crate) revision: u64,
    /// The time at the start of the value.
    pub(crate) due_us: u64,
    pub(crate) has_previous: bool,
}

#[derive(Default)]
pub(crate) struct WatchResponse {
    pub(crate) is_created: bool,
    pub(crate) has_events: bool,
}

/// Reads a WatchResponse, and calls `found` with each event.
pub(crate) fn read(
    message: &[u8],
    mut found: impl FnMut(Event) -> Result<(), String>,
) -> Result<WatchResponse, String> {
    let mut response = WatchResponse::default();
    for field in Fields(message) {
        match field? {
            (CREATED, Value::Number(1)) => response.is_created = true,
            (CANCELED, Value::Number(1)) => return Err("a watcher was canceled".into()),
            (EVENTS, Value::Bytes(bytes)) => {
                response.has_events = true;
                found(event(bytes)?)?;
            }
            _ => {}
        }
    }
    Ok(response)
}

fn event(bytes: &[u8]) -> Result<Event, String> {
    let mut event = Event { has_previous: bytes_of(bytes, EVENT_PREV_KV).is_some(), ..Event::default() };
    for field in Fields(bytes_of(bytes, EVENT_KV).ok_or("an event without a key")?) {
        match field? {
            (KV_MOD_REVISION, Value::Number(revision)) => event.revision = revision,
            (KV_VALUE, Value::Bytes(value)) => {
                event.due_us = u64::from_be_bytes(*value.first_chunk().ok_or("an event without a time")?);
            }
            _ => {}
        }
    }
    Ok(event)
}

/// The revision in the header of any response.
pub(crate) fn revision(message: &[u8]) -> Result<u64, String> {
    let mut header = Fields(bytes_of(message, HEADER).unwrap_or_default()).map_while(Result::ok);
    match header.find(|(number, _)| *number == HEADER_REVISION) {
        Some((_, Value::Number(revision))) => Ok(revision),
        _ => Err("a response without a revision".into()),
    }
}

fn bytes_of(message: &[u8], wanted: u64) -> Option<&[u8]> {
    match Fields(message).map_while(Result::ok).find(|(number, _)| *number == wanted)? {
        (_, Value::Bytes(bytes)) => Some(bytes),
        (_, Value::Number(_)) => None,
    }
}

/// The fields of one protobuf message, one after the other.
struct Fields<'a>(&'a [u8]);

enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u64, Value<'a>), String>;

    fn next(&mut self) -> Option<Self::Item> {
        (!self.0.is_empty()).then(|| self.field().ok_or_else(|| "a message that is no protobuf".to_owned()))
    }
}

impl<'a> Fields<'a> {
    fn field(&mut self) -> Option<(u64, Value<'a>)> {
        let tag = self.varint()?;
        let value = match tag & 7 {
            0 => Value::Number(self.varint()?),
            2 => {
                let length = usize::try_from(self.varint()?).ok()?;
                let (bytes, rest) = self.0.split_at_checked(length)?;
                self.0 = rest;
                Value::Bytes(bytes)
            }
            _ => return None,
        };
        Some((tag >> 3, value))
    }

    fn varint(&mut self) -> Option<u64> {
        prost::encoding::decode_varint(&mut self.0).ok()
    }
}
