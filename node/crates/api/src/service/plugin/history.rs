//! Collects what a plugin has decided and logged on all members.

use std::sync::Arc;

use futures::future::join_all;
use kuorum_proto::kuorum::v1::{BackupHealthRequest, PluginHistory, PluginInspectRequest, PluginTailLine};

use crate::service::{Node, plugin_health};

/// `None` unless the request asks for it.
pub(super) async fn collect(node: &Arc<Node>, request: &PluginInspectRequest) -> Option<PluginHistory> {
    let PluginInspectRequest { name, history_ms: history_ms @ 1.., history_lines_max, .. } = request.clone() else {
        return None;
    };
    let request = &BackupHealthRequest { history_of: name, history_ms, history_lines_max };
    let members = node.members.list();
    let answers = join_all(members.iter().map(|member| plugin_health::ask_member(node, member.id, request))).await;
    let mut all = PluginHistory::default();
    for (member, answer) in members.iter().zip(answers) {
        let missing =
            |why: &str| PluginHistory { lines: Vec::new(), gaps: vec![format!("{why}, so its lines are missing")] };
        let PluginHistory { lines, gaps } = match answer {
            Some(health) => health.history.unwrap_or_else(|| missing("runs an older build")),
            None => missing("does not answer"),
        };
        let label = if member.name.is_empty() { member.id.to_string() } else { member.name.clone() };
        all.gaps.extend(gaps.iter().map(|gap| format!("member {label} {gap}")));
        let of_member = |line| PluginTailLine { member_id: member.id.0, member_name: member.name.clone(), ..line };
        all.lines.extend(lines.into_iter().map(of_member));
    }
    all.lines.sort_by_key(|line| line.unix_ms);
    Some(all)
}
