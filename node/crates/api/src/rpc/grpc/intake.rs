//! Decides when a received request may be decoded: once its caller is known, and the request budget has capacity.

use kuorum_base::method::Method;
use kuorum_proto::list_elements;
use kuorum_state::refusal::Refusal;
use prost::Name;
use tokio::sync::OwnedSemaphorePermit;

use crate::rpc::call::Call;
use crate::service::authorization;
use crate::service::request_budget::{Claim, UNCOUNTED_ELEMENTS_MAX};

/// Counts a request against the budget until it is dropped.
pub(super) struct RequestPermit {
    _encoded: Option<Claim>,
    _decoded: Option<OwnedSemaphorePermit>,
}

/// Returns at once for a request without long lists, whose decoded form is no larger than its bytes.
pub(super) async fn admit<Q: Name>(
    call: &Call,
    message: &[u8],
    encoded: Option<Claim>,
) -> Result<RequestPermit, Refusal> {
    // The most frequent requests have no lists at all.
    let is_short = matches!(call.method, Method::Range | Method::Put | Method::DeleteRange)
        || list_elements::<Q>(message, UNCOUNTED_ELEMENTS_MAX) <= UNCOUNTED_ELEMENTS_MAX;
    // Boxed, since every call allocates and moves this future.
    let decoded = if is_short { None } else { Some(Box::pin(admit_lists::<Q>(call, message)).await?) };
    Ok(RequestPermit { _encoded: encoded, _decoded: decoded })
}

async fn admit_lists<Q: Name>(call: &Call, message: &[u8]) -> Result<OwnedSemaphorePermit, Refusal> {
    let node = &call.api.node;
    authorization::authorize_logged_in(node, &call.caller, call.method).await?;
    node.request_budget.reserve_decoded(list_elements::<Q>(message, usize::MAX)).await
}
