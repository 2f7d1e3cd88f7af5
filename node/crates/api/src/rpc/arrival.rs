//! A message on its way in. It claims its memory from the request budget, and makes its client wait for that.
//!
//! ```text
//!  length known -> claim waits -> claim granted -> the rest arrives -> whole: the claim goes with the message
//!                  client is held back             client may send
//! ```
//!
//! Over HTTP/1.1, the member holds a client back by not reading. Over HTTP/2 that would block the other calls of the
//! connection. So the member reads what little the stream's window lets through ([`super::flow_control`]). The
//! [`watchdog`] ends a message whose sender stalls.

mod watchdog;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use tokio::time::{Instant, Sleep};

use self::watchdog::{Observation, TICK, Verdict, Watchdog};
use super::client::ClientState;
use super::error::RpcError;
use super::flow_control::{WaitingMessage, WithheldCredit};
use crate::service::request_budget::{Backlog, COUNTED_BYTES_MIN, Claim, RequestAccount, Stage};

/// Bytes from a client. If they are a large message, they come with the claim on its memory.
pub(crate) struct Received {
    pub(crate) bytes: Bytes,
    pub(crate) claim: Option<Claim>,
}

/// The connection that a message arrives on.
pub(crate) enum Transport {
    /// It carries one message at a time.
    Exclusive,
    Http2(Arc<ClientState>),
}

/// The bytes of a message that have arrived, and those that it takes at most once it is whole.
#[derive(Clone, Copy, Default)]
pub(super) struct Extent {
    pub(super) received: usize,
    pub(super) expected: usize,
}

pub(super) struct Arrival {
    account: RequestAccount,
    transport: Transport,
    /// Set until the client may send all of the message.
    credit: Option<WithheldCredit>,
    extent: Extent,
    stage: Stage,
    /// `None` for a small message.
    claim: Option<Claim>,
    wait: Option<Wait>,
    watchdog: Watchdog,
    tick: Option<Pin<Box<Sleep>>>,
}

/// Set while the claim of a message is not granted.
struct Wait {
    counted: Option<WaitingMessage>,
}

impl Arrival {
    pub(super) fn new(account: RequestAccount, transport: Transport, credit: Option<WithheldCredit>) -> Self {
        Self {
            account,
            transport,
            credit,
            extent: Extent::default(),
            stage: Stage::Arriving,
            claim: None,
            wait: None,
            watchdog: Watchdog::default(),
            tick: None,
        }
    }

    /// Waits for the next chunk of a partial message. Cancellation safe, if `chunk` is.
    pub(super) async fn receive<T>(&mut self, extent: Extent, chunk: impl Future<Output = T>) -> Result<T, RpcError> {
        self.advance(extent);
        let mut chunk = pin!(chunk);
        poll_fn(|cx| {
            let may_read = self.poll_permission(cx)?.is_ready() || matches!(self.transport, Transport::Http2(_));
            if may_read { chunk.as_mut().poll(cx).map(Ok) } else { Poll::Pending }
        })
        .await
    }

    /// Notes the extent of a partial message, and claims its memory if it is large. An expected length of 0 means that
    /// it is not known yet.
    pub(super) fn advance(&mut self, extent: Extent) {
        self.extent = extent;
        if self.claim.is_none() && extent.expected >= COUNTED_BYTES_MIN {
            self.claim = Some(self.account.clone().claim(extent.expected, Stage::Arriving));
        }
    }

    /// Waits until a whole message has its memory. Cancellation safe. A later call may name a smaller extent.
    pub(super) async fn admit(&mut self, extent: Extent) -> Result<(), RpcError> {
        self.extent = extent;
        self.stage = Stage::Whole;
        match &self.claim {
            Some(claim) => claim.complete(extent.expected),
            None if extent.expected < COUNTED_BYTES_MIN => return Ok(()),
            None => self.claim = Some(self.account.clone().claim(extent.expected, Stage::Whole)),
        }
        poll_fn(|cx| self.poll_permission(cx)).await
    }

    pub(super) fn is_granted(&self) -> bool {
        self.claim.is_some() && self.wait.is_none()
    }

    pub(super) fn into_claim(self) -> Option<Claim> {
        self.claim
    }

    /// Ready when the client may send the rest. It also wakes the task for each check of the watchdog.
    pub(super) fn poll_permission(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), RpcError>> {
        let is_waiting = self.claim.as_mut().is_some_and(|claim| claim.poll_granted(cx).is_pending());
        if is_waiting {
            self.hold_back()?;
        } else {
            if self.wait.take().is_some() {
                // The time to send begins now.
                self.tick = None;
            }
            if self.extent.expected > 0 {
                self.credit = None;
            }
            if self.stage == Stage::Whole {
                return Poll::Ready(Ok(()));
            }
        }
        while self.poll_tick(cx).is_ready() {
            self.check()?;
        }
        if is_waiting { Poll::Pending } else { Poll::Ready(Ok(())) }
    }

    /// Counts what has arrived of a waiting message, and slows its connection down if that is much.
    fn hold_back(&mut self) -> Result<(), RpcError> {
        let claim = self.claim.as_ref().expect("a message waits only for a claim");
        if claim.is_futile() {
            return Err(RpcError::StoppedBeforeRequest);
        }
        let wait = self.wait.get_or_insert_with(|| {
            self.watchdog.begin_to_wait(claim.outcomes());
            match &self.transport {
                Transport::Exclusive => Wait { counted: None },
                Transport::Http2(client) => Wait { counted: Some(WaitingMessage::of(&client.flow)) },
            }
        });
        match (claim.set_received(self.extent.received), &wait.counted) {
            (Backlog::Full, _) => return Err(Refusal::TooManyRequests(Limit::RequestBudget).into()),
            (Backlog::Crowded, Some(message)) => message.narrow(),
            (Backlog::Crowded, None) | (Backlog::Short, _) => {}
        }
        Ok(())
    }

    fn poll_tick(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let tick = self.tick.get_or_insert_with(|| Box::pin(tokio::time::sleep(TICK)));
        std::task::ready!(tick.as_mut().poll(cx));
        tick.as_mut().reset(Instant::now() + TICK);
        Poll::Ready(())
    }

    fn check(&mut self) -> Result<(), RpcError> {
        let Extent { received, expected } = self.extent;
        let observation = match &self.claim {
            Some(claim) if self.wait.is_some() => {
                Observation::Waiting { is_whole: self.stage == Stage::Whole, others: claim.outcomes() }
            }
            claim => {
                // Only a message that has outlasted a tick gets here.
                claim.iter().for_each(Claim::count_slow);
                let connection_received = match &self.transport {
                    Transport::Exclusive => received,
                    Transport::Http2(client) => client.received_bytes(),
                };
                Observation::Arriving { received, expected, is_large: claim.is_some(), connection_received }
            }
        };
        let error = match self.watchdog.tick(observation) {
            Verdict::Dispensable if self.claim.as_ref().is_some_and(Claim::is_in_the_way) => RpcError::StalledInTheWay,
            Verdict::Continue | Verdict::Dispensable => return Ok(()),
            Verdict::Stalled => RpcError::Stalled,
            Verdict::Starved => return Err(Refusal::TooManyRequests(Limit::RequestBudget).into()),
        };
        if let Some(claim) = &self.claim {
            claim.count_stall();
        }
        Err(error)
    }
}
