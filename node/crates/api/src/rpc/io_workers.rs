//! The I/O workers: one single-threaded tokio runtime per core. A connection stays on the worker that it was given to.
//!
//! The acceptor distributes sockets round-robin. A multi-threaded runtime has seven times the p99 latency in this
//! workload. The first worker also runs the few global tasks, such as detecting a lost leader and folding histogram
//! samples.
//!
//! Shutdown is in reverse order: the listeners close, open streams end, calls in flight get a grace period, and then
//! the runtimes are dropped.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use kuorum_base::{files, info, metrics};
use kuorum_raft::consensus::pending::Mailboxes;
use kuorum_state::command::TXN_STACK_BYTES;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::client::{CHECK_INTERVAL, CallCounter, ClientState, WorkerConnections};
use super::connection::AcceptedSocket;
use super::context::{ApiContext, RpcOptions, becomes_true};
use super::listen::BoundListeners;
use super::listener::{ListenEndpoint, Listener, ListenerRole};
use super::pending_connections::{PendingConnections, next_socket};
use super::{connection, gateway};
use crate::audit::AuditLog;
use crate::service::connection_slots::ConnectionSlots;
use crate::service::{self, Node};

/// Accepted sockets that may be queued for one I/O worker. Beyond that the acceptor waits.
const SOCKETS_QUEUED_MAX: usize = 1024;
/// The grace period for calls in flight at shutdown. etcd waits up to seven seconds, but a member should exit within a
/// second and a half, including its leadership transfer.
const STOP_GRACE: Duration = Duration::from_secs(1);
/// Consecutive checks without a leader after which streams that require one are ended (etcd: maxNoLeaderCnt).
const LEADERLESS_CHECKS_MAX: u32 = 3;
/// How often histogram samples are folded: samples that nobody scrapes must not pile up.
const FOLD_INTERVAL: Duration = Duration::from_secs(5);
/// The tasks that run while the main future yields once (tokio: `event_interval`).
const TASKS_PER_YIELD: usize = 61;

type SocketQueue = mpsc::Sender<AcceptedSocket>;

/// A handle to the running acceptor and I/O workers.
pub struct ApiServer {
    stopping: watch::Sender<bool>,
    acceptor: JoinHandle<()>,
    workers: Vec<JoinHandle<()>>,
    audit: Option<AuditLog>,
    node: Arc<Node>,
}

/// Serves peers and metrics, and clients after [`ClientOpener::open`]. It starts one I/O worker for each
/// of the `mailboxes`.
///
/// # Errors
/// When the OS cannot provide a thread or a runtime.
pub fn serve(
    node: Arc<Node>,
    mut bound: BoundListeners,
    mailboxes: Mailboxes,
    options: &RpcOptions,
) -> io::Result<(ApiServer, ClientOpener)> {
    let pending_connections = bound
        .pending_connections
        .take()
        .map_or_else(|| PendingConnections::open(&bound.runtime, &bound.listeners, &node.own.state), Ok)?;
    pending_connections.follow(&node);
    let (stopping, stop) = watch::channel(false);
    let (open, opened) = watch::channel(false);
    let (leaderless_sender, leaderless) = watch::channel(false);
    let gateway_permits = gateway::permits(options);
    let audit = options.audit.clone();
    let options = options.clone();
    let calls = Arc::new(CallCounter::within(&node.budget));
    let api = ApiContext { node, options, stopping: stop.clone(), leaderless, gateway_permits, calls };
    let console_urls = if api.options.access.has_console() { console_urls(&bound)? } else { Vec::new() };
    let mut leaderless_sender = Some(leaderless_sender);
    let mut queues = Vec::new();
    let mut threads = Vec::new();
    for number in 0..mailboxes.workers() {
        let (queue, sockets) = mpsc::channel(SOCKETS_QUEUED_MAX);
        queues.push(queue);
        let runtime =
            Builder::new_current_thread().enable_all().max_blocking_threads(mailboxes.workers().into()).build()?;
        let api = Arc::new(api.clone());
        let worker = IoWorker {
            number,
            api,
            mailboxes: mailboxes.clone(),
            leaderless_tx: leaderless_sender.take(),
            opened: opened.clone(),
        };
        let thread = std::thread::Builder::new().name(format!("io-{number}")).stack_size(TXN_STACK_BYTES);
        threads.push(thread.spawn(move || worker.run(runtime, sockets))?);
    }
    let for_clients = bound
        .listeners
        .iter()
        .filter(|(_, endpoint)| matches!(endpoint.role, ListenerRole::Client | ListenerRole::Grpc));
    let addresses = for_clients.map(|(listener, endpoint)| Ok((listener.address()?, !endpoint.allows_plain)));
    let addresses = addresses.collect::<io::Result<_>>()?;
    let opener = ClientOpener { open, worker: queues[0].clone(), addresses, console_urls };
    let acceptor = std::thread::Builder::new()
        .name("accept".into())
        .spawn(move || accept_all(bound, pending_connections, &queues, stop, opened))?;
    Ok((ApiServer { stopping, acceptor, workers: threads, audit, node: api.node }, opener))
}

