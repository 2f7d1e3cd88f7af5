//! `bench`: measures what a plugin costs, in the same plugin host that members use.
//!
//! A member keeps admission instances warm and reuses them. It creates a new instance after a trap, and for each call of
//! another kind.

use std::path::Path;

use anyhow::{anyhow, bail};
use kuorum_maintenance::roster::recorded;
use kuorum_plugin_host::{Failure, Keys, Kind, Prepared, Spent, Trial};
use kuorum_proto::kuorum::v1::PluginRecordedRequest;
use kuorum_proto::kuorum::v1::plugin_record::What;
use serde_json::{Value, json};

use super::arguments::{BenchArgs, Output};
use super::local_host::LocalHost;
use super::output;
use super::questions::{AdmissionCase, CompactionCase, Questions};
use super::recording::{self, Reader};
use super::trial::micros;

/// The most calls of one series.
const CALLS_MAX: usize = 20_000;
/// Seconds that the calls of one series may take together.
const SECONDS_MAX: f64 = 2.0;
/// The most requests that are taken from a recording.
const REQUESTS_MAX: usize = 10_000;

pub(super) fn bench(output: Output, bench: &BenchArgs) -> anyhow::Result<bool> {
    let stored = match &bench.recording {
        Some(path) => recording::survey(path)?.keys,
        None => Keys::default(),
    };
    let host = LocalHost::start(stored)?;
    let prepared = host.prepare_file(&bench.tried)?;
    let questions = match &bench.recording {
        Some(path) => recorded_questions(path, &prepared)?,
        None => suggested_questions(&prepared),
    };
    if questions.is_empty() {
        bail!("there are no inputs to call {} with", bench.tried.component.display());
    }
    let mut all = Vec::new();
    for (kind, is_warm) in [(Kind::Admission, false), (Kind::Admission, true), (Kind::Compaction, false)] {
        let of_kind: Vec<&Asked> = questions.iter().filter(|asked| asked.kind() == kind).collect();
        if !of_kind.is_empty() {
            all.push(Series { kind, is_warm, costs: measure(&prepared, &of_kind, is_warm)? });
        }
    }
    report(output, &prepared, &all);
    Ok(true)
}

/// An input that is run many times.
enum Asked {
    Suggested(AdmissionCase),
    Recorded(PluginRecordedRequest),
    Compaction(CompactionCase),
}

impl Asked {
    fn kind(&self) -> Kind {
        match self {
            Asked::Suggested(_) | Asked::Recorded(_) => Kind::Admission,
            Asked::Compaction(_) => Kind::Compaction,
        }
    }

    /// Calls an instance. Returns the cost.
    fn ask(&self, trial: &mut Trial<'_>) -> Result<Spent, Failure> {
        match self {
            Asked::Suggested(case) => case.with(|question| trial.admission(question)).map(|judged| judged.spent),
            Asked::Recorded(request) => {
                recorded::with_question(request, |question| trial.admission(question)).map(|judged| judged.spent)
            }
            Asked::Compaction(case) => case.with(|input| trial.compaction(input)).map(|planned| planned.spent),
        }
    }
}

fn suggested_questions(prepared: &Prepared) -> Vec<Asked> {
    let Questions { admission, compaction, .. } = Questions::suggested(prepared.manifest(), prepared.kinds());
    let admission = admission.into_iter().map(Asked::Suggested);
    admission.chain(compaction.into_iter().map(Asked::Compaction)).collect()
}

/// The first requests of a recording that match the plugin's rules.
fn recorded_questions(path: &Path, prepared: &Prepared) -> anyhow::Result<Vec<Asked>> {
    let (mut reader, mut questions) = (Reader::open(path)?, Vec::new());
    while let Some(records) = reader.next()? {
        for record in records.records {
            let Some(What::Request(mut request)) = record.what else { continue };
            if recorded::ops(&request).any(|op| prepared.matches(&op)) {
                recorded::fill_values(&mut request);
                questions.push(Asked::Recorded(request));
            }
        }
        if questions.len() >= REQUESTS_MAX {
            break;
        }
    }
    Ok(questions)
}

