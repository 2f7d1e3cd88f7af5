//! Notices a response that comes while a request's body is still being sent, such as 401, 413 or 507.
//!
//! ureq reads only after it has written the whole body. It would report a broken pipe, or send gigabytes that the
//! server discards. So this transport looks for input between writes, and after a failed one. Once a response has begun
//! it discards all output, and ureq soon gets to reading.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ureq::unversioned::transport::{Buffers, ConnectionDetails, Connector, Either, NextTimeout, Transport};

use crate::clock;

/// How often to look for a response, and for how long. The OS rounds the wait up to some milliseconds.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const POLL_WAIT: Duration = Duration::from_millis(2);
/// The wait for a response after a failed write.
const LAST_WAIT: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(crate) struct EarlyResponse {
    /// Whether requests go through a CONNECT tunnel. The connection to the proxy is made by the same connectors.
    pub(crate) is_tunnelled: bool,
    /// Set once output is discarded.
    pub(crate) is_interrupted: Arc<AtomicBool>,
}

#[derive(Debug)]
pub(crate) struct Listening<T> {
    inner: T,
    is_interrupted: Arc<AtomicBool>,
    polled_at: Instant,
    /// Whether there is input that ureq has not seen.
    has_unseen: bool,
}

impl<T: Transport> Connector<T> for EarlyResponse {
    type Out = Either<T, Listening<T>>;

    fn connect(&self, details: &ConnectionDetails<'_>, inner: Option<T>) -> Result<Option<Self::Out>, ureq::Error> {
        if self.is_tunnelled && details.config.proxy().is_none() {
            return Ok(inner.map(Either::A));
        }
        let (is_interrupted, polled_at) = (Arc::clone(&self.is_interrupted), clock::now());
        Ok(inner.map(|inner| Either::B(Listening { inner, is_interrupted, polled_at, has_unseen: false })))
    }
}

impl<T: Transport> Listening<T> {
    /// Waits for input. Returns whether a final response has begun.
    fn poll(&mut self, wait: Duration) -> bool {
        // A failure shows in the next write.
        let has_read = self.inner.await_input(NextTimeout { after: wait.into(), ..NextTimeout::default() });
        self.has_unseen |= has_read.unwrap_or(false);
        self.polled_at = clock::now();
        let mut lines = self.inner.buffers().input().split(|byte| *byte == b'\n');
        let is_final = lines.any(|line| matches!(line.strip_prefix(b"HTTP/1."), Some([_, b' ', b'2'..=b'5', ..])));
        self.is_interrupted.store(is_final, Ordering::Relaxed);
        is_final
    }
}

impl<T: Transport> Transport for Listening<T> {
    fn buffers(&mut self) -> &mut dyn Buffers {
        self.inner.buffers()
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        let is_due = clock::now().saturating_duration_since(self.polled_at) >= POLL_INTERVAL;
        if self.is_interrupted.load(Ordering::Relaxed) || (is_due && self.poll(POLL_WAIT)) {
            return Ok(());
        }
        self.inner
            .transmit_output(amount, timeout)
            .or_else(|error| if self.poll(LAST_WAIT) { Ok(()) } else { Err(error) })
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        if std::mem::take(&mut self.has_unseen) { Ok(true) } else { self.inner.await_input(timeout) }
    }

    fn is_open(&mut self) -> bool {
        self.inner.is_open()
    }

    fn is_tls(&self) -> bool {
        self.inner.is_tls()
    }
}
