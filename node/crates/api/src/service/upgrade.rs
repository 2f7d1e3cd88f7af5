//! The service `kuorum.v1.Upgrade`: shows the members' builds, and raises the feature level.
//!
//! Any member can raise the level. It asks all members first, so that nobody is fenced while one is down or old. Then
//! it has each raise its fence, and proposes the level with the list of those that did. Every step is safe to repeat.

use std::sync::Arc;

use futures::future::join_all;
use kuorum_backup::Founding;
use kuorum_base::info;
use kuorum_proto::kuorum::v1::{
    MemberBuild, UpgradeFinalizeRequest, UpgradeFinalizeResponse, UpgradeMember, UpgradeStatusRequest,
    UpgradeStatusResponse, ValueConversion,
};
use kuorum_state::admission::{Admitted, Admitter};
use kuorum_state::cluster::{Feature, Level, LevelError, Member, MemberId};
use kuorum_state::refusal::Refusal;
use tokio::time::{sleep, timeout};

use super::caller::Caller;
use super::member_build::{ANSWER_TIMEOUT, POLL, POLLS_MAX, ask};
use super::{Node, Result, authorization};

pub(crate) async fn status(node: Arc<Node>, _: Arc<Caller>, _: UpgradeStatusRequest) -> Result<UpgradeStatusResponse> {
    Ok(summarize(ask_all(&node, node.members.list(), Level(0)).await))
}

pub(crate) async fn finalize(
    node: Arc<Node>,
    caller: Arc<Caller>,
    _: UpgradeFinalizeRequest,
) -> Result<UpgradeFinalizeResponse> {
    // Without a quorum the barrier fails. The names of the members that are down help more, so they come first.
    let confirmed =
        timeout(ANSWER_TIMEOUT, authorization::confirm_root(&node, &caller)).await.unwrap_or(Err(Refusal::Timeout));
    if let Err(refusal @ Refusal::Auth(_)) = confirmed {
        return Err(refusal);
    }
    let members = ask_all(&node, node.members.list(), Level(0)).await;
    let previous = node.members.level();
    let level = target(&members);
    if previous < level {
        check_ready(&members, level)?;
        let user = confirmed?.author.user;
        let confirmed = fence_all(&node, &members, level).await?;
        node.consensus.propose(Admitter::level(level, confirmed)).await?;
        let remote = caller.peer.to_string();
        info!("an operator finalized the upgrade", "feature-level" = u64::from(level.0), user = user, remote = remote);
        wait_until_applied(&node, level).await;
    }
    Ok(UpgradeFinalizeResponse { previous_level: previous.0, level: level.0 })
}

/// Takes the first step for a new cluster, and returns the command for the second. `None` if the level is reached, or
/// if only an operator may raise it, because not all voters are initial members of this build.
///
/// A bootstrap waits for all its initial members, so that it may have members of an older build. A cluster that began
/// with data has its policies and its clients already, and a machine may be missing for days. So it does not wait for
/// a member that has never run Kuorum here. That member raises its fence when it connects.
///
/// # Errors
/// While a member that it waits for is unreachable.
pub async fn prepare_bootstrap(node: &Node) -> Result<Option<Admitted>> {
    let level = node.own.build.founder_level;
    let began_with_data = matches!(node.own.build.founding, Some(Founding::Restore(_) | Founding::Takeover));
    let has_replaced_members = !began_with_data && !node.members.removed().is_empty();
    if node.members.level() >= level || has_replaced_members {
        return Ok(None);
    }

    let has_never_run = |id: u64| node.members.get(MemberId(id)).is_some_and(|member| member.data_dir == 0);
    let answers = ask_all(node, node.members.list(), Level(0)).await.into_iter();
    let (absent, members): (Vec<_>, Vec<_>) =
        answers.partition(|member| began_with_data && !member.is_reachable && has_never_run(member.id));
    let consents = |member: &UpgradeMember| match &member.build {
        // A learner, such as a standby, may have been added before the last initial member started.
        Some(build) if member.is_learner => build.level_max >= level.0,
        Some(build) => build.founder_level >= level.0,
        None => false,
    };
    if members.iter().any(|member| member.is_reachable && !consents(member)) || node.members.level() >= level {
        return Ok(None);
    }
    check_ready(&members, level)?;
    let mut confirmed = fence_all(node, &members, level).await?;
    confirmed.extend(absent.iter().map(|member| MemberId(member.id)));
    Ok(Some(Admitter::level(level, confirmed)))
}