fn console_urls(bound: &BoundListeners) -> io::Result<Vec<String>> {
    let url = |(listener, endpoint): &(Arc<Listener>, ListenEndpoint)| {
        Ok(format!("{}://{}/console/", if endpoint.allows_plain { "http" } else { "https" }, listener.address()?))
    };
    let has_pages = |role| matches!(role, ListenerRole::Client | ListenerRole::ClientHttp);
    bound.listeners.iter().filter(|(_, endpoint)| has_pages(endpoint.role)).map(url).collect()
}

/// Starts accepting client connections.
pub struct ClientOpener {
    open: watch::Sender<bool>,
    worker: SocketQueue,
    /// The gRPC addresses, and whether each requires TLS.
    addresses: Vec<(String, bool)>,
    console_urls: Vec<String>,
}

impl ClientOpener {
    /// A plaintext gRPC connection for this process itself, which is served before clients are. It is one end of a
    /// socket pair, so nobody else can reach it.
    pub async fn connect_in_process(&self) -> io::Result<UnixStream> {
        let (client, server) = UnixStream::pair()?;
        client.set_nonblocking(true)?;
        server.set_nonblocking(true)?;
        let address = SocketAddr::from(([0, 0, 0, 0], 0));
        let accepted = AcceptedSocket {
            socket: OwnedFd::from(server).into(),
            address,
            endpoint: ListenEndpoint { role: ListenerRole::Grpc, allows_plain: true, credentials: None },
            slot: ConnectionSlots::new(1).take(address.ip()).await,
        };
        // If the worker has stopped, the first call fails.
        self.worker.send(accepted).await.ok();
        Ok(client)
    }

    pub fn open(&self) {
        self.open.send_replace(true);
        info!("ready to serve client requests");
        for (address, is_secure) in &self.addresses {
            let message = match is_secure {
                true => "serving client traffic securely",
                false => "serving client traffic insecurely; this is strongly discouraged!",
            };
            info!(message, traffic = "grpc+http", address = address.as_str());
        }
        for url in &self.console_urls {
            info!("serving the console", url = url.as_str());
        }
    }
}

impl ApiServer {
    /// Ends open streams, gives calls in flight a grace period, and closes every connection.
    pub fn stop(self) {
        self.stopping.send_replace(true);
        // After that signal, so that a client gets GOAWAY first, and repeats its calls at another member.
        self.node.request_budget.close();
        for thread in std::iter::once(self.acceptor).chain(self.workers) {
            thread.join().expect("a panic on an API thread ends the process");
        }
        self.audit.iter().for_each(AuditLog::finish);
    }
}

fn accept_all(
    BoundListeners { runtime, listeners, .. }: BoundListeners,
    mut pending_connections: PendingConnections,
    queues: &[SocketQueue],
    stop: watch::Receiver<bool>,
    opened: watch::Receiver<bool>,
) {
    let limits = files::FileLimits::of_this_process();
    let [peers, monitors] = [limits.peers, limits.metrics].map(ConnectionSlots::new);
    let (for_clients, others): (Vec<_>, Vec<_>) =
        listeners.into_iter().partition(|(_, endpoint)| endpoint.role.serves_clients());
    let serve = async move {
        let mut accepting = JoinSet::new();
        for (listener, endpoint) in others {
            let slots = if endpoint.role == ListenerRole::Peer { &peers } else { &monitors };
            accepting.spawn(accept(listener, endpoint, queues.to_vec(), slots.clone()));
        }
        becomes_true(opened).await;
        let held = pending_connections.close();
        for (listener, endpoint) in for_clients {
            accepting.spawn(accept(listener, endpoint, queues.to_vec(), pending_connections.slots.clone()));
        }
        for (accepted, queue) in held.into_iter().zip(queues.iter().cycle()) {
            // Fails only if the worker has stopped.
            queue.send(accepted).await.ok();
        }
        while accepting.join_next().await.is_some() {}
    };
    // Dropping the set then closes the listeners.
    runtime.block_on(async {
        tokio::select! {
            () = serve => {}
            () = becomes_true(stop) => {}
        }
    });
}

async fn accept(listener: Arc<Listener>, endpoint: ListenEndpoint, queues: Vec<SocketQueue>, slots: ConnectionSlots) {
    for queue in queues.iter().cycle() {
        if queue.send(next_socket(&listener, &endpoint, &slots).await).await.is_err() {
            return;
        }
    }
}

