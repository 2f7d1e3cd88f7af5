//! The cost of plugins. The rows compare puts without a plugin, with one that does not match, and with one that does.
//! They also show the time of a call, of an activation and of compiling the shipped plugins. Only Kuorum is measured,
//! because no other store has plugins.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use kuorum_tests::clock::now;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::ask;
use kuorum_tests::plugin_file::{PluginFile, golden_path};
use kuorum_tests::process::{Process, peak_bytes};
use kuorum_tests::subject::Subject;
use serde_json::json;

use super::load::{self, Length, Target};
use super::report::{Measure, Report, median};
use super::servers;
use super::stages::{Plan, SETTLE, thousands};
use super::workloads::{Keys, Puts, Source};

const KEYS: Keys = Keys { prefix: "/bench/p/", count: 10_000 };
/// The plugin of these rows. It checks the value length of puts under a prefix.
const PLUGIN: &str = "bench";
/// A turn is this many times as long as a burst. The CPU time per put of a burst varies by more than a plugin costs.
const BURSTS_PER_TURN: u32 = 3;
const LOOK_AT_CHILD: Duration = Duration::from_micros(500);

/// The plugin that checks the puts of a row.
#[derive(Clone, Copy)]
enum Asked {
    Nobody,
    /// A plugin is active, but no put matches its rules.
    Others,
    Plugin,
    /// The same check as a script, and in Go.
    Script,
    Go,
}

impl Asked {
    const ALL: [Asked; 5] = [Asked::Nobody, Asked::Others, Asked::Plugin, Asked::Script, Asked::Go];

    fn row(self, clients: usize) -> String {
        let with = match self {
            Asked::Nobody => "no plugin",
            Asked::Others => "a plugin that does not match",
            Asked::Plugin => "a plugin that reads the value's size",
            Asked::Script => "that plugin as a script",
            Asked::Go => "that plugin in Go",
        };
        format!("put, {} clients, {with}", thousands(u64::try_from(clients).unwrap_or(0)))
    }

    /// The prefix of the keys that the plugin checks.
    fn prefix(self) -> Option<&'static str> {
        match self {
            Asked::Nobody => None,
            Asked::Others => Some("/elsewhere/"),
            Asked::Plugin | Asked::Script | Asked::Go => Some(KEYS.prefix),
        }
    }
}

/// Measures all wanted rows of plugins.
///
/// # Errors
/// Returns a sentence that names the row and the problem.
pub(crate) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    for clients in [100, 1_000] {
        measure_puts(plan, clients, report)?;
    }
    measure_activation(plan, report)?;
    measure_compiling(plan, report)
}

fn measure_puts(plan: &Plan, clients: usize, report: &mut Report) -> Result<(), String> {
    if !Asked::ALL.iter().any(|asked| plan.wants(&asked.row(clients))) {
        return Ok(());
    }
    let member = servers::member(&Subject::shipped(), None);
    let [mut ratios, mut call_us]: [[Vec<f64>; 5]; 2] = Default::default();
    let length = Length::Time { warm_up: plan.warm_up, measured: plan.measured * BURSTS_PER_TURN };
    for turn in 0..plan.alternations {
        let mut rates = [0.0; 5];
        // The variants take turns to come first, because a store grows and a machine warms up.
        for place in 0..Asked::ALL.len() {
            let asked = Asked::ALL[(place + turn) % Asked::ALL.len()];
            put_in_force(&member, asked)?;
            std::thread::sleep(SETTLE);
            let seed = plan.seed + u64::try_from(turn).unwrap_or(0);
            let mut workload = Puts { source: Source::new(KEYS, seed), left: u64::MAX };
            let before = calls(&member);
            let run = load::run(&Target::of([&member]), clients, &mut workload, length)?;
            let after = calls(&member);
            call_us[asked as usize].push((after[0] - before[0]) * 1e6 / (after[1] - before[1]).max(1.0));
            let measure = Measure::of(&run);
            report.add(&asked.row(clients), "kuorum", measure);
            rates[asked as usize] = measure.per_second.unwrap_or(0.0);
        }
        for asked in Asked::ALL {
            ratios[asked as usize].push(rates[asked as usize] / rates[Asked::Nobody as usize]);
        }
    }
    for asked in Asked::ALL {
        report.print_row(&asked.row(clients));
    }
    for &asked in &Asked::ALL[1..] {
        let [ratio, us] = [&ratios, &call_us].map(|all| median(all[asked as usize].clone()).unwrap_or(0.0));
        report.say(format!(
            "{}: {ratio:.3} of the puts a second with no plugin, median of pairs; {us:.1} µs a call",
            asked.row(clients)
        ));
    }
    Ok(())
}