/// Raises the level of a new cluster before a standby joins it. The level needs every member, and a standby that became
/// unreachable would keep it at 0.
pub(crate) async fn finish_bootstrap(node: &Node) -> Result<()> {
    let waits = |_| Refusal::Invalid("a standby joins a new cluster only once all its initial members run".to_owned());
    if let Some(command) = prepare_bootstrap(node).await.map_err(waits)? {
        node.consensus.propose(command).await?;
    }
    Ok(())
}

/// Refuses a feature that the cluster's level does not have. A new cluster raises its level shortly after it begins to
/// serve, so an initial member waits for that.
pub(super) async fn require(node: &Node, feature: Feature) -> Result<()> {
    let raised = async {
        while node.members.level().require(feature).is_err() && node.own.build.founder_level.require(feature).is_ok() {
            sleep(POLL).await;
        }
    };
    timeout(ANSWER_TIMEOUT, raised).await.ok();
    Ok(node.members.level().require(feature)?)
}

/// Has these members raise their fences. Returns the ids of those that have.
async fn fence_all(node: &Node, members: &[UpgradeMember], level: Level) -> Result<Vec<MemberId>> {
    let listed = members.iter().filter_map(|member| node.members.get(MemberId(member.id)));
    let answers = ask_all(node, listed.collect(), level).await;
    for member in &answers {
        let reason = match &member.build {
            Some(build) if build.marked_level >= level.0 => continue,
            Some(build) => &build.failure,
            None => "it does not answer",
        };
        let name = label(member);
        let text = format!("{name} has not marked its data directory ({reason}): run `kuorum upgrade finalize` again");
        return Err(LevelError::NotReady(text).into());
    }
    Ok(answers.iter().map(|member| MemberId(member.id)).collect())
}

/// Gives the members a short time to apply the level, so that a status right after finalizing shows it.
async fn wait_until_applied(node: &Node, level: Level) {
    let applied = async {
        let lags = |member: &UpgradeMember| member.build.as_ref().is_some_and(|build| build.level < level.0);
        while ask_all(node, node.members.list(), Level(0)).await.iter().any(lags) {
            sleep(POLL).await;
        }
    };
    // The level is committed, so a slow member is no failure.
    timeout(POLL * POLLS_MAX, applied).await.ok();
}

/// Asks members for their builds. Each first raises its fence to `mark`.
async fn ask_all(node: &Node, members: Vec<Member>, mark: Level) -> Vec<UpgradeMember> {
    let asked = |Member { id, name, is_learner, .. }: Member| async move {
        let answer = timeout(ANSWER_TIMEOUT, ask(node, id, mark)).await.ok().and_then(Result::ok);
        UpgradeMember { id: id.0, name, is_learner, is_reachable: answer.is_some(), build: answer.flatten() }
    };
    join_all(members.into_iter().map(asked)).await
}

fn builds(members: &[UpgradeMember]) -> impl Iterator<Item = &MemberBuild> {
    members.iter().filter_map(|member| member.build.as_ref())
}

/// The level that finalizing aims at: the highest that any member's build knows.
fn target(members: &[UpgradeMember]) -> Level {
    builds(members).map(|build| Level(build.level_max)).fold(Level::MAX, Level::max)
}

/// Names each member that can't take the level, with what to do.
fn check_ready(members: &[UpgradeMember], level: Level) -> Result<(), LevelError> {
    let wait_reason = |member: &UpgradeMember| {
        let advice = match &member.build {
            Some(build) if build.level_max >= level.0 => return None,
            Some(build) => format!(
                "accepts feature levels up to {}: restart it with the new build, and without --max-feature-level",
                build.level_max
            ),
            None if member.is_reachable => "runs an old build: restart it with the new one".to_owned(),
            None => "is unreachable: start it with the new build and without --max-feature-level, or remove it from \
                     the cluster while the others have a quorum"
                .to_owned(),
        };
        Some(format!("{} {advice}", label(member)))
    };
    let wait_reasons: Vec<String> = members.iter().filter_map(wait_reason).collect();
    if wait_reasons.is_empty() { Ok(()) } else { Err(LevelError::NotReady(wait_reasons.join("; "))) }
}

