//! The benchmark row of increments that must keep up with heavy writes, on an S3 server that is far away.

use std::time::Duration;

use kuorum_tests::clock::now;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::metric_sum;
use kuorum_tests::process::peak_bytes;
use kuorum_tests::s3::{self, S3};
use kuorum_tests::subject::Subject;

use super::{Puts, back_up_fully, under_puts};
use crate::large_store::contents::revision;
use crate::large_store::steps::wait_for_backup;
use crate::report::{Measure, Report};
use crate::servers::FLAGS;
use crate::stages::{Plan, in_row, process};

const ROW: &str = "copies: increments of 15 MB/s to S3 with 80 ms of delay";
const WRITES: Puts = Puts { per_second: 1_000, value_bytes: 15_000 };
const DELAY: Duration = Duration::from_millis(80);
/// The length of the row in turns: five minutes. A full backup begins after the first third.
const TURNS: u32 = 60;

pub(super) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    if !plan.wants(ROW) {
        return Ok(());
    }
    let server = S3::started();
    server.curl("/backups", &["-X", "PUT"]);
    let url = server.relay(|_| {
        std::thread::sleep(DELAY);
        true
    });
    let mut member = Member::new(&Subject::shipped(), &FLAGS);
    member.flags.extend([format!("--backup-to=s3://backups?endpoint={url}"), "--backup-tail-interval=0s".to_owned()]);
    let variables = s3::VARIABLES.iter().map(|(name, value)| format!("{name}={value}").into());
    member.wrapper = std::iter::once("env".into()).chain(variables).collect();
    kuorum_tests::block_on(member.start_ready());
    let outcome = wait_for_backup(&member, "whole").and_then(|()| measure(plan, &member, report));
    outcome.map_err(in_row(ROW, &member))
}

/// The table has the longest time by which the newest backup was behind the writes.
fn measure(plan: &Plan, member: &Member, report: &mut Report) -> Result<(), String> {
    let (length, begun, mut behind) = (plan.measured * TURNS, now(), 0.0_f64);
    let (binary, port) = (&member.subject.binary, member.client_port);
    let full = under_puts(member, WRITES, || {
        std::thread::scope(|scope| {
            let full = scope.spawn(|| {
                std::thread::sleep(length / 3);
                back_up_fully(binary, port)
            });
            while now() - begun < length {
                std::thread::sleep(Duration::from_secs(1));
                behind = behind.max(metric_sum(member, "kuorum_backup_unsaved_age_seconds"));
            }
            full.join().expect("the command does not panic")
        })
    })?;
    let megabytes = revision(member)?.unsigned_abs() * WRITES.value_bytes as u64 / 1_000_000;
    let troubles = ["kuorum_backup_gaps_total", "kuorum_backup_failures_total"].map(|name| metric_sum(member, name));
    if troubles != [0.0; 2] {
        return Err(format!("the gaps and failures are {troubles:?}"));
    }
    let log = member.log();
    let [fulls, increments] = ["full", "increment"].map(|kind| log.matches(&format!(r#""kind":"{kind}"#)).count());
    report.add(
        ROW,
        member.subject.name,
        Measure::of_wait(Duration::from_secs_f64(behind), peak_bytes(process(member))),
    );
    report.print_row(ROW);
    report.say(format!(
        "{ROW}: {megabytes} MB in {:.0?}, without a gap; {increments} increments and {fulls} full backups, of which the \
         one asked for took {full:.0?}.",
        now() - begun
    ));
    Ok(())
}
