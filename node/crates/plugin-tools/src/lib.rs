//! `kuorum plugin`: the commands for authors and operators of plugins.
//!
//! The authors' commands (`new`, `build`, `push`, `test`, `fetch`, `bench`, `simulate`, `replay`) run locally. The
//! others call a cluster.

mod apply;
pub mod arguments;
mod bench;
mod build;
mod builtins;
mod cases;
mod configure;
mod export;
mod grants;
mod language;
mod load;
mod local_host;
pub mod local_target;
mod mode;
mod new;
pub mod quota_decision;
mod record;
mod recording;
mod replay;
mod sdk;
mod show;
mod simulate;
mod std_facade;
mod tail;
mod target_test;
mod test_run;
mod toolchain;
mod view;

use std::process::ExitCode;

use anyhow::anyhow;
use kuorum_base::command::Command;
use kuorum_client::block_on;
use kuorum_client::connection::NotFound;
use kuorum_policy_file::builtin;
use kuorum_state::policy::plugins::PluginChangeError;

use self::arguments::{PluginArgs, PluginCommand};

/// Runs a `plugin` command. The caller must print an error. With an exit code, the command has printed everything.
pub fn execute(args: PluginArgs) -> anyhow::Result<ExitCode> {
    dispatch(args).map_err(explain_not_found)
}

fn dispatch(PluginArgs { output, command }: PluginArgs) -> anyhow::Result<ExitCode> {
    let done = match command {
        PluginCommand::New(new) => new::create(output, &new),
        PluginCommand::Build(build) => build::build(output, &build),
        PluginCommand::Sdk(sdk) => sdk::update(output, &sdk),
        PluginCommand::Builtins(builtins) => builtins::show(output, builtins.name.as_deref()),
        PluginCommand::Push(push) => block_on(load::push(output, &push)),
        PluginCommand::Test { test, target } => return test_run::test(output, &test, &target),
        PluginCommand::Fetch { from, to } => test_run::fetch(output, &from, &to),
        PluginCommand::Bench(bench) => bench::bench(output, &bench),
        PluginCommand::Simulate(simulate) => return simulate::simulate(output, &simulate),
        PluginCommand::Replay(replay) => return replay::replay(output, &replay),
        PluginCommand::Load(mut on) => {
            on.cluster.note_input_file(on.args.config.config.as_deref());
            let granted = on.args.grants.granted()?;
            return on.cluster.run(async |member| load::load(member, output, &on.args, granted).await);
        }
        PluginCommand::Apply(mut on) => {
            on.cluster.note_input_file(Some(on.args.path()));
            let policies = on.args.read()?;
            on.cluster.run(async |member| apply::apply(member, output, &on.args, &policies).await)
        }
        PluginCommand::Configure(mut on) => {
            on.cluster.note_input_file(on.args.config.as_deref());
            on.cluster.run(async |member| configure::configure(member, output, &on.args).await)
        }
        PluginCommand::List(cluster) => cluster.run(async |member| show::list(member, output).await),
        PluginCommand::Inspect(on) if on.args.name.starts_with(builtin::SCHEME) => {
            builtins::show(output, Some(&on.args.name))
        }
        PluginCommand::Inspect(on) => on.cluster.run(async |member| show::inspect(member, output, &on.args.name).await),
        PluginCommand::Export(on) => export::export(&on.cluster, output, &on.args),
        PluginCommand::Shadow(on) => on.cluster.run(async |member| mode::shadow(member, output, &on.args).await),
        PluginCommand::Activate(on) => on.cluster.run(async |member| mode::activate(member, output, &on.args).await),
        PluginCommand::Off(on) => on.cluster.run(async |member| mode::switch_off(member, output, &on.args).await),
        PluginCommand::Rollback(on) => on.cluster.run(async |member| mode::roll_back(member, output, &on.args).await),
        PluginCommand::Remove(on) => on.cluster.run(async |member| mode::remove(member, output, &on.args).await),
        PluginCommand::Tail(on) => on.cluster.run(async |member| tail::tail(member, output, &on.args).await),
        PluginCommand::Record(on) => block_on(record::record(&on.cluster.resolve()?, output, &on.args)),
    };
    done.map(|()| ExitCode::SUCCESS)
}

/// Adds the next step to the error for an unknown plugin or revision, whether a member or the command has found it.
fn explain_not_found(error: anyhow::Error) -> anyhow::Error {
    let is_foreseen = matches!(
        error.downcast_ref::<PluginChangeError>(),
        Some(PluginChangeError::NoPlugin(_) | PluginChangeError::NoRevision { .. })
    );
    if !is_foreseen && !error.is::<NotFound>() {
        return error;
    }
    anyhow!("{error:#}; `{}` shows what is loaded", Command::PluginList)
}
