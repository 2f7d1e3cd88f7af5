//! The audit log: who called what, on which keys, when, for how long, and with which outcome.
//!
//! Each call is one line of JSON. The I/O worker that serves the call formats the line, and a dedicated thread writes it. A call
//! never waits for that thread. If it falls behind, lines are dropped, and a later line says how many.
//!
//! Only the request fields that [`request`] lists are logged. Values, passwords and tokens are not among them.

mod request;
mod writer;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use crossbeam_channel::Sender;
use kuorum_base::clock::unix_ms;
use kuorum_base::method::Method;
use kuorum_base::{metrics, trace};
use kuorum_config::{AuditConfig, AuditRule};
use serde::Serialize;

use request::Request;
use writer::{Note, Output, Writer};

/// Bytes of lines that may be queued: tens of thousands of calls.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// How long shutdown waits for the last lines to be written.
const STOP_PATIENCE: Duration = Duration::from_secs(1);

/// A handle to the audit log. Cheap to clone.
#[derive(Clone)]
pub struct Audit(Arc<Inner>);

struct Inner {
    rules: Vec<Rule>,
    notes: Sender<Note>,
    counts: Arc<Counts>,
}

/// The counters that I/O workers share with the writer thread.
#[derive(Default)]
struct Counts {
    waiting_bytes: AtomicUsize,
    /// Lines that were dropped or could not be written, and that the log does not report yet.
    lost: AtomicU64,
}

struct Rule {
    conditions: AuditRule,
    /// Calls that have matched the other conditions, for sampling.
    matched: AtomicU64,
}

/// A call that has ended, or a watch that has begun.
pub struct Entry<'a> {
    pub method: Method,
    pub remote: SocketAddr,
    pub user: Option<&'a str>,
    /// The common name of the client certificate.
    pub certificate: Option<&'a str>,
    /// The encoded request, or the first message of a stream. May be truncated.
    pub request: &'a [u8],
    /// Whether `request` is truncated.
    pub is_cut: bool,
    /// The name of a gRPC code.
    pub code: &'a str,
    pub(crate) is_refused: bool,
    /// `None` for a watch that has begun.
    pub took: Option<Duration>,
}

#[derive(Serialize)]
struct Line<'a> {
    ts: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    certificate: Option<&'a str>,
    remote: SocketAddr,
    method: String,
    #[serde(skip_serializing_if = "Request::is_empty")]
    request: Request,
    code: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    took_us: Option<u64>,
}

impl Audit {
    /// Opens the log and starts the writer thread, which runs until the process exits.
    ///
    /// # Errors
    /// A message that names the file, when it cannot be opened for writing.
    pub fn start(config: &AuditConfig) -> Result<Audit, String> {
        let (notes, taken) = crossbeam_channel::unbounded();
        let counts = Arc::<Counts>::default();
        let output = Output::open(config.file.clone()).map_err(|error| {
            let file = config.file.as_deref().unwrap_or("stdout".as_ref()).display();
            format!("--audit-log: {file} can't be written ({error}); name a file in an existing directory")
        })?;
        let writer = Writer::new(output, Arc::clone(&counts));
        let thread = std::thread::Builder::new().name("audit".into()).spawn(move || writer.run(&taken));
        thread.map_err(|error| format!("cannot start a thread: {error}"))?;
        let rule = |conditions: &AuditRule| Rule { conditions: conditions.clone(), matched: AtomicU64::new(0) };
        Ok(Audit(Arc::new(Inner { rules: config.rules.iter().map(rule).collect(), notes, counts })))
    }

