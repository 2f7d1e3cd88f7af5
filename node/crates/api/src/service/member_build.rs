//! The peer RPC that asks a member which build it runs, and may have it raise its fence.

use std::time::Duration;

use kuorum_backup::Founding;
use kuorum_proto::kuorum::v1::{MemberBuild, MemberBuildRequest, ValueConversion};
use kuorum_state::cluster::{Feature, Fence, Level, MemberId};
use kuorum_state::refusal::Refusal;
use tokio::time::sleep;

use super::peer_rpc::{PeerHandlers, PeerMethod, call_member};
use super::{Node, Result};

/// How often, and how many times, a member is checked for a connection, or for having applied the level. One that has
/// just started is connected within half a second.
pub(super) const POLL: Duration = Duration::from_millis(20);
pub(super) const POLLS_MAX: u32 = 50;
/// A connected member that does not answer within this time counts as unreachable. Raising a fence takes three fsyncs.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The build that this member runs, and the feature levels of its data directory.
pub struct LocalBuild {
    pub version: &'static str,
    pub commit: &'static str,
    pub fence: Fence,
    /// The level at which this member meant to bootstrap its cluster. 0 if it is not an initial member.
    pub founder_level: Level,
    /// `None` unless a build with history records has made this member as an initial member.
    pub founding: Option<Founding>,
}

pub(super) fn register_peer_handlers(handlers: &mut PeerHandlers) {
    handlers.register(PeerMethod::Build, |node, request| Box::pin(build_local(node, request)));
}

/// Asks one member. `None` for a build from before feature levels.
pub(super) async fn ask(node: &Node, member: MemberId, mark: Level) -> Result<Option<MemberBuild>> {
    let request = MemberBuildRequest { mark_level: mark.0 };
    let is_local = member == node.header_fields.member_id;
    for _ in 0..POLLS_MAX {
        match is_local.then_some(true).or_else(|| node.peers.transport.knows_levels(member)) {
            Some(false) => return Ok(None),
            Some(true) => match call_member(node, member, PeerMethod::Build, &request, build_local).await {
                // The connection has ended.
                Err(Refusal::NotLeader) => {}
                answer => return answer.map(Some),
            },
            None => {}
        }
        sleep(POLL).await;
    }
    Err(Refusal::Timeout)
}

async fn build_local(node: &Node, request: &MemberBuildRequest) -> Result<MemberBuild> {
    let LocalBuild { version, commit, fence, founder_level, .. } = &node.own.build;
    let mark = Level(request.mark_level);
    let mut failure = None;
    if mark > fence.marked() {
        let fence = fence.clone();
        failure = tokio::task::spawn_blocking(move || fence.raise(mark)).await.map_err(|_| Refusal::Stopped)?.err();
    }
    Ok(MemberBuild {
        version: (*version).to_owned(),
        commit: (*commit).to_owned(),
        level: node.members.level().0,
        level_max: fence.level_max().0,
        marked_level: fence.marked().0,
        founder_level: founder_level.0,
        failure: failure.map(|error| error.to_string()).unwrap_or_default(),
        has_reports: true,
        has_repair: true,
        has_logins: true,
        conversion: conversion(node).into(),
    })
}

fn conversion(node: &Node) -> ValueConversion {
    let store = node.store.get();
    if node.members.level().require(Feature::ValueFiles).is_err() || store.is_converted() {
        return ValueConversion::None;
    }
    if store.conversion_waits_for_space() { ValueConversion::WaitsForSpace } else { ValueConversion::Running }
}
