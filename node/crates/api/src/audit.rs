//! The audit log: who called what, on which keys, when, for how long, and with which outcome.
//!
//! Each call is one line of JSON. The I/O worker that serves the call formats the line, and a dedicated thread writes
//! it. A call never waits for that thread. If it falls behind, lines are dropped, and a later line says how many.
//!
//! Only the request fields that [`request`] lists are logged. Values, passwords and tokens are not among them.

mod request;
mod writer;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::anyhow;
use crossbeam_channel::Sender;
use kuorum_base::clock::unix_ms;
use kuorum_base::method::Method;
use kuorum_base::{logging, metrics};
use kuorum_config::{AuditConfig, AuditRule};
use serde::Serialize;

use request::RequestSummary;
use writer::{AuditOutput, AuditWriter, WriterMessage};

/// Bytes of lines that may be queued: tens of thousands of calls.
const QUEUED_BYTES_MAX: usize = 16 << 20;
/// How long shutdown waits for the last lines to be written.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to the audit log. Cheap to clone.
#[derive(Clone)]
pub struct AuditLog(Arc<Inner>);

struct Inner {
    rules: Vec<SampledRule>,
    queue: Sender<WriterMessage>,
    counts: Arc<AuditCounts>,
}

/// The counters that I/O workers share with the writer thread.
#[derive(Default)]
struct AuditCounts {
    waiting_bytes: AtomicUsize,
    /// Lines that were dropped or could not be written, and that the log does not report yet.
    lost: AtomicU64,
}

struct SampledRule {
    conditions: AuditRule,
    /// Calls that have matched the other conditions, for sampling.
    matched: AtomicU64,
}

/// A call that has ended, or a watch that has begun.
pub struct AuditEntry<'a> {
    pub(crate) method: Method,
    pub(crate) remote: SocketAddr,
    pub(crate) user: Option<&'a str>,
    /// The common name of the client certificate.
    pub(crate) certificate: Option<&'a str>,
    /// The encoded request, or the first message of a stream. May be truncated.
    pub(crate) request: &'a [u8],
    pub(crate) is_truncated: bool,
    /// The name of a gRPC code.
    pub(crate) code: &'a str,
    pub(crate) is_refused: bool,
    /// `None` for a watch that has begun.
    pub(crate) took: Option<Duration>,
}

#[derive(Serialize)]
struct AuditLine<'a> {
    ts: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    certificate: Option<&'a str>,
    remote: SocketAddr,
    method: String,
    #[serde(skip_serializing_if = "RequestSummary::is_empty")]
    request: RequestSummary,
    code: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    took_us: Option<u64>,
}

impl AuditLog {
    /// Opens the log and starts the writer thread, which runs until the process exits.
    ///
    /// # Errors
    /// A message that names the file, when it cannot be opened for writing.
    pub fn start(config: &AuditConfig) -> anyhow::Result<Self> {
        let (queue, receiver) = crossbeam_channel::unbounded();
        let counts = Arc::<AuditCounts>::default();
        let output = AuditOutput::open(config.file.clone()).map_err(|error| {
            let file = config.file.as_deref().unwrap_or("stdout".as_ref()).display();
            anyhow!("--audit-log: {file} can't be written ({error}); name a file in an existing directory")
        })?;
        let writer = AuditWriter::new(output, Arc::clone(&counts));
        let thread = std::thread::Builder::new().name("audit".into()).spawn(move || writer.run(&receiver));
        thread.map_err(|error| anyhow!("cannot start a thread: {error}"))?;
        let rule = |conditions: &AuditRule| SampledRule { conditions: conditions.clone(), matched: AtomicU64::new(0) };
        Ok(Self(Arc::new(Inner { rules: config.rules.iter().map(rule).collect(), queue, counts })))
    }

    pub(crate) fn record(&self, entry: &AuditEntry<'_>) {
        let Inner { rules, queue, counts } = &*self.0;
        let mut matching = rules.iter().filter(|rule| rule.matches_call(entry)).peekable();
        if !rules.is_empty() && matching.peek().is_none() {
            return;
        }
        let request = RequestSummary::read(entry.method, entry.request, entry.is_truncated);
        if !rules.is_empty() && !matching.any(|rule| rule.matches_request(&request)) {
            return;
        }
        let line = AuditLine {
            ts: logging::time(unix_ms()),
            user: entry.user,
            certificate: entry.certificate,
            remote: entry.remote,
            method: format!("/{}/{}", entry.method.service(), entry.method.name()),
            request,
            code: entry.code,
            took_us: entry.took.map(|took| u64::try_from(took.as_micros()).unwrap_or(u64::MAX)),
        };
        let line = serde_json::to_string(&line).expect("numbers and texts are always JSON");
        let line = [logging::escaped(&line).as_bytes(), b"\n"].concat();
        let bytes = line.len();
        if counts.waiting_bytes.fetch_add(bytes, Ordering::Relaxed) > QUEUED_BYTES_MAX {
            counts.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return counts.count_lost(1);
        }
        // The writer thread never exits, so sending cannot fail.
        queue.send(WriterMessage::Line(line)).ok();
    }

