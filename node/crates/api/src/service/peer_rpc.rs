//! Request-response RPCs between members. Followers forward to the leader what only it can do: lease renewals,
//! remaining TTLs and learner promotion. Members also ask each other for their state, and for data to repair their own.
//!
//! This module owns the wire format and knows no service. Each service registers its handlers in [`PeerHandlers`].
//! Requests that arrive before [`PeerRpcs::serve`] has the handlers wait in a queue.
//!
//! Requests and responses are frames of the peer transport (see [`kuorum_raft::transport`]):
//!
//! ```text
//! request   number u64, method u8 (0 renew leases, 1 time to live, 2 promote, 3 space, 4 defragment, 5 build,
//!           6 backup health, 7 report, 8 value, 9 entry, 10 turn, 11 logins), the request in protobuf
//! response  number u64, outcome u8 (0 success, else an error code), the response in protobuf
//! ```

use std::collections::HashMap;
use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use futures::future::BoxFuture;
use kuorum_raft::consensus::peer_handler;
use kuorum_raft::transport::{FrameKind, PeerStream, Peers};
use kuorum_state::cluster::MemberId;
use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use super::{Node, Result};

/// Outgoing requests that may await a response.
const PENDING_MAX: usize = 16_384;
/// Incoming requests that may be queued.
const INCOMING_MAX: usize = 4_096;
/// Pause before a retry, while the leader changes or there is none.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How often a forwarded request checks that its target is still the leader.
const LEADER_POLL: Duration = Duration::from_millis(500);
const HEAD_BYTES: usize = 8 + 1;

/// The position of a method is its code on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum PeerMethod {
    Renew,
    TimeToLive,
    Promote,
    Space,
    Defragment,
    /// Builds from before feature levels close the connection at this method. See [`Peers::knows_levels`].
    Build,
    /// Needs feature level 2.
    BackupHealth,
    /// Only for a member whose build has said that it has reports.
    Report,
    /// Only for a member whose build has said that it has repair, like the next two.
    Value,
    Entry,
    Turn,
    /// Only for a member whose build has said that it has logins.
    Logins,
}

const METHODS: [PeerMethod; 12] = [
    PeerMethod::Renew,
    PeerMethod::TimeToLive,
    PeerMethod::Promote,
    PeerMethod::Space,
    PeerMethod::Defragment,
    PeerMethod::Build,
    PeerMethod::BackupHealth,
    PeerMethod::Report,
    PeerMethod::Value,
    PeerMethod::Entry,
    PeerMethod::Turn,
    PeerMethod::Logins,
];

/// Serves one method. It is a function pointer, so it captures nothing that could keep the node alive.
type Handler<Q, A> = for<'a> fn(&'a Node, &'a Q) -> BoxFuture<'a, Result<A>>;
/// A [`Handler`] that takes and returns protobuf.
type WireHandler = Box<dyn for<'a> Fn(&'a Node, Bytes) -> BoxFuture<'a, Result<Vec<u8>>> + Send + Sync>;

/// The handler of each method.
#[derive(Default)]
pub(super) struct PeerHandlers(HashMap<PeerMethod, WireHandler>);

impl PeerHandlers {
    pub(super) fn register<Q, A>(&mut self, method: PeerMethod, handler: Handler<Q, A>)
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
    {
        let on_wire: WireHandler = Box::new(move |node, request| {
            Box::pin(async move {
                let request = Q::decode(request).map_err(|error| Refusal::Internal(error.to_string()))?;
                handler(node, &request).await.map(|response| response.encode_to_vec())
            })
        });
        let earlier = self.0.insert(method, on_wire);
        assert!(earlier.is_none(), "the peer RPC {method:?} has two handlers");
    }

    /// The methods without a handler.
    pub(super) fn missing(&self) -> Vec<PeerMethod> {
        METHODS.into_iter().filter(|method| !self.0.contains_key(method)).collect()
    }
}

struct PeerRequest {
    from: MemberId,
    number: u64,
    method: PeerMethod,
    request: Bytes,
}

#[derive(Default)]
struct PendingRpcs {
    last_number: u64,
    waiting: HashMap<u64, (MemberId, oneshot::Sender<Result<Bytes>>)>,
}

/// The peer RPCs in flight, in both directions. Cheap to clone.
#[derive(Clone)]
pub struct PeerRpcs(Arc<Inner>);