fn label(member: &UpgradeMember) -> String {
    let id = MemberId(member.id);
    if member.name.is_empty() { format!("member {id}") } else { format!("member {} ({id})", member.name) }
}

/// Names the members whose builds match.
fn labels_of(members: &[UpgradeMember], matches: impl Fn(&MemberBuild) -> bool) -> String {
    let matching = members.iter().filter(|member| member.build.as_ref().is_some_and(&matches));
    matching.map(label).collect::<Vec<_>>().join(", ")
}

fn summarize(members: Vec<UpgradeMember>) -> UpgradeStatusResponse {
    let level = builds(&members).map(|build| build.level).max().unwrap_or(0);
    let target = target(&members);
    let known =
        |member: &UpgradeMember| member.is_reachable.then(|| member.build.as_ref().map_or(0, |build| build.level_max));
    // `None` sorts first.
    let level_max = members.iter().map(known).min().flatten();
    let is_final = level >= target.0;
    let ready = check_ready(&members, target);
    let can_finalize = !is_final && ready.is_ok();
    let is_begun = builds(&members).any(|build| build.marked_level > level);
    let lagging = labels_of(&members, |build| build.level < level);
    let waiting = labels_of(&members, |build| build.conversion() == ValueConversion::WaitsForSpace);
    let is_only_unreachable = members.iter().filter_map(known).all(|level_max| level_max >= level);
    let next = match ready {
        Err(_) if is_final && is_only_unreachable => {
            let unreachable: Vec<String> = members.iter().filter(|member| !member.is_reachable).map(label).collect();
            format!(
                "start {}, which is unreachable; the cluster is at the highest feature level",
                unreachable.join(", ")
            )
        }
        Err(wait_reasons) if is_final => wait_reasons.to_string(),
        Err(wait_reasons) => format!("{wait_reasons}; then run `kuorum upgrade finalize`"),
        Ok(()) if !lagging.is_empty() => {
            format!("wait until {lagging} has applied level {level}; if that lasts, replace it")
        }
        Ok(()) if !waiting.is_empty() => {
            format!(
                "free disk space on {waiting}: the conversion to value files waits for it, and the log says how much"
            )
        }
        Ok(()) if is_final => "nothing: the cluster is at the highest feature level".to_owned(),
        Ok(()) if is_begun => "finalizing was interrupted: run `kuorum upgrade finalize` again".to_owned(),
        Ok(()) => format!("run `kuorum upgrade finalize` for level {target}; until then members can be rolled back"),
    };
    UpgradeStatusResponse { level, level_max, can_finalize, next, members }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_says_what_to_do_next() {
        let new = |level, marked_level, level_max| UpgradeMember {
            is_reachable: true,
            build: Some(MemberBuild { level, marked_level, level_max, ..MemberBuild::default() }),
            ..UpgradeMember::default()
        };
        let max = Level::MAX.0;
        let down = UpgradeMember { id: 0xa, name: "n2".into(), ..UpgradeMember::default() };
        let old = UpgradeMember { is_reachable: true, ..down.clone() };
        for (other, expected, next) in [
            (down.clone(), (0, None, false), "member n2 (a) is unreachable: start it"),
            (old, (0, Some(0), false), "member n2 (a) runs an old build: restart it"),
            (new(0, 0, 0), (0, Some(0), false), "member 0 accepts feature levels up to 0"),
            (new(0, 0, max + 1), (0, Some(max), false), "member 0 accepts feature levels up to"),
            (new(0, 0, max), (0, Some(max), true), "run `kuorum upgrade finalize`"),
            (new(0, max, max), (0, Some(max), true), "finalizing was interrupted"),
            (new(max, max, max), (max, Some(max), false), "wait until member 0 has applied"),
        ] {
            let status = summarize(vec![new(0, 0, max), other]);
            assert_eq!((status.level, status.level_max, status.can_finalize), expected, "{status:?}");
            assert!(status.next.starts_with(next), "{status:?}");
        }
        assert!(summarize(vec![new(max, max, max)]).next.starts_with("nothing"));
        assert!(summarize(vec![new(max, max, max), down]).next.starts_with("start member n2 (a), which"));
    }
}
