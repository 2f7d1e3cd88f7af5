//! `kuorum upgrade`: shows the builds and feature levels of a running cluster, and raises its level.

use anyhow::Result;
use clap::{Args, Subcommand};
use kuorum_client::access::ClusterFlags;
use kuorum_client::output::{self, OutputFormat};
use kuorum_net::channel::AuthChannel;
use kuorum_proto::kuorum::v1::upgrade_client::UpgradeClient;
use kuorum_proto::kuorum::v1::{
    MemberBuild, UpgradeFinalizeRequest, UpgradeFinalizeResponse, UpgradeMember, UpgradeStatusRequest,
    UpgradeStatusResponse, ValueConversion,
};
use serde_json::{Value, json};
use tonic::{Response, Status};

#[derive(Args, Debug)]
pub(super) struct UpgradeArgs {
    /// The output format.
    #[arg(long, global = true, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
    #[command(subcommand)]
    command: UpgradeCommand,
}

#[derive(Subcommand, Debug)]
enum UpgradeCommand {
    /// Show each member's build and feature level, and what to do next.
    Status(ClusterFlags),
    /// Raise the cluster to the highest feature level. After that, no member can be rolled back to an older build.
    ///
    /// All members, learners too, must be running the new build. If the command is interrupted, run it again.
    Finalize(ClusterFlags),
}

pub(super) fn execute(UpgradeArgs { output, command }: UpgradeArgs) -> Result<()> {
    match command {
        UpgradeCommand::Status(cluster) => {
            let status = call(&cluster, async |mut client| client.status(UpgradeStatusRequest {}).await)?;
            match output {
                OutputFormat::Json => output::json(&as_json(&status)),
                OutputFormat::Table => show(&status),
            }
        }
        UpgradeCommand::Finalize(cluster) => {
            let UpgradeFinalizeResponse { previous_level, level } =
                call(&cluster, async |mut client| client.finalize(UpgradeFinalizeRequest {}).await)?;
            let text = match previous_level < level {
                true => format!("raised the feature level from {previous_level} to {level}"),
                false => format!("the cluster is at feature level {level} already"),
            };
            output::json_or_line(output, &json!({ "previous_level": previous_level, "level": level }), &text);
        }
    }
    Ok(())
}

fn call<T>(
    cluster: &ClusterFlags,
    call: impl AsyncFn(UpgradeClient<AuthChannel>) -> Result<Response<T>, Status>,
) -> Result<T> {
    cluster.call_upgraded("feature levels", async |service| call(UpgradeClient::new(service)).await)
}

fn show(status: &UpgradeStatusResponse) {
    let row = |member: &UpgradeMember| {
        let name = output::member_label(member.id, &member.name, member.is_learner);
        let Some(MemberBuild { version, commit, level, level_max, marked_level, .. }) = &member.build else {
            let (build, level) = if member.is_reachable { ("old: reports none", "0") } else { ("unreachable", "-") };
            return vec![name, build.to_owned(), level.to_owned(), level.to_owned(), level.to_owned()];
        };
        vec![name, format!("{version} ({commit})"), level.to_string(), marked_level.to_string(), level_max.to_string()]
    };
    output::headed_table(&["MEMBER", "BUILD", "LEVEL", "MARKED", "HIGHEST"], status.members.iter().map(row));
    output::line(&format!("feature level: {}", status.level));
    for member in &status.members {
        if let Some(state) = conversion_text(member) {
            let name = output::member_label(member.id, &member.name, member.is_learner);
            output::line(&format!("conversion to value files on {name}: {state}"));
        }
    }
    output::line(&format!("next: {}", status.next));
}

fn conversion_text(member: &UpgradeMember) -> Option<&'static str> {
    match member.build.as_ref()?.conversion() {
        ValueConversion::None => None,
        ValueConversion::Running => Some("running"),
        ValueConversion::WaitsForSpace => Some("waiting for space"),
    }
}

fn as_json(status: &UpgradeStatusResponse) -> Value {
    let member = |member: &UpgradeMember| {
        let build = member.build.as_ref();
        let level = |of: fn(&MemberBuild) -> u32| member.is_reachable.then(|| build.map_or(0, of));
        let state = match build {
            Some(_) => "ok",
            None if member.is_reachable => "old",
            None => "unreachable",
        };
        json!({
            "id": format!("{:x}", member.id),
            "name": member.name,
            "is_learner": member.is_learner,
            "state": state,
            "version": build.map(|build| &build.version),
            "commit": build.map(|build| &build.commit),
            "level": level(|build| build.level),
            "marked_level": level(|build| build.marked_level),
            "level_max": level(|build| build.level_max),
            "conversion": conversion_text(member),
        })
    };
    json!({
        "level": status.level,
        "level_max": status.level_max,
        "can_finalize": status.can_finalize,
        "next": status.next,
        "members": status.members.iter().map(member).collect::<Vec<_>>(),
    })
}
