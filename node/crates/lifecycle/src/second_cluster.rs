//! Keeps a member that has lost its data from serving as a second cluster.
//!
//! ```text
//! member/second-cluster    the peer URLs of the real cluster's other members, and on a second line the finding
//! ```
//!
//! The first member of a grown cluster often keeps an `--initial-cluster` that names only itself, as with kubeadm. On
//! an empty directory it has nobody to ask, and founds a cluster of one. But the other members keep dialling it, and a
//! cluster of one has no peers. So a *lone founder* asks each caller for its members. If it is among them, it records
//! that and exits. A volume that was founded at other peer URLs is on the wrong machine. Then it only exits.
//!
//! A member that was restored, has taken over from etcd, or has had other members is no lone founder. Its former peers
//! may still call, and the transport keeps them from Raft.

use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use kuorum_base::clock::Stopwatch;
use kuorum_base::{fatal, warn};
use kuorum_config::{Config, Url};
use kuorum_raft::transport::handshake::Handshake;
use kuorum_raft::transport::{REDIAL_MAX, REDIAL_NOT_LISTENING_MAX};
use kuorum_state::cluster::{ClusterId, MemberIdentity, Members};
use kuorum_store::mvcc::CurrentStore;
use kuorum_wal::EntryKind;

use crate::dir::{Marker, MemberDir};
use crate::error::FileError;
use crate::open::DataDir;
use crate::peers::members::other_members_of_caller;
use crate::plan::WaitReason;

const DEFAULT_TOKEN: &str = "etcd-cluster";
/// The calls that wait to be checked. Further ones are dropped, and their callers try again.
const CALLS_MAX: usize = 8;
/// The time from a peer's attempt to dial until its call is seen here. It covers a TLS handshake.
const CALL_DELAY: Duration = Duration::from_millis(150);
/// The pause after a call that proves nothing.
const CHECK_PAUSE: Duration = Duration::from_millis(100);

/// A member that has founded a cluster of one on an empty directory, and has never had another member.
#[derive(Clone)]
pub struct LoneBootstrap {
    identity: MemberIdentity,
    members: Members,
    /// Whether an earlier start may have served clients.
    has_served: bool,
    /// Whether the cluster was founded at other peer URLs.
    has_moved: bool,
    pub caller: Sender<Handshake>,
    calls: Receiver<Handshake>,
}

/// The finding of an earlier process, if the directory holds a second cluster. A corrupt marker still counts.
pub(crate) fn finding(dir: &MemberDir) -> Result<Option<String>, FileError> {
    let finding = |text: String| {
        text.trim_end().split_once('\n').map_or("this member has lost its data", |(_, finding)| finding).to_owned()
    };
    Ok(dir.read(Marker::SecondCluster)?.map(finding))
}

/// Records the operator's decision that a cluster of one stands, whoever calls (--force-new-cluster).
pub(crate) fn forget(dir: &MemberDir, identity: MemberIdentity) -> Result<(), FileError> {
    if !is_bootstrapped_alone(identity) {
        return Ok(());
    }
    dir.remove(Marker::InitialMember)?;
    dir.remove(Marker::SecondCluster)
}

impl LoneBootstrap {
    pub fn of(config: &Config, data: &DataDir) -> Option<Self> {
        let unapplied = || data.recovered.entries.iter().filter(|entry| entry.index > data.applied.index);
        // After a crash the store may lack members that the WAL adds.
        let is_lone = is_bootstrapped_alone(data.identity)
            && data.dir.has(Marker::InitialMember)
            && has_been_alone(&data.members, data.identity)
            && unapplied().all(|entry| entry.kind == EntryKind::Normal);
        // A member publishes its name before it serves. An election appends an empty entry.
        let has_served = data.members.is_bootstrapped() || unapplied().any(|entry| !entry.data.is_empty());
        let (caller, calls) = crossbeam_channel::bounded(CALLS_MAX);
        let has_moved = data.has_moved(config);
        is_lone.then_some(Self {
            identity: data.identity,
            members: data.members.clone(),
            has_served,
            has_moved,
            caller,
            calls,
        })
    }

