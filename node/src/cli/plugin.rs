//! `kuorum plugin`: the commands for authors and operators of plugins.
//!
//! Authors' commands (`new`, `build`, `test`, `bench`, `replay`, `push`) need no cluster. The others speak to one.

mod arguments;
mod bench;
mod build;
mod connection;
pub(super) mod keeper;
mod keeping;
mod load;
mod local_host;
mod mode;
mod new;
pub(super) mod output;
mod outside;
mod questions;
pub mod quota;
mod record;
mod recording;
mod registry;
mod replay;
mod show;
mod tail;
mod toolchain;
pub(super) mod trial;
mod wildcard;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::process::ExitCode;

use anyhow::Context as _;

use self::arguments::{Action, Authoring, Members, Operation, Output, Parsed, Request};
use super::{access, block_on};

/// Carries out `kuorum plugin` with these arguments.
pub fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let request = match arguments::parse(arguments) {
        Ok(Parsed::Request(request)) => request,
        Ok(Parsed::Help) => {
            return help(&[arguments::USAGE, arguments::USAGE_OF_MEMBERS, access::USAGE, arguments::USAGE_OF_ALL]);
        }
        Err(mistake) => {
            output::say(&format!("kuorum plugin: {mistake}; see kuorum plugin --help"));
            return ExitCode::from(2);
        }
    };
    let failed = match request.action {
        // Here a failure means that verdicts differ.
        Action::Author(Authoring::Replay(_)) => ExitCode::from(2),
        Action::Author(_) | Action::Operator(..) | Action::Recorder(..) => ExitCode::FAILURE,
    };
    conclude(&format!("plugin {}", request.word), carry_out(&request), failed)
}

fn help(usage: &[&str]) -> ExitCode {
    // A reader that has closed the pipe has seen enough.
    io::stdout().write_all(usage.concat().as_bytes()).ok();
    ExitCode::SUCCESS
}

/// Says what went wrong with a command, and makes its exit code, which is `failed` after an error.
fn conclude(command: &str, outcome: anyhow::Result<bool>, failed: ExitCode) -> ExitCode {
    let outcome = outcome.and_then(|is_so| {
        output::check_written().context("standard output can't be written")?;
        Ok(is_so)
    });
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            output::say(&format!("kuorum {command}: {error:#}"));
            failed
        }
    }
}

/// Carries out a request. Returns false if its exit code has to be 1, and the reason was printed already.
fn carry_out(request: &Request) -> anyhow::Result<bool> {
    match &request.action {
        Action::Author(Authoring::New(new)) => new::create(request.output, new),
        Action::Author(Authoring::Build(build)) => build::build(request.output, build),
        Action::Author(Authoring::Test(test)) => trial::test(request.output, test),
        Action::Author(Authoring::Bench(bench)) => bench::bench(request.output, bench),
        Action::Author(Authoring::Replay(replay)) => replay::replay(request.output, replay),
        Action::Author(Authoring::Push(push)) => block_on(load::push(request.output, push)),
        Action::Author(Authoring::Fetch(from, to)) => trial::fetch(request.output, from, to),
        Action::Operator(members, operation) => operate(request.output, members, operation),
        Action::Recorder(members, record) => block_on(record::record(members, request.output, record)),
    }
}

fn operate(output: Output, members: &Members, operation: &Operation) -> anyhow::Result<bool> {
    connection::with(members, async |connection| match operation {
        Operation::Load(load) => load::load(connection, output, load).await,
        Operation::List => show::list(connection, output).await,
        Operation::Inspect { name } => show::inspect(connection, output, name).await,
        Operation::SetMode(change) => mode::set(connection, output, change).await,
        Operation::Rollback(change) => mode::roll_back(connection, output, change).await,
        Operation::Remove { name } => mode::remove(connection, output, name).await,
        Operation::Tail { name } => tail::tail(connection, output, name).await,
    })
}