    pub fn note(&self, entry: &Entry<'_>) {
        let Inner { rules, notes, counts } = &*self.0;
        let mut fitting = rules.iter().filter(|rule| rule.fits(entry)).peekable();
        if !rules.is_empty() && fitting.peek().is_none() {
            return;
        }
        let request = Request::read(entry.method, entry.request, entry.is_cut);
        if !rules.is_empty() && !fitting.any(|rule| rule.takes(&request)) {
            return;
        }
        let line = Line {
            ts: trace::time(unix_ms()),
            user: entry.user,
            certificate: entry.certificate,
            remote: entry.remote,
            method: format!("/{}/{}", entry.method.service(), entry.method.name()),
            request,
            code: entry.code,
            took_us: entry.took.map(|took| u64::try_from(took.as_micros()).unwrap_or(u64::MAX)),
        };
        let line = serde_json::to_string(&line).expect("numbers and texts are always JSON");
        let line = [trace::escaped(&line).as_bytes(), b"\n"].concat();
        let bytes = line.len();
        if counts.waiting_bytes.fetch_add(bytes, Ordering::Relaxed) > WAITING_BYTES_MAX {
            counts.waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return counts.lose(1);
        }
        // The writer thread never exits, so sending cannot fail.
        notes.send(Note::Line(line)).ok();
    }

    /// Reopens the file, for log rotation.
    pub fn reopen(&self) {
        // The writer thread never exits, so sending cannot fail.
        self.0.notes.send(Note::Reopen).ok();
    }

    /// Waits a bounded time until all queued lines are written.
    pub fn finish(&self) {
        let (done, is_done) = crossbeam_channel::bounded(1);
        self.0.notes.send(Note::Finish(done)).ok();
        // A hung disk must not block shutdown.
        is_done.recv_timeout(STOP_PATIENCE).ok();
    }
}

impl Counts {
    fn lose(&self, lines: u64) {
        self.lost.fetch_add(lines, Ordering::Relaxed);
        metrics::get().audit_lines_lost().increment(lines);
    }
}

impl Rule {
    /// Whether a call matches the conditions that do not need its request decoded.
    fn fits(&self, entry: &Entry<'_>) -> bool {
        let AuditRule { call, user, is_refused, .. } = &self.conditions;
        call.as_deref().is_none_or(|call| entry.method.is_called(call))
            && user.as_deref().is_none_or(|user| entry.user.unwrap_or_default() == user)
            && is_refused.is_none_or(|is_refused| is_refused == entry.is_refused)
    }

    fn takes(&self, request: &Request) -> bool {
        let AuditRule { prefix, one_in, .. } = &self.conditions;
        prefix.as_deref().is_none_or(|prefix| request.touches(prefix.as_bytes()))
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
    fn noted(rules: &str) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let flags = [format!("--audit-log={}", file.path().display()), format!("--audit-rules={rules}")];
        let parsed = config::parse(flags.into_iter().map(Into::into), std::iter::empty());
        let Ok(Command::Serve(config, _)) = parsed else { panic!("{parsed:?}") };
        let audit = Audit::start(config.audit.as_ref().unwrap()).unwrap();
        for (method, user, key, is_refused) in [
            (Method::Put, "alice", "a/1", false),
            (Method::Put, "bob", "b/1", true),
            (Method::DeleteRange, "alice", "a/1", false),
            (Method::UserList, "bob", "", true),
        ] {
            // In other requests this field number is not the value.
            let value = if method == Method::Put { "secret" } else { "" };
            let request = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
            audit.note(&Entry {
                method,
                remote: ([127, 0, 0, 1], 1).into(),
                user: Some(user),
                certificate: None,
                request: &request.encode_to_vec(),
                is_cut: false,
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
    fn calls_are_noted_that_a_rule_fits() {
        let all = ["alice Put", "bob Put", "alice DeleteRange", "bob UserList"];
        assert_eq!(noted(""), all);
        assert_eq!(noted("call=Put"), [all[0], all[1]]);
        assert_eq!(noted("call=Auth,user=alice&call=DeleteRange"), [all[2], all[3]]);
        assert_eq!(noted("verdict=refused"), [all[1], all[3]]);
        assert_eq!(noted("prefix=b/"), [all[1]]);
        assert_eq!(noted("call=KV&one-in=2"), [all[0], all[2]]);
    }
}
