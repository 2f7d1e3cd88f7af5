//! The peer transport: connections between members.
//!
//! Every member dials one connection to every peer for each [`PeerStream`], and writes to those. It reads from the
//! connections that its peers have dialled. If only one of two members can dial the other, it dials the connections of
//! both ([`route`]). Both kinds share the peer URL with the peer HTTP endpoints. They begin with [`MAGIC`] and a
//! handshake that identifies both sides. This module does not interpret frames: it passes them to a [`PeerHandler`].
//!
//! - [`dial`]: dialling a peer
//! - [`frame`]: the framing of messages
//! - [`handshake`]: the handshake, and the reasons to refuse it
//! - [`link`]: the outbound connection to one peer; [`inbound`]: the inbound ones
//! - [`route`]: when a connection is reversed
//! - [`transfer`]: a two-way connection for one snapshot transfer
//! - [`socket`]: a TCP or TLS connection that one thread owns

mod dial;
pub mod frame;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod handshake;
mod inbound;
mod link;
pub mod route;
mod socket;
mod transfer;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kuorum_base::error_text::{CLUSTER_MISMATCH, HandshakeRefusal};
use kuorum_base::metrics;
use kuorum_config::DEFAULT_PEER_URL;
use kuorum_net::tls::TlsCredentials;
use kuorum_state::cluster::{Fence, Level, Member, MemberId, MemberIdentity, Members};
use parking_lot::{Mutex, RwLock};

use dial::{DialParams, OfferTarget};
pub use frame::FrameKind;
use handshake::{Handshake, RefusalReason};
pub use handshake::{MAGIC, PeerStream};
use inbound::InboundConnections;
pub use inbound::read_caller;
use link::{LinkWriter, PeerLink};
pub use link::{REDIAL_MAX, REDIAL_NOT_LISTENING_MAX};
pub use socket::{PROTOCOL, PeerSocket};
pub use transfer::TransferConnection;

/// A connection is closed when nothing could be read or written for this long.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the connections to a removed member stay open. If it led, it must still transfer leadership.
const REMOVAL_GRACE: Duration = Duration::from_secs(1);
/// How many *guests* may be connected: peers that this member's log does not list yet. They are served, and more are
/// refused.
const GUESTS_MAX: usize = 16;

/// A failure of a link, as far as its log line depends on the cause.
#[derive(Clone, Copy)]
enum LinkFailure<'a> {
    /// The peer refused the handshake, because it belongs to another cluster.
    ClusterMismatch {
        message: &'a str,
        detail: &'a str,
    },
    Other(&'a str),
}

impl<'a> LinkFailure<'a> {
    /// Classifies the message of a refused handshake. [`RefusalReason::UnknownMember`] has other causes too, so only
    /// the text identifies a cluster ID mismatch.
    fn from_refusal(message: &'a str) -> Self {
        match HandshakeRefusal::classify(message) {
            HandshakeRefusal::ClusterMismatch { detail } => Self::ClusterMismatch { message, detail },
            HandshakeRefusal::Other => Self::Other(message),
        }
    }
}

/// The handler of peer frames and connection events.
pub trait PeerHandler: Send + Sync {
    /// Handles a frame. May block while too many of this peer's frames are unprocessed.
    ///
    /// # Errors
    /// Why the frame is invalid. The connection is then closed.
    fn frame(&self, from: MemberId, kind: FrameKind, payload: &[u8]) -> Result<(), String>;

    /// A frame for this peer was never written to a connection.
    fn unsent(&self, to: MemberId, kind: FrameKind, payload: &[u8]);

    /// A peer has opened a connection for a snapshot transfer. Runs on the connection's thread.
    fn receive_snapshot(&self, from: MemberId, connection: TransferConnection);

    /// A connection to this peer was established.
    fn connected(&self, member: MemberId);

    /// This peer is unreachable, and the last frames to it may be lost.
    fn unreachable(&self, member: MemberId);

