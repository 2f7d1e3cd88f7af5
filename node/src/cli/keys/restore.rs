//! `kuorum keys restore`: copies the past keys, makes a plan, and carries it out.

mod copy;
mod flags;
mod planner;

use anyhow::{Result, bail};
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::key_ranges::KeyRanges;

use self::copy::{Ending, PastCopy};
pub(super) use self::flags::RestoreArgs;
use self::flags::Subject;
use self::planner::Planner;
use super::arguments::Moment;
use super::cluster::{self, Cluster};
use super::command::CommandLine;
use super::deletions::Deletions;
use super::kubernetes::{self, Namespace, Survey};
use super::printer::keys_text;
use super::report::Report;
use super::resume::{self, Run};
use super::source::{self, Source};
use super::write::{self, Outcome};
use super::{Invocation, origin};
use crate::client::output;
use crate::client::scratch_dir::ScratchDir;

/// One run of the command.
struct Restore<'a> {
    arguments: &'a RestoreArgs,
    subject: Subject,
    cluster: &'a Cluster,
    invocation: &'a Invocation,
    /// The revision of an earlier plan, from `--planned-at` or from an unfinished run.
    planned_at: Option<i64>,
}

/// Returns false if a key had a conflict.
pub(super) fn execute(arguments: &RestoreArgs, invocation: &Invocation) -> Result<bool> {
    let subject = arguments.subject()?;
    let asked = match subject {
        // The refusal then names the moment before the deletion.
        Subject::Namespace(_) => arguments.past.moment()?,
        Subject::Keys { .. } => arguments.past.earlier_moment()?,
    };
    let cluster = Cluster::open(&arguments.past.connection, invocation)?;
    let unfinished = resume::find(cluster.id(), &invocation.line);
    let (moment, mut line) = (unfinished.map_or(asked, |run| Moment::Revision(run.revision)), invocation.line.clone());
    if let Some(Run { revision, planned_at, .. }) = unfinished {
        output::say(&format!("Continuing the unfinished restore of revision {revision}, planned at {planned_at}."));
        line = line.with("--planned-at", planned_at);
    }
    let planned_at = unfinished.map(|run| run.planned_at).or(arguments.planned_at);
    let restore = Restore { arguments, subject, cluster: &cluster, invocation, planned_at };
    restore.run(moment).map_err(|error| source::point_to_backups(error, &cluster, moment, &line))
}

