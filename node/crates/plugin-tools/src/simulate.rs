//! `simulate`: runs a periodic plugin on a virtual clock. [`kuorum_policy::plugin_simulator`] does the work.

mod description;
mod log_lines;
mod recorded;
mod svg;
mod table;
mod units;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use kuorum_base::logging::Level;
use kuorum_base::progress::{self, Progress};
use kuorum_client::code_cache::CodeCacheDir;
use kuorum_client::exit_code;
use kuorum_client::output::{self, OutputFormat};
use kuorum_plugin_host::{Compiler, PluginHost, PolicyKind, PreparedPlugin, describe_component};
use kuorum_policy::plugin_simulator::{self, EventKind, Load, Report};
use kuorum_policy_file::content::source;
use kuorum_proto::kuorum::v1::PluginOutside;
use serde::Serialize;

use self::description::LoadDescription;
use self::log_lines::LogLines;
use self::units::{Span, span_text};
use super::arguments::LocalPlugin;
use super::local_host::{init_logging, read_component};

/// Progress is counted in the largest of these units, in milliseconds, of which the period has enough.
const PROGRESS_UNITS: [(&str, u64); 3] =
    [("simulating days", 86_400_000), ("simulating hours", 3_600_000), ("simulating minutes", 60_000)];
const PROGRESS_STEPS_MIN: u64 = 30;
/// An ordinary simulation ends within this time, and so prints nothing but its result into a pipe.
const PROGRESS_AFTER: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
pub(super) struct SimulateArgs {
    #[command(flatten)]
    plugin: LocalPlugin,
    /// The time to simulate, such as 90m, 30d, 6w or 1y.
    #[arg(long = "for", value_name = "TIME", default_value = "30d", value_parser = period)]
    period: Span,
    /// Also draw the charts into this file. With - or --output svg, they go to standard output.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// A TOML file with the settings below, a daily pattern and phases. Flags override it.
    #[arg(long, value_name = "FILE", help_heading = description::HEADING)]
    load: Option<PathBuf>,
    /// Take the load from a file of `plugin record`, and repeat it over the period. --load and flags override it.
    #[arg(long, value_name = "FILE", help_heading = description::HEADING)]
    recording: Option<PathBuf>,
    #[command(flatten)]
    described: LoadDescription,
}

/// A finished simulation, for all forms of output.
#[derive(Serialize)]
struct Outcome<'a> {
    plugin: &'a str,
    kinds: Vec<&'static str>,
    /// The load, in a sentence.
    load: String,
    quota_bytes: u64,
    warnings: Vec<String>,
    #[serde(flatten)]
    report: Report,
}

/// Fails if the simulation ended early, or a call failed. Refused writes are a warning, since a quota plugin is meant
/// to refuse some.
pub(super) fn simulate(format: OutputFormat, args: &SimulateArgs) -> Result<ExitCode> {
    let is_svg_output = args.svg.as_deref() == Some(Path::new("-"));
    if is_svg_output && format == OutputFormat::Json {
        bail!("JSON and SVG can't both go to standard output: name a file with --svg");
    }
    let shown = &args.plugin.component;
    let component = read_component(&args.plugin.component)?;
    let (manifest, kinds) = describe_component(&component).map_err(|problem| anyhow!("{shown}: {problem}"))?;
    let kinds = simulated_kinds(&kinds).with_context(|| manifest.name.clone())?;
    let mut recorded = args.recording.as_deref().map(recorded::read).transpose()?;
    let stored = recorded.as_mut().map(|recorded| std::mem::take(&mut recorded.stored)).unwrap_or_default();
    let described = args.described.clone().or(args.load.as_deref().map(LoadDescription::read).transpose()?);
    let (load, load_text) = described.resolve(recorded, &kinds)?;

    init_logging(Level::Fatal)?;
    let cache = CodeCacheDir::open()?;
    let mut host =
        PluginHost::start(cache.path(), Compiler::own_binary(), Arc::new(stored)).map_err(anyhow::Error::msg)?;
    host.set_listener(Arc::new(LogLines::default()));
    let config = args.plugin.config.text()?;
    let limits = args.plugin.limits.into();
    let prepared = host.prepare(&source(&manifest, component, config, PluginOutside::default(), limits));
    let prepared = prepared.map_err(|problem| anyhow!("{shown}: {problem}"))?;
    let report = run_with_progress(&prepared, &load, args.period.0);
    let mut warnings = prepared.warnings();
    warnings.extend(refusals_text(&report));
    let outcome = Outcome {
        plugin: &manifest.name,
        kinds: kinds.into_iter().map(PolicyKind::as_str).collect(),
        load: load_text,
        quota_bytes: load.quota_bytes,
        warnings,
        report,
    };

    match format {
        _ if is_svg_output => kuorum_client::print(&svg::draw(&outcome))?,
        OutputFormat::Json => drop(output::try_line(&serde_json::to_string(&outcome)?)),
        OutputFormat::Table => table::print(&outcome),
    }
    if let Some(path) = args.svg.as_ref().filter(|_| !is_svg_output) {
        std::fs::write(path, svg::draw(&outcome)).with_context(|| format!("--svg {}", path.display()))?;
    }
    let Report { complete, start_ms, end_ms, calls, .. } = outcome.report;
    if !complete {
        let done = span_text(end_ms - start_ms);
        let wanted = span_text(args.period.0);
        output::say(&format!(
            "kuorum plugin simulate: stopped after {done} of {wanted} and {calls} calls, at the work limit of one \
             simulation: shorten --for, or make the plugin ask for longer pauses between calls"
        ));
    }
    output::warn(&outcome.warnings);
    let failures = Vec::from_iter(outcome.report.totals.iter().filter(|tally| tally.first.what == EventKind::Failure));
    if let Some(first) = failures.first() {
        let count: u64 = failures.iter().map(|tally| tally.count).sum();
        output::say(&format!(
            "kuorum plugin simulate: {count} of {calls} calls failed; the first: {}",
            first.first.text
        ));
    }
    Ok(exit_code(complete && failures.is_empty()))
}