    /// A peer's connection has ended and nothing listens at its address: its process has exited.
    fn exited(&self, member: MemberId);

    /// A request stream to or from this peer has ended, and responses may be lost.
    fn requests_lost(&self, member: MemberId);

    /// A known member has refused this member's handshake.
    fn refused(&self, by: MemberId, reason: RefusalReason, detail: &str);

    /// A peer has called this member, which is the only one of its cluster. Repeated for as long as that peer calls.
    fn called_while_alone(&self, _hello: &Handshake) {}
}

/// The connections of this member. Cheap to clone.
#[derive(Clone)]
pub struct Peers(Arc<PeersInner>);

/// The settings with which this member dials peers.
#[derive(Clone)]
pub struct LocalMember {
    /// The id of its data directory, 0 if it has none.
    pub data_dir: u64,
    /// The peer URLs that it advertises. The member list may not have them yet, or may have others.
    pub urls: Vec<String>,
    /// The credentials for connections to https:// URLs.
    pub credentials: TlsCredentials,
    pub fence: Fence,
    /// The removed members that `--force-new-cluster` has dropped.
    pub forced_out: Vec<MemberId>,
}

#[cfg(any(test, feature = "testing"))]
impl LocalMember {
    /// Makes the settings of a member without certificates.
    pub fn for_tests(data_dir: u64, urls: Vec<String>) -> Self {
        let credentials = TlsCredentials::load(&kuorum_config::SecurityConfig::default()).expect("no file is named");
        Self { data_dir, urls, credentials, fence: Fence::in_memory(Level::MAX), forced_out: Vec::new() }
    }
}

struct PeersInner {
    identity: MemberIdentity,
    local: LocalMember,
    handler: Arc<dyn PeerHandler>,
    inbound: Arc<InboundConnections>,
    members: Members,
    // A lock, because the raft thread sends while links are added and removed. Only membership changes and guests
    // write-lock it.
    links: RwLock<BTreeMap<MemberId, PeerLinks>>,
    // A lock, because each inbound connection has a thread.
    dropped_caller: Mutex<Vec<String>>,
    foreign_caller: Mutex<Vec<String>>,
}

/// The outbound links to one peer.
struct PeerLinks {
    streams: [PeerLink; 2],
    /// The peer has connected or was introduced, but this member's log does not list it yet.
    is_guest: bool,
    /// The peer was removed, and its links stay open for [`REMOVAL_GRACE`].
    is_leaving: bool,
}

impl Peers {
    /// Makes the transport without connections. [`Peers::sync_members`] opens them.
    pub fn new(identity: MemberIdentity, local: LocalMember, members: Members, handler: Arc<dyn PeerHandler>) -> Self {
        let inner = Arc::new_cyclic(|weak: &Weak<PeersInner>| {
            let inbound = Arc::new(InboundConnections::new(Weak::clone(weak), Arc::clone(&handler)));
            PeersInner {
                identity,
                local,
                handler,
                inbound,
                members,
                links: RwLock::default(),
                dropped_caller: Mutex::default(),
                foreign_caller: Mutex::default(),
            }
        });
        Self(inner)
    }