/// Activates the plugin for the keys that it should check, or turns it off.
fn put_in_force(member: &Member, asked: Asked) -> Result<(), String> {
    let Some(prefix) = asked.prefix() else {
        // There is no plugin the first time.
        let is_there = ask(member, &["inspect", PLUGIN]).code == 0;
        return if is_there { succeed(member, &["off", PLUGIN]) } else { Ok(()) };
    };
    let manifest = json!({
        "name": PLUGIN, "version": "0.1.0",
        "admission": {"match": [{"ops": ["put"], "prefix": prefix}]},
    });
    let path = member.home().join("bench.wasm");
    let file = PluginFile::golden("tiny-admission").with_manifest(&manifest);
    std::fs::write(&path, file.bytes()).map_err(|error| format!("{}: {error}", path.display()))?;
    let path = match asked {
        Asked::Script => template(member, "js", "bench.js")?,
        Asked::Go => template(member, "go", "bench.wasm")?,
        Asked::Nobody | Asked::Others | Asked::Plugin => path,
    };
    succeed(
        member,
        &["load", &path.to_string_lossy(), "--config-json", "{\"value_bytes_max\":100000}", "--timeout=5m"],
    )?;
    succeed(member, &["activate", PLUGIN])
}

/// The file of the admission template in a language. The first call makes it.
fn template(member: &Member, language: &str, file: &str) -> Result<std::path::PathBuf, String> {
    let project = member.home().join(language);
    let file = project.join(file);
    for words in [&["new", PLUGIN, "--lang", language][..], &["build"]].into_iter().filter(|_| !file.exists()) {
        let output =
            Command::new(&member.subject.binary).arg("plugin").args(words).arg("--path").arg(&project).output();
        if !output.as_ref().is_ok_and(|output| output.status.success()) {
            return Err(format!("plugin {words:?}: {output:?}"));
        }
    }
    Ok(file)
}

fn succeed(member: &Member, words: &[&str]) -> Result<(), String> {
    let printed = ask(member, words);
    if printed.code == 0 { Ok(()) } else { Err(printed.err) }
}

/// The seconds and the number of all calls, as the member counts them.
fn calls(member: &Member) -> [f64; 2] {
    let page = kuorum_tests::plugin_command::metrics(member);
    let of = |name: &str| {
        let line = page.lines().find(|line| line.starts_with(name) && line.contains("kind=\"admission\""));
        line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
    };
    ["sum", "count"].map(|part| of(&format!("plugin_call_duration_seconds_{part}")).unwrap_or(0.0))
}

/// Measures the time from the file on an operator's disk until three members enforce the plugin. Each compiles it
/// anew.
fn measure_activation(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let row = "3 members: plugin of 106 KB from upload to enforced";
    if !plan.wants(row) {
        return Ok(());
    }
    for _ in 0..plan.alternations {
        let cluster = servers::cluster(&Subject::shipped(), 3, None);
        let path = golden_path("probe");
        let begun = now();
        succeed(&cluster.members[0], &["load", &path.to_string_lossy()])?;
        succeed(&cluster.members[0], &["activate", "probe"])?;
        report.add(row, "kuorum", Measure::of_wait(now().saturating_duration_since(begun), 0));
    }
    report.print_row(row);
    Ok(())
}

/// Measures the time and the peak memory of the process that compiles.
fn measure_compiling(plan: &Plan, report: &mut Report) -> Result<(), String> {
    for name in ["admission-guard", "compaction-load-aware"] {
        let row = format!("compile plugin {name}");
        if !plan.wants(&row) {
            continue;
        }
        for _ in 0..plan.alternations {
            let (took, peak) = compile(&PluginFile::golden(name))?;
            report.add(&row, "kuorum", Measure::of_wait(took, peak));
        }
        report.print_row(&row);
    }
    Ok(())
}

fn compile(file: &PluginFile) -> Result<(Duration, u64), String> {
    let binary: PathBuf = Subject::shipped().binary;
    let begun = now();
    let mut command = Command::new(binary);
    command.arg("plugin-compile").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::inherit());
    let mut child = command.spawn().map_err(|error| error.to_string())?;
    let process = Process(child.id());
    let mut input = child.stdin.take().ok_or("the compiler has no input")?;
    input.write_all(file.bytes()).map_err(|error| error.to_string())?;
    drop(input);
    let mut peak = 0;
    loop {
        peak = peak.max(peak_bytes(process));
        match child.try_wait().map_err(|error| error.to_string())? {
            Some(status) if status.success() => return Ok((now().saturating_duration_since(begun), peak)),
            Some(status) => return Err(format!("the compiler ended with {status}")),
            None => std::thread::sleep(LOOK_AT_CHILD),
        }
    }
}
