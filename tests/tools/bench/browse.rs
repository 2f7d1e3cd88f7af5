//! Benchmark rows for the console's calls on a large store: levels of the tree, and puts during a search of all values.
//!
//! etcd has no such calls. Half of the keys are on one level, and the others below prefixes of 100 keys each.

use std::time::Duration;

use bytes::Bytes;
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use kuorum_proto::kuorum::v1::ChildrenRequest;
use kuorum_tests::subject::Subject;
use prost::Message as _;

use super::load::{Length, Workload};
use super::report::{Measure, Report};
use super::servers;
use super::stages::{Plan, in_row, run_load, thousands};
use super::upkeep::{CLIENTS, Upkeep, run_beside};
use super::workloads::{Keys, Source, TXN};

const PREFIX_KEYS: u64 = 100;
const LEVEL_LENGTH: Length = Length::Time { warm_up: Duration::ZERO, measured: Duration::from_secs(1) };

/// # Errors
/// A sentence naming the row and what went wrong in it.
pub(crate) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let name = |what: &str| format!("browse {} keys: {what}", thousands(plan.upkeep_keys));
    let level = |prefix: &'static str, start: String, largest| ChildrenRequest {
        prefix: prefix.into(),
        start: start.into(),
        limit: 1_000,
        largest,
        serializable: false,
    };
    let middle = plan.upkeep_keys / 2;
    let levels = [
        (name("the top level"), level("", String::new(), false)),
        (name("1,000 keys of a level"), level("/flat/", key(middle / 2, plan), false)),
        (name("1,000 prefixes of a level"), level("/tree/", key(middle + middle / 2, plan), false)),
        (name("the largest keys of a level"), level("/flat/", String::new(), true)),
        (name("the largest prefixes of a level"), level("/tree/", String::new(), true)),
    ];
    let puts = |what| name(&format!("put, {} clients, {what}", plan.upkeep_clients));
    let searches = [
        (puts("before a search"), Upkeep::Nothing),
        (puts("during a search of the keys"), Upkeep::Search { in_values: false }),
        (puts("during a search of the values"), Upkeep::Search { in_values: true }),
        (puts("after a search"), Upkeep::Nothing),
    ];
    if !levels.iter().map(|(row, _)| row).chain(searches.iter().map(|(row, _)| row)).any(|row| plan.wants(row)) {
        return Ok(());
    }
    let member = servers::member(&Subject::shipped(), None);
    let written = Keys { prefix: "/written/", count: 10_000 };
    let source = Source::with_values_of(plan.upkeep_value_bytes, written, plan.seed);
    run_load(&member, CLIENTS, &mut TreeFill { plan, source, next: 0 }, Length::Whole)?;
    let mut add = |row: &str, measure| {
        report.add(row, member.subject.name, measure);
        report.print_row(row);
    };
    for (row, request) in levels {
        let run = run_load(&member, 1, &mut Level(request), LEVEL_LENGTH).map_err(in_row(&row, &member))?;
        add(&row, Measure::of(&run));
    }
    for (row, upkeep) in searches {
        let clients = plan.upkeep_clients;
        let source = Source::new(written, plan.seed);
        let (run, took) = run_beside(&member, clients, source, upkeep, plan).map_err(in_row(&row, &member))?;
        add(&format!("{row}, for {} s", took.as_secs()), Measure::of(&run));
    }
    Ok(())
}

fn key(number: u64, plan: &Plan) -> String {
    match number < plan.upkeep_keys / 2 {
        true => format!("/flat/{number:012}"),
        false => format!("/tree/{:010}/{number:012}", number / PREFIX_KEYS),
    }
}

struct TreeFill<'a> {
    plan: &'a Plan,
    source: Source,
    next: u64,
}

impl Workload for TreeFill<'_> {
    fn next(&mut self, _client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        let numbers = self.next..self.plan.upkeep_keys.min(self.next + PREFIX_KEYS);
        self.next = numbers.end;
        let put = |number| {
            let key = Bytes::from(key(number, self.plan));
            let value = self.source.values.draw(&mut self.source.random);
            RequestOp { request: Some(Request::RequestPut(PutRequest { key, value, ..PutRequest::default() })) }
        };
        let txn = TxnRequest { success: numbers.map(put).collect(), ..TxnRequest::default() };
        txn.encode(message).expect("a vector grows");
        (!txn.success.is_empty()).then_some(TXN)
    }
}

struct Level(ChildrenRequest);

impl Workload for Level {
    fn next(&mut self, _client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        self.0.encode(message).expect("a vector grows");
        Some("/kuorum.v1.Keys/Children")
    }
}
