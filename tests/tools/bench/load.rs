//! Closed-loop load. Each client has one call in flight and sends the next one after the answer.
//!
//! Ten clients share a connection, as in etcd's own benchmark at its documented settings. All connections live on one
//! thread. A refused call ends the run, because a row of refusals would look fast.

use std::cell::RefCell;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use kuorum_tests::member::Member;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use kuorum_tests::clock::now;
use kuorum_tests::http2::{Said, Wire};
use kuorum_tests::process::{Mark, Process, Taken, resident_bytes};

/// The number of clients on one connection.
pub(crate) const CLIENTS_PER_CONNECTION: usize = 10;
/// A server that answers nothing for so long counts as hanging.
const SILENCE_MAX: Duration = Duration::from_secs(120);

/// The requests of the clients.
pub(crate) trait Workload {
    /// Writes the next request of `client`. Returns its path, or nothing when the client is done.
    fn next(&mut self, client: usize, message: &mut Vec<u8>) -> Option<&'static str>;
    /// Checks the answer.
    ///
    /// # Errors
    /// Returns a sentence when the answer does not fit the row.
    fn answered(&mut self, _client: usize, _message: &[u8]) -> Result<(), String> {
        Ok(())
    }
    /// Whether the run goes on after a refused call. Such a call counts as no answer.
    fn bears_refusals(&self) -> bool {
        false
    }
    fn clients_per_connection(&self) -> usize {
        CLIENTS_PER_CONNECTION
    }
}

/// Where clients connect, and with which certificate if the server demands one.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    pub(crate) address: String,
    tls: Option<Arc<ClientConfig>>,
}

impl Endpoint {
    pub(crate) fn of(member: &Member) -> Endpoint {
        let tls = member.secured.as_ref().map(|secured| Arc::new(secured.client_config(&[b"h2"])));
        Endpoint { address: member.endpoint(), tls }
    }
}

/// The endpoints of the clients, and the processes whose CPU and memory count. Each member gets an equal part of the
/// clients.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) processes: Vec<Process>,
}

impl Target {
    /// The endpoints and processes of these members.
    pub(crate) fn of<'a>(members: impl IntoIterator<Item = &'a Member>) -> Target {
        let (endpoints, processes) =
            members.into_iter().map(|member| (Endpoint::of(member), Process(member.id()))).unzip();
        Target { endpoints, processes }
    }
}

/// The length of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Length {
    /// Measures for a fixed time. The warm-up does not count.
    Time { warm_up: Duration, measured: Duration },
    /// Runs until the clients are done.
    Whole,
}

/// No pause should be longer.
pub(crate) const LONG_PAUSE: Duration = Duration::from_millis(50);

/// The measurements of a run.
pub(crate) struct Run {
    pub(crate) calls: u64,
    pub(crate) taken: Taken,
    /// The times from request to answer, in microseconds.
    pub(crate) latency_us: Histogram<u64>,
    /// The longest time without any answer.
    pub(crate) pause: Duration,
    /// How often that was longer than [`LONG_PAUSE`].
    pub(crate) long_pauses: u64,
    pub(crate) resident_bytes: u64,
}

/// Bytes to a server and back, encrypted or not.
trait Socket: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Socket for T {}

/// A connection with its socket.
pub(crate) struct Connection {
    socket: Box<dyn Socket>,
    pub(crate) wire: Wire,
}

impl Connection {
    pub(crate) async fn open(endpoint: &Endpoint) -> Result<Connection, String> {
        let Endpoint { address, tls } = endpoint;
        let failed = |error: std::io::Error| format!("connect {address}: {error}");
        let socket = TcpStream::connect(address).await.map_err(failed)?;
        socket.set_nodelay(true).map_err(failed)?;
        let socket: Box<dyn Socket> = match tls {
            None => Box::new(socket),
            Some(config) => {
                let host = ServerName::try_from("127.0.0.1").expect("an address is a name");
                Box::new(TlsConnector::from(Arc::clone(config)).connect(host, socket).await.map_err(failed)?)
            }
        };
        Ok(Connection { socket, wire: Wire::new(address) })
    }

    pub(crate) async fn flush(&mut self) -> Result<(), String> {
        let failed = |error| format!("write: {error}");
        self.socket.write_all(&self.wire.out).await.map_err(failed)?;
        // Over TLS some may still wait to be sent.
        self.socket.flush().await.map_err(failed)?;
        self.wire.out.clear();
        Ok(())
    }

    /// Waits for more bytes from the server. The caller may drop the call while it waits.
    pub(crate) async fn read(&mut self) -> Result<(), String> {
        self.wire.input.reserve(1 << 16);
        match self.socket.read_buf(&mut self.wire.input).await {
            Ok(0) => Err("the server closed the connection".into()),
            Ok(_) => Ok(()),
            Err(error) => Err(format!("read: {error}")),
        }
    }
}

/// The state that all connections of a run share.
struct Shared<'a> {
    workload: &'a mut dyn Workload,
    latency_us: Histogram<u64>,
    calls: u64,
    counting: bool,
    stopping: bool,
    last_answer: Instant,
    pause: Duration,
    long_pauses: u64,
}

