//! Benchmark rows for the tail of the backups: puts at full load on three members, beside an S3 server on the same cores.
//! CPU and memory count for the members alone. etcd has no such feature.

use kuorum_tests::cluster::Cluster;
use kuorum_tests::plugin_command::{Printed, ask, kuorum, metric_sum};
use kuorum_tests::s3::S3;
use kuorum_tests::subject::Subject;

use super::load::{self, Length, Target};
use super::report::{Measure, Report};
use super::servers::FLAGS;
use super::stages::{FILLING_CLIENTS, Plan, SETTLE};
use super::workloads::{Fill, Keys, Puts, Source};

const KEYS: Keys = Keys { prefix: "/bench/t/", count: 10_000 };
const CLIENTS: usize = 99;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Backups {
    Off,
    WithoutTail,
    WithTail,
}

/// Runs the wanted rows in turn, each on a new cluster.
///
/// # Errors
/// A sentence naming the row and what went wrong in it.
pub(crate) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let rows = [
        ("backup tail: put without backups", Backups::Off),
        ("backup tail: put with backups to S3", Backups::WithoutTail),
        ("backup tail: put with a tail of 2s to S3", Backups::WithTail),
    ];
    let rows = Vec::from_iter(rows.into_iter().filter(|(row, _)| plan.wants(row)));
    for (row, backups) in (0..plan.alternations).flat_map(|_| &rows) {
        measure(plan, row, *backups, report).map_err(|problem| format!("{row}: {problem}"))?;
    }
    rows.iter().for_each(|(row, _)| report.print_row(row));
    Ok(())
}

fn measure(plan: &Plan, row: &str, backups: Backups, report: &mut Report) -> Result<(), String> {
    let s3 = S3::started();
    let subject = Subject::shipped();
    s3.curl("/backups", &["-X", "PUT"]);
    let credentials = format!("--plugin-credentials={}", s3.credentials().display());
    let tail = if backups == Backups::WithTail { "--backup-tail-interval=2s" } else { "--backup-tail-interval=0s" };
    let mut cluster = Cluster::with_only(&subject, 3, &[&FLAGS[..], &[&credentials, tail]].concat(), None);
    kuorum_tests::block_on(cluster.start());
    let target = Target::of(&cluster.members);
    load::run(&target, FILLING_CLIENTS, &mut Fill::new(Source::new(KEYS, plan.seed)), Length::Whole)?;
    if backups != Backups::Off {
        back_up_to(&s3, &cluster)?;
    }
    std::thread::sleep(SETTLE);
    let mut puts = Puts { source: Source::new(KEYS, plan.seed), left: u64::MAX };
    report.add(row, subject.name, Measure::of(&load::run(&target, CLIENTS, &mut puts, plan.length())?));
    if backups == Backups::WithTail {
        let ages = cluster.members.iter().map(|member| metric_sum(member, "kuorum_backup_unsaved_age_seconds"));
        report.say(format!("{row}: at the end, the tail was {:.1} s behind.", ages.fold(f64::MAX, f64::min)));
    }
    Ok(())
}

fn back_up_to(s3: &S3, cluster: &Cluster) -> Result<(), String> {
    let member = &cluster.members[0];
    let grant = format!("store={}", s3.url());
    let done = |printed: Printed| if printed.code == 0 { Ok(()) } else { Err(printed.err) };
    let settings = ["--config-json", r#"{"bucket": "backups"}"#, "--http", &grant, "--credentials", "store=s3"];
    done(ask(member, &[&["load", "builtin:backup-s3"], &settings[..]].concat()))?;
    done(ask(member, &["activate", "backup-s3"]))?;
    done(kuorum(&["backup", "now", "--endpoints", &member.endpoint()]))
}
