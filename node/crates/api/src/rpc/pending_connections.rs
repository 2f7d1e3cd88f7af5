//! Holds the connections of clients until the member serves them, and meanwhile answers each [`state_request`].
//!
//! As in etcd, a client hears nothing until the member has caught up. Before that, the member may not even know that
//! auth is enabled. A held connection is only peeked at, so its client can't distinguish this from the listen backlog.
//! It takes a slot of the clients, and the oldest is evicted when none is free.

use std::future::ready;
use std::io;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use hyper::StatusCode;
use kuorum_base::budget::Budget;
use kuorum_base::warn;
use kuorum_member::member_state::{MemberState, Phase, SharedMemberState};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::client::ClientState;
use super::connection::AcceptedSocket;
use super::context::becomes_true;
use super::establish::{Established, establish};
use super::listener::{ListenEndpoint, Listener};
use super::peek::peek_until_closed;
use super::state_request;
use crate::service::Node;
use crate::service::connection_slots::ConnectionSlots;
use crate::service::monitor::own_state;

/// Pause after a failed accept, which nearly always means that file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A handle to the thread that holds the pending connections. Dropping it closes the held connections.
pub(super) struct PendingConnections {
    /// The slots of all client connections, also after the pending ones are released.
    pub(super) slots: ConnectionSlots,
    node: Arc<OnceLock<Arc<Node>>>,
    closing: watch::Sender<bool>,
    thread: Option<JoinHandle<Vec<AcceptedSocket>>>,
}

/// The state of the thread that holds the pending connections.
struct Reception {
    published: SharedMemberState,
    /// Set once the member takes part in Raft.
    node: Arc<OnceLock<Arc<Node>>>,
    closing: watch::Receiver<bool>,
}

impl PendingConnections {
    pub(super) fn open(
        runtime: &Arc<Runtime>,
        listeners: &[(Arc<Listener>, ListenEndpoint)],
        state: &SharedMemberState,
    ) -> io::Result<Self> {
        let listeners =
            Vec::from_iter(listeners.iter().filter(|(_, endpoint)| endpoint.role.serves_clients()).cloned());
        let (slots, node) = (ConnectionSlots::for_clients(), Arc::default());
        let (closing, is_closing) = watch::channel(false);
        let reception = Reception { published: state.clone(), node: Arc::clone(&node), closing: is_closing };
        let (runtime, own_slots) = (Arc::clone(runtime), slots.clone());
        // It spawns no task, so it can end while the thread that waits for it drives the runtime.
        let run = move || {
            let slots = &own_slots;
            let arrivals = stream::select_all(listeners.iter().map(|(listener, endpoint)| {
                Box::pin(stream::repeat(()).then(move |()| next_socket(listener, endpoint, slots)))
            }));
            let arrivals = arrivals.take_until(becomes_true(reception.closing.clone()));
            let held = arrivals.map(|accepted| reception.hold(accepted)).buffer_unordered(usize::MAX);
            runtime.block_on(held.filter_map(ready).collect::<Vec<_>>())
        };
        let thread = Some(std::thread::Builder::new().name("pending-conns".into()).spawn(run)?);
        Ok(Self { slots, node, closing, thread })
    }

    /// Reports the current figures of this node from now on.
    pub(super) fn follow(&self, node: &Arc<Node>) {
        self.node.get_or_init(|| Arc::clone(node));
        node.client_slots.get_or_init(|| self.slots.clone());
    }

    /// Stops accepting, and returns the held connections.
    pub(super) fn close(&mut self) -> Vec<AcceptedSocket> {
        self.closing.send_replace(true);
        self.thread
            .take()
            .map_or_else(Vec::new, |thread| thread.join().expect("a panic on an API thread ends the process"))
    }
}

impl Drop for PendingConnections {
    fn drop(&mut self) {
        self.close();
    }
}

impl Reception {
    /// Returns the connection when the pending connections are released, unless it has ended before.
    async fn hold(&self, AcceptedSocket { socket, address, endpoint, slot }: AcceptedSocket) -> Option<AcceptedSocket> {
        let socket = TcpStream::from_std(socket).ok()?;
        let asks_for_state = async {
            let asks = state_request::is_next(&socket).await;
            if !asks {
                peek_until_closed(&socket).await;
            }
            asks
        };
        let asks_for_state = tokio::select! {
            biased;
            () = becomes_true(self.closing.clone()) => None,
            () = slot.evicted() => return None,
            asks = asks_for_state => Some(asks),
        };
        match asks_for_state {
            None => return Some(AcceptedSocket { socket: socket.into_std().ok()?, address, endpoint, slot }),
            Some(false) => return None,
            Some(true) => {}
        }
        let client = ClientState::new(address, endpoint.role, Budget::new(1));
        tokio::select! {
            () = Box::pin(self.answer(socket, &endpoint, &client)) => None,
            () = becomes_true(self.closing.clone()) => None,
            () = slot.evicted() => None,
        }
    }

    async fn answer(&self, socket: TcpStream, endpoint: &ListenEndpoint, client: &ClientState) {
        if let Some(Established::StateRequest(socket)) = establish(socket, endpoint, client).await {
            state_request::answer(socket, StatusCode::SERVICE_UNAVAILABLE, self.state()).await;
        }
    }

    fn state(&self) -> MemberState {
        let Some(node) = self.node.get() else { return self.published.get() };
        let knows_leader = node.consensus.status().leader.is_some();
        own_state::for_open_route(node, if knows_leader { Phase::Starting } else { Phase::NoLeader })
    }
}

/// Accepts a connection, and takes a slot for it.
pub(super) async fn next_socket(
    listener: &Listener,
    endpoint: &ListenEndpoint,
    slots: &ConnectionSlots,
) -> AcceptedSocket {
    loop {
        match listener.accept().await {
            Ok((socket, address)) => {
                let slot = slots.take(address.ip()).await;
                return AcceptedSocket { socket, address, endpoint: endpoint.clone(), slot };
            }
            Err(error) => {
                warn!("a connection could not be accepted", error = error.to_string());
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
