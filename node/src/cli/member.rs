//! `kuorum member`: replaces a member of a running cluster, or repairs one that is stopped.

mod cluster;
mod learner;
mod new_member;
mod plan;
mod replace;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Subcommand;
use kuorum_client::usage::UsageError;
use kuorum_config::{self as config, Command};
use kuorum_lifecycle::rebuild;

use super::server_flag_hint;

#[derive(Subcommand, Debug)]
pub(super) enum MemberCommand {
    /// Replace a member's corrupt data with that of the other members.
    ///
    /// Stop the member first. The other members remove it and add it again under a new ID. Its data is set aside, and
    /// is deleted only once the cluster is shown to have all of it. The member receives the cluster's data when you
    /// start it again with the same flags.
    Rebuild {
        /// The flags that the member is started with. ETCD_* variables and --config-file work as for the server.
        #[arg(value_name = "SERVER_FLAGS")]
        flags: Vec<OsString>,
    },
    /// Replace a voter with a new member, while the cluster serves.
    ///
    /// Adds the new member as a learner, and prints how to start it. Once it has caught up and prepared the plugins, it
    /// is promoted, and OLD hands over leadership and is removed. If OLD is down, it may be removed first. A step that
    /// would cost the quorum is refused. After an interruption, run the same command again.
    Replace(Box<replace::ReplaceArgs>),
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
        MemberCommand::Rebuild { flags } => rebuild(flags, environment),
        MemberCommand::Replace(arguments) => replace::execute(*arguments),
    }
}

fn rebuild(flags: Vec<OsString>, environment: impl Iterator<Item = (String, String)>) -> anyhow::Result<()> {
    let parsed =
        config::parse_with_options(flags.into_iter(), environment).map_err(|error| match server_flag_hint(&error) {
            Some(hint) => UsageError(format!("{error} ({hint})")),
            None => UsageError(error.to_string()),
        });
    let (Command::Serve(config, _), options) = parsed? else {
        return super::print_help(["member".into(), "rebuild".into()]);
    };
    let dir = &config.member.data_dir;
    if dir.as_os_str() == format!("{}.etcd", config.member.name).as_str() && !dir.exists() {
        anyhow::bail!(
            "{}: the default data directory is not here, and nothing was changed: give the member's --data-dir as an \
             absolute path. That of kuorum.service is /var/lib/kuorum/data",
            dir.display()
        );
    }
    let name = &config.member.name;
    let id = rebuild::on_command(&config, &options)?;
    let done = format!(
        "Member {name} is now member {id} and has no data. Start it with the same flags, and it gets that of the \
         others. Any former data is set aside; `kuorum status` names it.\n"
    );
    // The rebuild has succeeded, even if this can't be printed.
    super::print(&done).ok();
    Ok(())
}
