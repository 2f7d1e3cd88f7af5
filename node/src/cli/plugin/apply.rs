//! `apply`: brings a cluster to what a policy file says.
//!
//! ```text
//!   file --> policies (components fetched and checked) --+
//!                                                        +--> plan --> diff
//!   the cluster's plugins and quota ---------------------+         \-> rollout: load all, then change modes
//! ```
//!
//! A plan depends only on the file and the cluster's state, so a run that was interrupted leaves nothing that the next does
//! not see. `configure` and a founding member ([`initial`]) use the same plan and rollout.

mod configure;
mod diff;
mod file;
pub(crate) mod initial;
mod plan;
mod policies;
mod rollout;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kuorum_base::files;
use kuorum_base::logging::Level;
use kuorum_state::policy::plugins::PluginChangeError;

pub(super) use self::configure::{ConfigureArgs, configure};
use self::plan::{ClusterState, Plan, Unnamed};
use self::policies::Policies;
use self::rollout::Rollout;
use super::arguments::{self, OutputFormat};
use super::connection::MemberConnection;
use super::local_host::init_logging;
use super::output;

const ALARM_RAISED: &str = "warning: the alarm NOSPACE is raised, so writes and new revisions are refused; once there is space or a \
                            higher quota, run `etcdctl alarm disarm`";

#[derive(Args, Debug)]
pub(super) struct ApplyArgs {
    /// The policy file, in TOML. Paths in it are relative to it. With -, standard input is read.
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Check the file and show the diff, but change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Switch off and remove the plugins that the file does not name.
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    rollout: RolloutFlags,
}

#[derive(Args, Clone, Copy, Debug)]
struct RolloutFlags {
    /// Refuse the change unless this policy epoch is active (default: the one that is active when the command starts).
    #[arg(long, value_name = "N")]
    expected_epoch: Option<u64>,
    /// Proceed even if not every voter has prepared a revision, as long as one has.
    #[arg(long)]
    allow_missing_members: bool,
    /// The time to wait for the members to prepare a revision, at most 600.
    #[arg(long, value_name = "SECONDS", default_value = "60", value_parser = arguments::wait)]
    wait: Duration,
}

impl RolloutFlags {
    /// Reads the state that a command starts from.
    async fn read_state(&self, connection: &mut MemberConnection) -> Result<ClusterState> {
        let state = rollout::read_state(connection).await?;
        match self.expected_epoch.filter(|expected| *expected != state.epoch) {
            Some(expected) => bail!(PluginChangeError::EpochMoved { expected, epoch: state.epoch }),
            None if state.is_full => {
                output::say(ALARM_RAISED);
                Ok(state)
            }
            None => Ok(state),
        }
    }
}

impl ApplyArgs {
    /// Reads the file and its components. It needs no cluster.
    pub(super) fn read(&self) -> Result<Policies> {
        let is_stdin = self.file == Path::new("-");
        let text = files::text::read(if is_stdin { Path::new("/dev/stdin") } else { &self.file });
        let text = text.with_context(|| format!("policy file {}", self.file.display()))?;
        crate::cli::block_on(Policies::read(&self.file, &text))
    }
}

pub(super) async fn apply(
    connection: &mut MemberConnection,
    format: OutputFormat,
    arguments: &ApplyArgs,
    policies: &Policies,
) -> Result<bool> {
    let state = arguments.rollout.read_state(connection).await?;
    let unnamed = if arguments.prune { Unnamed::Remove } else { Unnamed::Keep };
    let plan = Plan::of(policies, &state, unnamed);
    plan::check(policies, &state, unnamed)?;
    plan::check_is_whole(policies, &state, unnamed)?;
    init_logging(Level::Error)?;
    let _token = connection.keep_token_alive();
    policies::try_out(plan.new_revisions(), None)?;
    if format == OutputFormat::Table {
        diff::lines(&plan).iter().for_each(|line| output::line(line));
    }
    let epoch = match arguments.dry_run || plan.is_empty() {
        true => state.epoch,
        false => {
            let rollout = Rollout { flags: arguments.rollout, before_step: &|step| show_step(format, step) };
            rollout.run(connection, policies, &plan).await?
        }
    };
    let mut value = diff::json(&plan);
    (value["dry_run"], value["policy_epoch"]) = (arguments.dry_run.into(), epoch.into());
    let outcome = match (plan.is_empty(), arguments.dry_run) {
        (true, _) => "nothing to change".to_owned(),
        (false, true) => format!("dry run: {}; nothing was changed", diff::count(&plan)),
        (false, false) => format!("applied {}", diff::count(&plan)),
    };
    output::json_or_line(format, &value, &format!("{outcome} (policy epoch {epoch})"));
    Ok(true)
}

fn show_step(format: OutputFormat, step: &str) -> Result<()> {
    if format == OutputFormat::Table {
        output::say(step);
    }
    Ok(())
}
