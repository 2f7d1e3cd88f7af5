//! `make bench` measures Kuorum and a real etcd in turn, on the same machine and under the same light client.
//!
//! Prints each row once it is measured. Saves the table and the circumstances of the run below `target/bench`.
//! Numbers of one machine mean little, so a figure is quoted beside etcd's from the same run.
//!
//! - [`stages`] has the rows of the table, their data and their order. [`clusters`] has the rows for three members, and
//!   [`plugins`] those for plugins. [`upkeep`] has compaction, defragmentation, snapshot and restart of a large store.
//!   [`large_values`] has values of the size of Kubernetes' pods, and [`disk`] measures what they cost on disk.
//!   [`browse`] has the console's calls, and [`lag`] the lag of watchers and the traffic of Kubernetes.
//!   [`restore`] has the time from a snapshot to the first get, and [`tail`] the cost of backups within seconds.
//!   [`undo`] has the time in which deleted keys return from the history.
//!   [`large_store`] has a store of 20 GB beside one of 2 GB.
//!   [`copies`] has the time of a snapshot, a new member, a restore and a backup.
//!   [`sites`] has the lag and the cost of a standby, and the pause of a leadership transfer.
//!   [`sustained`] has three members that write all day, and [`consistent_reads`] the gets of Kubernetes 1.38.
//!   [`cold_reads`] has gets and paged lists on a store far beyond the caches.
//! - [`workloads`], [`watchers`] and [`traffic`] make the requests of the clients, and [`events`] reads their events.
//! - [`servers`] starts the servers, and [`load`] is the light client. [`rates`] counts each second's responses.
//! - [`profile`] draws the flame graph of a server, and [`report`] makes the table.
//! - [`figures`] writes the tables of the manual.

mod browse;
mod clusters;
mod cold_reads;
mod consistent_reads;
mod copies;
mod disk;
mod events;
mod figures;
mod lag;
mod large_store;
mod large_values;
mod load;
mod plugins;
mod profile;
mod rates;
mod report;
mod restore;
mod servers;
mod sites;
mod stages;
mod sustained;
mod tail;
mod traffic;
mod undo;
mod upkeep;
mod watchers;
mod workloads;

use std::num::{NonZeroU64, NonZeroUsize};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use kuorum_tests::certificates::{Authority, Secured};
use kuorum_tests::clock;
use kuorum_tests::subject::{Subject, target_dir};

use report::Report;
use stages::Plan;
use workloads::TXN_BYTES_MAX;

const USAGE: &str =
    "usage: bench [--quick] [--row PART_OF_A_NAME]... [--seed NUMBER] [--seconds NUMBER] [--large-keys NUMBER]
             [--large-store-gb NUMBER] [--missed-entries NUMBER] [--upkeep-keys NUMBER] [--upkeep-value-bytes NUMBER]
             [--upkeep-clients NUMBER] [--copies-mb NUMBER] [--copies-value-bytes NUMBER] [--pods NUMBER]
             [--sustained-seconds NUMBER] [--sustained-keys NUMBER] [--sustained-filled]
             [--turns NUMBER] [--tls] [--kuorum-alone] [--profile] [--figures]";

fn main() -> ExitCode {
    match bench() {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            eprintln!("bench: {problem}");
            ExitCode::FAILURE
        }
    }
}

fn bench() -> Result<(), String> {
    let certificates = tempfile::tempdir().map_err(|error| format!("no room for certificates: {error}"))?;
    let plan = plan(std::env::args().skip(1), certificates.path())?;
    let circumstances = circumstances(&plan);
    println!("{circumstances}\n{}", report::header().trim_end());
    if plan.writes_figures {
        figures::check_pages()?;
    }
    let mut report = Report::default();
    stages::run(&plan, &mut report)?;
    let path = save(&format!("{circumstances}\n{}", report.table()))?;
    println!("\nsaved as {}", path.display());
    if plan.writes_figures {
        let versions = [Subject::shipped(), Subject::etcd()].map(|subject| version(&subject));
        figures::write(&report, &figures::Run::of(&plan, versions))?;
    }
    match plan.only.iter().find(|selector| !report.has_row(selector)) {
        Some(selector) => Err(format!("--row '{selector}' selected no row that was measured")),
        None => Ok(()),
    }
}

fn default_plan() -> Plan {
    Plan {
        alternations: 3,
        warm_up: Duration::from_secs(1),
        measured: Duration::from_secs(5),
        read_keys: 100_000,
        large_keys: 1_000_000,
        large_store_bytes: 20_000_000_000,
        old_revisions: 1_000_000,
        missed_entries: 100_000,
        upkeep_keys: 200_000,
        upkeep_value_bytes: 1_024,
        upkeep_clients: 100,
        copies_bytes: 2_000_000_000,
        copies_value_bytes: 15_000,
        pods: 200_000,
        sustained: Duration::from_secs(60),
        sustained_keys: 200_000,
        sustained_turns: 5,
        fills_sustained: false,
        seed: 1,
        only: Vec::new(),
        kuorum_alone: false,
        profile: false,
        writes_figures: false,
        secured: None,
    }
}

