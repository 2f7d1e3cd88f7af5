//! `bench`: measures what a plugin costs, in the same plugin host that members use.
//!
//! A member keeps admission instances warm and reuses them. It creates a new instance after a trap, and for each call
//! of another kind.

use std::path::Path;

use anyhow::{Result, anyhow, bail};
use kuorum_client::output::{self, OutputFormat};
use kuorum_plugin_host::{CallCost, MemoryKv, PluginFailure, PolicyKind, PreparedPlugin, TestInstance};
use kuorum_policy::loaded_plugins::recorded;
use kuorum_proto::kuorum::v1::PluginRecordedRequest;
use kuorum_proto::kuorum::v1::plugin_record::What;
use serde_json::{Value, json};

use super::arguments::BenchArgs;
use super::cases::{AdmissionCase, CompactionCase, RecordedCase, TestCases};
use super::local_host::LocalHost;
use super::recording::{self, RecordingReader};
use super::test_run::micros;

const CALLS_MAX: usize = 20_000;
/// Seconds that the calls of one series may take together.
const SECONDS_MAX: f64 = 2.0;
/// The most requests that are taken from a recording.
const REQUESTS_MAX: usize = 10_000;

pub(super) fn bench(output: OutputFormat, bench: &BenchArgs) -> Result<()> {
    let stored = match &bench.recording {
        Some(path) => recording::scan(path)?.keys,
        None => MemoryKv::default(),
    };
    let host = LocalHost::start(stored)?;
    let prepared = host.prepare(&bench.tried)?;
    let inputs = match &bench.recording {
        Some(path) => recorded_inputs(path, &prepared)?,
        None => suggested_inputs(&prepared),
    };
    if inputs.is_empty() {
        bail!(
            "there are no inputs to call {} with: use --recording with a file that has inputs for this plugin",
            bench.tried.component
        );
    }
    let mut series = Vec::new();
    for (kind, is_warm) in [
        (PolicyKind::Admission, false),
        (PolicyKind::Admission, true),
        (PolicyKind::Compaction, false),
        (PolicyKind::Quota, false),
        (PolicyKind::BackupSchedule, false),
    ] {
        let of_kind: Vec<&BenchInput> = inputs.iter().filter(|input| input.kind() == kind).collect();
        if !of_kind.is_empty() {
            series.push(Series { kind, is_warm, costs: measure(&prepared, &of_kind, is_warm)? });
        }
    }
    report(output, &prepared, &series);
    Ok(())
}

/// An input that is run many times.
enum BenchInput {
    Suggested(AdmissionCase),
    Recorded(PluginRecordedRequest),
    Compaction(CompactionCase),
    Periodic(RecordedCase),
}

impl BenchInput {
    fn kind(&self) -> PolicyKind {
        match self {
            Self::Suggested(_) | Self::Recorded(_) => PolicyKind::Admission,
            Self::Compaction(_) => PolicyKind::Compaction,
            Self::Periodic(case) => case.kind,
        }
    }

    fn call(&self, instance: &mut TestInstance<'_>) -> Result<CallCost, PluginFailure> {
        match self {
            Self::Suggested(case) => {
                case.with(|input| instance.admission_assuming(input, &case.impacts())).map(|checked| checked.spent)
            }
            Self::Recorded(request) => {
                let impacts = recorded::impacts(request);
                recorded::with_input(request, |input| instance.admission_assuming(input, &impacts))
                    .map(|checked| checked.spent)
            }
            Self::Compaction(case) => {
                case.with(|input, verified| instance.compaction(input, verified)).map(|planned| planned.spent)
            }
            Self::Periodic(case) => case.call(instance).map(|(_, spent)| spent),
        }
    }
}

fn suggested_inputs(prepared: &PreparedPlugin) -> Vec<BenchInput> {
    let TestCases { admission, compaction, .. } = TestCases::suggested(prepared.manifest(), prepared.kinds());
    let admission = admission.into_iter().map(BenchInput::Suggested);
    admission.chain(compaction.into_iter().map(BenchInput::Compaction)).collect()
}