    /// Opens and closes links to match the member list. A guest keeps its links unless it is known to be removed.
    ///
    /// # Errors
    /// When the OS can't start a thread.
    pub fn sync_members(&self) -> std::io::Result<()> {
        let me = self.0.identity.member_id;
        let mut others = self.0.members.list();
        others.retain(|member| member.id != me);
        let (local_urls, swapped) = (self.local_urls(), self.swapped_urls(&others));
        let mut links = self.0.links.write();
        let is_gone = |id: &MemberId, link: &PeerLinks| {
            !link.is_leaving
                && !others.iter().any(|member| member.id == *id)
                && (!link.is_guest || self.0.members.was_removed(*id))
        };
        let gone: Vec<MemberId> = links.iter().filter(|(id, link)| is_gone(id, link)).map(|(id, _)| *id).collect();
        for id in gone {
            if let Some(gone) = links.get_mut(&id) {
                gone.is_leaving = true;
            }
            let peers = self.clone();
            std::thread::Builder::new().name("peer-gone".into()).spawn(move || {
                std::thread::sleep(REMOVAL_GRACE);
                let gone = peers.0.links.write().remove(&id);
                peers.0.inbound.close(Some(id));
                if let Some(gone) = gone {
                    let peer_metrics = peers.peer_metrics(id);
                    if !gone.is_guest {
                        peer_metrics.known.set(0.0);
                        peer_metrics.active.set(0.0);
                    }
                    gone.stop();
                }
            })?;
        }
        for member in others {
            match links.get_mut(&member.id) {
                Some(known) => {
                    known.is_guest = false;
                    for link in &known.streams {
                        link.set_urls(member.peer_urls.clone(), local_urls.clone());
                    }
                }
                None => {
                    let streams = self.links_to(member.id, &member.peer_urls)?;
                    streams.iter().for_each(|link| link.set_claimed_urls(&swapped));
                    links.insert(member.id, PeerLinks { streams, is_guest: false, is_leaving: false });
                }
            }
            for link in &links[&member.id].streams {
                link.mark_member(|| self.peer_metrics(member.id));
            }
        }
        Ok(())
    }

    /// Dials a member that this member's log does not list yet, as a guest. If nobody can dial this member, it has no
    /// other way to get that log.
    pub fn introduce(&self, id: MemberId, urls: &[String]) {
        let mut links = self.0.links.write();
        let has_room = links.values().filter(|links| links.is_guest).count() < GUESTS_MAX;
        if has_room && id != self.0.identity.member_id && !self.0.members.was_removed(id) {
            self.add_guest(&mut links, id, urls);
        }
    }

    /// Does nothing if the peer has links already.
    fn add_guest(&self, links: &mut BTreeMap<MemberId, PeerLinks>, id: MemberId, urls: &[String]) {
        let Entry::Vacant(vacant) = links.entry(id) else { return };
        match self.links_to(id, urls) {
            Ok(streams) => drop(vacant.insert(PeerLinks { streams, is_guest: true, is_leaving: false })),
            Err(error) => kuorum_base::warn!("can't start a thread for a peer connection", error = error.to_string()),
        }
    }

    pub(crate) fn is_member(&self, id: MemberId) -> bool {
        self.0.members.get(id).is_some()
    }

    /// Reports a caller to the handler if this member is the only one of its cluster, and returns whether it is. The
    /// only voter has every membership change in its own log. So the caller has another history, or will be known after
    /// WAL replay.
    fn report_if_alone(&self, hello: &Handshake) -> bool {
        let is_alone = matches!(&self.0.members.list()[..], [only] if only.id == self.0.identity.member_id);
        if is_alone {
            self.0.handler.called_while_alone(hello);
        }
        is_alone
    }

    /// The metrics of a peer. `None` if it is not a member.
    fn member_metrics(&self, id: MemberId) -> Option<metrics::PeerMetrics> {
        self.0.members.get(id).map(|_| self.peer_metrics(id))
    }

    fn peer_metrics(&self, id: MemberId) -> metrics::PeerMetrics {
        metrics::get().peer(&self.0.identity.member_id.to_string(), &id.to_string())
    }

    fn links_to(&self, id: MemberId, urls: &[String]) -> std::io::Result<[PeerLink; 2]> {
        let PeersInner { handler, inbound, .. } = &*self.0;
        let start = |stream| {
            PeerLink::start(self.dial_params(stream, id), urls.to_vec(), Arc::clone(handler), Arc::clone(inbound))
        };
        Ok([start(PeerStream::Messages)?, start(PeerStream::Requests)?])
    }

