//! The benchmark rows of an undo from backups: `keys log --from` finds a delete, and the command of its row undoes it.
//!
//! The time of both is compared with that of a restore of the same backups. No command gets a `--work-dir`.

use kuorum_proto::etcdserverpb::DeleteRangeRequest;
use kuorum_tests::kv;
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;
use serde_json::Value;

use super::{OUTPUT, Restore, run_command};
use crate::large_store::contents::Objects;
use crate::large_store::steps::{compact, wait_for_backup};
use crate::load::{Length, block_on};
use crate::report::{Measure, Report, mebibytes, median};
use crate::stages::{End, Plan, SETTLE, in_row, restart_member, run_load};
use crate::traffic::Resource;
use crate::upkeep::CLIENTS;
use crate::workloads::Keys;
use crate::{restore, servers};

const DELETED_KEYS: u64 = 1_000;
/// The store has this part of the size of the row "copies": 1 GB.
const SIZE_DIVISOR: u64 = 2;

pub(super) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    for value_bytes in [1_000, 15_000] {
        let row = format!("undo from backups with values of {value_bytes} bytes");
        if plan.wants(&row) {
            measure(&row, value_bytes, plan, report)?;
        }
    }
    Ok(())
}

fn measure(row: &str, value_bytes: usize, plan: &Plan, report: &mut Report) -> Result<(), String> {
    let mut member = servers::member(&Subject::shipped(), None);
    let keys =
        Keys { prefix: "/bench/u/", count: (plan.copies_bytes / SIZE_DIVISOR / value_bytes as u64).max(DELETED_KEYS) };
    let mut objects = Objects::all_of(Resource { keys, value_bytes }, plan.seed);
    run_load(&member, CLIENTS, &mut objects, Length::Whole).map_err(in_row(row, &member))?;
    let backups = tempfile::tempdir().map_err(|error| format!("no room for backups: {error}"))?;
    let from = backups.path().display().to_string();
    member.flags.push(format!("--backup-dir={from}"));
    restart_member(&mut member, End::Terminated, keys, plan.seed)?;
    wait_for_backup(&member, "verified").map_err(in_row(row, &member))?;

    let (mut ratios, mut peak_bytes) = (Vec::new(), 0);
    for _ in 0..plan.alternations {
        lose_keys(&member, keys).map_err(in_row(row, &member))?;
        let restored = Member::new(&member.subject, &servers::FLAGS);
        let restore = restore::command(&restored, backups.path());
        let words = Vec::from_iter(restore.get_args().filter_map(|word| word.to_str()));
        let whole = run_settled(&member, &words)?.taken.time;
        let (log, undo) = find_and_undo(&member, keys, &from).map_err(in_row(row, &member))?;
        let (time, peak) = (log.taken.time + undo.taken.time, log.command_peak_bytes.max(undo.command_peak_bytes));
        report.add(row, member.subject.name, Measure::of_wait(time, peak));
        report.say(format!(
            "{row}: log {:.2?}, undo {:.2?}, a restore of the backups {whole:.2?}.",
            log.taken.time, undo.taken.time
        ));
        ratios.push(time.div_duration_f64(whole));
        peak_bytes = peak_bytes.max(peak);
    }
    report.print_row(row);
    let ratio = median(ratios).ok_or("no turn was run")?;
    report.say(format!("{row}: {ratio:.2} of a restore's time, with a peak RSS of {:.0} MiB.", mebibytes(peak_bytes)));
    Ok(())
}

/// Deletes some keys, and leaves that to the backups alone.
fn lose_keys(member: &Member, keys: Keys) -> Result<(), String> {
    let request = DeleteRangeRequest { key: keys.key(0), range_end: keys.key(DELETED_KEYS), prev_kv: false };
    block_on(async {
        member.client().kv.delete_range(request).await.map_err(|status| status.to_string())?;
        member.client().put("/bench/later", "").await.map_err(|status| status.to_string())
    })?;
    compact(member)?;
    run_command(member, &["backup", "now", "--endpoints", &member.endpoint()]).map(drop)
}

fn find_and_undo(member: &Member, keys: Keys, from: &str) -> Result<(Restore, Restore), String> {
    let endpoint = member.endpoint();
    let log = run_settled(
        member,
        &["keys", "log", "--all", "--deletes", "--from", from, "-o", "json", "--endpoints", &endpoint],
    )?;
    let output = std::fs::read(member.home().join(OUTPUT)).map_err(|error| error.to_string())?;
    let rows: Value = serde_json::from_slice(&output).map_err(|error| error.to_string())?;
    let command = rows["entries"][0]["command"].as_str().ok_or("the log has no row")?;
    let undo = run_settled(member, &Vec::from_iter(command.split(' ').skip(1).chain(["--yes"])))?;
    let count = block_on(async { Ok(member.client().count(kv::range(keys.prefix, keys.end())).await) })?;
    if count.unsigned_abs() == keys.count {
        Ok((log, undo))
    } else {
        Err(format!("{count} of {} keys exist", keys.count))
    }
}

/// The write-back of one command must not slow the next.
fn run_settled(member: &Member, words: &[&str]) -> Result<Restore, String> {
    rustix::fs::sync();
    std::thread::sleep(SETTLE);
    run_command(member, words)
}