    /// Checks calls from now on. The peer URLs must be served already, and clients not yet. A first start at these URLs
    /// blocks here until running peers must have called.
    pub fn watch(mut self, config: &Config, store: &CurrentStore) -> std::io::Result<()> {
        let is_known_here = self.has_served && !self.has_moved;
        let (waiting, wait) = (Stopwatch::start(), if is_known_here { Duration::ZERO } else { first_wait(config) });
        let mut has_warned = false;
        while let Some(call) = wait.checked_sub(waiting.elapsed()).and_then(|left| self.calls.recv_timeout(left).ok()) {
            self.check(config, store, &call, &mut has_warned);
        }
        self.has_served = true;
        let (config, store) = (config.clone(), store.clone());
        let check_all = move || {
            for call in &self.calls {
                self.check(&config, &store, &call, &mut has_warned);
                std::thread::sleep(CHECK_PAUSE);
            }
        };
        std::thread::Builder::new().name("lone-founder".into()).spawn(check_all).map(drop)
    }

    /// Exits if the caller's cluster has this member.
    fn check(&self, config: &Config, store: &CurrentStore, call: &Handshake, has_warned: &mut bool) {
        // A rebuild changes the member id, and a restore the cluster id. A member that had joined has neither id: after
        // `kubeadm upgrade` its flags name only itself too. So only a token of its own sets this cluster apart.
        let is_related = call.cluster == self.identity.cluster_id
            || call.to == self.identity.member_id
            || config.cluster.token == DEFAULT_TOKEN;
        if !is_related || !has_been_alone(&self.members, self.identity) {
            return;
        }
        match other_members_of_caller(config, self.identity, call) {
            Ok(urls) if has_been_alone(&self.members, self.identity) => self.exit(config, store, call, &urls),
            Err(error) if !std::mem::replace(has_warned, true) => warn!(
                "an unknown member calls this cluster of one, and does not confirm that this member belongs to its \
                 cluster; if it does, stop this member, since its data is lost",
                "remote-peer-id" = call.from.to_string(),
                error = format!("{error:#}")
            ),
            Ok(_) | Err(_) => {}
        }
    }

    fn exit(&self, config: &Config, store: &CurrentStore, call: &Handshake, urls: &[String]) -> ! {
        if self.has_moved {
            let wait_reason =
                WaitReason::ForeignVolume { url: urls.first().cloned().unwrap_or_default(), cluster: call.cluster };
            fatal!(
                "the member exits, since its volume is another cluster's",
                error = wait_reason.text(&MemberDir::of(config).names())
            );
        }
        let urls = urls.join(",");
        let served = match self.has_served {
            false => "No client was served".to_owned(),
            true => format!(
                "IT HAS SERVED CLIENTS: any writes that it acknowledged are missing in the real cluster. They are kept \
                 in this directory, at revision {} (an empty store is at 1)",
                store.get().revision()
            ),
        };
        let finding = format!(
            "this member has lost its data, and has founded a second cluster on an empty directory: it is member {} of \
             cluster {}, whose other members are at {urls}. {served}",
            call.to, call.cluster
        );
        if let Err(error) = MemberDir::of(config).write(Marker::SecondCluster, format!("{urls}\n{finding}\n")) {
            warn!(
                "the finding can't be recorded, so do not start this member again as it is, and name the other members \
                 in --initial-cluster for a rebuild",
                error = error.to_string()
            );
        }
        fatal!(
            "the member exits, so that it does not serve as a second cluster",
            error = WaitReason::SecondCluster { finding }.text(&MemberDir::of(config).names())
        )
    }
}

fn is_bootstrapped_alone(identity: MemberIdentity) -> bool {
    identity.cluster_id == ClusterId::of(&[identity.member_id])
}

fn has_been_alone(members: &Members, identity: MemberIdentity) -> bool {
    matches!(&members.list()[..], [only] if only.id == identity.member_id) && members.removed().is_empty()
}

/// The time within which a running peer calls. On loopback its last attempt was refused at once. Elsewhere it may have
/// met a host that was down, or a name that did not resolve.
fn first_wait(config: &Config) -> Duration {
    let is_local = |url: &Url| url.port() == 0 || url.socket_address().is_some_and(|at| at.ip().is_loopback());
    let are_local = config.cluster.advertise_peer_urls.iter().all(is_local);
    CALL_DELAY + if are_local { REDIAL_NOT_LISTENING_MAX } else { REDIAL_MAX }
}
