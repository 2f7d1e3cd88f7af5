//! Makes an HTTP/2 client wait with single calls, while its other calls continue.
//!
//! Clients send a frame of each call in turn, so in a burst all messages are partial at once. To hold back some and
//! finish others, a server needs small stream windows that it enlarges one by one. h2 can't do that: all its stream
//! windows have one size, and it returns credit only to the stream and the connection together. Messages that wait
//! would use up the connection's window, and none could finish.
//!
//! So h2 keeps a large stream window and returns credit as always, and this module sends frames of its own:
//!
//! | frame | when |
//! |---|---|
//! | SETTINGS with a smaller stream window | at the start, and a smaller one still while many messages wait |
//! | WINDOW_UPDATE with the difference to h2's window | once for a call that may send the rest ([`WithheldCredit`]) |
//! | SETTINGS with a limit on streams | at the start, and when calls that never end have used up a part of it |
//!
//! The client's window is never larger than h2 takes it to be, so h2 sees no violation. [`super::outbound`] puts the
//! frames between those of h2, and [`super::inbound`] hides their acknowledgements from it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use futures::task::AtomicWaker;
use parking_lot::Mutex;

/// The stream window as h2 knows it. It fits the largest message at the default limit.
pub(super) const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// What a call may send before its message is granted memory. It is the protocol's default, and etcd's.
const FIRST_WINDOW_BYTES: u32 = 65_535;
/// The same while the connection is crowded. It must hold the header of a message.
const NARROW_WINDOW_BYTES: u32 = 1 << 10;
/// The limit on streams is raised once lasting calls have taken this many from the short ones.
const LASTING_CALLS_STEP: u32 = 1_024;
/// While more bytes of frames are unsent, nothing is read that could cause further ones.
const UNSENT_BYTES_MAX: usize = 64 << 10;

/// Frame types and settings (RFC 9113, 6.5 and 6.9).
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
const MAX_CONCURRENT_STREAMS: u16 = 3;
const INITIAL_WINDOW_SIZE: u16 = 4;

/// The state of one connection. It sends nothing unless the connection is HTTP/2.
#[derive(Default)]
pub(super) struct FlowControl {
    has_frames: AtomicBool,
    connection_task: AtomicWaker,
    // A lock, since the connection's task and those of its calls share it. They run on one thread.
    state: Mutex<FlowState>,
}

#[derive(Default)]
struct FlowState {
    unsent: Vec<u8>,
    /// Messages that wait for memory.
    waiting: usize,
    is_narrow: bool,
    lasting_calls: u32,
    /// Short calls that the connection may have open. Its client queues further ones, which costs the member nothing.
    short_calls_max: u32,
    /// The limit on streams that the client was told, and that of the flag. Both are 0 unless the connection is HTTP/2.
    streams: u32,
    streams_max: u32,
}

/// The rest of a stream's window. The client gets it when this is dropped.
pub(crate) struct WithheldCredit {
    pub(super) flow: Arc<FlowControl>,
    pub(super) stream: u32,
}

/// Counts a message that waits for memory. The stream windows widen again when the last is dropped.
pub(super) struct WaitingMessage(Arc<FlowControl>);

/// Counts a call that may never end, such as a watch.
pub(super) struct LastingCall(Arc<FlowControl>);

impl FlowControl {
    /// Queues the first settings. They follow those of h2, and replace them.
    pub(super) fn begin(&self, short_calls_max: u32, streams_max: u32) {
        self.change(|state| {
            state.streams_max = streams_max;
            state.short_calls_max = short_calls_max;
            state.streams = short_calls_max.min(streams_max);
            state.queue_settings();
        });
    }

    /// Names the task that sends the frames.
    pub(super) fn set_task(&self, task: &Waker) {
        self.connection_task.register(task);
    }

    /// Moves the unsent frames to the end of `out`, which must end with a whole frame.
    pub(super) fn take_frames(&self, out: &mut Vec<u8>) {
        if self.has_frames.load(Ordering::Relaxed) {
            self.has_frames.store(false, Ordering::Relaxed);
            out.extend(std::mem::take(&mut self.state.lock().unsent));
        }
    }

    pub(super) fn has_frames(&self) -> bool {
        self.has_frames.load(Ordering::Relaxed)
    }

    pub(super) fn is_congested(&self) -> bool {
        self.has_frames() && self.state.lock().unsent.len() > UNSENT_BYTES_MAX
    }

