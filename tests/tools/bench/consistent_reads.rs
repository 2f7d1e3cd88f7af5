//! Benchmark rows for a get of Kubernetes 1.38, on a follower. The API server fetches the revision, asks its watch for
//! progress, and waits until the watch has reached that revision. The latency columns have the time of all three steps.

use std::time::Duration;

use kuorum_tests::subject::Subject;

use super::lag;
use super::load::{Target, block_on};
use super::report::{Measure, Report};
use super::servers;
use super::stages::Plan;
use super::traffic::{Duty, Resource, Role, Trial};
use super::workloads::Keys;

const MEMBERS: usize = 3;
/// The place of a follower among the endpoints. The leader comes first.
const FOLLOWER: usize = 1;
const WRITER_CONNECTIONS: u32 = 9;
const READ_INTERVAL: Duration = Duration::from_millis(10);
/// The length of a trial, in turns of other rows.
const TURNS: u32 = 4;
const WRITTEN: Resource = Resource { keys: Keys { prefix: "/registry/events/", count: 10_000 }, value_bytes: 1_024 };
/// Nobody writes these keys. So only a progress notification can end the wait.
const READ: Resource = Resource { keys: Keys { prefix: "/registry/quiet/", count: 0 }, value_bytes: 1_024 };

/// Runs all wanted rows.
///
/// # Errors
/// A sentence that names the row and the problem.
pub(crate) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let steady = Duty::WriteEvery(Duration::from_secs(WRITER_CONNECTIONS.into()) / 2_000);
    for (writes, beside) in [(steady, "2,000 puts/s"), (Duty::Put(11), "99 clients that put")] {
        let row = format!("consistent get on a follower, beside {beside}");
        if !plan.wants(&row) {
            continue;
        }
        for subject in (0..plan.alternations).flat_map(|_| plan.subjects()) {
            let measure =
                turn(plan, &subject, writes).map_err(|problem| format!("{row}: {}: {problem}", subject.name))?;
            report.add(&row, subject.name, measure);
        }
        report.print_row(&row);
    }
    Ok(())
}

fn turn(plan: &Plan, subject: &Subject, writes: Duty) -> Result<Measure, String> {
    let mut cluster = servers::cluster(subject, MEMBERS, None);
    let leader = block_on(async { Ok(cluster.leader().await) })?;
    cluster.members.swap(0, leader);
    let target = Target::of(&cluster.members);

    let trial = |roles| Trial {
        roles,
        warm_up: plan.warm_up,
        measured: plan.measured * TURNS,
        lag_max: Duration::from_secs(20),
        seed: plan.seed,
    };
    let mut roles = vec![Role { member: FOLLOWER, resource: WRITTEN, duties: vec![Duty::Watch, Duty::WithoutPrevKv] }];
    for member in 0..WRITER_CONNECTIONS as usize {
        roles.push(Role { member, resource: WRITTEN, duties: vec![writes] });
    }
    let writers = trial(roles);
    let duties = vec![Duty::Watch, Duty::WithoutPrevKv, Duty::ReadConsistentlyEvery(READ_INTERVAL)];
    let reader = trial(vec![Role { member: FOLLOWER, resource: READ, duties }]);
    writers.fill(&target)?;

    // The reader has a thread of its own, so that its responses do not wait behind those of the writers.
    let (written, read) = std::thread::scope(|scope| {
        let reading = scope.spawn(|| reader.run(&target));
        (writers.run(&target), reading.join().expect("a trial does not panic"))
    });
    Ok(lag::measure_of(&written?, &read?.latencies.consistent_read, &target))
}