    /// Checks a handshake. An unknown peer may be accepted as a guest: it may have been added while this member was
    /// down, or this member may have just joined.
    fn admit(&self, hello: &Handshake) -> Result<(), (RefusalReason, String)> {
        self.report_if_alone(hello);
        if hello.cluster != self.0.identity.cluster_id {
            self.0.foreign_caller.lock().clone_from(&hello.peer_urls);
        }
        check(self.0.identity, &self.0.members, hello).map_err(|refusal| match refusal {
            (RefusalReason::Removed, _) if self.0.local.forced_out.contains(&hello.from) => {
                self.0.dropped_caller.lock().clone_from(&hello.peer_urls);
                forced_out(hello)
            }
            refusal => refusal,
        })?;
        let links = self.0.links.read();
        if links.contains_key(&hello.from) {
            return Ok(());
        }
        let guests = links.values().filter(|links| links.is_guest).count();
        let reason = match guests {
            _ if hello.peer_urls.is_empty() => "it advertises no peer URL",
            GUESTS_MAX.. => "too many unknown members are connected already",
            _ => return Ok(()),
        };
        Err((RefusalReason::UnknownMember, format!("member {} is not known here, and {reason}", hello.from)))
    }

    /// Checks a peer again that was accepted before this member's log had its data directory id, as just after a start.
    /// Returns whether that id is known now.
    ///
    /// # Errors
    /// Why the peer is refused now.
    fn recheck(&self, hello: &Handshake) -> Result<bool, String> {
        check(self.0.identity, &self.0.members, hello).map_err(|(_, detail)| detail)?;
        Ok(self.0.members.get(hello.from).is_some_and(|known| known.data_dir != 0))
    }

    /// Handles a [`FrameKind::Level`].
    fn raise_fence(&self, payload: &[u8]) -> Result<(), String> {
        let level: Level =
            handshake::decode_level(payload).ok_or("invalid peer frame: the feature level is truncated")?;
        let raised = self.0.local.fence.raise(level);
        raised.map_err(|error| format!("the data directory can't be marked for feature level {level}: {error}"))
    }

    /// Registers an inbound connection. An unknown peer gets links to the URLs that it advertises.
    fn register_inbound(&self, hello: &Handshake) {
        if let Some(known) = self.0.links.read().get(&hello.from) {
            // Two members may both advertise localhost.
            let urls: Vec<String> = hello.peer_urls.iter().filter(|url| !self.advertises(url)).cloned().collect();
            return known.streams.iter().for_each(|link| link.dial_back(&urls));
        }
        // A membership change may have just added its links.
        self.add_guest(&mut self.0.links.write(), hello.from, &hello.peer_urls);
    }

    /// The link that may take a peer's offer. That of Raft messages stands for snapshots too.
    fn writer_for(&self, offer: &Handshake) -> Option<LinkWriter> {
        let stream = if offer.stream == PeerStream::Snapshot { PeerStream::Messages } else { offer.stream };
        Some(self.0.links.read().get(&offer.from)?.streams[stream as usize].writer.clone())
    }

    /// Where to offer a peer a connection for a snapshot transfer.
    fn transfer_target(&self, peer: MemberId) -> Option<OfferTarget> {
        let mut target = self.0.links.read().get(&peer)?.streams[PeerStream::Messages as usize].offer_target()?;
        target.params.hello.stream = PeerStream::Snapshot;
        Some(target)
    }

    /// Handles the end of an inbound connection. `is_last` says that the peer has no other.
    fn inbound_closed(&self, from: MemberId, is_last: bool) {
        match self.0.links.read().get(&from) {
            Some(known) if known.is_guest && is_last => {}
            // The peer's process may have exited.
            Some(known) => return known.streams.iter().for_each(PeerLink::probe),
            None => return,
        }
        // A guest leaves nothing behind. It is registered again when it reconnects.
        let mut links = self.0.links.write();
        if links.get(&from).is_some_and(|known| known.is_guest) {
            links.remove(&from).into_iter().for_each(PeerLinks::stop);
        }
    }