struct IoWorker {
    number: u16,
    api: Arc<ApiContext>,
    mailboxes: Mailboxes,
    /// Set on the I/O worker that runs the global tasks.
    leaderless_tx: Option<watch::Sender<bool>>,
    /// Becomes true when clients are served.
    opened: watch::Receiver<bool>,
}

impl IoWorker {
    fn run(self, runtime: Runtime, sockets: mpsc::Receiver<AcceptedSocket>) {
        kuorum_base::io_worker::enter(self.number);
        runtime.block_on(self.serve(sockets));
        // Blocking tasks that still run have no caller left.
        runtime.shutdown_background();
    }

    async fn serve(self, mut sockets: mpsc::Receiver<AcceptedSocket>) {
        tokio::spawn(self.mailboxes.run_worker(self.number, self.api.node.request_timeout));
        if let Some(leaderless) = self.leaderless_tx {
            tokio::spawn(watch_leader(Arc::clone(&self.api), leaderless));
            tokio::spawn(fold_samples());
            let node = Arc::clone(&self.api.node);
            tokio::spawn(service::serve_peers(Arc::clone(&node)));
            tokio::spawn(service::activity::keep_time(Arc::clone(&node)));
            tokio::spawn(service::monitor::run(Arc::clone(&node), becomes_true(self.opened)));
            tokio::spawn(service::backup::share_progress(Arc::clone(&node)));
            tokio::spawn(service::logins::keep_current(Arc::clone(&node)));
            tokio::spawn(service::logins::keep_fetching(Arc::clone(&node)));
            tokio::spawn(service::full_disk::monitor(node));
        }
        let routes = connection::Routers::new(&self.api);
        let stopping = becomes_true(self.api.stopping.clone());
        tokio::pin!(stopping);
        let mut connections = WorkerConnections::default();
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        // After a pause of the whole process, clients get time to read.
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut tasks = JoinSet::new();
        loop {
            tokio::select! {
                () = &mut stopping => break,
                Some(ended) = tasks.join_next_with_id() => {
                    connections.closed(ended.map_or_else(|error| error.id(), |(id, ())| id));
                }
                accepted = sockets.recv() => {
                    let Some(accepted) = accepted else { break };
                    let client = Arc::new(ClientState::new(
                        accepted.address, accepted.endpoint.role, self.api.node.budget.clone()
                    ));
                    let served =
                        connection::serve(Arc::clone(&self.api), routes.clone(), Arc::clone(&client), accepted);
                    connections.opened(client, tasks.spawn(served));
                    // A new connection may start a thousand calls. This bounds the run queues.
                    run_queued_tasks().await;
                }
                _ = checks.tick() => connections.evict_stalled(&self.api.node.budget),
            }
        }
        let drained = async {
            while tasks.join_next().await.is_some() {}
            service::wait_for_cleanups().await;
        };
        // Tasks that outlast the grace period are aborted with the set.
        drop(tokio::time::timeout(STOP_GRACE, drained).await);
    }
}

/// Lets the tasks run that are ready now. For a runtime's main future, which is in no run queue itself.
async fn run_queued_tasks() {
    tokio::spawn(async {}).await.ok();
    // Tasks that other threads have woken are in a second queue, which gets few turns while the first has work.
    for _ in 0..Handle::current().metrics().global_queue_depth().div_ceil(TASKS_PER_YIELD) {
        tokio::task::yield_now().await;
    }
}

/// Notifies streams that require a leader when there has been none for [`LEADERLESS_CHECKS_MAX`] election timeouts.
async fn watch_leader(api: Arc<ApiContext>, leaderless: watch::Sender<bool>) {
    let mut checks = tokio::time::interval(api.options.election_timeout);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut leaderless_checks = 0;
    loop {
        checks.tick().await;
        leaderless_checks = match api.node.consensus.status().leader {
            Some(_) => 0,
            None => u32::min(leaderless_checks + 1, LEADERLESS_CHECKS_MAX),
        };
        let now = leaderless_checks == LEADERLESS_CHECKS_MAX;
        leaderless.send_if_modified(|before| std::mem::replace(before, now) != now);
    }
}

async fn fold_samples() {
    let mut interval = tokio::time::interval(FOLD_INTERVAL);
    loop {
        interval.tick().await;
        metrics::get().fold_samples();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tasks_of_both_run_queues_go_before_the_next_connection() {
        let runtime = Handle::current();
        let spawn = move || Vec::from_iter((0..1_000).map(|_| runtime.spawn(async {})));
        let tasks = [spawn(), std::thread::spawn(spawn).join().unwrap()];
        run_queued_tasks().await;
        assert!(tasks.iter().flatten().all(|task| task.is_finished()));
    }
}
