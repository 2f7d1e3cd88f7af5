//! Connections between members.
//!
//! Every member keeps one connection to every other for each [`Stream`], and writes to those only; what comes to it comes
//! over the connections that the others keep. Both kinds go to the peer URL, beside the pages for members, and begin with
//! [`MAGIC`] and a greeting that says who calls whom. Nothing is known here of what the frames mean: they go to an
//! [`Inlet`].
//!
//! - [`call`]: reaching another member
//! - [`frame`]: frames on a connection
//! - [`hello`]: greetings, and the reasons to refuse them
//! - [`link`]: the way out to one member, [`inbound`]: the ways in
//! - [`conversation`]: a connection for one transfer, on which both sides speak
//! - [`socket`]: a connection as its one thread has it

mod call;
mod conversation;
pub mod frame;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod hello;
mod inbound;
mod link;
mod socket;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kuorum_base::metrics;
use kuorum_config::DEFAULT_PEER_URL;
use kuorum_net::tls::Credentials;
use kuorum_state::cluster::{Identity, Member, MemberId, Members};
use parking_lot::RwLock;

use call::{Call, Failure};
pub use conversation::Conversation;
pub use frame::Kind;
use hello::{Hello, Reason};
pub use hello::{MAGIC, Stream};
use inbound::Inbound;
use link::Link;
pub use socket::{PROTOCOL, Socket};

/// A connection on which nothing came, or nothing could be written, for so long is given up.
const DEAD_AFTER: Duration = Duration::from_secs(5);
/// How long a member that is one no more is still heard and told: if it led, it has leadership to hand over.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// Callers that this member's log does not know, and that it answers all the same while they are connected. Past it others
/// are refused.
const GUESTS_MAX: usize = 16;

/// Where frames from other members go, and news of the connections.
pub trait Inlet: Send + Sync {
    /// Takes in a frame. May wait while too much of this member's has not been looked at yet.
    ///
    /// # Errors
    /// What is wrong with the frame; the connection is then closed.
    fn frame(&self, from: MemberId, kind: Kind, payload: &[u8]) -> Result<(), String>;

    /// A frame for this member was never written to a connection.
    fn unsent(&self, to: MemberId, kind: Kind, payload: &[u8]);

    /// A member has something large to send, on a connection of its own. Runs on the connection's thread.
    fn converse(&self, from: MemberId, connection: Conversation);

    /// There is a connection to this member.
    fn reached(&self, member: MemberId);

    /// There is no connection to this member, and what was sent last may be lost.
    fn lost(&self, member: MemberId);

    /// A member's connections have ended, and nobody is there any more: its process has ended.
    fn gone(&self, member: MemberId);

    /// A connection for requests to or from this member has ended, and answers may be lost.
    fn unheard(&self, member: MemberId);

    /// A member that this one knows refuses to talk to us.
    fn refused(&self, by: MemberId, reason: Reason, sentence: &str);
}

/// The connections of this member. Cheap to clone.
#[derive(Clone)]
pub struct Peers(Arc<Inner>);

/// The facts about this member that it needs to call others.
#[derive(Clone)]
pub struct Own {
    /// The number of its data directory, 0 when it has none.
    pub data_dir: u64,
    /// The peer URLs that it advertises. The log may not say them yet, or say others.
    pub urls: Vec<String>,
    /// The credentials for connections to https:// URLs.
    pub credentials: Credentials,
}

#[cfg(test)]
impl Own {
    /// The facts of a member without certificates.
    pub fn for_tests(data_dir: u64, urls: Vec<String>) -> Own {
        let credentials = Credentials::load(&kuorum_config::SecurityConfig::default()).unwrap();
        Own { data_dir, urls, credentials }
    }
}

struct Inner {
    identity: Identity,
    own: Own,
    inlet: Arc<dyn Inlet>,
    inbound: Arc<Inbound>,
    members: Members,
    // A lock: the raft thread sends while a change of the members adds and removes links. Write-locked for those alone, and
    // for callers that are not known yet.
    links: RwLock<BTreeMap<MemberId, Links>>,
}

/// The ways out to one member.
struct Links {
    streams: [Link; 2],
    /// It has called, and this member's log does not say yet that it is one.
    is_guest: bool,
    /// It is no member any more, and has last words to say and to hear.
    is_leaving: bool,
}

impl Peers {
    /// No connections yet; see [`Peers::follow_members`].
    pub fn new(identity: Identity, own: Own, members: Members, inlet: Arc<dyn Inlet>) -> Peers {
        let inner = Arc::new_cyclic(|weak: &Weak<Inner>| {
            let inbound = Arc::new(Inbound::new(Weak::clone(weak), Arc::clone(&inlet)));
            Inner { identity, own, inlet, inbound, members, links: RwLock::default() }
        });
        Peers(inner)
    }

