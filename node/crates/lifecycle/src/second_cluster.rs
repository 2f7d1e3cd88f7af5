//! Keeps a member that has lost its data from serving as a second cluster.
//!
//! ```text
//! member/second-cluster    the peer URLs of the real cluster's other members, and on a second line the finding
//! ```
//!
//! The first member of a grown cluster often keeps an `--initial-cluster` that names only itself, as with kubeadm. On
//! an empty directory it has nobody to ask, and bootstraps a cluster of one: a *lone bootstrap*. But the other members
//! keep dialling it, and a cluster of one has no peers. So the member asks each caller for its members. If it is among
//! them, it records that and exits. A volume that was bootstrapped at other peer URLs is on the wrong machine. Then the
//! member only exits.
//!
//! A member that was restored, has taken over from etcd, or has had other members is not a lone bootstrap. Its former
//! peers may still call, and the transport keeps them from Raft.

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

/// The calls that wait to be checked. Further ones are dropped, and their callers try again.
const CALLS_MAX: usize = 8;
/// The time from a peer's attempt to dial until its call is seen here. It covers a TLS handshake.
const CALL_DELAY: Duration = Duration::from_millis(150);
/// The pause after a call that proves nothing.
const CHECK_PAUSE: Duration = Duration::from_millis(100);

/// A member that has bootstrapped a cluster of one on an empty directory, and has never had another member.
#[derive(Clone)]
pub struct LoneBootstrap {
    identity: MemberIdentity,
    members: Members,
    /// Whether an earlier start may have served clients.
    has_served: bool,
    /// Whether the cluster was bootstrapped at other peer URLs.
    has_moved: bool,
    /// Takes the handshakes of unknown peers from the transport.
    pub caller: Sender<Handshake>,
    calls: Receiver<Handshake>,
}

/// Removes the markers of a lone bootstrap, after `--force-new-cluster`. The operator has decided that this cluster of
/// one stands, whoever calls.
pub(crate) fn forget(dir: &MemberDir, identity: MemberIdentity) -> Result<(), FileError> {
    if !is_bootstrapped_alone(identity) || dir.has_taken_over() {
        return Ok(());
    }
    dir.remove(Marker::InitialMember)?;
    dir.remove(Marker::SecondCluster)
}

impl LoneBootstrap {
    /// Returns the lone bootstrap in this data directory, or `None` if the cluster began otherwise or has had other
    /// members.
    pub fn of(config: &Config, data: &DataDir) -> Option<Self> {
        let unapplied = || data.recovered.entries.iter().filter(|entry| entry.index > data.applied.index);

        // After a crash, the WAL may add members that the store does not have yet.
        let is_lone = is_bootstrapped_alone(data.identity)
            && data.dir.has(Marker::InitialMember)
            && !data.dir.has_taken_over()
            && has_been_alone(&data.members, data.identity)
            && unapplied().all(|entry| entry.kind == EntryKind::Normal);
        if !is_lone {
            return None;
        }

        // A member publishes its name before it serves. An election appends an empty entry.
        let has_served = data.members.is_bootstrapped() || unapplied().any(|entry| !entry.data.is_empty());
        let (caller, calls) = crossbeam_channel::bounded(CALLS_MAX);
        Some(Self {
            identity: data.identity,
            members: data.members.clone(),
            has_served,
            has_moved: data.has_moved(config),
            caller,
            calls,
        })
    }

    /// Starts a thread that checks each call of an unknown peer. The peer URLs must be served already, and clients not
    /// yet. A first start at these URLs blocks here for as long as a running peer can take to call.
    pub fn watch(mut self, config: &Config, store: &CurrentStore) -> std::io::Result<()> {
        let is_known_here = self.has_served && !self.has_moved;
        let wait = if is_known_here { Duration::ZERO } else { first_wait(config) };
        let waiting = Stopwatch::start();
        let mut has_warned = false;
        while let Some(remaining) = wait.checked_sub(waiting.elapsed()) {
            let Ok(call) = self.calls.recv_timeout(remaining) else { break };
            self.check(config, store, &call, &mut has_warned);
        }

        // The member serves clients once this function has returned.
        self.has_served = true;
        let config = config.clone();
        let store = store.clone();
        std::thread::Builder::new().name("lone-bootstrap".into()).spawn(move || {
            for call in &self.calls {
                self.check(&config, &store, &call, &mut has_warned);
                std::thread::sleep(CHECK_PAUSE);
            }
        })?;
        Ok(())
    }