/// Runs the simulation, and shows on standard error how far a long one has come.
fn run_with_progress(plugin: &PreparedPlugin, load: &Load, duration_ms: u64) -> Report {
    let units = PROGRESS_UNITS.into_iter().find(|(_, unit_ms)| duration_ms / unit_ms >= PROGRESS_STEPS_MIN);
    let (step, unit_ms) = units.unwrap_or(("simulating seconds", 1_000));
    // Compiling the plugin may have taken long.
    progress::restart(PROGRESS_AFTER);
    let mut progress = Progress::of_items(step, duration_ms / unit_ms);
    plugin_simulator::run(plugin, load, duration_ms, |done_ms| progress.set(done_ms / unit_ms))
}

/// Says how many writes were refused, and when and why that began. `None` if all were accepted.
fn refusals_text(report: &Report) -> Option<String> {
    let refused = report.refused_writes;
    if refused == 0 {
        return None;
    }
    let all = report.writes.saturating_add(refused);
    let percent = u128::from(refused) * 100 / u128::from(all);
    let share = if percent == 0 { "under 1%".to_owned() } else { format!("{percent}%") };
    let mut text = format!("{refused} of {all} writes were refused ({share})");
    if let Some(tally) = report.totals.iter().find(|tally| tally.first.what == EventKind::WritesRefused) {
        text += &format!(", the first after {}: {}", span_text(tally.first.at_ms - report.start_ms), tally.first.text);
    }
    Some(text)
}

fn period(text: &str) -> Result<Span, String> {
    Some(text.parse::<Span>()?).filter(|span| span.0 >= 1_000).ok_or_else(|| "expected at least 1s".to_owned())
}

/// Returns the kinds that are simulated. Without one, the error names the command that tries the plugin.
fn simulated_kinds(kinds: &[PolicyKind]) -> Result<Vec<PolicyKind>> {
    let simulated: Vec<PolicyKind> =
        kinds.iter().copied().filter(|kind| plugin_simulator::KINDS.contains(kind)).collect();
    let advice = match kinds.contains(&PolicyKind::Admission) {
        true => {
            "try an admission plugin with `kuorum plugin test`, or on recorded requests with `kuorum plugin replay`"
        }
        false => "try a backup target with `kuorum plugin test`",
    };
    if simulated.is_empty() {
        bail!("only compaction, quota and backup-schedule plugins are simulated: {advice}");
    }
    Ok(simulated)
}

impl Outcome<'_> {
    fn title(&self) -> String {
        let Report { start_ms, end_ms, calls, .. } = self.report;
        let kinds = self.kinds.join(", ");
        let span = span_text(end_ms - start_ms);
        let early = if self.report.complete { "" } else { ", stopped early" };
        let refusals = if self.report.refused_writes == 0 { "" } else { ", WRITES WERE REFUSED" };
        let start = units::time_text(start_ms);
        format!("{} ({kinds}): {span} from {start}, {calls} calls{early}{refusals}", self.plugin)
    }

    fn has_backups(&self) -> bool {
        self.kinds.contains(&PolicyKind::BackupSchedule.as_str())
    }
}
