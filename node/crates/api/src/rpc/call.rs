//! One gRPC call: its metadata, deadline and preconditions.

use std::cell::RefCell;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use ::metrics::Counter;
use futures::future::BoxFuture;
use hyper::header::HeaderMap;
use kuorum_base::method::{Method, StreamingType};
use kuorum_base::metrics;
use kuorum_state::refusal::Refusal;
use tokio::time::Instant;

use super::client::ClientState;
use super::context::{ApiContext, becomes_true};
use super::error::RpcError;
use super::flow_control::LastingCall;
use super::frame::{Encoding, Inflater};
use super::sender::Sender;
use crate::service;
use crate::service::caller::Caller;
use crate::service::watch::ClientLibrary;

/// Distinct client versions that one I/O worker counts. Clients choose the value, and each becomes a metric series that
/// is never dropped.
const VERSIONS_MAX: usize = 32;
/// Longer values are not real versions.
const VERSION_BYTES_MAX: usize = 32;
/// The label for versions beyond these limits.
const OTHER_VERSION: &str = "other";
/// The size of the longest valid token.
const TOKEN_BYTES_MAX: usize = 8 << 10;
/// The protobuf package of the services that etcd does not have.
const OWN_PACKAGE: &str = "kuorum.";

pub(super) type AbortFuture = BoxFuture<'static, RpcError>;

/// A call in flight, as its headers describe it.
pub(super) struct Call {
    pub(super) api: Arc<ApiContext>,
    pub(super) client: Arc<ClientState>,
    /// The caller's identity, for the handlers.
    pub(super) caller: Arc<Caller>,
    pub(super) method: Method,
    pub(super) deadline: Option<Instant>,
    pub(super) encoding: Encoding,
    pub(super) library: ClientLibrary,
    requires_leader: bool,
    /// The client's API version, as an index into this I/O worker's counters. `None` when it is not valid UTF-8.
    version: Option<usize>,
}

/// The first value of each header that matters. One pass costs less than a lookup for each.
#[derive(Default)]
struct Metadata<'a> {
    version: Option<&'a [u8]>,
    encoding: Option<&'a [u8]>,
    timeout: Option<&'a [u8]>,
    token: Option<&'a [u8]>,
    authorization: Option<&'a [u8]>,
    requires_leader: Option<&'a [u8]>,
    user_agent: Option<&'a [u8]>,
}

impl<'a> Metadata<'a> {
    fn of(headers: &'a HeaderMap) -> Self {
        let mut metadata = Self::default();
        for (name, value) in headers {
            let field = match name.as_str() {
                "client-api-version" => &mut metadata.version,
                "grpc-encoding" => &mut metadata.encoding,
                "grpc-timeout" => &mut metadata.timeout,
                "token" => &mut metadata.token,
                "authorization" => &mut metadata.authorization,
                "hasleader" => &mut metadata.requires_leader,
                "user-agent" => &mut metadata.user_agent,
                _ => continue,
            };
            field.get_or_insert(value.as_bytes());
        }
        metadata
    }

    fn library(&self) -> ClientLibrary {
        // Only etcd's Go client states its API version.
        if self.version.is_some() {
            return ClientLibrary::Go;
        }
        let mut products = self.user_agent.unwrap_or_default().split(|byte| *byte == b' ');
        if products.any(|product| product.starts_with(b"grpc-node")) {
            ClientLibrary::Node
        } else {
            ClientLibrary::Other
        }
    }

    /// The token is kept even with authentication off, since this member's state may be stale.
    fn caller(&self, client: &ClientState) -> Arc<Caller> {
        match self.token.or(self.authorization).map(token) {
            None => Arc::clone(client.caller()),
            Some(token) => client.caller().with_token(token),
        }
    }
}

/// The caller of a request that is refused before it becomes a [`Call`].
pub(super) fn caller_of(client: &ClientState, headers: &HeaderMap) -> Arc<Caller> {
    Metadata::of(headers).caller(client)
}

impl Call {
    pub(super) fn new(
        api: Arc<ApiContext>,
        client: Arc<ClientState>,
        method: Method,
        headers: &HeaderMap,
    ) -> Result<Self, RpcError> {
        let metadata = Metadata::of(headers);
        let version = metadata.version.map_or(Ok("unknown"), std::str::from_utf8).ok().map(version_slot);
        let mut call = Self {
            api,
            caller: metadata.caller(&client),
            client,
            method,
            deadline: deadline(metadata.timeout)?,
            encoding: Encoding::Identity,
            library: metadata.library(),
            requires_leader: metadata.requires_leader == Some(b"true"),
            version,
        };
        call.encoding = encoding(metadata.encoding, &call)?;
        Ok(call)
    }

    pub(super) fn sender(&self) -> Sender {
        Sender { api: Arc::clone(&self.api), caller: Arc::clone(&self.caller), method: self.method }
    }