impl Shared<'_> {
    fn answered(&mut self, begun: Instant, now: Instant) {
        if !self.counting {
            return;
        }
        self.calls += 1;
        self.pause = self.pause.max(now - self.last_answer);
        self.long_pauses += u64::from(now - self.last_answer > LONG_PAUSE);
        self.last_answer = now;
        let micros = u64::try_from((now - begun).as_micros()).unwrap_or(u64::MAX);
        self.latency_us.saturating_record(micros);
    }
}

/// Runs `clients` clients of `workload` against a server.
///
/// # Errors
/// Returns a sentence when the server refuses a call, goes away or hangs.
pub(crate) fn run(target: &Target, clients: usize, workload: &mut dyn Workload, length: Length) -> Result<Run, String> {
    let processes = &target.processes;
    let clients_per_connection = workload.clients_per_connection();
    let shared = RefCell::new(Shared {
        workload,
        latency_us: new_histogram(),
        calls: 0,
        counting: matches!(length, Length::Whole),
        stopping: false,
        last_answer: now(),
        pause: Duration::ZERO,
        long_pauses: 0,
    });
    let taken = block_on(async {
        let members = target.endpoints.len();
        let drives = target.endpoints.iter().enumerate().flat_map(|(number, endpoint)| {
            let begin = clients * number / members;
            let end = clients * (number + 1) / members;
            let shared = &shared;
            (begin..end).step_by(clients_per_connection).map(move |first| {
                let last = end.min(first + clients_per_connection);
                drive(endpoint, first..last, shared)
            })
        });
        let drives = futures::future::try_join_all(drives);
        match length {
            Length::Whole => {
                let mark = Mark::new(processes);
                drives.await?;
                Ok(mark.taken(processes))
            }
            Length::Time { warm_up, measured } => {
                let conduct = conduct(processes, &shared, warm_up, measured);
                futures::future::try_join(drives, conduct).await.map(|(_, taken)| taken)
            }
        }
    })?;
    let Shared { calls, latency_us, pause, long_pauses, .. } = shared.into_inner();
    Ok(Run { calls, taken, latency_us, pause, long_pauses, resident_bytes: resident_bytes(processes) })
}

/// Lets the clients run for the warm-up, then for the measured time, and stops them.
async fn conduct(
    processes: &[Process],
    shared: &RefCell<Shared<'_>>,
    warm_up: Duration,
    measured: Duration,
) -> Result<Taken, String> {
    tokio::time::sleep(warm_up).await;
    let mark = Mark::new(processes);
    {
        let mut shared = shared.borrow_mut();
        shared.counting = true;
        shared.last_answer = now();
    }
    tokio::time::sleep(measured).await;
    let mut shared = shared.borrow_mut();
    shared.pause = shared.pause.max(now() - shared.last_answer);
    (shared.counting, shared.stopping) = (false, true);
    Ok(mark.taken(processes))
}

/// Runs one connection and its clients until they are done.
async fn drive(endpoint: &Endpoint, clients: Range<usize>, shared: &RefCell<Shared<'_>>) -> Result<(), String> {
    let mut connection = Connection::open(endpoint).await?;
    let mut calls = HashMap::new();
    let mut message = Vec::new();
    for client in clients {
        ask(client, &mut connection.wire, &mut calls, &mut message, &mut shared.borrow_mut());
    }
    let mut done = Vec::new();
    while !calls.is_empty() {
        connection.flush().await?;
        let read = tokio::time::timeout(SILENCE_MAX, connection.read());
        read.await.map_err(|_| format!("no answer within {} s", SILENCE_MAX.as_secs()))??;
        let shared = &mut *shared.borrow_mut();
        let now = now();
        let mut refused = Ok(());
        connection.wire.hear(|said| match said {
            Said::Message { stream, message } => {
                if let Some((client, _)) = calls.get(&stream)
                    && let Err(problem) = shared.workload.answered(*client, message)
                {
                    refused = Err(problem);
                }
            }
            Said::End { stream, messages } => match calls.remove(&stream) {
                Some((client, _)) if messages == 0 && shared.workload.bears_refusals() => done.push(client),
                Some(_) if messages == 0 => refused = Err(format!("call {stream} was refused")),
                Some((client, begun)) => {
                    shared.answered(begun, now);
                    done.push(client);
                }
                None => refused = Err(format!("call {stream} ended twice")),
            },
        })?;
        refused?;
        for client in done.drain(..) {
            ask(client, &mut connection.wire, &mut calls, &mut message, shared);
        }
    }
    Ok(())
}

fn ask(
    client: usize,
    wire: &mut Wire,
    calls: &mut HashMap<u32, (usize, Instant)>,
    message: &mut Vec<u8>,
    shared: &mut Shared<'_>,
) {
    message.clear();
    if !shared.stopping
        && let Some(path) = shared.workload.next(client, message)
    {
        let stream = wire.call(path, message, true);
        calls.insert(stream, (client, now()));
    }
}

/// Makes a histogram for latencies from a microsecond to two minutes, precise to a percent.
pub(crate) fn new_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 120_000_000, 2).expect("the bounds are in order")
}

/// Runs one future on a runtime of this thread alone.
pub(crate) fn block_on<T>(future: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| error.to_string())?.block_on(future)
}
