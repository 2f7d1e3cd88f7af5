//! Reports to the user of `tail` which member calls a periodic plugin, since the others have nothing to show.

use std::time::Duration;

use kuorum_client::output::{self, OutputFormat, member_label};
use kuorum_net::channel::AuthChannel;
use kuorum_plugin_host::PolicyKind;
use kuorum_proto::etcdserverpb::StatusRequest;
use kuorum_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kuorum_proto::kuorum::v1::plugins_client::PluginsClient;
use kuorum_proto::kuorum::v1::{PluginInspectRequest, PluginInspectResponse};

/// How often the leader is looked up.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Says who calls the plugin, at first and whenever that changes. It never returns.
pub(super) async fn explain(service: AuthChannel, name: &str, format: OutputFormat) -> ! {
    let mut plugins = PluginsClient::new(service.clone()).max_decoding_message_size(usize::MAX);
    let mut maintenance = MaintenanceClient::new(service);
    let mut said = Vec::new();
    loop {
        let inspected = plugins
            .inspect(PluginInspectRequest {
                name: name.to_owned(),
                serializable: true,
                ..PluginInspectRequest::default()
            })
            .await;
        let mut notes = Vec::new();
        // The stream of lines reports any error.
        if let Ok(inspected) = inspected.map(tonic::Response::into_inner) {
            let has = |kind: PolicyKind| {
                inspected.standings.iter().any(|status| status.kinds.iter().any(|name| name == kind.as_str()))
            };
            if let Some(kind) = [PolicyKind::Compaction, PolicyKind::Quota].into_iter().find(|kind| has(*kind))
                && let Ok(status) = maintenance.status(StatusRequest {}).await
            {
                notes.push(leader_note(kind, &inspected, status.into_inner().leader));
            }
            if has(PolicyKind::BackupSchedule) {
                let note = "every member with a backup target calls a backup schedule, not only the leader";
                notes.push(format!("{note}; a member without a target shows no plan"));
            }
        }
        for note in notes.iter().filter(|note| !said.contains(*note)) {
            match format {
                OutputFormat::Table => output::line(note),
                OutputFormat::Json => output::say(note),
            }
        }
        if !notes.is_empty() {
            said = notes;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn leader_note(kind: PolicyKind, inspected: &PluginInspectResponse, leader: u64) -> String {
    let label = |id: u64| {
        let member = inspected.members.iter().find(|member| member.id == id);
        member_label(id, member.map_or("", |member| &member.name), false)
    };
    let rule = format!("only the leader calls {} plugins", kind.as_str());
    let here = label(inspected.member_id);
    match leader {
        0 => format!("{rule}, and {here} knows of no leader"),
        _ if leader == inspected.member_id => format!("{rule}, and {here} is the leader"),
        _ => format!("{rule}, so {here} shows no plans: name the leader, {}, with --endpoints", label(leader)),
    }
}
