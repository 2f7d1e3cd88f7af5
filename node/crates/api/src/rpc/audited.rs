//! Collects what the audit log needs to know about a call.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kuorum_base::method::{Method, StreamingType};
use kuorum_base::metrics::CODES;
use tokio::time::Instant;
use tonic::Code;

use super::context::ApiContext;
use crate::audit::{AuditEntry, AuditLog};
use crate::service::authorization::name_of;
use crate::service::caller::Caller;

/// Bytes of a long-running call's request that are kept until it ends.
const KEPT_BYTES_MAX: usize = 64 << 10;

pub(super) struct AuditedCall {
    audit: AuditLog,
    api: Arc<ApiContext>,
    caller: Arc<Caller>,
    method: Method,
    begun: Instant,
    /// Resolved before the call is served, since the call may invalidate its token.
    user: Option<String>,
    request: OnceLock<KeptRequest>,
}

struct KeptRequest {
    message: Bytes,
    is_truncated: bool,
}

impl AuditedCall {
    /// `None` when the audit log is off.
    pub(super) fn begin(api: &Arc<ApiContext>, caller: &Arc<Caller>, method: Method) -> Option<Box<Self>> {
        let audit = api.options.audit.clone()?;
        Some(Box::new(Self {
            audit,
            api: Arc::clone(api),
            caller: Arc::clone(caller),
            method,
            begun: Instant::now(),
            user: name_of(&api.node, caller),
            request: OnceLock::new(),
        }))
    }

    /// Keeps the client's first message, truncated for a long-running call.
    pub(super) fn keep_request(&self, message: &Bytes) {
        // Watches are logged one by one as they are created.
        if self.method != Method::Watch {
            // These calls may last indefinitely, and their logged fields are short.
            let is_long =
                self.method.kind() != StreamingType::Unary || matches!(self.method, Method::Lock | Method::Campaign);
            self.request.get_or_init(|| match message.get(..KEPT_BYTES_MAX).filter(|_| is_long) {
                Some(beginning) => KeptRequest { message: Bytes::copy_from_slice(beginning), is_truncated: true },
                None if is_long => KeptRequest { message: Bytes::copy_from_slice(message), is_truncated: false },
                None => KeptRequest { message: message.clone(), is_truncated: false },
            });
        }
    }

    pub(super) fn record_watch(&self, request: &[u8], code: Code) {
        self.audit.record(&self.entry(self.user().as_deref(), request, code));
    }

    pub(super) fn end(&self, code: Code) {
        let (user, kept) = (self.user(), self.request.get());
        self.audit.record(&AuditEntry {
            is_truncated: kept.is_some_and(|kept| kept.is_truncated),
            took: Some(self.begun.elapsed()),
            ..self.entry(user.as_deref(), kept.map_or(&[][..], |kept| &kept.message[..]), code)
        });
    }

    fn user(&self) -> Option<String> {
        // The token may come from another member, and be known here only by now.
        self.user.clone().or_else(|| name_of(&self.api.node, &self.caller))
    }

    /// The entry for a whole request of a call that has not ended.
    fn entry<'a>(&'a self, user: Option<&'a str>, request: &'a [u8], code: Code) -> AuditEntry<'a> {
        AuditEntry {
            method: self.method,
            remote: self.caller.peer,
            user,
            certificate: self.caller.certificate.as_deref(),
            request,
            is_truncated: false,
            code: CODES[code as usize],
            is_refused: code != Code::Ok,
            took: None,
        }
    }
}
