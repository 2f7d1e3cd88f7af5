//! `apply`: brings a cluster to what a policy file says.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Args;
use kuorum_base::files;
use kuorum_base::logging::Level;
use kuorum_client::connection::MemberConnection;
use kuorum_client::output::{self, OutputFormat};
use kuorum_policy_file::diff;
use kuorum_policy_file::effects::Scope;
use kuorum_policy_file::plan::{self, Plan, Unnamed};
use kuorum_policy_file::policies::{self, Policies};
use kuorum_policy_file::preview::{DryRunFlag, LossFlag, Preview};
use kuorum_policy_file::rollout::{Rollout, RolloutFlags, RolloutOutcome, await_limits, release_history};

use super::local_host::init_logging;

#[derive(Args, Debug)]
pub(super) struct ApplyArgs {
    /// The policy file, in TOML. Paths in it are relative to it. With -, standard input is read.
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    run: DryRunFlag,
    /// Switch off and remove the plugins that the file does not name.
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    rollout: RolloutFlags,
    #[command(flatten)]
    loss: LossFlag,
}

impl ApplyArgs {
    /// The path from which the policy file is read.
    pub(super) fn path(&self) -> &Path {
        if self.file == Path::new("-") { Path::new("/dev/stdin") } else { &self.file }
    }

    /// Reads the file and its components. It needs no cluster.
    pub(super) fn read(&self) -> Result<Policies> {
        let text = files::text::read(self.path());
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
    if arguments.loss.accept_loss {
        plan.scope = Scope::AcceptedPlan;
    }
    // They are printed with the preview, or before the error if it does not come to that.
    for warning in &plan.warnings {
        output::warn_later(warning.clone());
    }
    plan::check(policies, &state, unnamed)?;
    plan::check_is_whole(policies, &state, unnamed)?;
    init_logging(Level::Error)?;
    let _token = connection.keep_token_alive();
    policies::check_locally(plan.new_revisions(), None)?;
    if format == OutputFormat::Table {
        diff::lines(&plan).iter().for_each(|line| output::line(line));
    }
    let (flags, is_dry_run) = (arguments.rollout, arguments.run.dry_run);
    let on_preview = &|preview: &Preview| preview.show(format);
    let RolloutOutcome { epoch, mut preview } = if is_dry_run || plan.is_empty() {
        let preview = flags.dry_run(connection, &plan).await?;
        on_preview(&preview);
        if !is_dry_run {
            // The last run may have been interrupted just before this.
            await_limits(connection, flags.wait, |name| policies.get(name).is_some()).await?;
        }
        RolloutOutcome { epoch: state.epoch, preview }
    } else {
        let rollout = Rollout { flags, before_step: &|step| show_step(format, step), on_preview };
        rollout.run(connection, policies, &plan).await?
    };
    if let Some(released) = plan.change().released().filter(|_| !is_dry_run) {
        release_history(connection, &state, &released).await?;
    }
    preview.warnings.splice(..0, plan.warnings.clone());
    let mut value = preview.add_to(diff::json(&plan), is_dry_run);
    value["policy_epoch"] = epoch.into();
    let outcome = match (plan.is_empty(), is_dry_run) {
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