/// Returns the first requests of a recording that match the plugin's rules, and the first periodic calls of its kinds.
fn recorded_inputs(path: &Path, prepared: &PreparedPlugin) -> Result<Vec<BenchInput>> {
    let mut reader = RecordingReader::open(path)?;
    let mut inputs = Vec::new();
    while let Some(records) = reader.next()? {
        for record in records.records {
            if let Some(What::Question(question)) = &record.what {
                let case = RecordedCase::read(question, &prepared.manifest().name, prepared.kinds())?;
                inputs.extend(case.map(BenchInput::Periodic));
            }
            let Some(What::Request(mut request)) = record.what else { continue };
            if recorded::ops(&request).any(|op| prepared.matches(&op)) {
                recorded::pad_values(&mut request);
                inputs.push(BenchInput::Recorded(request));
            }
        }
        if inputs.len() >= REQUESTS_MAX {
            break;
        }
    }
    Ok(inputs)
}

/// The cost of one call. For a new instance, it includes the start.
struct Cost {
    spent: CallCost,
    /// The memory of the instance after the call.
    memory_bytes: usize,
}

/// Calls that are measured together.
struct Series {
    kind: PolicyKind,
    is_warm: bool,
    costs: Vec<Cost>,
}

/// Runs the inputs in turn, until the call limit or the time limit.
fn measure(prepared: &PreparedPlugin, inputs: &[&BenchInput], is_warm: bool) -> Result<Vec<Cost>> {
    let describe = |failure: PluginFailure| anyhow!("the plugin call failed: {failure}");
    let mut costs = Vec::new();
    let mut seconds = 0.0;
    let mut warm = None;
    for input in inputs.iter().cycle().take(CALLS_MAX) {
        let mut instance = match warm.take() {
            Some(instance) => instance,
            None => prepared.test_instance().map_err(describe)?,
        };
        let start = if is_warm { CallCost::default() } else { instance.start_cost() };
        let spent = start + input.call(&mut instance).map_err(describe)?;
        costs.push(Cost { spent, memory_bytes: instance.memory_bytes() });
        seconds += spent.elapsed.as_secs_f64();
        if seconds > SECONDS_MAX {
            break;
        }
        warm = is_warm.then_some(instance);
    }
    Ok(costs)
}

impl Series {
    /// Returns the median and the 99th percentile of a number.
    fn percentiles<T: Copy + PartialOrd>(&self, number: impl Fn(&Cost) -> T) -> [T; 2] {
        let mut numbers: Vec<T> = self.costs.iter().map(number).collect();
        numbers.sort_by(|one, other| one.partial_cmp(other).expect("no cost is NaN"));
        [numbers[numbers.len() / 2], numbers[numbers.len() * 99 / 100]]
    }

    fn instance(&self) -> &'static str {
        if self.is_warm { "warm" } else { "new" }
    }

    fn json(&self) -> Value {
        let elapsed = self.percentiles(|cost| micros(cost.spent.elapsed));
        let fuel = self.percentiles(|cost| cost.spent.fuel);
        let memory = self.percentiles(|cost| cost.memory_bytes);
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
        let elapsed = self.percentiles(|cost| micros(cost.spent.elapsed)).map(|us| format!("{us:.1}"));
        let fuel = self.percentiles(|cost| cost.spent.fuel).map(|fuel| fuel.to_string());
        let memory = self.percentiles(|cost| cost.memory_bytes).map(|bytes| (bytes >> 10).to_string());
        let first = [self.kind.as_str().to_owned(), self.instance().to_owned(), self.costs.len().to_string()];
        first.into_iter().chain(elapsed).chain(fuel).chain(memory).collect()
    }
}

fn report(output: OutputFormat, prepared: &PreparedPlugin, series: &[Series]) {
    let manifest = prepared.manifest();
    match output {
        OutputFormat::Json => output::json(&json!({
            "name": manifest.name,
            "version": manifest.version,
            "costs": series.iter().map(Series::json).collect::<Vec<_>>(),
        })),
        OutputFormat::Table => {
            let head = ["KIND", "INSTANCE", "CALLS", "US", "US P99", "FUEL", "FUEL P99", "KIB", "KIB P99"];
            output::headed_table(&head, series.iter().map(Series::row));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_series_reports_its_median_and_p99() {
        let cost = |number: u64| Cost {
            spent: CallCost { elapsed: Duration::from_micros(number), fuel: number },
            memory_bytes: 1 << 20,
        };
        let series =
            |count| Series { kind: PolicyKind::Admission, is_warm: true, costs: (0..count).rev().map(cost).collect() };
        assert_eq!(series(200).percentiles(|cost| cost.spent.fuel), [100, 198]);
        assert_eq!(series(1).row(), ["admission", "warm", "1", "0.0", "0.0", "0", "0", "1024", "1024"]);
    }
}
