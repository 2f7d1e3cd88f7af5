//! `apply`: brings a cluster to what a policy file says.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Args;
use kuorum_base::files;
use kuorum_base::logging::Level;
use kuorum_client::connection::MemberConnection;
use kuorum_client::output::{self, OutputFormat};
use kuorum_policy_file::diff;
use kuorum_policy_file::plan::{self, Plan, Unnamed};
use kuorum_policy_file::policies::{self, Policies};
use kuorum_policy_file::rollout::{Rollout, RolloutFlags, RolloutOutcome, await_limits};

use super::local_host::init_logging;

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

impl ApplyArgs {
    /// Reads the file and its components. It needs no cluster.
    pub(super) fn read(&self) -> Result<Policies> {
        let is_stdin = self.file == Path::new("-");
        let text = files::text::read(if is_stdin { Path::new("/dev/stdin") } else { &self.file });
        let text = text.with_context(|| format!("policy file {}", self.file.display()))?;
        kuorum_client::block_on(Policies::read(&self.file, &text))
    }
}

pub(super) async fn apply(
    connection: &mut MemberConnection,
    format: OutputFormat,
    arguments: &ApplyArgs,
    policies: &Policies,
) -> Result<()> {
    let state = arguments.rollout.read_state(connection).await?;
    let unnamed = if arguments.prune { Unnamed::Remove } else { Unnamed::Keep };
    let mut plan = Plan::of(policies, &state, unnamed);
    plan.warnings.extend(plan.effects());
    plan::check(policies, &state, unnamed)?;
    plan::check_is_whole(policies, &state, unnamed)?;
    init_logging(Level::Error)?;
    let _token = connection.keep_token_alive();
    let local_warnings = policies::try_out(plan.new_revisions(), None)?;
    // Otherwise the members' trials have them.
    if arguments.dry_run {
        plan.warnings.extend(local_warnings);
    }
    if format == OutputFormat::Table {
        diff::lines(&plan).iter().for_each(|line| output::line(line));
    }
    if arguments.dry_run {
        arguments.rollout.trial.check_kinds(&plan)?;
        for wanted in plan.new_revisions().filter(|wanted| wanted.kinds.iter().any(|kind| kind.is_periodic())) {
            show_step(format, &format!("a dry run does not try {} on the cluster's input", wanted.content.name))?;
        }
    } else if plan.is_empty() {
        // The last run may have been interrupted just before this.
        await_limits(connection, arguments.rollout.wait, |name| policies.get(name).is_some()).await?;
    }
    let done = match arguments.dry_run || plan.is_empty() {
        true => RolloutOutcome { epoch: state.epoch, trials: Vec::new() },
        false => {
            let rollout = Rollout { flags: arguments.rollout, before_step: &|step| show_step(format, step) };
            rollout.run(connection, policies, &plan).await?
        }
    };
    output::warn(&done.warnings());
    plan.warnings.extend(done.warnings());
    let mut value = diff::json(&plan);
    let epoch = done.epoch;
    value["first_plans"] = done.plans_json().into();
    (value["dry_run"], value["policy_epoch"]) = (arguments.dry_run.into(), epoch.into());
    let outcome = match (plan.is_empty(), arguments.dry_run) {
        (true, _) => "nothing to change".to_owned(),
        (false, true) => format!("dry run: {}; nothing was changed", diff::count(&plan)),
        (false, false) => format!("applied {}", diff::count(&plan)),
    };
    output::json_or_line(format, &value, &format!("{outcome} (policy epoch {epoch})"));
    Ok(())
}

fn show_step(format: OutputFormat, step: &str) -> Result<()> {
    if format == OutputFormat::Table {
        output::say(step);
    }
    Ok(())
}
