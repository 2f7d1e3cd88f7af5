//! Watch responses that are sent together. Small ones are copied, and the events of large ones stay shared with other
//! streams.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Buf;
use kuorum_state::watch::EventBytes;

use super::client::ClientState;

/// Events of up to this size are copied. Larger ones already count against the budget, once for all streams.
const COPIED_BYTES_MAX: usize = 1 << 10;
/// A batch is full with this many bytes of its own, which is about one HTTP/2 frame, or with this many in all.
pub(super) const OWN_BYTES_MAX: usize = 15 << 10;
const BYTES_MAX: usize = 1 << 20;

/// Counts as unread for its client until it is sent or dropped.
pub(crate) struct EventBatch {
    own: Vec<u8>,
    /// How much of `own` is sent.
    sent: usize,
    /// Shared events, each with its offset in `own`. None is empty.
    shared: VecDeque<(usize, EventBytes)>,
    remaining: usize,
    /// `None` while messages are added.
    client: Option<Arc<ClientState>>,
}

impl EventBatch {
    pub(super) fn new() -> Box<Self> {
        Box::new(Self { own: Vec::new(), sent: 0, shared: VecDeque::new(), remaining: 0, client: None })
    }

    /// Adds a message: first the parts that are this stream's own, then the events.
    pub(super) fn add(&mut self, head: [&[u8]; 3], events: &EventBytes) {
        let (head_bytes, is_copied) =
            (head.iter().map(|part| part.len()).sum::<usize>(), events.remaining() <= COPIED_BYTES_MAX);
        self.remaining += head_bytes + events.remaining();
        self.own.reserve(head_bytes + if is_copied { events.remaining() } else { 0 });
        head.iter().for_each(|part| self.own.extend_from_slice(part));
        match is_copied {
            true => events.slices().for_each(|slice| self.own.extend_from_slice(slice)),
            false => self.shared.push_back((self.own.len(), events.clone())),
        }
    }

    /// The bytes that certainly still fit. `None` if the batch is full.
    pub(super) fn room(&self) -> Option<usize> {
        OWN_BYTES_MAX.checked_sub(self.own.len()).filter(|_| self.remaining < BYTES_MAX)
    }

    /// Ends the batch, and counts it.
    pub(super) fn queue_for(&mut self, client: &Arc<ClientState>) {
        client.count_queued(self.remaining);
        client.count_small(self.own.len(), false);
        self.client = Some(Arc::clone(client));
    }
}

impl Buf for EventBatch {
    fn remaining(&self) -> usize {
        self.remaining
    }

    fn chunk(&self) -> &[u8] {
        match self.shared.front() {
            Some((offset, events)) if *offset == self.sent => events.chunk(),
            Some((offset, _)) => &self.own[self.sent..*offset],
            None => &self.own[self.sent..],
        }
    }

    fn advance(&mut self, mut count: usize) {
        self.remaining = self.remaining.checked_sub(count).expect("nobody advances past the end");
        self.client.iter().for_each(|client| client.count_sent(count));
        while let Some((offset, events)) = self.shared.front_mut().filter(|(offset, _)| self.sent + count > *offset) {
            count -= *offset - std::mem::replace(&mut self.sent, *offset);
            let of_events = count.min(events.remaining());
            events.advance(of_events);
            count -= of_events;
            self.shared.pop_front_if(|(_, events)| !events.has_remaining());
        }
        self.sent += count;
    }
}

impl Drop for EventBatch {
    fn drop(&mut self) {
        if let Some(client) = &self.client {
            client.count_sent(self.remaining);
            client.count_small(self.own.len(), true);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn messages_with_large_parts_are_written_in_order_however_they_are_cut() {
        let large: Bytes = (0..=u8::MAX).cycle().take(COPIED_BYTES_MAX + 1).collect();
        for step in [1, 7, 1_000, 5_000] {
            let (mut batch, mut expected) = (EventBatch::new(), Vec::new());
            for chunks in
                [vec!["small".into()], vec![large.clone(), "x".into(), large.clone()], vec![large.clone()], vec![]]
            {
                expected.extend([&b"head"[..], &chunks.concat()].concat());
                batch.add([b"he", b"a", b"d"], &chunks.into_iter().collect());
            }
            let mut written = Vec::new();
            while batch.has_remaining() {
                let ahead = batch.chunk()[..step.min(batch.chunk().len())].to_vec();
                batch.advance(ahead.len());
                written.extend(ahead);
            }
            assert!(written == expected, "in steps of {step}");
        }
    }
}
