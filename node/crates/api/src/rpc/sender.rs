//! Decides which share of the request budget a call's large messages count against.

use std::sync::Arc;

use kuorum_base::method::Method;

use super::context::ApiContext;
use crate::service::authorization;
use crate::service::caller::Caller;
use crate::service::request_budget::{Priority, RequestAccount};

/// Who sends the messages of a call.
pub(crate) struct Sender {
    pub(super) api: Arc<ApiContext>,
    pub(super) caller: Arc<Caller>,
    pub(super) method: Method,
}

impl Sender {
    /// The account that the call's large messages count against.
    pub(super) fn account(&self) -> RequestAccount {
        let node = &self.api.node;
        let may_wait_forever = matches!(self.method, Method::Lock | Method::Campaign);
        let is_known = authorization::is_known(node, &self.caller);
        let priority = if is_known && !may_wait_forever { Priority::Normal } else { Priority::Low };
        node.request_budget.account(&self.caller, priority)
    }
}