impl Restore<'_> {
    fn run(&self, moment: Moment) -> Result<bool> {
        let (arguments, cluster) = (self.arguments, self.cluster);
        let source = Source::open(&arguments.past, moment, Some(cluster))?;
        let (line, mut warnings) = self.check_origin(&source)?;
        let mut copy = PastCopy::make(self, &source)?;
        let survey = match &self.subject {
            Subject::Namespace(namespace) => Some(Survey::of(namespace, &copy.keys, cluster)?),
            Subject::Keys { from, .. } => {
                warnings.extend(kubernetes::prefix_warnings(from, &copy.keys)?);
                None
            }
        };
        let (survey, current) = (survey.as_ref(), cluster.revision()?);
        let planned_at = self.planned_at.unwrap_or(current);
        if planned_at > current {
            bail!("--planned-at {planned_at} is in the future: the cluster is at revision {current}");
        }
        let (ranges, work) = (self.live_ranges(survey), ScratchDir::within(&arguments.work_dir())?);
        let run = Run { cluster_id: cluster.id(), revision: source.revision(), planned_at };
        // The deletes of the restore itself are no conflicts for its reverse.
        let watched = if arguments.reverse { Run { planned_at: current, ..run } } else { run };
        let mut deletions = Deletions::since(cluster, hull(&ranges), watched)?;
        let planner = Planner { restore: self, survey, deletions: &deletions, planned_at };
        let plan = planner.plan(&copy.keys, &ranges, current, &work)?;
        let line = line.without(&["--time"]).with("--revision", source.revision()).with("--planned-at", planned_at);
        let forward = survey.filter(|_| !arguments.reverse);
        warnings.extend(forward.iter().flat_map(|survey| &survey.warnings).chain(&deletions.warning).cloned());
        let report = Report {
            format: arguments.past.output,
            keys_max: if arguments.limit == 0 { usize::MAX } else { arguments.limit },
            source: &source,
            plan: &plan,
            planned_at,
            is_reverse: arguments.reverse,
            summary: forward.map(|survey| survey.summary.clone()).unwrap_or_default(),
            takes_overwrite: survey.is_none(),
            warnings,
            command: line.with_switch("--yes").to_string(),
            reverse: self.reverse_command(&line, survey),
        };
        if !arguments.yes {
            return report.print_plan().map(|()| true);
        }
        report.print_start()?;
        self.invocation.interrupt.defer();
        if plan.counts.writes() > 0 && arguments.planned_at.is_none() {
            resume::save(run, &self.invocation.line);
        }
        deletions.record(watched);
        copy.keep()?;
        let order = forward.map(|survey| &survey.order);
        let outcome = write::carry_out(&plan, order, (cluster, &self.invocation.interrupt), deletions, &work.0)?;
        if outcome.failure.is_none() {
            [run, watched].into_iter().for_each(resume::finish);
        }
        let is_whole = self.conclude(outcome, &report, copy)?;
        let complaint = forward.map(|survey| survey.check_outcome(cluster)).transpose()?.flatten();
        complaint.iter().for_each(|complaint| output::say(&format!("kuorum keys restore: {complaint}")));
        Ok(is_whole && complaint.is_none())
    }

    /// Refuses to write from another cluster without a confirmation. Returns the command line that has it, and the warnings.
    fn check_origin(&self, source: &Source<'_>) -> Result<(CommandLine, Vec<String>)> {
        let (arguments, line) = (self.arguments, &self.invocation.line);
        let Some(other) = origin::other_cluster(source, self.cluster)? else { return Ok((line.clone(), Vec::new())) };
        if !other.is_certain && arguments.mode().only_creates() {
            return Ok((line.clone(), vec![other.warning]));
        }
        if arguments.yes && !arguments.other_cluster {
            bail!("{}: if you mean that, add --other-cluster", other.warning);
        }
        Ok((line.with_switch("--other-cluster"), vec![other.warning]))
    }

    /// The keys that the restore may write.
    fn live_ranges(&self, survey: Option<&Survey>) -> KeyRanges {
        let mut ranges = survey.map(Survey::ranges).unwrap_or_default();
        if let Subject::Keys { to, .. } = &self.subject {
            ranges.insert(to.range());
        }
        ranges
    }

    fn reverse_command(&self, line: &CommandLine, survey: Option<&Survey>) -> Option<String> {
        match &self.subject {
            _ if self.arguments.reverse => None,
            // Controllers rewrite the objects at once, and must clean up after them.
            Subject::Namespace(Namespace { name, .. }) if survey.is_some_and(|survey| survey.is_namespace_missing) => {
                Some(format!("kubectl delete namespace {name}"))
            }
            Subject::Namespace(_) | Subject::Keys { .. } => {
                Some(line.with_switch("--reverse").with_switch("--yes").to_string())
            }
        }
    }

    /// Reports the outcome, and removes the scratch data unless a rerun may need it.
    fn conclude(&self, outcome: Outcome, report: &Report<'_>, copy: PastCopy) -> Result<bool> {
        let is_full = outcome.failure.as_ref().and_then(cluster::refusal).is_some_and(write::is_quota_full);
        let ending = match outcome.failure {
            None => Ending::Finished,
            Some(_) if report.source.origin().is_some() => Ending::Failed,
            Some(_) if is_full || !self.is_readable(report.source.revision()) => Ending::HistoryAtRisk,
            Some(_) => Ending::Failed,
        };
        let printed = report.print_outcome(&outcome);
        copy.release(ending);
        if let Some(error) = outcome.failure {
            let remedy = if is_full { "; see kuorum status" } else { "" };
            bail!("{error:#}{remedy}. Continue with: {}", report.command);
        }
        if outcome.conflicts > 0 {
            let keys = keys_text(outcome.conflicts);
            output::say(&format!("kuorum keys restore: {keys} not restored, because of writes after the plan"));
        }
        printed.map(|()| outcome.conflicts == 0)
    }

    /// Whether the history is known to still have a revision. It asks once, since the cluster may be down.
    fn is_readable(&self, revision: i64) -> bool {
        let key = match &self.subject {
            Subject::Keys { from, .. } => from.range().start(),
            Subject::Namespace(namespace) => &namespace.root,
        };
        let mut request = cluster::range_request(KeyRange::One(key));
        (request.revision, request.count_only) = (revision, true);
        self.cluster.wait(cluster::kv(self.cluster.link().service()).range(request)).is_ok()
    }
}

/// The smallest range that covers all of these.
fn hull(ranges: &KeyRanges) -> KeyRange<'_> {
    let start = ranges.iter().next().expect("a restore has keys").start();
    match ranges.iter().last() {
        Some(KeyRange::Span(_, end)) => KeyRange::Span(start, end),
        Some(KeyRange::From(_) | KeyRange::One(_)) | None => KeyRange::From(start),
    }
}
