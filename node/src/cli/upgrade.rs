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
        UpgradeCommand::Status(cluster) => print_status(&cluster, output),
        UpgradeCommand::Finalize(cluster) => finalize(&cluster, output),
    }
}

fn print_status(cluster: &ClusterFlags, format: OutputFormat) -> Result<()> {
    let status = call_upgrade_service(cluster, async |mut client| client.status(UpgradeStatusRequest {}).await)?;
    match format {
        OutputFormat::Json => output::json(&status_json(&status)),
        OutputFormat::Table => print_table(&status),
    }
    Ok(())
}

/// Raises the cluster to the highest feature level, and prints the old and the new level.
fn finalize(cluster: &ClusterFlags, format: OutputFormat) -> Result<()> {
    let UpgradeFinalizeResponse { previous_level, level } =
        call_upgrade_service(cluster, async |mut client| client.finalize(UpgradeFinalizeRequest {}).await)?;

    let text = if previous_level < level {
        format!("raised the feature level from {previous_level} to {level}")
    } else {
        format!("the cluster is at feature level {level} already")
    };
    output::json_or_line(format, &json!({ "previous_level": previous_level, "level": level }), &text);
    Ok(())
}

/// Makes one call to the service `Upgrade`, on an endpoint whose build has that service.
fn call_upgrade_service<T>(
    cluster: &ClusterFlags,
    call: impl AsyncFn(UpgradeClient<AuthChannel>) -> Result<Response<T>, Status>,
) -> Result<T> {
    cluster.call_upgraded("feature levels", async |service| call(UpgradeClient::new(service)).await)
}

/// Prints each member's build and levels, the cluster's level, any conversion that is under way, and the next step.
fn print_table(status: &UpgradeStatusResponse) {
    let headings = ["MEMBER", "BUILD", "FEATURE LEVEL", "DATA DIR LEVEL", "HIGHEST SUPPORTED"];
    output::headed_table(&headings, status.members.iter().map(member_row));

    output::line(&format!("feature level: {}", status.level));
    if status.level == 0 {
        output::line("level 0 is normal until a new cluster has all its members, or an upgrade is finalized");
    }

    for member in &status.members {
        if let Some(state) = conversion_text(member) {
            let name = output::member_label(member.id, &member.name, member.is_learner);
            output::line(&format!("conversion to value files on {name}: {state}"));
        }
    }
    output::line(&format!("next: {}", status.next));
}

/// Returns a member's name, its build and its three levels. A build that reports no levels is at level 0.
fn member_row(member: &UpgradeMember) -> Vec<String> {
    let mut row = vec![output::member_label(member.id, &member.name, member.is_learner)];
    match &member.build {
        Some(MemberBuild { version, commit, level, level_max, marked_level, .. }) => {
            row.push(format!("{version} ({commit})"));
            row.extend([level, marked_level, level_max].map(u32::to_string));
        }
        None if member.is_reachable => row.extend(["older, version unknown", "0", "0", "0"].map(str::to_owned)),
        None => row.extend(["unreachable", "-", "-", "-"].map(str::to_owned)),
    }
    row
}

/// Returns the state of a member's conversion to value files, or `None` if it reports none under way.
fn conversion_text(member: &UpgradeMember) -> Option<&'static str> {
    match member.build.as_ref()?.conversion() {
        ValueConversion::None => None,
        ValueConversion::Running => Some("running"),
        ValueConversion::WaitsForSpace => Some("waiting for space"),
    }
}

fn status_json(status: &UpgradeStatusResponse) -> Value {
    json!({
        "level": status.level,
        "level_max": status.level_max,
        "can_finalize": status.can_finalize,
        "next": status.next,
        "members": status.members.iter().map(member_json).collect::<Vec<_>>(),
    })
}

fn member_json(member: &UpgradeMember) -> Value {
    let build = member.build.as_ref();
    let state = match build {
        Some(_) => "ok",
        None if member.is_reachable => "old",
        None => "unreachable",
    };
    // The levels of an old build are 0, and those of an unreachable member are null.
    let levels = if member.is_reachable { Some(build.cloned().unwrap_or_default()) } else { None };

    json!({
        "id": format!("{:x}", member.id),
        "name": member.name,
        "is_learner": member.is_learner,
        "state": state,
        "version": build.map(|build| &build.version),
        "commit": build.map(|build| &build.commit),
        "level": levels.as_ref().map(|levels| levels.level),
        "marked_level": levels.as_ref().map(|levels| levels.marked_level),
        "level_max": levels.as_ref().map(|levels| levels.level_max),
        "conversion": conversion_text(member),
    })
}