    /// Opens a connection to a member for a snapshot transfer.
    ///
    /// # Errors
    /// Why no connection could be opened.
    pub(crate) fn open_transfer(&self, to: MemberId) -> std::io::Result<TransferConnection> {
        let (urls, writer) = {
            let links = self.0.links.read();
            let links = links.get(&to).ok_or_else(|| std::io::Error::other(format!("member {to} is not known")))?;
            let link = &links.streams[PeerStream::Messages as usize];
            (link.urls(), link.writer.clone())
        };
        if let Some(offered) = writer.request_transfer() {
            return Ok(TransferConnection::new(offered?.connection, true));
        }
        let params = self.dial_params(PeerStream::Snapshot, to);
        let mut failure = std::io::Error::other(format!("member {to} has no peer URL"));
        for url in urls {
            match params.dial_url(&url) {
                Ok((dialed, _)) => return Ok(TransferConnection::new(dialed.connection, true)),
                Err(error) => failure = error.into(),
            }
        }
        Err(failure)
    }

    /// This member's URLs in the member list, and those that it advertises, which differ if it has moved.
    fn local_urls(&self) -> Vec<String> {
        let own = self.0.members.get(self.0.identity.member_id);
        let mut urls = own.map_or_else(Vec::new, |own| own.peer_urls);
        // Only the first start needs the flag. Later its default would point each peer to itself.
        let is_first = urls.is_empty();
        for url in self.0.local.urls.iter().filter(|url| is_first || *url != DEFAULT_PEER_URL) {
            if !urls.contains(url) {
                urls.push(url.clone());
            }
        }
        urls
    }

    /// Whether this member advertises a URL as its own.
    fn advertises(&self, url: &str) -> bool {
        self.0.local.urls.iter().any(|own| own == url)
    }

    /// The URLs at which any peer may be if members have swapped addresses, which shows in this member having a peer's
    /// URL. Otherwise there are none.
    fn swapped_urls(&self, others: &[Member]) -> Vec<String> {
        let known = || others.iter().flat_map(|other| &other.peer_urls);
        if !known().any(|url| self.advertises(url)) {
            return Vec::new();
        }
        self.local_urls().into_iter().chain(known().cloned()).filter(|url| !self.advertises(url)).collect()
    }

    fn dial_params(&self, stream: PeerStream, to: MemberId) -> DialParams {
        let MemberIdentity { cluster_id: cluster, member_id: from } = self.0.identity;
        let (data_dir, level_max) = (self.0.local.data_dir, self.0.local.fence.level_max());
        let hello = Handshake { stream, cluster, from, to, data_dir, peer_urls: self.local_urls(), level_max };
        DialParams { hello, credentials: self.0.local.credentials.clone(), members: self.0.members.clone() }
    }

    /// How long this peer has been connected. `None` if it is not.
    pub fn connected_for(&self, member: MemberId) -> Option<Duration> {
        let links = self.0.links.read();
        links.get(&member).and_then(|links| links.streams[PeerStream::Messages as usize].connected_for())
    }

    /// Why this member can't dial a peer's listed URL, while it reaches that peer in another way.
    pub fn blocked_because(&self, member: MemberId) -> Option<String> {
        self.0.links.read().get(&member)?.streams.iter().find_map(PeerLink::blocked_because)
    }

    /// Whether this member is connected to a peer by a connection that it has dialled at the peer's listed URL.
    pub fn is_dialled(&self, member: MemberId) -> bool {
        self.connected_for(member).is_some() && self.blocked_because(member).is_none()
    }

    /// Whether this peer's build has feature levels. `None` while no request can be sent to it.
    pub fn knows_levels(&self, member: MemberId) -> Option<bool> {
        self.0.links.read().get(&member)?.streams[PeerStream::Requests as usize].knows_levels()
    }