struct Inner {
    // A lock: all I/O workers send requests, and peer connections deliver responses. Held for map operations only.
    pending: Mutex<PendingRpcs>,
    incoming_tx: mpsc::Sender<PeerRequest>,
    /// `None` once an I/O worker has taken it.
    incoming_rx: Mutex<Option<mpsc::Receiver<PeerRequest>>>,
}

impl PeerRpcs {
    pub fn new() -> Self {
        let (incoming_tx, incoming_rx) = mpsc::channel(INCOMING_MAX);
        let incoming_rx = Mutex::new(Some(incoming_rx));
        // Random, because a response to the previous process may still be in flight.
        let pending = Mutex::new(PendingRpcs { last_number: rand::random(), ..PendingRpcs::default() });
        Self(Arc::new(Inner { pending, incoming_tx, incoming_rx }))
    }

    /// Serves incoming requests until the node stops. Runs on one I/O worker.
    pub(super) async fn serve(self, node: Arc<Node>, handlers: PeerHandlers) {
        // Peers send every method that this build advertises.
        let missing = handlers.missing();
        assert!(missing.is_empty(), "the peer RPCs {missing:?} have no handler");
        let Some(mut incoming_rx) = self.0.incoming_rx.lock().take() else { return };
        let handlers = Arc::new(handlers);
        while let Some(incoming) = incoming_rx.recv().await {
            tokio::spawn(serve_request(Arc::clone(&node), Arc::clone(&handlers), incoming));
        }
    }

    /// Sends a request to a member and awaits its response.
    pub(super) async fn call(
        &self,
        peers: &Peers,
        member: MemberId,
        method: PeerMethod,
        request: &impl Message,
    ) -> Result<Bytes> {
        let (sender, response) = oneshot::channel();
        let number = {
            let mut pending = self.0.pending.lock();
            if pending.waiting.len() >= PENDING_MAX {
                return Err(Refusal::TooManyRequests(Limit::OtherMembers));
            }
            pending.last_number = pending.last_number.wrapping_add(1);
            let number = pending.last_number;
            pending.waiting.insert(number, (member, sender));
            number
        };
        // Removes the pending entry however the wait ends.
        let _guard = PendingGuard { rpcs: self, number };
        let sent = peers.send(member, PeerStream::Requests, true, FrameKind::RpcRequest, |out| {
            out.put_u64_le(number);
            out.put_u8(method as u8);
            out.extend_from_slice(&request.encode_to_vec());
        });
        if !sent {
            return Err(Refusal::NotLeader);
        }
        response.await.map_err(|_| Refusal::NotLeader)?
    }
}

struct PendingGuard<'a> {
    rpcs: &'a PeerRpcs,
    number: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.rpcs.0.pending.lock().waiting.remove(&self.number);
    }
}

impl peer_handler::PeerRpcHandler for PeerRpcs {
    fn handle(&self, from: MemberId, kind: FrameKind, mut payload: &[u8]) -> Result<(), String> {
        if payload.len() < HEAD_BYTES {
            return Err("a truncated peer RPC".to_owned());
        }
        let number = payload.get_u64_le();
        let code = payload.get_u8();
        let rest = Bytes::copy_from_slice(payload);
        if kind == FrameKind::RpcResponse {
            let response = if code == 0 { Ok(rest) } else { Err(refusal_of(code)) };
            if let Some((_, sender)) = self.0.pending.lock().waiting.remove(&number) {
                // The caller may have just canceled.
                sender.send(response).ok();
            }
            return Ok(());
        }
        let method = METHODS.into_iter().find(|method| *method as u8 == code);
        let method = method.ok_or_else(|| format!("a peer RPC with the unknown method {code}"))?;
        // If the queue is full, the sender times out, as under any overload.
        self.0.incoming_tx.try_send(PeerRequest { from, number, method, request: rest }).ok();
        Ok(())
    }

    fn lost(&self, member: MemberId) {
        // Dropping the senders makes the waiting callers retry.
        self.0.pending.lock().waiting.retain(|_, (pending, _)| *pending != member);
    }
}

async fn serve_request(node: Arc<Node>, handlers: Arc<PeerHandlers>, incoming: PeerRequest) {
    let PeerRequest { from, number, method, request } = incoming;
    let handler = handlers.0.get(&method).expect("`serve` has checked that each method has a handler");
    let (code, bytes) = match handler(&node, request).await {
        Ok(bytes) => (0, bytes),
        Err(refusal) => (code_of(&refusal), Vec::new()),
    };
    let deliver = deliver(&node.peers.transport, from, |out| {
        out.put_u64_le(number);
        out.put_u8(code);
        out.extend_from_slice(&bytes);
    });
    // After this timeout the requester has given up too.
    tokio::time::timeout(node.request_timeout, deliver).await.ok();
}

