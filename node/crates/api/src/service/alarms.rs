//! Clears the NOSPACE alarms that a higher quota has ended, and logs the alarms that stand at the start.

use kuorum_base::{info, warn};
use kuorum_proto::etcdserverpb::alarm_request::AlarmAction;
use kuorum_proto::etcdserverpb::{AlarmRequest, AlarmType};
use kuorum_state::admission::Admitted;
use kuorum_state::alarm::reached_quota::QuotaAlarmView;
use kuorum_state::cluster::MemberId;

use super::{Node, Result};

/// Call it once the member has caught up, and before it serves clients. Blocks.
pub fn review_at_start(node: &Node) {
    for member_id in ended(node) {
        let command = no_space(node, AlarmAction::Deactivate, member_id);
        // After a failure the alarm is logged below, and the periodic check retries.
        if command.and_then(|command| node.consensus.propose_and_wait(command, node.request_timeout)).is_ok() {
            log_cleared(member_id);
        }
    }
    for alarm in node.alarms.list(AlarmType::None.into()) {
        let (name, effect) = match alarm.alarm() {
            AlarmType::Nospace => ("NOSPACE", "puts are refused"),
            AlarmType::Corrupt => ("CORRUPT", "writes are refused"),
            AlarmType::None => ("unknown", "health checks fail"),
        };
        warn!(
            "an alarm is raised; `kuorum status` says how to clear it",
            alarm = name,
            "member-id" = MemberId(alarm.member_id).to_string(),
            effect = effect
        );
    }
}

pub(super) async fn clear_ended(node: &Node) -> Result<()> {
    if ended(node).is_empty() {
        return Ok(());
    }
    // An operator may have raised the same alarm since.
    node.consensus.read_barrier().await?;
    for member_id in ended(node) {
        node.consensus.propose(no_space(node, AlarmAction::Deactivate, member_id)?).await?;
        log_cleared(member_id);
    }
    Ok(())
}

pub(super) fn no_space(node: &Node, action: AlarmAction, member_id: u64) -> Result<Admitted> {
    node.admitter.alarm(AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Nospace.into() })
}

/// The member ids of the alarms to clear.
fn ended(node: &Node) -> Vec<u64> {
    let (db_bytes, _) = node.admitter.space();
    let mut ended = Vec::new();
    for (member_id, reached_bytes) in node.alarms.reached_quotas.list() {
        let member = MemberId(member_id);
        let view = QuotaAlarmView {
            reached_bytes,
            is_of_peer: member != node.header_fields.member_id && node.members.get(member).is_some(),
            set_bytes: node.plugins.quota().size_bytes(),
            own_bytes: node.admitter.quota_bytes(),
            db_bytes,
        };
        if view.has_ended() {
            ended.push(member_id);
        }
    }
    ended
}

fn log_cleared(member_id: u64) {
    info!("cleared the NOSPACE alarm, since the quota is higher now", "member-id" = MemberId(member_id).to_string());
}