    /// Reopens the file, for log rotation.
    pub fn reopen(&self) {
        // The writer thread never exits, so sending cannot fail.
        self.0.queue.send(WriterMessage::Reopen).ok();
    }

    /// Waits a bounded time until all queued lines are written.
    pub(crate) fn finish(&self) {
        let (done, is_done) = crossbeam_channel::bounded(1);
        self.0.queue.send(WriterMessage::Finish(done)).ok();
        // A hung disk must not block shutdown.
        is_done.recv_timeout(STOP_TIMEOUT).ok();
    }
}

impl AuditCounts {
    fn count_lost(&self, lines: u64) {
        self.lost.fetch_add(lines, Ordering::Relaxed);
        metrics::get().audit_lines_lost().increment(lines);
    }
}

impl SampledRule {
    /// Whether a call matches the conditions that do not need its request decoded.
    fn matches_call(&self, entry: &AuditEntry<'_>) -> bool {
        let AuditRule { call, user, is_refused, .. } = &self.conditions;
        call.as_deref().is_none_or(|call| entry.method.has_name(call))
            && user.as_deref().is_none_or(|user| entry.user.unwrap_or_default() == user)
            && is_refused.is_none_or(|is_refused| is_refused == entry.is_refused)
    }

    fn matches_request(&self, request: &RequestSummary) -> bool {
        let AuditRule { prefix, one_in, .. } = &self.conditions;
        prefix.as_deref().is_none_or(|prefix| request.covers(prefix.as_bytes()))
            && self.matched.fetch_add(1, Ordering::Relaxed).is_multiple_of(*one_in)
    }
}

#[cfg(test)]
mod tests {
    use kuorum_config::{self as config, Command};
    use kuorum_proto::etcdserverpb::PutRequest;
    use prost::Message as _;

    use super::*;

    /// The users and methods of the calls that these rules log.
    fn logged(rules: &str) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let flags = [format!("--audit-log={}", file.path().display()), format!("--audit-rules={rules}")];
        let parsed = config::parse(flags.into_iter().map(Into::into), std::iter::empty());
        let Ok(Command::Serve(config, _)) = parsed else { panic!("{parsed:?}") };
        let audit = AuditLog::start(config.audit.as_ref().unwrap()).unwrap();
        for (method, user, key, is_refused) in [
            (Method::Put, "alice", "a/1", false),
            (Method::Put, "bob", "b/1", true),
            (Method::DeleteRange, "alice", "a/1", false),
            (Method::UserList, "bob", "", true),
        ] {
            // In other requests this field number is not the value.
            let value = if method == Method::Put { "secret" } else { "" };
            let request = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
            audit.record(&AuditEntry {
                method,
                remote: ([127, 0, 0, 1], 1).into(),
                user: Some(user),
                certificate: None,
                request: &request.encode_to_vec(),
                is_truncated: false,
                code: "OK",
                is_refused,
                took: None,
            });
        }
        audit.finish();
        let text = std::fs::read_to_string(file.path()).unwrap();
        assert!(!text.contains("secret"), "{text}");
        let of_line = |line: &str| {
            let line: serde_json::Value = serde_json::from_str(line).unwrap();
            let method = line["method"].as_str().unwrap().rsplit('/').next().unwrap();
            format!("{} {method}", line["user"].as_str().unwrap())
        };
        text.lines().map(of_line).collect()
    }

    #[test]
    fn calls_that_match_a_rule_are_logged() {
        let all = ["alice Put", "bob Put", "alice DeleteRange", "bob UserList"];
        assert_eq!(logged(""), all);
        assert_eq!(logged("call=Put"), [all[0], all[1]]);
        assert_eq!(logged("call=Auth,user=alice&call=DeleteRange"), [all[2], all[3]]);
        assert_eq!(logged("verdict=refused"), [all[1], all[3]]);
        assert_eq!(logged("prefix=b/"), [all[1]]);
        assert_eq!(logged("call=KV&one-in=2"), [all[0], all[2]]);
    }
}