    /// The checks that etcd makes before a handler is called.
    pub(super) async fn check(&self) -> Result<(), RpcError> {
        if !self.method.is_for_learners() && self.api.node.is_still_learner().await {
            return Err(Refusal::NotForLearner.into());
        }
        if self.method.reads_keys() && self.api.node.is_corrupt() {
            return Err(Refusal::Corrupt.into());
        }
        let Some(version) = self.version else {
            return Err(RpcError::InvalidClientVersion);
        };
        let kind = usize::from(self.method.kind() != StreamingType::Unary);
        VERSIONS.with_borrow(|versions| versions[version].1[kind].increment(1));
        if self.requires_leader && self.api.node.consensus.status().leader.is_none() {
            return Err(Refusal::NoLeader.into());
        }
        Ok(())
    }

    /// Refuses the call if the caller may not use the method.
    pub(super) async fn authorize(&self) -> Result<(), RpcError> {
        Ok(service::authorization::authorize_method(&self.api.node, &self.caller, self.method).await?)
    }

    /// Must be polled for as long as a call waits that may never end. It makes room for other calls on the
    /// connection. It also keeps the caller's token alive, except for Kuorum's own streams, which end with their login.
    pub(super) fn while_lasting(&self) -> impl Future<Output = Infallible> + use<> {
        let (api, caller) = (Arc::clone(&self.api), Arc::clone(&self.caller));
        let is_own = self.method.service().starts_with(OWN_PACKAGE);
        let counted = LastingCall::of(&self.client.flow);
        async move {
            let _counted = counted;
            if is_own {
                return std::future::pending().await;
            }
            service::authorization::keep_logged_in(&api.node, &caller).await
        }
    }

    /// Resolves when a stream must be aborted: at shutdown, on loss of a required leader, or at the deadline.
    pub(super) fn aborted(&self) -> AbortFuture {
        let (api, requires_leader, deadline) = (Arc::clone(&self.api), self.requires_leader, self.deadline);
        let lasting = self.while_lasting();
        Box::pin(async move {
            tokio::select! {
                never = lasting => match never {},
                () = becomes_true(api.stopping.clone()) => Refusal::Stopped.into(),
                () = loses_leader(&api), if requires_leader => Refusal::NoLeader.into(),
                () = tokio::time::sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                    RpcError::DeadlineExceeded
                }
            }
        })
    }
}

/// Resolves once there has been no leader for several election timeouts.
async fn loses_leader(api: &ApiContext) {
    let mut leaderless = api.leaderless.clone();
    while leaderless.wait_for(|leaderless| *leaderless).await.is_ok() {
        if api.node.consensus.status().leader.is_none() {
            return;
        }
        // There is a leader again, and the flag is not updated yet.
        if leaderless.wait_for(|leaderless| !*leaderless).await.is_err() {
            return;
        }
    }
}

/// An auth token that is not valid UTF-8 matches no user.
fn token(token: &[u8]) -> String {
    if token.len() > TOKEN_BYTES_MAX {
        // Replaced by an invalid token, so that it does not stay in memory for the whole call.
        return String::new();
    }
    let text = String::from_utf8_lossy(token);
    text.strip_prefix("Bearer ").unwrap_or(&text).to_owned()
}

fn encoding(name: Option<&[u8]>, call: &Call) -> Result<Encoding, RpcError> {
    match name {
        None | Some(b"identity" | b"") => Ok(Encoding::Identity),
        Some(b"gzip") => {
            Ok(Encoding::Gzip(Inflater { caller: Arc::clone(&call.caller), pool: call.api.node.pools.medium.clone() }))
        }
        Some(other) => Err(RpcError::UnknownEncoding(String::from_utf8_lossy(other).into_owned())),
    }
}

fn deadline(timeout: Option<&[u8]>) -> Result<Option<Instant>, RpcError> {
    let Some(value) = timeout else { return Ok(None) };
    match std::str::from_utf8(value).ok().and_then(parse_timeout) {
        Some(timeout) => Ok(Instant::now().checked_add(timeout)),
        None => Err(RpcError::MalformedTimeout(String::from_utf8_lossy(value).into_owned())),
    }
}

/// Parses `grpc-timeout`: at most eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

thread_local! {
    /// This I/O worker's counters by client version, cached so that a call formats no labels.
    static VERSIONS: RefCell<Vec<(String, [Counter; 2])>> = const { RefCell::new(Vec::new()) };
}

fn version_slot(version: &str) -> usize {
    VERSIONS.with_borrow_mut(|versions| {
        let fits = versions.len() < VERSIONS_MAX && version.len() <= VERSION_BYTES_MAX;
        let label = if fits { version } else { OTHER_VERSION };
        let find = |wanted| versions.iter().position(|(known, _)| known == wanted);
        find(version).or_else(|| find(label)).unwrap_or_else(|| {
            versions
                .push((label.to_owned(), ["unary", "stream"].map(|kind| metrics::get().client_requests(kind, label))));
            versions.len() - 1
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_eight_digits_at_most_and_a_unit() {
        assert_eq!(parse_timeout("5S"), Some(Duration::from_secs(5)));
        assert_eq!(parse_timeout("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        assert_eq!(parse_timeout("250m"), Some(Duration::from_millis(250)));
        for wrong in ["", "S", "5", "5s", "-5S", "123456789S", "5é"] {
            assert_eq!(parse_timeout(wrong), None, "{wrong:?}");
        }
    }
}