/// The cost of one call. For a new instance, it includes the start.
struct Cost {
    spent: Spent,
    /// The memory of the instance after the call.
    memory_bytes: usize,
}

/// Calls that are measured together.
struct Series {
    kind: Kind,
    is_warm: bool,
    costs: Vec<Cost>,
}

/// Runs the inputs in turn, until the call limit or the time limit.
fn measure(prepared: &Prepared, questions: &[&Asked], is_warm: bool) -> anyhow::Result<Vec<Cost>> {
    let told = |failure: Failure| anyhow!("the plugin has no answer: {failure}");
    let (mut costs, mut seconds, mut kept) = (Vec::new(), 0.0, None);
    for asked in questions.iter().cycle().take(CALLS_MAX) {
        let mut trial = match kept.take() {
            Some(trial) => trial,
            None => prepared.trial().map_err(told)?,
        };
        let start = if is_warm { Spent::default() } else { trial.start_cost() };
        let spent = start + asked.ask(&mut trial).map_err(told)?;
        costs.push(Cost { spent, memory_bytes: trial.memory_bytes() });
        seconds += spent.elapsed.as_secs_f64();
        if seconds > SECONDS_MAX {
            break;
        }
        kept = is_warm.then_some(trial);
    }
    Ok(costs)
}

impl Series {
    /// The median and the 99th percentile of a number.
    fn spread<T: Copy + PartialOrd>(&self, number: impl Fn(&Cost) -> T) -> [T; 2] {
        let mut numbers: Vec<T> = self.costs.iter().map(number).collect();
        numbers.sort_by(|one, other| one.partial_cmp(other).expect("no cost is NaN"));
        [numbers[numbers.len() / 2], numbers[numbers.len() * 99 / 100]]
    }

    fn instance(&self) -> &'static str {
        if self.is_warm { "warm" } else { "new" }
    }

    fn json(&self) -> Value {
        let elapsed = self.spread(|cost| micros(cost.spent.elapsed));
        let (fuel, memory) = (self.spread(|cost| cost.spent.fuel), self.spread(|cost| cost.memory_bytes));
        json!({
            "kind": self.kind.as_str(),
            "instance": self.instance(),
            "calls": self.costs.len(),
            "elapsed_us": { "median": elapsed[0], "p99": elapsed[1] },
            "fuel": { "median": fuel[0], "p99": fuel[1] },
            "memory_bytes": { "median": memory[0], "p99": memory[1] },
        })
    }

    fn row(&self) -> Vec<String> {
        let elapsed = self.spread(|cost| micros(cost.spent.elapsed)).map(|us| format!("{us:.1}"));
        let fuel = self.spread(|cost| cost.spent.fuel).map(|fuel| fuel.to_string());
        let memory = self.spread(|cost| cost.memory_bytes).map(|bytes| (bytes >> 10).to_string());
        let first = [self.kind.as_str().to_owned(), self.instance().to_owned(), self.costs.len().to_string()];
        first.into_iter().chain(elapsed).chain(fuel).chain(memory).collect()
    }
}

fn report(output: Output, prepared: &Prepared, all: &[Series]) {
    let manifest = prepared.manifest();
    match output {
        Output::Json => output::json(&json!({
            "name": manifest.name,
            "version": manifest.version,
            "costs": all.iter().map(Series::json).collect::<Vec<_>>(),
        })),
        Output::Table => {
            let head = ["KIND", "INSTANCE", "CALLS", "US", "US P99", "FUEL", "FUEL P99", "KIB", "KIB P99"];
            let head = head.map(str::to_owned).to_vec();
            output::table(std::iter::once(head).chain(all.iter().map(Series::row)).collect());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_series_is_told_by_its_median_and_its_99th_percentile() {
        let cost = |number: u64| Cost {
            spent: Spent { elapsed: Duration::from_micros(number), fuel: number },
            memory_bytes: 1 << 20,
        };
        let series =
            |count| Series { kind: Kind::Admission, is_warm: true, costs: (0..count).rev().map(cost).collect() };
        assert_eq!(series(200).spread(|cost| cost.spent.fuel), [100, 198]);
        assert_eq!(series(1).row(), ["admission", "warm", "1", "0.0", "0.0", "0", "0", "1024", "1024"]);
    }
}
