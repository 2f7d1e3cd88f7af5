//! Runs the Rust tests of all crates from one queue, each in its own process, and reports what they cost.
//!
//! It reads the JSON output of `cargo test --no-run`. A test passes only if libtest says that it ran. Nothing is retried.

#![allow(clippy::print_stdout, reason = "the report is this program's output")]

mod catalog;
mod execution;
mod report;
mod selection;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Parser;

use self::execution::Runner;
use self::selection::{Groups, Scope};

#[derive(Parser)]
struct Arguments {
    /// The file with the output of `cargo test --no-run --message-format=json`.
    build: PathBuf,
    scope: Scope,
    /// Run only the tests of the scope that have one of these texts in their name.
    filters: Vec<String>,
    /// The number of tests at a time.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    jobs: u16,
    /// The time after which a test counts as hanging.
    #[arg(long)]
    timeout_minutes: u64,
    /// The file that gets the CPU and wall-clock time of each test.
    #[arg(long)]
    costs: PathBuf,
}

fn main() -> ExitCode {
    run(&Arguments::parse()).unwrap_or_else(|error| {
        eprintln!("no verdict on the tests: {error:#}");
        ExitCode::FAILURE
    })
}

fn run(arguments: &Arguments) -> Result<ExitCode> {
    let build = std::fs::read_to_string(&arguments.build).with_context(|| arguments.build.display().to_string())?;
    let known = catalog::tests_of_build(&build)?;
    let groups = Groups::read()?;
    let queues = groups.select(&known, arguments.scope, &arguments.filters)?;

    let seed = std::env::var("KUORUM_SEED").ok().filter(|seed| !seed.is_empty());
    let seeds = seed.as_ref().map_or("fixed seeds".to_owned(), |seed| format!("KUORUM_SEED={seed}"));
    println!("running {} tests with {seeds}", queues.len());
    let runner = Runner::new(seed.clone(), Duration::from_secs(60 * arguments.timeout_minutes));
    runner.kill_tests_on_signal()?;
    let mut outcomes = runner.run_all(&queues.together, arguments.jobs.into())?;
    outcomes.extend(runner.run_all(&queues.alone, 1)?);
    assert_eq!(outcomes.len(), queues.len(), "every test has run");

    std::fs::write(&arguments.costs, report::cost_table(&outcomes))
        .with_context(|| arguments.costs.display().to_string())?;
    let is_quick_run = arguments.scope == Scope::Quick;
    let ignored: Vec<_> = known.iter().filter(|test| is_quick_run && test.ignored_because.is_some()).collect();
    print!("{}", report::summary(&outcomes, &ignored, seed.as_deref()));
    Ok(if outcomes.iter().all(|outcome| outcome.has_passed) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
