//! `sim --seed N` replays one simulated run and prints its trace. `sim --seeds A..B` runs many, up to the first
//! violation. `sim --self-check NAME` runs a check of the simulation itself, and `sim --self-checks` lists those.

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};

use kuorum::sim::{self, Outcome, SelfCheck};
use kuorum::trace::{self, Level, LogConfig, LogFormat};

const USAGE: &str = "sim --seed N | sim --seeds A..B | sim --self-checks | sim --self-check NAME";
/// The seeds between two progress lines.
const SEEDS_PER_LINE: u64 = 1_000;

/// The current seed, for the panic hook.
static SEED: AtomicU64 = AtomicU64::new(0);

enum Task {
    Replay(u64),
    Search(u64, u64),
    ListSelfChecks,
    SelfCheck(SelfCheck),
}

fn main() -> ExitCode {
    std::panic::set_hook(Box::new(|panic| {
        let seed = SEED.load(Ordering::Relaxed);
        report(&mut io::stderr(), seed, &panic.to_string()).ok();
    }));
    // The members' log lines are not part of the trace, and contain wall-clock times.
    let silence = LogConfig { level: Level::Fatal, format: LogFormat::Console, outputs: Vec::new() };
    if let Err(error) = trace::init(&silence) {
        writeln!(io::stderr(), "{error}").ok();
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let done = match task(&arguments) {
        Some(Task::Replay(seed)) => replay(seed),
        Some(Task::Search(first, end)) => search(first, end),
        Some(Task::ListSelfChecks) => {
            let names = Vec::from_iter(SelfCheck::all().iter().map(SelfCheck::name));
            writeln!(io::stdout(), "{}", names.join("\n")).map(|()| ExitCode::SUCCESS)
        }
        Some(Task::SelfCheck(check)) => self_check(&check),
        None => writeln!(io::stderr(), "{USAGE}").map(|()| ExitCode::from(2)),
    };
    // An error means that the output was closed.
    done.unwrap_or(ExitCode::FAILURE)
}

fn task(arguments: &[String]) -> Option<Task> {
    match arguments {
        [flag, seed] if flag == "--seed" => seed.parse().ok().map(Task::Replay),
        [flag, seeds] if flag == "--seeds" => {
            let (first, end) = seeds.split_once("..")?;
            Some(Task::Search(first.parse().ok()?, end.parse().ok()?))
        }
        [flag] if flag == "--self-checks" => Some(Task::ListSelfChecks),
        [flag, name] if flag == "--self-check" => {
            SelfCheck::all().into_iter().find(|check| check.name() == *name).map(Task::SelfCheck)
        }
        _ => None,
    }
}

fn replay(seed: u64) -> io::Result<ExitCode> {
    SEED.store(seed, Ordering::Relaxed);
    let Outcome { violation, trace } = sim::run(seed, true);
    io::stdout().write_all(trace.as_bytes())?;
    match violation {
        Some(violation) => {
            writeln!(io::stdout(), "seed {seed}: {violation}")?;
            Ok(ExitCode::FAILURE)
        }
        None => {
            writeln!(io::stdout(), "seed {seed}: every rule was kept")?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn search(first: u64, end: u64) -> io::Result<ExitCode> {
    for seed in first..end {
        SEED.store(seed, Ordering::Relaxed);
        if let Some(violation) = sim::run(seed, false).violation {
            report(&mut io::stdout(), seed, &violation)?;
            return Ok(ExitCode::FAILURE);
        }
        if (seed + 1 - first).is_multiple_of(SEEDS_PER_LINE) {
            writeln!(io::stdout(), "seeds {first}..{} kept every rule", seed + 1)?;
        }
    }
    writeln!(io::stdout(), "seeds {first}..{end} kept every rule")?;
    Ok(ExitCode::SUCCESS)
}

fn self_check(check: &SelfCheck) -> ! {
    let running = check.clone();
    // An assertion in the server may be what finds the bug.
    std::panic::set_hook(Box::new(move |panic| {
        let text = panic.to_string();
        conclude(&running, if running.expects(&text) { Ok(text) } else { Err(text) })
    }));
    conclude(check, check.run())
}

fn conclude(check: &SelfCheck, outcome: Result<String, String>) -> ! {
    let line = match &outcome {
        Ok(found) => format!("ok {}: {found:.120}", check.name()),
        Err(missed) => format!("FAILED {}: {missed}", check.name()),
    };
    // The exit status says the same.
    writeln!(io::stdout(), "{line}").ok();
    std::process::exit(outcome.is_err().into())
}

fn report(out: &mut dyn Write, seed: u64, violation: &str) -> io::Result<()> {
    writeln!(out, "seed {seed}: {violation}")?;
    let program = std::env::args().next().unwrap_or_else(|| "sim".to_owned());
    writeln!(out, "replay it with: {program} --seed {seed}")
}
