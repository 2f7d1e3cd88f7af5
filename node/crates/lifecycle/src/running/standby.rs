//! A running member with `--standby`: it has the cluster record that, and finds out how current its data is.
//!
//! It asks the leader for a read index, and waits until it has applied that entry. It then has every write that was
//! acknowledged before it asked. This needs no clock but its own, and still holds once the voters are lost.

use std::sync::Arc;
use std::time::Duration;

use kuorum_base::clock::{Stopwatch, unix_ms};
use kuorum_base::warn;
use kuorum_config::{Config, Url};
use kuorum_member::member_state::{SharedMemberState, Standby};
use kuorum_proto::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use kuorum_state::admission::{Admitted, Admitter};
use kuorum_state::cluster::{Feature, Member};

use super::local_node::LocalNode;
use crate::dir::{Marker, MemberDir};
use crate::peers::poll;
use crate::wait_log::WaitLog;

/// The lag that is reported exceeds the real one by up to this.
const PAUSE: Duration = Duration::from_millis(200);
/// Raft gives up on a read index after a request timeout. The rest is the time to catch up.
const READ_TIMEOUT: Duration = Duration::from_mins(10);
/// The pause between calls to absent voters. An initial member listens for two seconds before it bootstraps.
const CALL_PAUSE: Duration = Duration::from_millis(500);
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the time is saved for the next start.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// Starts the thread that calls absent voters, and on a learner also the thread that tracks the lag. Both run until
/// this member is removed.
pub fn start(config: &Config, node: &Arc<LocalNode>, state: SharedMemberState) -> std::io::Result<()> {
    let config = config.clone();
    let calling_node = Arc::clone(node);
    let calling_state = state.clone();
    let calling_thread = std::thread::Builder::new().name("standby-call".into());
    calling_thread.spawn(move || call_voters(&config, &calling_node, &calling_state))?;

    if node.handles.members.get(node.id()).is_some_and(|own| !own.is_learner) {
        warn!("this member is a voter despite --standby; `kuorum status` says how it becomes a standby");
        return Ok(());
    }

    let node = Arc::clone(node);
    std::thread::Builder::new().name("standby".into()).spawn(move || track_lag(&node, &state))?;
    Ok(())
}

/// Keeps publishing and saving the last time at which this standby had all acknowledged writes. It also has the cluster
/// record this member as a standby.
fn track_lag(node: &LocalNode, state: &SharedMemberState) {
    let mut log = WaitLog::default();
    let mut last_save: Option<Stopwatch> = None;

    while !node.handles.members.was_removed(node.id()) {
        std::thread::sleep(PAUSE);
        let asked_ms = unix_ms();
        if node.handles.consensus.read_index_and_wait(READ_TIMEOUT).is_err() {
            continue;
        }
        state.update(|state| state.standby = Some(Standby { current_at_ms: Some(asked_ms), lag_ms: None }));

        if last_save.is_none_or(|last_save| last_save.elapsed() >= SAVE_INTERVAL) {
            last_save = Some(Stopwatch::start());
            if let Err(error) = node.handles.dir.write(Marker::Standby, asked_ms.to_string()) {
                log.say(
                    "the standby can't save its progress, so after a restart it would overstate its lag",
                    error.to_string(),
                );
            }
        }

        if let Some(own) = unrecorded(node)
            && let Err(refusal) = node.handles.consensus.propose_and_wait(record(own), RECORD_TIMEOUT)
        {
            log.say("the cluster has not recorded this member as a standby yet", refusal.to_string());
        }
    }
}

/// Keeps calling the voters that are not connected, and after a failover those that have not come back. Raft dials the
/// latter no more, so they could bootstrap a new cluster if they have lost their data.
fn call_voters(config: &Config, node: &LocalNode, state: &SharedMemberState) {
    while !node.handles.members.was_removed(node.id()) {
        std::thread::sleep(CALL_PAUSE);
        let urls = absent_peer_urls(node, state);
        if !urls.is_empty() {
            // Credentials that can't be read are reported where they are reloaded.
            poll::call_as_standby(config, &urls).ok();
        }
    }
}

/// Returns the peer URLs of the members that are not connected, and of those that a failover left behind. A URL that a
/// connected member has is left out.
fn absent_peer_urls(node: &LocalNode, state: &SharedMemberState) -> Vec<Url> {
    let mut connected_urls = Vec::new();
    let mut absent_urls = Vec::new();
    for member in node.others() {
        if node.handles.peers.connected_for(member.id).is_some() {
            connected_urls.extend(member.peer_urls);
        } else {
            absent_urls.extend(member.peer_urls);
        }
    }
    for member in state.get().failed_over_from {
        absent_urls.extend(member.peer_urls);
    }

    absent_urls.retain(|url| !connected_urls.contains(url));
    absent_urls.iter().filter_map(|url| Url::parse(url).ok()).collect()
}

/// Returns the standby's state as the last process saved it. An unreadable file only leaves the lag unknown.
pub(crate) fn saved(dir: &MemberDir) -> Standby {
    let text = dir.read(Marker::Standby).ok().flatten();
    let current_at_ms = text.and_then(|text| text.parse().ok());
    Standby { current_at_ms, lag_ms: None }
}

/// Returns this member if the cluster could list it as a standby, but does not. The feature level may have been too low
/// when the member published its name.
fn unrecorded(node: &LocalNode) -> Option<Member> {
    node.handles.members.level().require(Feature::Standbys).ok()?;

    let own = node.handles.members.get(node.id())?;
    if own.is_learner && own.has_started() && !own.has_standby_flag { Some(own) } else { None }
}

/// Returns the command that lists a learner as a standby.
pub(super) fn record(Member { id, name, client_urls, data_dir, .. }: Member) -> Admitted {
    let member_attributes = Some(Attributes { name, client_urls, data_dir, is_standby: Some(true) });
    Admitter::member_attributes(ClusterMemberAttrSetRequest { member_id: id.0, member_attributes })
}