    /// Queues a frame. Returns false if it was dropped, because the peer is unknown or does not keep up.
    pub fn send(
        &self,
        to: MemberId,
        stream: PeerStream,
        urgent: bool,
        kind: FrameKind,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> bool {
        let links = self.0.links.read();
        links.get(&to).is_some_and(|links| links.streams[stream as usize].writer.send(urgent, kind, write))
    }

    /// Takes over a connection to the peer URL that begins with [`MAGIC`], which is still unread. Drops `permit` when
    /// it ends.
    pub fn accept(&self, connection: PeerSocket, permit: impl Send + 'static) {
        self.0.inbound.accept(connection, permit);
    }

    /// The peer URLs of the last caller that `--force-new-cluster` has dropped.
    pub fn dropped_caller(&self) -> Vec<String> {
        self.0.dropped_caller.lock().clone()
    }

    /// The peer URLs of the last caller of another cluster, if one has called since the last time.
    pub fn take_foreign_caller(&self) -> Vec<String> {
        std::mem::take(&mut self.0.foreign_caller.lock())
    }

    /// Ends every connection.
    pub fn stop(&self) {
        self.0.inbound.close(None);
        let links = std::mem::take(&mut *self.0.links.write());
        links.into_values().for_each(PeerLinks::stop);
    }
}

impl PeerLinks {
    fn stop(self) {
        for link in self.streams {
            // The thread is not joined. One that is dialling would delay the stop by seconds, and it holds nothing.
            drop(link.stop());
        }
    }
}

fn forced_out(hello: &Handshake) -> (RefusalReason, String) {
    let detail = format!(
        "member {} has been permanently removed from cluster {} by --force-new-cluster, and may have writes that this \
         cluster lacks: keep its data, and see `kuorum status`",
        hello.from, hello.cluster
    );
    (RefusalReason::ForcedOut, detail)
}

/// Checks the identities in a handshake.
fn check(identity: MemberIdentity, members: &Members, hello: &Handshake) -> Result<(), (RefusalReason, String)> {
    let MemberIdentity { cluster_id, member_id } = identity;
    let from = hello.from;
    if hello.cluster != cluster_id {
        let detail = format!(
            "{CLUSTER_MISMATCH}: member {from} belongs to cluster {}, member {member_id} to cluster {cluster_id}; give \
             all members the same --initial-cluster, --initial-cluster-token and --restore-from, or another peer URL",
            hello.cluster
        );
        return Err((RefusalReason::UnknownMember, detail));
    }
    if hello.to != member_id {
        let detail = format!(
            "member {from} dialled member {}, but reached member {member_id}; correct the peer URL of the dialled \
                 member",
            hello.to
        );
        return Err((RefusalReason::UnknownMember, detail));
    }
    if from == member_id || from.0 == 0 {
        let detail = format!(
            "member {from} dialled another member, but reached member {member_id} itself; correct the other \
                 member's peer URL"
        );
        return Err((RefusalReason::UnknownMember, detail));
    }
    if members.was_removed(from) {
        let detail = format!(
            "member {from} has been permanently removed from cluster {cluster_id}: to run it again, add it anew \
             (member add), and run `kuorum member rebuild` there, which sets its data aside. If a rebuild was \
             interrupted there, only run the rebuild again"
        );
        return Err((RefusalReason::Removed, detail));
    }
    handshake::check_level(from, hello.level_max, members.level())
        .map_err(|detail| (RefusalReason::Protocol, detail))?;
    // An unknown peer passes: this member may not have applied its addition yet.
    let Some(known) = members.get(from) else { return Ok(()) };
    if known.data_dir != 0 && hello.data_dir != 0 && known.data_dir != hello.data_dir {
        let detail = format!(
            "member {from} has another data directory than the one it joined with. If the old directory is lost, the \
             writes that it acknowledged are lost there too: remove the member from the cluster and add it anew, with \
             `kuorum member rebuild`, which sets its data aside. If the member has older data, this cluster was \
             bootstrapped as a second cluster: see `kuorum status`"
        );
        return Err((RefusalReason::Wiped, detail));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
