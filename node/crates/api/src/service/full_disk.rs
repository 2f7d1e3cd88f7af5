//! A member whose disk or store is full. With a full disk it refuses writes itself. The others go on as long as they are a
//! majority; if not, the alarm NOSPACE stops the writes of all.

use std::sync::Arc;
use std::time::Duration;

use kuorum_base::clock::Stopwatch;
use kuorum_base::metrics;
use kuorum_proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request};
use kuorum_state::cluster::MemberId;
use kuorum_state::refusal::Refusal;

use super::{Node, errands};

/// How often a member looks whether its full disk concerns the others.
const LOOK: Duration = Duration::from_secs(1);
/// Looks at silent members before they count as full. A restart takes less.
const SILENT_LOOKS_MAX: u32 = 30;
/// Pause before a member hands over once more for want of room. Equal disks fill at the same time, and leaders should not wander.
const HAND_OVER_PAUSE: Duration = Duration::from_mins(10);
/// The same after nobody took over. Each try makes writes wait.
const RETRY_PAUSE: Duration = Duration::from_mins(1);

/// Passes on what the gate says. A refusal for want of space raises the alarm first, as etcd does, so that whoever looks after
/// being refused finds it raised.
pub(super) async fn unless_full<T>(node: &Arc<Node>, checked: Result<T, Refusal>) -> Result<T, Refusal> {
    match checked {
        Err(Refusal::NoSpace) => raise_alarm(node).await?,
        Err(Refusal::DiskFull) if node.gate.may_ask_for_room() && Disks::ask(node, true).await.is_short(false) => {
            raise_alarm(node).await?;
        }
        _ => {}
    }
    checked
}

/// Looks after this member's full disk and store, until the node ends.
pub(super) async fn watch(node: Arc<Node>) {
    let (mut silent, mut handed_over) = (0, None::<(Stopwatch, Duration)>);
    let mut puts = 0;
    loop {
        tokio::time::sleep(LOOK).await;
        let before = std::mem::replace(&mut puts, metrics::get().recent.puts());
        if puts != before && node.gate.is_over_quota() {
            // Clients may write by way of members that have room, and this one's store would grow on.
            raise_alarm(&node).await.ok();
        }
        let status = node.consensus.status();
        // An only member refuses writes itself, and raises the alarm then.
        if !node.gate.lacks_room() || node.alarms.no_space() || status.leader.is_none() || node.members.list().len() < 2
        {
            silent = 0;
            continue;
        }
        let disks = Disks::ask(&node, false).await;
        silent = if disks.is_short(true) { silent + 1 } else { 0 };
        if disks.is_short(false) || silent > SILENT_LOOKS_MAX {
            // Whoever can't do it now tries again in a moment.
            raise_alarm(&node).await.ok();
        } else if status.is_leader && handed_over.as_ref().is_none_or(|(at, pause)| at.elapsed() > *pause) {
            let is_done = hand_over(&node, &disks.others).await;
            handed_over = Some((Stopwatch::start(), if is_done { HAND_OVER_PAUSE } else { RETRY_PAUSE }));
        }
    }
}

/// Hands over to the first member that can take over. One may be far behind.
async fn hand_over(node: &Node, others: &[MemberId]) -> bool {
    for other in others {
        if node.consensus.transfer(*other).await.is_ok() {
            return true;
        }
    }
    false
}

async fn raise_alarm(node: &Node) -> Result<(), Refusal> {
    if node.alarms.no_space() || !node.gate.can_raise_alarms() {
        return Ok(());
    }
    let request = AlarmRequest {
        action: alarm_request::AlarmAction::Activate.into(),
        member_id: node.facts.member_id.0,
        alarm: AlarmType::Nospace.into(),
    };
    node.consensus.propose(node.gate.alarm(request)?).await.map(drop)
}

/// The room for writes on the disks of all voters.
struct Disks {
    voters: usize,
    full: usize,
    silent: usize,
    /// The other members that have some.
    others: Vec<MemberId>,
}

impl Disks {
    /// Asks all voters. `refuses` says that this member has just refused a write, for which its room was too small.
    async fn ask(node: &Arc<Node>, refuses: bool) -> Disks {
        let own = node.facts.member_id;
        let members = node.members.list();
        let voters: Vec<MemberId> =
            members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect();
        let count = voters.len();
        let spaces = errands::spaces(node, voters).await;
        let (full, others): (Vec<_>, Vec<_>) =
            spaces.iter().partition(|(member, space)| space.lacks_room || (refuses && *member == own));
        let others = others.into_iter().map(|(member, _)| member).filter(|member| *member != own).collect();
        Disks { voters: count, full: full.len(), silent: count - spaces.len(), others }
    }

    /// Whether the members with room are no majority. `counts_silent` takes those that do not answer for full ones.
    fn is_short(&self, counts_silent: bool) -> bool {
        let full = self.full + if counts_silent { self.silent } else { 0 };
        // A member that joins knows no voters yet.
        full > 0 && 2 * full >= self.voters
    }
}
