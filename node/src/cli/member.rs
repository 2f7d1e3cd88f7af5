//! `kuorum member`: replaces a member of a running cluster, repairs one that is stopped, or makes one a new cluster.

mod cluster;
mod learner;
mod new_member;
mod plan;
mod replace;
mod server_flags;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Subcommand;
use kuorum_client::output;
use kuorum_lifecycle::advice::Survivor;
use kuorum_lifecycle::{force_request, rebuild};

use self::server_flags::ServerFlags;

#[derive(Subcommand, Debug)]
pub(super) enum MemberCommand {
    /// Replace a member's corrupt data with that of the other members.
    ///
    /// Stop the member first. In a pod, it may keep running if it is waiting, or is in conflict with its peers. The
    /// other members remove it and add it again under a new ID. Its data is set aside, and is deleted only once the
    /// cluster is shown to have all of it. The member receives the cluster's data when you start it again with the same
    /// flags.
    Rebuild(ServerFlags),
    /// Replace a voter with a new member, while the cluster serves.
    ///
    /// Adds the new member as a learner, and prints how to start it. Once it has caught up and prepared the plugins, it
    /// is promoted. OLD then transfers leadership, and is removed. If OLD is down, it may be removed first. A step that
    /// would lose the quorum is refused. After an interruption, run the same command again.
    Replace(Box<replace::ReplaceArgs>),
    /// After a lost quorum, make the member of this pod a cluster of one.
    ///
    /// The member must be running, with --auto-join. It restarts once as if it had --force-new-cluster and
    /// --notify-clients, and keeps all its keys. Writes that only the other members had are lost, so run
    /// `kuorum status` first. The command is refused if the cluster has a quorum, or if another member that answers has
    /// more data.
    ForceNewCluster(ServerFlags),
}

/// Runs `kuorum member` with these arguments.
pub fn run(arguments: impl Iterator<Item = OsString>, environment: impl Iterator<Item = (String, String)>) -> ExitCode {
    super::run_command("member", arguments, environment)
}

pub(super) fn execute(
    command: MemberCommand,
    environment: impl Iterator<Item = (String, String)>,
) -> anyhow::Result<()> {
    match command {
        MemberCommand::Rebuild(flags) => rebuild(flags, environment),
        MemberCommand::ForceNewCluster(flags) => force_new_cluster(flags, environment),
        MemberCommand::Replace(arguments) => replace::execute(*arguments),
    }
}

fn rebuild(flags: ServerFlags, environment: impl Iterator<Item = (String, String)>) -> anyhow::Result<()> {
    let is_running = flags.are_of_first_process();
    let Some((config, options)) = flags.parse(environment)? else {
        return super::print_help(vec!["member".into(), "rebuild".into()]);
    };

    let dir = &config.member.data_dir;
    let is_default_dir = dir.as_os_str() == format!("{}.etcd", config.member.name).as_str();
    if is_default_dir && !dir.exists() {
        anyhow::bail!(
            "{}: the default data directory is not here, and nothing was changed. Give the member's --data-dir as an \
             absolute path (with kuorum.service: /var/lib/kuorum/data)",
            dir.display()
        );
    }

    let name = &config.member.name;
    let id = rebuild::on_command(&config, &options)?;
    let next = if is_running { "It rejoins by itself" } else { "Start it with the same flags" };
    let done = format!(
        "Member {name} is now member {id} and has no data. {next}, and it receives the cluster's data. Any former \
         data is set aside; `kuorum status` shows where.\n"
    );
    // The rebuild has succeeded, even if this can't be printed.
    super::print(&done).ok();
    Ok(())
}

fn force_new_cluster(flags: ServerFlags, environment: impl Iterator<Item = (String, String)>) -> anyhow::Result<()> {
    let Some((config, options)) = flags.parse(environment)? else {
        return super::print_help(vec!["member".into(), "force-new-cluster".into()]);
    };
    let announce = |Survivor { name, revision, .. }: &Survivor| {
        output::say(&format!(
            "{name} is restarting with its data at revision {revision}. It first checks that the other members have no \
             quorum. Ctrl-C does not cancel the restart."
        ));
    };
    force_request::on_command(&config, &options, announce)?;
    let done = format!(
        "Member {} is now a cluster of one. Members without data join it by themselves; see `kuorum status`.\n",
        config.member.name
    );
    // The forced start has succeeded, even if this can't be printed.
    super::print(&done).ok();
    Ok(())
}