    /// Keeps connections to the members as they are now and to no others, but for those who have called and are not known
    /// to have been removed.
    ///
    /// # Errors
    /// When the system gives no thread.
    pub fn follow_members(&self) -> std::io::Result<()> {
        let me = self.0.identity.member_id;
        let mut others = self.0.members.list();
        others.retain(|member| member.id != me);
        let (own_urls, places) = (self.own_urls(), self.other_places(&others));
        let mut links = self.0.links.write();
        let is_gone = |id: &MemberId, link: &Links| {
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
                std::thread::sleep(LAST_WORDS);
                let gone = peers.0.links.write().remove(&id);
                peers.0.inbound.end(Some(id));
                if let Some(gone) = gone {
                    let counts = peers.series(id);
                    if !gone.is_guest {
                        counts.known.set(0.0);
                        counts.active.set(0.0);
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
                        link.set_urls(member.peer_urls.clone(), own_urls.clone());
                    }
                }
                None => {
                    let streams = self.links_to(member.id, &member.peer_urls)?;
                    streams.iter().for_each(|link| link.may_be_at(&places));
                    links.insert(member.id, Links { streams, is_guest: false, is_leaving: false });
                }
            }
            for link in &links[&member.id].streams {
                link.is_to_member(|| self.series(member.id));
            }
        }
        Ok(())
    }

    /// Whether this is a member still.
    pub fn knows(&self, id: MemberId) -> bool {
        self.0.members.get(id).is_some()
    }

    /// The counters of another member. `None` for a stranger.
    fn counts(&self, id: MemberId) -> Option<metrics::Peer> {
        self.0.members.get(id).map(|_| self.series(id))
    }

    fn series(&self, id: MemberId) -> metrics::Peer {
        metrics::get().peer(&self.0.identity.member_id.to_string(), &id.to_string())
    }

    fn links_to(&self, id: MemberId, urls: &[String]) -> std::io::Result<[Link; 2]> {
        let start = |stream| Link::start(self.call(stream, id), urls.to_vec(), Arc::clone(&self.0.inlet));
        Ok([start(Stream::Messages)?, start(Stream::Requests)?])
    }

    /// Whether a caller is welcome. One that this member does not know may be: one that was added while this one was away, or
    /// any when this one has just joined.
    fn admit(&self, hello: &Hello) -> Result<(), (Reason, String)> {
        check(self.0.identity, &self.0.members, hello)?;
        let links = self.0.links.read();
        if links.contains_key(&hello.from) {
            return Ok(());
        }
        let guests = links.values().filter(|links| links.is_guest).count();
        let hinders = match guests {
            _ if hello.peer_urls.is_empty() => "it does not say where it can be answered",
            GUESTS_MAX.. => "too many others that are not known either are connected",
            _ => return Ok(()),
        };
        Err((Reason::Stranger, format!("member {} is not known here, and {hinders}", hello.from)))
    }

    /// Looks at a caller again that was let in before this member's log said which data directory it has: right after a
    /// start, say. Returns whether that is known now.
    ///
    /// # Errors
    /// Why it is not welcome any more.
    fn look_again(&self, hello: &Hello) -> Result<bool, String> {
        check(self.0.identity, &self.0.members, hello).map_err(|(_, sentence)| sentence)?;
        Ok(self.0.members.get(hello.from).is_some_and(|known| known.data_dir != 0))
    }

    /// A caller is connected. If this member does not know it, it is answered where it says that it is.
    fn meet(&self, hello: &Hello) {
        if let Some(known) = self.0.links.read().get(&hello.from) {
            // Each of two members may say that it is at localhost.
            let urls: Vec<String> = hello.peer_urls.iter().filter(|url| !self.is_at(url)).cloned().collect();
            return known.streams.iter().for_each(|link| link.call_back(&urls));
        }
        let mut links = self.0.links.write();
        // A change of the members may just have made it known.
        let Entry::Vacant(place) = links.entry(hello.from) else { return };
        match self.links_to(hello.from, &hello.peer_urls) {
            Ok(streams) => drop(place.insert(Links { streams, is_guest: true, is_leaving: false })),
            Err(error) => kuorum_base::warn!("a peer's connection gets no thread", error = error.to_string()),
        }
    }

    /// A connection from a member or a guest has ended, perhaps the last of them.
    fn caller_left(&self, from: MemberId, is_last: bool) {
        match self.0.links.read().get(&from) {
            Some(known) if known.is_guest && is_last => {}
            // Its process may have ended.
            Some(known) => return known.streams.iter().for_each(Link::look),
            None => return,
        }
        // It is met again when it calls again. Strangers leave nothing behind.
        let mut links = self.0.links.write();
        if links.get(&from).is_some_and(|known| known.is_guest) {
            links.remove(&from).into_iter().for_each(Links::stop);
        }
    }

    /// Opens a connection to a member for a transfer.
    ///
    /// # Errors
    /// Why there is none.
    pub fn converse(&self, to: MemberId) -> std::io::Result<Conversation> {
        let urls = {
            let links = self.0.links.read();
            let links = links.get(&to).ok_or_else(|| std::io::Error::other(format!("member {to} is not known")))?;
            links.streams[Stream::Messages as usize].urls()
        };
        let call = self.call(Stream::Snapshot, to);
        let mut failure = std::io::Error::other(format!("member {to} has no peer URL"));
        for url in urls {
            match call.url(&url) {
                Ok((connection, _)) => return Ok(Conversation::new(connection, true)),
                Err(Failure::Io(error) | Failure::Nobody(error) | Failure::Refused(_, error)) => {
                    failure = std::io::Error::other(error);
                }
            }
        }
        Err(failure)
    }

    /// The URLs at which the members know this one, and those that it advertises. It may have moved.
    fn own_urls(&self) -> Vec<String> {
        let own = self.0.members.get(self.0.identity.member_id);
        let mut urls = own.map_or_else(Vec::new, |own| own.peer_urls);
        // Only the first start needs the flag. Later its default would lead each of the others to itself.
        let is_first = urls.is_empty();
        for url in self.0.own.urls.iter().filter(|url| is_first || *url != DEFAULT_PEER_URL) {
            if !urls.contains(url) {
                urls.push(url.clone());
            }
        }
        urls
    }

    /// Whether this member advertises a URL as its own.
    fn is_at(&self, url: &str) -> bool {
        self.0.own.urls.iter().any(|own| own == url)
    }

    /// The URLs at which any other member may be if addresses have changed hands. That is so if this member is where another is known
    /// to be. Otherwise there are none.
    fn other_places(&self, others: &[Member]) -> Vec<String> {
        let known = || others.iter().flat_map(|other| &other.peer_urls);
        if !known().any(|url| self.is_at(url)) {
            return Vec::new();
        }
        self.own_urls().into_iter().chain(known().cloned()).filter(|url| !self.is_at(url)).collect()
    }

    fn call(&self, stream: Stream, to: MemberId) -> Call {
        let Identity { cluster_id: cluster, member_id: from } = self.0.identity;
        let hello = Hello { stream, cluster, from, to, data_dir: self.0.own.data_dir, peer_urls: self.own_urls() };
        Call { hello, credentials: self.0.own.credentials.clone() }
    }

    /// For how long there has been a connection to this member; `None` when there is none.
    pub fn connected_for(&self, member: MemberId) -> Option<Duration> {
        let links = self.0.links.read();
        links.get(&member).and_then(|links| links.streams[Stream::Messages as usize].connected_for())
    }

    /// Sends a frame. Returns false when it is lost already: the member is unknown, or does not keep up.
    pub fn send(
        &self,
        to: MemberId,
        stream: Stream,
        urgent: bool,
        kind: Kind,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> bool {
        let links = self.0.links.read();
        links.get(&to).is_some_and(|links| links.streams[stream as usize].send(urgent, kind, write))
    }

    /// Takes over a connection to the peer URL that begins with [`MAGIC`], which is still to be read. `guest` is dropped
    /// when it ends.
    pub fn accept(&self, connection: Socket, guest: impl Send + 'static) {
        self.0.inbound.accept(connection, guest);
    }

    /// Ends every connection.
    pub fn stop(&self) {
        self.0.inbound.end(None);
        let links = std::mem::take(&mut *self.0.links.write());
        links.into_values().for_each(Links::stop);
    }
}