    fn change(&self, change: impl FnOnce(&mut FlowState)) {
        let mut state = self.state.lock();
        change(&mut state);
        if !state.unsent.is_empty() {
            self.has_frames.store(true, Ordering::Relaxed);
            self.connection_task.wake();
        }
    }
}

impl FlowState {
    fn set_narrow(&mut self, is_narrow: bool) {
        if self.is_narrow != is_narrow {
            self.is_narrow = is_narrow;
            self.queue_settings();
        }
    }

    fn queue_settings(&mut self) {
        let window = if self.is_narrow { NARROW_WINDOW_BYTES } else { FIRST_WINDOW_BYTES };
        let mut payload = Vec::new();
        for (setting, value) in [(INITIAL_WINDOW_SIZE, window), (MAX_CONCURRENT_STREAMS, self.streams)] {
            payload.extend(setting.to_be_bytes());
            payload.extend(value.to_be_bytes());
        }
        self.queue(SETTINGS, 0, &payload);
    }

    fn queue(&mut self, kind: u8, stream: u32, payload: &[u8]) {
        let length = u8::try_from(payload.len()).expect("these frames have a few bytes");
        self.unsent.extend([0, 0, length, kind, 0]);
        self.unsent.extend(stream.to_be_bytes());
        self.unsent.extend(payload);
    }
}

impl Drop for WithheldCredit {
    fn drop(&mut self) {
        let increment = STREAM_WINDOW_BYTES - FIRST_WINDOW_BYTES;
        self.flow.change(|state| state.queue(WINDOW_UPDATE, self.stream, &increment.to_be_bytes()));
    }
}

impl WaitingMessage {
    pub(super) fn of(flow: &Arc<FlowControl>) -> Self {
        flow.change(|state| state.waiting += 1);
        Self(Arc::clone(flow))
    }

    /// Lets the client send hardly anything of further messages, until none waits.
    pub(super) fn narrow(&self) {
        self.0.change(|state| state.set_narrow(true));
    }
}

impl Drop for WaitingMessage {
    fn drop(&mut self) {
        self.0.change(|state| {
            state.waiting -= 1;
            if state.waiting == 0 {
                state.set_narrow(false);
            }
        });
    }
}

impl LastingCall {
    /// The limit on streams grows with these calls, so that they never keep the client from starting another.
    pub(super) fn of(flow: &Arc<FlowControl>) -> Self {
        flow.change(|state| {
            state.lasting_calls += 1;
            let wanted = state.lasting_calls.saturating_add(state.short_calls_max);
            if state.streams < state.streams_max && wanted >= state.streams.saturating_add(LASTING_CALLS_STEP) {
                state.streams = wanted.min(state.streams_max);
                state.queue_settings();
            }
        });
        Self(Arc::clone(flow))
    }
}

impl Drop for LastingCall {
    fn drop(&mut self) {
        self.0.change(|state| state.lasting_calls -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The stream window and the limit on streams of each unsent SETTINGS frame.
    fn settings(flow: &FlowControl) -> Vec<(u32, u32)> {
        let mut frames = Vec::new();
        flow.take_frames(&mut frames);
        let value = |frame: &[u8], at: usize| u32::from_be_bytes(frame[at..at + 4].try_into().unwrap());
        frames.chunks(9 + 12).map(|frame| (value(frame, 11), value(frame, 17))).collect()
    }

    #[test]
    fn the_windows_stay_narrow_until_no_message_waits() {
        let flow = Arc::<FlowControl>::default();
        flow.begin(4_096, 100);
        let [first, second] = [(); 2].map(|()| WaitingMessage::of(&flow));
        first.narrow();
        second.narrow();
        drop(first);
        assert_eq!(settings(&flow), [(FIRST_WINDOW_BYTES, 100), (NARROW_WINDOW_BYTES, 100)]);
        drop(second);
        assert_eq!(settings(&flow), [(FIRST_WINDOW_BYTES, 100)]);
    }

    #[test]
    fn lasting_calls_raise_the_limit_on_streams_up_to_the_flag() {
        let flow = Arc::<FlowControl>::default();
        let open = |count| Vec::from_iter((0..count).map(|_| LastingCall::of(&flow)));
        drop(open(2_000));
        assert_eq!(settings(&flow), [], "a connection that is not HTTP/2 gets no frames");
        flow.begin(4_096, 7_000);
        let _calls = open(7_000);
        assert_eq!(Vec::from_iter(settings(&flow).iter().map(|(_, streams)| *streams)), [4_096, 5_120, 6_144, 7_000]);
    }
}
