//! Counts by gRPC method. Every method and code shows its zero from the start, because dashboards subtract one series
//! from another (open streams are started minus handled).

use ::metrics::{Counter, Histogram};

use super::registrar::Registrar;
use crate::method::{Method, StreamingType};

/// grpc-go's names of the codes, in the order of their numbers.
pub const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

pub struct MethodCounts(Vec<MethodSeries>);

struct MethodSeries {
    started: Counter,
    received: Counter,
    sent: Counter,
    handled: [Counter; CODES.len()],
    /// `None` without `--metrics=extensive`.
    seconds: Option<Histogram>,
}

impl MethodCounts {
    pub(super) fn register(r: &Registrar, extensive: bool) -> Self {
        Self(Method::ALL.iter().map(|method| MethodSeries::register(r, *method, extensive)).collect())
    }

    pub fn count_started(&self, method: Method) {
        self.0[method.index()].started.increment(1);
    }

    pub fn count_received(&self, method: Method) {
        self.0[method.index()].received.increment(1);
    }

    pub fn count_sent(&self, method: Method, messages: u64) {
        self.0[method.index()].sent.increment(messages);
    }

    /// Returns true when latencies are counted. Otherwise callers need not read the clock.
    pub fn is_extensive(&self) -> bool {
        self.0[0].seconds.is_some()
    }

    /// Counts a completed call. `code` is the number of its gRPC status code.
    pub fn count_handled(&self, method: Method, code: usize, seconds: Option<f64>) {
        let counts = &self.0[method.index()];
        counts.handled[code].increment(1);
        if let (Some(histogram), Some(seconds)) = (&counts.seconds, seconds) {
            histogram.record(seconds);
        }
    }
}

impl MethodSeries {
    fn register(r: &Registrar, method: Method, extensive: bool) -> Self {
        let kind = match method.kind() {
            StreamingType::Unary => "unary",
            StreamingType::ClientStream => "client_stream",
            StreamingType::ServerStream => "server_stream",
            StreamingType::BidiStream => "bidi_stream",
        };
        let labels = [("grpc_type", kind), ("grpc_service", method.service()), ("grpc_method", method.name())];
        let [kind, service, name] = labels;
        Self {
            started: r.per_worker(r.labelled_counter(("grpc_server_started_total", "RPCs started."), labels)),
            received: r.per_worker(
                r.labelled_counter(("grpc_server_msg_received_total", "Messages received from clients."), labels),
            ),
            sent: r.per_worker(r.labelled_counter(("grpc_server_msg_sent_total", "Messages sent to clients."), labels)),
            handled: CODES.map(|code| {
                let counter = r.labelled_counter(
                    ("grpc_server_handled_total", "RPCs completed, by status code."),
                    [kind, service, name, ("grpc_code", code)],
                );
                if code == CODES[0] { r.per_worker(counter) } else { counter }
            }),
            seconds: extensive.then(|| {
                r.labelled_histogram("grpc_server_handling_seconds", "RPC latency, with --metrics=extensive.", labels)
            }),
        }
    }
}
