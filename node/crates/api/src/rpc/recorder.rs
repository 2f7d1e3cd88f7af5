//! Records each call in the metrics, the audit log and the sample of `kuorum top`, however early it is refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use hyper::header::HeaderMap;
use kuorum_base::method::{Method, StreamingType};
use kuorum_base::metrics;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::audited::AuditedCall;
use super::call::{self, Call};
use super::client::ClientState;
use super::context::ApiContext;
use super::error::RpcError;
use super::limit_log;
use crate::service::activity::{self, Sample};
use crate::service::caller::Caller;

/// Records one call. If it is dropped before its end, the call counts as canceled by the client.
pub(super) struct CallRecorder {
    method: Method,
    /// Set only when latency histograms are enabled.
    started: Option<Instant>,
    is_open: bool,
    /// Set only when the audit log is on.
    audited: Option<Box<AuditedCall>>,
    api: Arc<ApiContext>,
    caller: Arc<Caller>,
    /// Whether a message of the call has counted as a request.
    has_request: AtomicBool,
    /// The sample of a unary call, if it got one.
    sample: Option<Arc<Sample>>,
}

/// Records a call that is refused by its headers alone, and returns its status.
pub(super) fn refuse_unopened(
    api: &Arc<ApiContext>,
    client: &ClientState,
    method: Method,
    headers: &HeaderMap,
    error: &RpcError,
) -> Status {
    CallRecorder::new(api, &call::caller_of(client, headers), method).fail(error)
}

impl CallRecorder {
    pub(super) fn start(call: &Call) -> Self {
        Self::new(&call.api, &call.caller, call.method)
    }

    fn new(api: &Arc<ApiContext>, caller: &Arc<Caller>, method: Method) -> Self {
        let methods = &metrics::get().methods;
        methods.count_started(method);
        Self {
            method,
            started: methods.is_extensive().then(Instant::now),
            is_open: true,
            audited: AuditedCall::begin(api, caller, method),
            api: Arc::clone(api),
            caller: Arc::clone(caller),
            has_request: AtomicBool::new(false),
            sample: None,
        }
    }

    /// Records the request of a unary call.
    pub(super) fn received(&mut self, message: &Bytes) {
        self.sample = self.count(message);
    }

    /// Records a message of a stream. Those are sampled one by one.
    pub(super) fn received_on_stream(&self, message: &Bytes) {
        self.count(message);
    }

    fn count(&self, message: &Bytes) -> Option<Arc<Sample>> {
        self.received_undecoded(message);
        self.has_request.store(true, Ordering::Relaxed);
        activity::count(&self.api.node, &self.caller, self.method, message)
    }

    /// Records a request that is refused before it may be decoded.
    pub(super) fn received_undecoded(&self, message: &Bytes) {
        let metrics = metrics::get();
        metrics.methods.count_received(self.method);
        metrics.client.received_bytes.increment(message.len() as u64);
        if let Some(audited) = &self.audited {
            audited.keep_request(message);
        }
    }

    pub(super) fn audited(&self) -> Option<&AuditedCall> {
        self.audited.as_deref()
    }

    pub(super) fn sent(&self, messages: usize, bytes: usize) {
        let metrics = metrics::get();
        metrics.methods.count_sent(self.method, messages as u64);
        metrics.client.sent_bytes.increment(bytes as u64);
    }

    /// Notes the outcome of a unary call, by the beginning of its encoded response.
    pub(super) fn answered(&self, response: &[u8]) {
        if let Some(sample) = &self.sample {
            sample.answered(response);
        }
    }

    pub(super) fn succeed(&mut self) {
        self.end(Code::Ok);
    }

    /// Records the failure of the call, and returns the status for its client.
    pub(super) fn fail(&mut self, error: &RpcError) -> Status {
        if let Some(limit) = error.limit() {
            limit_log::report(limit, self.method.name(), self.caller.peer);
        }
        let status = if self.is_stream() { error.stream_status() } else { error.status() };
        self.end(status.code());
        status
    }

    fn is_stream(&self) -> bool {
        self.method.kind() != StreamingType::Unary
    }

    fn end(&mut self, code: Code) {
        if !std::mem::take(&mut self.is_open) {
            return;
        }
        let seconds = self.started.map(|started| started.elapsed().as_secs_f64());
        metrics::get().methods.count_handled(self.method, code as usize, seconds);
        // Most streams end when their client cancels them.
        if code != Code::Ok && (code != Code::Cancelled || !self.is_stream()) {
            let node = &self.api.node;
            // A call that is refused before its first message is a request too. Otherwise errors outnumber requests.
            if !self.has_request.load(Ordering::Relaxed) {
                self.sample = activity::count(node, &self.caller, self.method, &Bytes::new());
            }
            node.activity.count_error(self.method, metrics::CODES[code as usize], self.sample.as_deref());
        }
        if let Some(audited) = &self.audited {
            audited.end(code);
        }
    }
}

impl Drop for CallRecorder {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}
