//! A running member with `--auto-join`: it gets itself promoted, removes surplus members, and stops only when it can be spared.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use kuorum_api::service::Node;
use kuorum_api::service::cluster::auto_join::{self, ExitEffect};
use kuorum_base::clock::Stopwatch;
use kuorum_base::files::named;
use kuorum_base::{info, warn};
use kuorum_config::{Config, Options, Url};
use kuorum_lifecycle::wait_log::WaitLog;
use kuorum_proto::etcdserverpb::AlarmType;
use kuorum_state::cluster::{Member, MemberIdentity};

use crate::server::corruption::RebuildExit;
use crate::server::signals::Signals;

const TICK: Duration = Duration::from_secs(1);
/// How long a member that the quorum has needed outlasts a cluster that seems to be down. Another one may only be slow.
const DOWN_TIME_MIN: Duration = Duration::from_secs(15);
/// The pause between two attempts to stop. It is random, so that one of several members gets to go first.
const EXIT_PAUSE_MS: std::ops::Range<u64> = 200..2_000;

/// Starts the thread, which runs until the process ends.
pub(super) fn start(config: &Config, options: &Options, node: &Arc<Node>) -> std::io::Result<()> {
    let (desired, node) = (options.desired_members.clone(), Arc::clone(node));
    let own = MemberIdentity { cluster_id: node.header_fields.cluster_id, member_id: node.header_fields.member_id };
    let (mut log, mut exit) = (WaitLog::default(), RebuildExit::new(config, &node.repair));
    let run = move || {
        while !node.members.was_removed(own.member_id) {
            // With several alarms, an operator must decide who is right.
            if matches!(&node.alarms.list(AlarmType::Corrupt.into())[..], [only] if only.member_id == own.member_id.0) {
                exit.attempt("the alarm CORRUPT names this member");
            }
            let raft = node.consensus.status();
            if raft.leader.is_some()
                && node.members.get(own.member_id).is_some_and(|it| it.is_learner && it.has_started())
            {
                match auto_join::promote_self(&node) {
                    Ok(()) => info!("auto-join: this member has caught up, and is a voter now"),
                    Err(refusal) => log.say("auto-join: this member is not promoted yet", refusal.to_string()),
                }
            } else if let Some(path) = desired.as_ref().filter(|_| raft.is_leader) {
                if let Err(error) = remove_surplus(&node, path) {
                    log.say("auto-join: the members are not the desired ones", format!("{error:#}"));
                }
            }
            std::thread::sleep(TICK);
        }
    };
    std::thread::Builder::new().name("auto-join".into()).spawn(run).map(drop)
}

/// Reads the file of `--desired-members`.
pub(super) fn read_desired(path: &Path) -> Result<Vec<(String, Vec<Url>)>> {
    let read = || {
        let members = kuorum_config::member_list(&named::read_text(path)?).map_err(anyhow::Error::msg)?;
        ensure!(!members.is_empty(), "it lists no member: write NAME=PEER_URL for each");
        Ok(members)
    };
    read().with_context(|| format!("--desired-members {}", path.display()))
}

fn remove_surplus(node: &Node, path: &Path) -> Result<()> {
    let desired = read_desired(path)?;
    let is_desired = |member: &Member| {
        let is_at = |url: &Url| member.peer_urls.iter().any(|own| own == url.text());
        desired.iter().any(|(name, urls)| *name == member.name || urls.iter().any(is_at))
    };
    let surplus = Vec::from_iter(node.members.list().into_iter().filter(|member| !is_desired(member)));
    if surplus.is_empty() {
        return Ok(());
    }
    let urls = Vec::from_iter(surplus.iter().flat_map(|member| member.peer_urls.clone())).join(", ");
    let advice = format!("{} does not list {urls}: list them, or stop them", path.display());
    // The file may be that of another cluster.
    ensure!(surplus.iter().all(|member| member.id != node.header_fields.member_id), advice);
    let removed = auto_join::remove_surplus(node, surplus).map_err(|refusal| anyhow!("{refusal}"))?.context(advice)?;
    info!(
        "auto-join: removed a member that is no longer desired",
        name = removed.name,
        "remote-peer-id" = removed.id.to_string()
    );
    Ok(())
}

/// Goes on serving for as long as this member's exit would cost the quorum, or until a second signal.
pub(super) fn wait_until_spare(node: &Node, signals: &mut Signals) {
    let (mut log, mut needed) = (WaitLog::default(), None::<Stopwatch>);
    while signals.take().is_none() {
        match auto_join::ask_to_exit(node) {
            ExitEffect::AlreadyDown if needed.is_some_and(|last| last.elapsed() < DOWN_TIME_MIN) => {}
            ExitEffect::None | ExitEffect::AlreadyDown => return,
            ExitEffect::QuorumLoss(missing) => {
                let reason = match missing.is_empty() {
                    true => "the cluster has only two voters".to_owned(),
                    false => format!("down, behind or stopping: {}", missing.join(", ")),
                };
                if needed.replace(Stopwatch::start()).is_none() {
                    let name = node.members.get(node.header_fields.member_id).map(|own| own.name).unwrap_or_default();
                    node.monitor.events.record("member", format!("{name} puts off its stop for the quorum; {reason}"));
                }
                log.say(
                    "auto-join: the stop waits, since the quorum needs this member; a second signal forces it",
                    reason,
                );
            }
        }
        std::thread::sleep(Duration::from_millis(rand::random_range(EXIT_PAUSE_MS)));
    }
    warn!("auto-join: received a second signal; the cluster may lose its quorum");
}
