//! Gets and paged lists on a store far beyond the caches, beside the same on a store that fits into them.
//!
//! Both members run at once and take turns, so the ratio of their CPU times is of one run. Only Kuorum is measured.

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{RangeRequest, RangeResponse};
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;
use prost::Message as _;

use super::load::{Length, Workload};
use super::report::{Measure, Report, median};
use super::servers;
use super::stages::{FILLING_CLIENTS, Plan, SETTLE, in_row, run_load, thousands};
use super::upkeep::CLIENTS;
use super::workloads::{BulkFill, Fill, Keys, Puts, RANGE, Reads, Source};

/// The large store has this many times the keys of `--large-keys`.
const LARGE_FACTOR: u64 = 3;
/// One key in this many is overwritten, so that the tree has several levels.
const OVERWRITTEN_ONE_IN: u64 = 10;
/// The page size of Kubernetes.
const PAGE_KEYS: i64 = 500;

struct FilledStore {
    member: Member,
    keys: Keys,
    value_bytes: usize,
    /// The revision before the overwrites.
    filled_revision: i64,
}

#[derive(Clone, Copy)]
enum Read {
    Get,
    Page,
}

/// # Errors
/// A sentence naming the row and what went wrong in it.
pub(crate) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let large_keys = LARGE_FACTOR * plan.large_keys;
    let rows = |read: Read| [read.row(plan.read_keys, 256), read.row(large_keys, 1_024)];
    let reads = [Read::Get, Read::Page].into_iter().filter(|read| rows(*read).iter().any(|row| plan.wants(row)));
    let reads: Vec<_> = reads.collect();
    if reads.is_empty() {
        return Ok(());
    }
    let stores = [FilledStore::new(plan.read_keys, 256, plan)?, FilledStore::new(large_keys, 1_024, plan)?];
    for read in reads {
        let [small_row, large_row] = rows(read);
        let mut ratios = Vec::new();
        for seed in (plan.seed..).take(plan.alternations) {
            let small = stores[0].measure(read, seed, plan).map_err(in_row(&small_row, &stores[0].member))?;
            let large = stores[1].measure(read, seed, plan).map_err(in_row(&large_row, &stores[1].member))?;
            report.add(&small_row, "kuorum", small);
            report.add(&large_row, "kuorum", large);
            ratios.extend(large.cpu_us.zip(small.cpu_us).map(|(large_us, small_us)| large_us / small_us));
        }
        report.print_row(&small_row);
        report.print_row(&large_row);
        report.say(format!("{large_row}: {:.2} times the CPU of the small store.", median(ratios).unwrap_or(0.0)));
    }
    Ok(())
}

impl Read {
    fn row(self, keys: u64, value_bytes: usize) -> String {
        let what = match self {
            Read::Get => format!("get, {CLIENTS} clients"),
            Read::Page => format!("page of {PAGE_KEYS} keys at an older revision, 1 client"),
        };
        format!("reads of {} keys of {value_bytes} bytes: {what}", thousands(keys))
    }
}

impl FilledStore {
    fn new(count: u64, value_bytes: usize, plan: &Plan) -> Result<Self, String> {
        let member = servers::member(&Subject::shipped(), None);
        let keys = Keys { prefix: "/bench/s/", count };
        let source = || Source::with_values_of(value_bytes, keys, plan.seed);
        let filled = run_load(&member, CLIENTS, &mut BulkFill(Fill::new(source())), Length::Whole)?;
        let mut overwrites = Puts { source: source(), left: count / OVERWRITTEN_ONE_IN };
        run_load(&member, FILLING_CLIENTS, &mut overwrites, Length::Whole)?;
        // An empty store is at revision 1, and each transaction adds one.
        let filled_revision = 1 + i64::try_from(filled.calls).expect("a count fits");
        Ok(Self { member, keys, value_bytes, filled_revision })
    }

    fn measure(&self, read: Read, seed: u64, plan: &Plan) -> Result<Measure, String> {
        std::thread::sleep(SETTLE);
        let run = match read {
            Read::Get => {
                let source = Source::with_values_of(self.value_bytes, self.keys, seed);
                run_load(&self.member, CLIENTS, &mut Reads { source, span: 1, serializable: false }, plan.length())
            }
            Read::Page => {
                let mut list = PagedList { keys: self.keys, revision: self.filled_revision, listed: 0, last_key: None };
                run_load(&self.member, 1, &mut list, plan.length())
            }
        };
        Ok(Measure::of(&run?))
    }
}

/// Lists all keys page by page, as Kubernetes does, and then begins again.
struct PagedList {
    keys: Keys,
    revision: i64,
    listed: u64,
    last_key: Option<Bytes>,
}

impl Workload for PagedList {
    fn next(&mut self, _client: usize, message: &mut Vec<u8>) -> Option<&'static str> {
        let key = self.last_key.as_ref().map_or(self.keys.prefix.into(), |last| [&last[..], &[0]].concat().into());
        let range_end = self.keys.end();
        let revision = self.revision;
        let request = RangeRequest { key, range_end, revision, limit: PAGE_KEYS, ..RangeRequest::default() };
        request.encode(message).expect("a vector grows");
        Some(RANGE)
    }

    fn answered(&mut self, _client: usize, message: &[u8]) -> Result<(), String> {
        let page = RangeResponse::decode(message).map_err(|error| error.to_string())?;
        let left = self.keys.count - self.listed;
        if u64::try_from(page.count) != Ok(left) {
            return Err(format!("a page counts {} keys, and {left} are left", page.count));
        }
        self.listed = if page.more { self.listed + page.kvs.len() as u64 } else { 0 };
        self.last_key = page.kvs.last().filter(|_| page.more).map(|last| last.key.clone());
        Ok(())
    }
}