impl Links {
    fn stop(self) {
        for link in self.streams {
            // Not waited for: a thread that still dials would keep the stop for seconds, and holds nothing.
            drop(link.stop());
        }
    }
}

/// Whether a caller is who may call.
fn check(identity: Identity, members: &Members, hello: &Hello) -> Result<(), (Reason, String)> {
    let Identity { cluster_id, member_id } = identity;
    let from = hello.from;
    if hello.cluster != cluster_id {
        return Err((
            Reason::Stranger,
            format!(
                "cluster ID mismatch: member {from} belongs to cluster {}, member {member_id} to cluster {cluster_id}; give \
                 all members the same --initial-cluster, --initial-cluster-token and --restore-from, or another peer URL",
                hello.cluster
            ),
        ));
    }
    if hello.to != member_id {
        return Err((
            Reason::Stranger,
            format!("member {from} asks for member {}, but here is member {member_id}; correct its peer URL", hello.to),
        ));
    }
    if from == member_id || from.0 == 0 {
        return Err((
            Reason::Stranger,
            format!("here is member {member_id} itself; correct the peer URL at which member {from} looks for another"),
        ));
    }
    if members.was_removed(from) {
        return Err((
            Reason::Removed,
            format!(
                "member {from} has been permanently removed from cluster {cluster_id}: its data directory is of no more use; \
                 to run it again, add it anew (member add) and start it with an empty one. If `kuorum member rebuild` was cut \
                 short there, run that again instead"
            ),
        ));
    }
    // Unknown: this member may not have heard of it yet.
    let Some(known) = members.get(from) else { return Ok(()) };
    if known.data_dir != 0 && hello.data_dir != 0 && known.data_dir != hello.data_dir {
        return Err((
            Reason::Wiped,
            format!(
                "member {from} has another data directory than the one it joined with, so what it acknowledged is gone: \
                 remove the member from the cluster and add it anew (member remove {from}, member add)"
            ),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
