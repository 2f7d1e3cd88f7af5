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
/// A founder listens for two seconds.
const CALL_PAUSE: Duration = Duration::from_millis(500);
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the time is saved for the next start.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// Starts the threads, which run until the process ends.
pub fn start(config: &Config, node: &Arc<LocalNode>, state: SharedMemberState) -> std::io::Result<()> {
    let (config, caller, told) = (config.clone(), Arc::clone(node), state.clone());
    std::thread::Builder::new().name("standby-call".into()).spawn(move || call_voters(&config, &caller, &told))?;
    if node.handles.members.get(node.id()).is_some_and(|own| !own.is_learner) {
        warn!("this member is a voter despite --standby; `kuorum status` says how it becomes a standby");
        return Ok(());
    }
    let node = Arc::clone(node);
    let run = move || {
        let (mut log, mut saved) = (WaitLog::default(), None::<Stopwatch>);
        while !node.handles.members.was_removed(node.id()) {
            std::thread::sleep(PAUSE);
            let asked_ms = unix_ms();
            if node.handles.consensus.read_index_and_wait(READ_TIMEOUT).is_err() {
                continue;
            }
            state.update(|state| state.standby = Some(Standby { current_at_ms: Some(asked_ms), lag_ms: None }));
            if saved.is_none_or(|saved| saved.elapsed() >= SAVE_INTERVAL) {
                saved = Some(Stopwatch::start());
                if let Err(error) = node.handles.dir.write(Marker::Standby, asked_ms.to_string()) {
                    log.say("after a restart, the standby would overstate its lag", error.to_string());
                }
            }
            if let Some(own) = unrecorded(&node)
                && let Err(refusal) = node.handles.consensus.propose_and_wait(record(own), RECORD_TIMEOUT)
            {
                log.say("the cluster has not recorded this member as a standby yet", refusal.to_string());
            }
        }
    };
    std::thread::Builder::new().name("standby".into()).spawn(run).map(drop)
}

/// Calls the voters that are not connected, and after a failover those that have not come back. Raft dials those no
/// more, so they could found a new cluster if they have lost their data.
fn call_voters(config: &Config, node: &LocalNode, state: &SharedMemberState) {
    while !node.handles.members.was_removed(node.id()) {
        std::thread::sleep(CALL_PAUSE);
        let (connected, absent): (Vec<_>, Vec<_>) =
            node.others().into_iter().partition(|member| node.handles.peers.connected_for(member.id).is_some());
        let mut texts =
            Vec::from_iter(absent.into_iter().chain(state.get().failed_over_from).flat_map(|member| member.peer_urls));
        texts.retain(|text| connected.iter().all(|member| !member.peer_urls.contains(text)));
        let urls = Vec::from_iter(texts.iter().filter_map(|text| Url::parse(text).ok()));
        if !urls.is_empty() {
            // Credentials that can't be read are reported where they are reloaded.
            poll::call_as_standby(config, &urls).ok();
        }
    }
}

/// The state that the last process has saved. An unreadable file only leaves the lag unknown.
pub(crate) fn saved(dir: &MemberDir) -> Standby {
    Standby { current_at_ms: dir.read(Marker::Standby).ok().flatten().and_then(|text| text.parse().ok()), lag_ms: None }
}

/// This member, if the cluster could list it as a standby and does not. The feature level may have been too low when it
/// published its name.
fn unrecorded(node: &LocalNode) -> Option<Member> {
    node.handles.members.level().require(Feature::Standbys).ok()?;
    node.handles.members.get(node.id()).filter(|own| own.is_learner && own.has_started() && !own.has_standby_flag)
}

/// The command that lists a learner as a standby.
pub(super) fn record(Member { id, name, client_urls, data_dir, .. }: Member) -> Admitted {
    let member_attributes = Some(Attributes { name, client_urls, data_dir, is_standby: Some(true) });
    Admitter::member_attributes(ClusterMemberAttrSetRequest { member_id: id.0, member_attributes })
}