/// Makes the plan from the arguments, and the certificates that it needs in their directory.
fn plan(arguments: impl Iterator<Item = String>, certificates: &Path) -> Result<Plan, String> {
    let mut plan = default_plan();
    let mut arguments = arguments;
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().ok_or(format!("{argument} needs a value; {USAGE}"));
        match argument.as_str() {
            "--quick" => {
                (plan.warm_up, plan.measured) = (Duration::from_millis(200), Duration::from_millis(600));
                (plan.read_keys, plan.large_keys, plan.old_revisions) = (20_000, 50_000, 50_000);
                (plan.missed_entries, plan.upkeep_keys, plan.pods) = (20_000, 20_000, 20_000);
                (plan.large_store_bytes, plan.copies_bytes) = (300_000_000, 200_000_000);
                (plan.sustained, plan.sustained_turns) = (Duration::from_secs(5), 1);
            }
            "--kuorum-alone" => plan.leave_out_etcd(),
            "--profile" => {
                plan.leave_out_etcd();
                plan.profile = true;
            }
            "--figures" => figures::configure(&mut plan),
            "--tls" => plan.secured = Some(Secured::by(&Authority::new(certificates, "bench"))),
            "--row" => plan.only.push(value()?),
            "--seed" => plan.seed = number(&value()?)?,
            "--large-keys" => plan.large_keys = number(&value()?)?,
            "--large-store-gb" => plan.large_store_bytes = large_store_bytes(&value()?)?,
            "--missed-entries" => plan.missed_entries = number(&value()?)?,
            "--upkeep-clients" => plan.upkeep_clients = number::<NonZeroUsize>(&value()?)?.get(),
            "--upkeep-keys" => plan.upkeep_keys = number(&value()?)?,
            "--upkeep-value-bytes" => plan.upkeep_value_bytes = number(&value()?)?,
            "--copies-mb" => plan.copies_bytes = number::<u64>(&value()?)?.saturating_mul(1_000_000),
            "--copies-value-bytes" => plan.copies_value_bytes = number(&value()?)?,
            "--pods" => plan.pods = number::<NonZeroU64>(&value()?)?.get(),
            "--sustained-seconds" => plan.sustained = Duration::from_secs(number::<NonZeroU64>(&value()?)?.get()),
            "--sustained-keys" => plan.sustained_keys = number::<NonZeroU64>(&value()?)?.get(),
            "--sustained-filled" => plan.fills_sustained = true,
            "--turns" => plan.set_turns(number::<NonZeroUsize>(&value()?)?.get()),
            "--seconds" => plan.measured = Duration::from_secs(number(&value()?)?),
            _ => return Err(format!("{argument} is unknown; {USAGE}")),
        }
    }
    if plan.writes_figures && (plan.kuorum_alone || plan.secured.is_some()) {
        return Err("--figures compares with etcd without TLS: leave out --kuorum-alone, --profile and --tls".into());
    }
    if !(1..=TXN_BYTES_MAX).contains(&plan.upkeep_value_bytes) {
        return Err(format!("--upkeep-value-bytes must be from 1 to {TXN_BYTES_MAX}"));
    }
    if !(1..=copies::VALUE_BYTES_MAX).contains(&plan.copies_value_bytes) {
        return Err(format!("--copies-value-bytes must be from 1 to {}", copies::VALUE_BYTES_MAX));
    }
    Ok(plan)
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
fn large_store_bytes(gigabytes: &str) -> Result<u64, String> {
    let bytes = (number::<f64>(gigabytes)? * 1e9).round() as u64;
    if bytes < large_store::BYTES_MIN {
        return Err(format!("--large-store-gb must be at least {} MB", large_store::BYTES_MIN / 1_000_000));
    }
    Ok(bytes)
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("{text} is not a number; {USAGE}"))
}

/// The name of a server, and its version.
fn version(subject: &Subject) -> String {
    let output = Command::new(&subject.binary).arg("--version").output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    let name = if subject.is_etcd { "etcd" } else { "Kuorum" };
    let line = text.lines().find_map(|line| line.strip_prefix(&format!("{name} Version: ")));
    format!("{name} {}", line.unwrap_or("of an unknown version"))
}

/// The date, the versions, the number of cores, the seed and the flags.
fn circumstances(plan: &Plan) -> String {
    let cores = kuorum_tests::process::cores();
    let environment =
        std::env::vars_os().map(|(name, value)| (name.display().to_string(), value.display().to_string()));
    let etcd = if plan.kuorum_alone { "etcd left out".into() } else { version(&Subject::etcd()) };
    format!(
        "{}, {cores} cores, client on the same cores{}; {} beside {etcd}; seed {}, {} turns of {:?} each; medians, and \
         Kuorum to etcd as a ratio\n\nBoth stores have default flags, except: {}\n",
        clock::date(),
        if plan.secured.is_some() { ", TLS with client certificates" } else { "" },
        version(&Subject::shipped()),
        plan.seed,
        plan.alternations,
        plan.measured,
        servers::settings(environment).join(" "),
    )
}

fn save(text: &str) -> Result<PathBuf, String> {
    let directory = target_dir().join("bench");
    std::fs::create_dir_all(&directory).map_err(|error| format!("{}: {error}", directory.display()))?;
    let path = directory.join(format!("{}.md", clock::date().replace(':', "")));
    std::fs::write(&path, text).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(path)
}