    /// Asks a caller for its members, and ends the process if this member is among them. The first caller that does not
    /// confirm that is logged.
    fn check(&self, config: &Config, store: &CurrentStore, call: &Handshake, has_warned: &mut bool) {
        // A rebuild changes the member id, and a restore the cluster id. A member that had joined has neither id: after
        // `kubeadm upgrade` its flags name only itself too. So only a token of its own sets this cluster apart.
        let is_related = call.cluster == self.identity.cluster_id
            || call.to == self.identity.member_id
            || config.cluster.has_default_token();
        if !is_related || !has_been_alone(&self.members, self.identity) {
            return;
        }

        match other_members_of_caller(config, self.identity, call) {
            Ok(urls) => {
                // A member may have been added while the caller was asked.
                if has_been_alone(&self.members, self.identity) {
                    self.exit(config, store, call, &urls);
                }
            }
            Err(_) if *has_warned => {}
            Err(error) => {
                *has_warned = true;
                warn!(
                    "an unknown member calls this cluster of one, and does not confirm that this member belongs to its \
                     cluster; if this member does belong there, it has lost its data, so stop it",
                    "remote-peer-id" = call.from.to_string(),
                    error = format!("{error:#}")
                );
            }
        }
    }

    /// Ends the process, since this member belongs to the caller's cluster, whose other members are at `urls`. The
    /// finding is recorded for the next start, unless the volume is only on the wrong machine.
    fn exit(&self, config: &Config, store: &CurrentStore, call: &Handshake, urls: &[String]) -> ! {
        if self.has_moved {
            let url = urls.first().cloned().unwrap_or_default();
            let wait_reason = WaitReason::ForeignVolume { url, cluster: call.cluster };
            fatal!(
                "the member exits, since its volume belongs to another cluster",
                error = wait_reason.text(&MemberDir::of(config).names())
            );
        }

        let urls = urls.join(",");
        let served = if self.has_served {
            format!(
                "IT HAS SERVED CLIENTS: any writes that it acknowledged are missing in the real cluster. They are kept \
                 in this directory, at revision {} (an empty store is at 1)",
                store.get().revision()
            )
        } else {
            "No client was served".to_owned()
        };
        let finding = format!(
            "this member has lost its data, and has bootstrapped a second cluster on an empty directory: it is member \
             {} of cluster {}, whose other members are at {urls}. {served}",
            call.to, call.cluster
        );

        if let Err(error) = MemberDir::of(config).write(Marker::SecondCluster, format!("{urls}\n{finding}\n")) {
            warn!(
                "this member can't record that it has bootstrapped a second cluster, so do not start it again as it \
                 is; list the other members in --initial-cluster, and rebuild this member",
                error = error.to_string()
            );
        }
        fatal!(
            "the member exits, so that it does not serve as a second cluster",
            error = WaitReason::SecondCluster { finding }.text(&MemberDir::of(config).names())
        )
    }
}

/// Returns whether this member was the only initial member. A cluster's id derives from the ids of its initial members.
fn is_bootstrapped_alone(identity: MemberIdentity) -> bool {
    identity.cluster_id == ClusterId::of(&[identity.member_id])
}

/// Returns whether this member is the only member, and no other was ever removed.
fn has_been_alone(members: &Members, identity: MemberIdentity) -> bool {
    matches!(&members.list()[..], [only] if only.id == identity.member_id) && members.removed().is_empty()
}

/// Returns the time within which a running peer calls this member after its start.
fn first_wait(config: &Config) -> Duration {
    let is_local = |url: &Url| url.port() == 0 || url.socket_address().is_some_and(|at| at.ip().is_loopback());
    // On loopback, the peer's last attempt was refused at once. Elsewhere it may have met a host that was down, or a
    // name that did not resolve.
    let are_local = config.cluster.advertise_peer_urls.iter().all(is_local);
    let redial_delay = if are_local { REDIAL_NOT_LISTENING_MAX } else { REDIAL_MAX };
    CALL_DELAY + redial_delay
}