/// Sends a response as soon as there is a connection. A member that has just started can send before it is reachable.
/// If the response is lost with the connection, the requester notices and retries.
async fn deliver(peers: &Peers, to: MemberId, write: impl Fn(&mut Vec<u8>)) {
    while !peers.send(to, PeerStream::Requests, true, FrameKind::RpcResponse, &write) {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// The refusals that the requester can act on, with their wire codes. Any other is sent as a timeout.
const CODES: [(Refusal, u8); 12] = [
    (Refusal::NotLeader, 1),
    (Refusal::NoLeader, 2),
    (Refusal::TooManyRequests(Limit::OtherMembers), 3),
    (Refusal::Stopped, 4),
    (Refusal::MemberNotFound, 6),
    (Refusal::MemberNotLearner, 7),
    (Refusal::LearnerNotReady, 8),
    (Refusal::NotEnoughStarted, 9),
    (Refusal::ReconfigurationPending, 10),
    (Refusal::Unhealthy, 11),
    (Refusal::LearnerNotPrepared, 12),
    (Refusal::MemberIsStandby, 14),
];
const TIMED_OUT: u8 = 5;
/// An internal error. The serving member logs the reason.
const FAILED: u8 = 13;

fn code_of(refusal: &Refusal) -> u8 {
    if matches!(refusal, Refusal::Internal(_)) {
        return FAILED;
    }
    // The wire does not say which limit it was.
    CODES.iter().find(|(known, _)| discriminant(known) == discriminant(refusal)).map_or(TIMED_OUT, |(_, code)| *code)
}

fn refusal_of(code: u8) -> Refusal {
    match CODES.iter().find(|(_, known)| *known == code) {
        // A stopping leader soon has a successor, so the caller retries.
        Some((Refusal::Stopped, _)) => Refusal::NotLeader,
        Some((refusal, _)) => refusal.clone(),
        None if code == FAILED => {
            Refusal::Internal("the request failed on another member; see that member's log".to_owned())
        }
        None => Refusal::Timeout,
    }
}

/// Sends an RPC to a member, or calls `local` if that member is this one.
pub(super) async fn call_member<Q: Message, A: Message + Default>(
    node: &Node,
    member: MemberId,
    method: PeerMethod,
    request: &Q,
    local: impl AsyncFn(&Node, &Q) -> Result<A>,
) -> Result<A> {
    if member == node.header_fields.member_id {
        return local(node, request).await;
    }
    let response = node.peers.rpcs.call(&node.peers.transport, member, method, request).await?;
    A::decode(response).map_err(|error| Refusal::Internal(error.to_string()))
}

/// Runs a request on the leader: through `local` if this member leads, else by RPC. Retries across leader changes,
/// since these requests are safe to repeat.
///
/// # Errors
/// `NoLeader` or `Timeout` after the request timeout, and the leader's refusals.
pub(super) async fn call_leader<Q: Message, A: Message + Default>(
    node: &Node,
    method: PeerMethod,
    request: &Q,
    local: impl AsyncFn(&Node, &Q) -> Result<A>,
) -> Result<A> {
    let attempts = async {
        loop {
            let status = node.consensus.status();
            let response = match status.leader {
                _ if status.is_leader => local(node, request).await,
                None => Err(Refusal::NoLeader),
                Some(leader) => {
                    let replaced = async {
                        while node.consensus.status().leader == Some(leader) {
                            tokio::time::sleep(LEADER_POLL).await;
                        }
                    };
                    let response = tokio::select! {
                        response = node.peers.rpcs.call(&node.peers.transport, leader, method, request) => response,
                        // The old leader may have lost power, which its connections detect much later.
                        () = replaced => Err(Refusal::NotLeader),
                    };
                    response.and_then(|bytes| A::decode(bytes).map_err(|error| Refusal::Internal(error.to_string())))
                }
            };
            match response {
                Err(Refusal::NotLeader | Refusal::NoLeader) => tokio::time::sleep(RETRY_PAUSE).await,
                response => return response,
            }
        }
    };
    match tokio::time::timeout(node.request_timeout, attempts).await {
        Ok(response) => response,
        Err(_) if node.consensus.status().leader.is_none() => Err(Refusal::NoLeader),
        Err(_) => Err(Refusal::Timeout),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use kuorum_raft::transport::{self, LocalMember, TransferConnection, handshake::RefusalReason};
    use kuorum_state::cluster::{ClusterId, Member, MemberIdentity, Members};

    use super::*;

    /// Passes on only RPC frames.
    struct TestHandler(PeerRpcs);

    impl transport::PeerHandler for TestHandler {
        fn frame(&self, from: MemberId, kind: FrameKind, payload: &[u8]) -> Result<(), String> {
            peer_handler::PeerRpcHandler::handle(&self.0, from, kind, payload)
        }

        fn unsent(&self, _: MemberId, _: FrameKind, _: &[u8]) {}
        fn receive_snapshot(&self, _: MemberId, _: TransferConnection) {}
        fn refused(&self, _: MemberId, _: RefusalReason, _: &str) {}

        fn unreachable(&self, member: MemberId) {
            peer_handler::PeerRpcHandler::lost(&self.0, member);
        }

        fn exited(&self, _: MemberId) {}

        fn connected(&self, _: MemberId) {}

        fn requests_lost(&self, member: MemberId) {
            peer_handler::PeerRpcHandler::lost(&self.0, member);
        }
    }

    /// A member that dials its peers, but does not accept connections yet.
    fn member(id: u64, listener: &TcpListener, members: &Members) -> (PeerRpcs, Peers) {
        let rpcs = PeerRpcs::new();
        let identity = MemberIdentity { cluster_id: ClusterId(1), member_id: MemberId(id) };
        let inlet = Arc::new(TestHandler(rpcs.clone()));
        let peers = Peers::new(identity, LocalMember::for_tests(0, vec![url(listener)]), members.clone(), inlet);
        peers.sync_members().unwrap();
        (rpcs, peers)
    }

    fn url(listener: &TcpListener) -> String {
        format!("http://{}", listener.local_addr().unwrap())
    }

    fn accept_peers(listener: TcpListener, peers: &Peers) {
        let peers = peers.clone();
        // Ends with the process: a test has no use for the thread's end.
        std::thread::spawn(move || {
            listener.incoming().for_each(|connection| peers.accept(connection.unwrap().into(), ()))
        });
    }

    #[tokio::test]
    async fn a_response_waits_until_the_requester_is_reachable() {
        let listeners = [TcpListener::bind("127.0.0.1:0").unwrap(), TcpListener::bind("127.0.0.1:0").unwrap()];
        let at = |id: u64, listener| Member {
            id: MemberId(id),
            name: String::new(),
            peer_urls: vec![url(listener)],
            client_urls: Vec::new(),
            is_learner: false,
            data_dir: 0,
            has_standby_flag: false,
        };
        let members = Members::new(vec![at(1, &listeners[0]), at(2, &listeners[1])]);
        let (rpcs, peers) = member(1, &listeners[0], &members);
        let (leader_rpcs, leader) = member(2, &listeners[1], &members);
        let [listener, of_leader] = listeners;
        accept_peers(of_leader, &leader);

        let asks = async {
            loop {
                let incoming = kuorum_proto::etcdserverpb::LeaseTimeToLiveRequest { id: 7, keys: false };
                match rpcs.call(&peers, MemberId(2), PeerMethod::TimeToLive, &incoming).await {
                    // Its connection to the leader is not up yet.
                    Err(Refusal::NotLeader) => tokio::time::sleep(RETRY_PAUSE).await,
                    response => break response.unwrap(),
                }
            }
        };
        let answers = async {
            let mut incoming_rx = leader_rpcs.0.incoming_rx.lock().take().unwrap();
            let PeerRequest { from, number, .. } = incoming_rx.recv().await.unwrap();
            let said = |out: &mut Vec<u8>| {
                out.put_u64_le(number);
                out.extend_from_slice(b"\x00600");
            };
            let reachable = async {
                tokio::time::sleep(RETRY_PAUSE).await;
                accept_peers(listener, &peers);
            };
            tokio::join!(deliver(&leader, from, said), reachable);
        };
        let both = async { tokio::join!(asks, answers).0 };
        let response = tokio::time::timeout(Duration::from_secs(30), both).await.expect("the answer arrives");
        assert_eq!(response, "600");
    }

    #[test]
    fn request_numbers_start_at_random() {
        let first = |rpcs: PeerRpcs| rpcs.0.pending.lock().last_number;
        assert_ne!(first(PeerRpcs::new()), first(PeerRpcs::new()));
    }
}
