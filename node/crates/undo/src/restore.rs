//! `kuorum keys restore`: copies the past keys, makes a plan, and carries it out.

mod copy;
mod flags;
mod planner;
mod quota;

use std::process::ExitCode;

use anyhow::{Result, bail};
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_client::{exit_code, output};
use kuorum_proto::kuorum::v1::MomentRequest;
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::key_ranges::KeyRanges;

use self::copy::{Ending, PastCopy};
pub(super) use self::flags::RestoreArgs;
use self::flags::Subject;
use self::planner::{Planner, SpanFindings};
use self::quota::Fit;
use super::arguments::{PointInTime, Selection};
use super::changes::ChangeSorter;
use super::cluster::{self, Cluster};
use super::command::CommandLine;
use super::deletions::Deletions;
use super::journal::{Journal, JournalWriter};
use super::kept_keys::KeptKeys;
use super::kubernetes::{Review, Survey, Verdict};
use super::plan::Plan;
use super::printer::keys_text;
use super::report::Report;
use super::resume::{self, Run};
use super::source::{self, Source};
use super::write::{self, Outcome, WriterParts, Written};
use super::{Invocation, origin};

const NO_JOURNAL: &str = "this user has no journal of that restore on this machine, \
    so every key that has got its past state since the plan counts as restored, whoever has written it";

/// One run of the command.
struct Restore<'a> {
    arguments: &'a RestoreArgs,
    subject: Subject,
    cluster: &'a Cluster,
    invocation: &'a Invocation,
    /// Later writes are conflicts.
    planned_at: i64,
    /// Whether `planned_at` is that of an earlier plan, from `--planned-at` or from an unfinished run.
    is_planned: bool,
    /// For `--reverse`: the writes of the restore, if this user has made them on this machine.
    journal: Option<Journal>,
}

/// A plan, and all that its writes need.
struct Prepared<'a> {
    run: Run,
    plan: Plan,
    copy: PastCopy,
    deletions: Deletions<'a>,
    survey: Option<Survey>,
    verdict: Verdict,
    kept: KeptKeys,
    fit: Fit,
    work: ScratchDir,
}

/// Fails if a key had a conflict.
pub(super) fn execute(arguments: &RestoreArgs, invocation: &Invocation) -> Result<ExitCode> {
    let subject = arguments.subject()?;
    let asked = match subject {
        // The refusal then names the moment before the deletion.
        Subject::Objects(_) => arguments.past.point_in_time()?,
        Subject::Keys { .. } => arguments.past.earlier_point()?,
    };
    let cluster = Cluster::open(&arguments.past.connection, invocation)?;
    let unfinished = resume::find(cluster.id(), &invocation.line);
    let point_in_time = unfinished.map_or(asked, |run| PointInTime::Revision(run.revision));
    let mut line = invocation.line.clone();
    if let Some(Run { revision, planned_at, .. }) = unfinished {
        output::say(&format!(
            "Continuing the unfinished restore of revision {revision}, planned at {planned_at}. \
             For a new plan, add --planned-at {}.",
            cluster.revision()?
        ));
        line = line.with("--planned-at", planned_at);
    }
    let planned_at = unfinished.map(|run| run.planned_at).or(arguments.planned_at);
    let journal = match (point_in_time, planned_at) {
        (PointInTime::Revision(revision), Some(planned_at)) if arguments.reverse => Journal::read(
            Run { cluster_id: cluster.id(), revision, planned_at },
            &arguments.identity(&subject, arguments.mode()),
        ),
        _ => None,
    };
    let current = cluster.revision()?;
    let (is_planned, planned_at) = (planned_at.is_some(), planned_at.unwrap_or(current));
    if planned_at > current {
        bail!("--planned-at {planned_at} is in the future: the cluster is at revision {current}");
    }
    let restore = Restore { arguments, subject, cluster: &cluster, invocation, planned_at, is_planned, journal };
    restore.run(point_in_time).map_err(|error| source::point_to_backups(error, &cluster, point_in_time, &line))
}

impl<'a> Restore<'a> {
    fn run(&self, point_in_time: PointInTime) -> Result<ExitCode> {
        let arguments = self.arguments;
        let work = ScratchDir::within(&arguments.work_dir())?;
        let (source, sorter) = self.open(point_in_time, &work)?;
        let (line, mut warnings) = self.check_origin(&source)?;
        let mut prepared = self.prepare(&source, sorter, work, &mut warnings)?;
        let Prepared { run, survey, verdict, fit, .. } = &prepared;
        let line =
            line.without(&["--time"]).with_value("--revision", run.revision).with("--planned-at", run.planned_at);
        let forward = survey.as_ref().filter(|_| !arguments.reverse);
        let is_over_quota = matches!(fit, Fit::Exceeds(_));
        match fit {
            Fit::Exceeds(text) if arguments.yes && !arguments.over_quota => {
                let text = text.clone();
                prepared.copy.keep_for_plan(true)?.iter().for_each(|note| output::say(note));
                bail!("nothing was written: {text}");
            }
            Fit::Exceeds(text) | Fit::Unknown(text) => warnings.push(text.clone()),
            Fit::Fits => {}
        }
        warnings.extend(forward.iter().flat_map(|survey| &survey.warnings).chain(&prepared.deletions.warning).cloned());
        warnings.extend(verdict.warnings.iter().chain(&verdict.complaints).cloned());
        let mut summary = forward.map(|survey| survey.summary.clone()).unwrap_or_default();
        let (reverse, takes_overwrite) = (self.reverse_command(&line, forward), survey.is_none());
        if !arguments.yes && prepared.plan.counts.writes() > 0 {
            // The remedy for the quota is a compaction.
            summary.extend(prepared.copy.keep_for_plan(is_over_quota || self.may_be_compacted()?)?);
        }
        let Prepared { run, plan, mut copy, deletions, survey, verdict, kept, work, .. } = prepared;
        let report = Report {
            format: arguments.past.output,
            keys_max: if arguments.limit == 0 { usize::MAX } else { arguments.limit },
            source: &source,
            span: arguments.span(),
            plan: &plan,
            planned_at: run.planned_at,
            is_reverse: arguments.reverse,
            keeps_new: arguments.keeps_new(),
            records_kept: !kept.is_empty(),
            is_over_quota,
            complaint: verdict.complaints.first().cloned(),
            summary,
            takes_overwrite,
            warnings,
            command: line.with_switch("--yes").to_string(),
            reverse,
        };
        if !arguments.yes {
            return report.print_plan().map(|()| ExitCode::SUCCESS);
        }
        report.print_start()?;
        let parts = self.begin_writes(run, &plan, deletions);
        copy.keep()?;
        let forward = survey.as_ref().filter(|_| !arguments.reverse);
        let outcome = write::carry_out(&plan, forward.map(|survey| &survey.order), parts, &work.0)?;
        let ending = ending(&outcome, &verdict);
        // Nothing is half done if the first run was refused altogether.
        if outcome.failure.is_none() || (ending == Ending::Refused && !self.is_planned) {
            resume::finish(run);
        }
        if outcome.failure.is_none() {
            // A reverse keeps no key, and so ends the record.
            kept.save(run.cluster_id, &arguments.identity(&self.subject, arguments.mode()));
        }
        let printed = report.print_outcome(&outcome);
        copy.release(ending, || self.is_readable(run.revision));
        let code = self.conclude(outcome, &line)?;
        let mut complaints = verdict.complaints;
        complaints.extend(forward.map(|survey| survey.check_outcome(self.cluster)).transpose()?.flatten());
        complaints.iter().for_each(|complaint| output::say(&format!("kuorum keys restore: {complaint}")));
        printed.map(|()| if complaints.is_empty() { code } else { ExitCode::FAILURE })
    }

    /// Also returns the sorter for the changes of a span, unless the journal stands in for them.
    fn open(&self, point_in_time: PointInTime, work: &ScratchDir) -> Result<(Source<'a>, Option<ChangeSorter>)> {
        let past = &self.arguments.past;
        match (point_in_time, &self.subject, self.arguments.span()) {
            (PointInTime::Revision(revision), ..) if self.journal.is_some() => {
                Ok((Source::unread(self.cluster, revision, past), None))
            }
            (_, Subject::Keys { from, .. }, Some(span)) => {
                let sorter = ChangeSorter::new(from.clone(), span, &work.0);
                Source::of_span(past, span, self.cluster, sorter).map(|(source, sorter)| (source, Some(sorter)))
            }
            (_, _, _) => Ok((Source::open(past, point_in_time, Some(self.cluster))?, None)),
        }
    }

    /// Copies the past keys, and compares them with the live ones.
    fn prepare(
        &self,
        source: &Source<'_>,
        sorter: Option<ChangeSorter>,
        work: ScratchDir,
        warnings: &mut Vec<String>,
    ) -> Result<Prepared<'a>> {
        let Self { arguments, cluster, .. } = *self;
        let mut copy = PastCopy::make(self, source, sorter)?;
        warnings.append(&mut copy.warnings);
        if arguments.reverse && self.journal.is_none() {
            warnings.push(NO_JOURNAL.to_owned());
        }
        let survey = match &self.subject {
            _ if self.journal.is_some() => None,
            Subject::Objects(scope) => Some(Survey::of(scope, &copy.keys, cluster, arguments.pods())?),
            Subject::Keys { from, .. } => {
                if copy.keys.is_empty() && arguments.delete_new && !arguments.reverse && copy.changes.is_none() {
                    warnings.push(format!("{}, so --delete-new deletes all", from.none_at(source.revision())));
                }
                None
            }
        };
        let current = cluster.revision()?;
        // The deletes after a span are read only up to the start of the command.
        let planned_at = if self.is_planned || copy.changes.is_some() { self.planned_at } else { current };
        let ranges = self.live_ranges(survey.as_ref());
        let run = Run { cluster_id: cluster.id(), revision: source.revision(), planned_at };
        let watched = match &copy.changes {
            // The deletes of the restore itself are no conflicts for its reverse.
            _ if arguments.reverse => Run { planned_at: current, ..run },
            Some(_) if !arguments.mode().overwrites => Run { planned_at: planned_at.min(copy.planned_at), ..run },
            Some(_) | None => run,
        };
        let deletions = Deletions::since(cluster, hull(&ranges), watched)?;
        let is_reviewed = survey.is_none() && !arguments.reverse && arguments.to_prefix.is_none();
        let review = is_reviewed.then(|| Review::new(cluster, arguments.kubernetes_root(), arguments.pods()));
        let mut planner = Planner {
            restore: self,
            survey: survey.as_ref(),
            deletions: &deletions,
            planned_at,
            review,
            kept_before: if copy.changes.is_some() { KeptKeys::read(cluster.id()) } else { KeptKeys::default() },
            findings: SpanFindings::default(),
        };
        let plan = planner.plan(&copy, &ranges, current, &work)?;
        let verdict = planner.review.map(|review| review.finish(source, &self.invocation.line));
        let verdict = verdict.transpose()?.unwrap_or_default();
        warnings.extend(self.plan_warnings(&plan, run));
        warnings.extend(planner.findings.warnings(run.revision));
        let kept = planner.findings.kept;
        let fit = quota::check(cluster, &plan.counts)?;
        Ok(Prepared { run, plan, copy, deletions, survey, verdict, kept, fit, work })
    }

    fn plan_warnings(&self, plan: &Plan, run: Run) -> impl Iterator<Item = String> {
        let replaces = plan.counts.overwrite + plan.counts.delete > 0 && !self.arguments.reverse;
        let deletes_unasked = plan.counts.delete > 0 && !self.arguments.delete_new && !self.arguments.reverse;
        let warnings = [
            self.journal.as_ref().filter(|_| plan.counts.foreign > 0).map(|journal| {
                format!(
                    "writes since the plan that are not in the journal stay. If the restore ran elsewhere too, reverse \
                     it there too, or delete {} to go by the values",
                    journal.path.display()
                )
            }),
            (replaces && self.is_planned && !self.is_readable(run.planned_at)).then(|| {
                format!(
                    "revision {} of the plan is compacted, so only backups can reverse the overwrites and deletes. A \
                     new plan, without --planned-at, can be reversed until the next compaction",
                    run.planned_at
                )
            }),
            deletes_unasked.then(|| {
                let keys = keys_text(plan.counts.delete);
                format!("this deletes {keys} that any client has created in these revisions: --keep-new keeps them")
            }),
        ];
        warnings.into_iter().flatten()
    }

    /// Records the run, for a rerun and for its reverse.
    fn begin_writes(&self, run: Run, plan: &Plan, mut deletions: Deletions<'a>) -> WriterParts<'a> {
        let Self { arguments, cluster, invocation, .. } = *self;
        invocation.interrupt.defer();
        if plan.counts.writes() > 0 && arguments.planned_at.is_none() {
            resume::save(run, &invocation.line);
        } else if !arguments.reverse {
            resume::replace(run, &invocation.line.without(&["--planned-at"]));
        }
        deletions.record();
        let identity = arguments.identity(&self.subject, arguments.mode());
        let has_journal = !arguments.reverse || self.journal.is_some();
        let journal = has_journal.then(|| JournalWriter::open(run, &identity, arguments.reverse)).flatten();
        WriterParts { cluster, interrupt: &invocation.interrupt, deletions, journal }
    }

    /// An etcd or an older release does not say.
    fn may_be_compacted(&self) -> Result<bool> {
        Ok(!source::find_point(self.cluster, MomentRequest::default())?.is_some_and(|found| found.keeps_history))
    }

    /// Refuses to write from another cluster without a confirmation. Returns the command line that has it, and the
    /// warnings.
    fn check_origin(&self, source: &Source<'_>) -> Result<(CommandLine, Vec<String>)> {
        let arguments = self.arguments;
        let line = &self.invocation.line;
        let keys = match &self.subject {
            Subject::Keys { from, .. } => from.clone(),
            Subject::Objects(scope) => scope.all_keys(),
        };
        let Some(other) = origin::check(source, self.cluster, keys.range())? else {
            return Ok((line.clone(), Vec::new()));
        };
        if !other.is_certain && arguments.writes().only_creates() {
            return Ok((line.clone(), vec![other.warning]));
        }
        if arguments.yes && !arguments.other_cluster {
            bail!("{}: if you mean that, add --other-cluster", other.warning);
        }
        Ok((line.with_switch("--other-cluster"), vec![other.warning]))
    }

    /// The keys that the restore may write.
    fn live_ranges(&self, survey: Option<&Survey>) -> KeyRanges {
        let mut ranges = KeyRanges::default();
        match (&self.subject, survey) {
            (Subject::Keys { to, .. }, _) => ranges.insert(to.range()),
            (Subject::Objects(_), Some(survey)) => return survey.ranges(),
            (Subject::Objects(scope), None) => ranges.insert(Selection::prefix(scope.root.clone()).range()),
        }
        ranges
    }

    fn reverse_command(&self, line: &CommandLine, survey: Option<&Survey>) -> Option<String> {
        match &self.subject {
            _ if self.arguments.reverse => None,
            // Controllers rewrite the objects at once, and must clean up after them.
            Subject::Objects(scope) if survey.is_some_and(|survey| survey.is_scope_missing) => {
                Some(scope.delete_command().to_string())
            }
            Subject::Objects(_) | Subject::Keys { .. } => {
                Some(line.with_switch("--reverse").with_switch("--yes").to_string())
            }
        }
    }

    /// Says what to do next. `line` is the command of this plan. Fails after conflicts.
    fn conclude(&self, outcome: Outcome, line: &CommandLine) -> Result<ExitCode> {
        if let Some(error) = outcome.failure {
            let is_full = cluster::refusal(&error).is_some_and(write::is_quota_full);
            let remedy = if is_full { "; see kuorum status" } else { "" };
            let reverse = match self.subject {
                // There is no Namespace yet that kubectl could delete.
                Subject::Objects(_) if !self.arguments.reverse => "To take the writes back, add --reverse. ",
                Subject::Objects(_) | Subject::Keys { .. } => "",
            };
            bail!("{error:#}{remedy}. {reverse}Continue with: {}", line.with_switch("--yes"));
        }
        if outcome.conflicts > 0 {
            let advice = match self.subject {
                Subject::Keys { .. } if !self.arguments.reverse => {
                    let new_plan = line.without(&["--planned-at", "--yes"]).with_switch("--overwrite");
                    format!(". To replace those writes too, see the plan of: {new_plan}")
                }
                Subject::Keys { .. } | Subject::Objects(_) => String::new(),
            };
            let keys = keys_text(outcome.conflicts);
            let writes = if self.arguments.span().is_some() { "later writes" } else { "writes after the plan" };
            output::say(&format!("kuorum keys restore: {keys} not written, because of {writes}{advice}"));
        }
        Ok(exit_code(outcome.conflicts == 0))
    }

    /// Whether the history is known to still have a revision. It asks once, since the cluster may be down.
    fn is_readable(&self, revision: i64) -> bool {
        let key = match &self.subject {
            Subject::Keys { from, .. } => from.range().start(),
            Subject::Objects(scope) => &scope.root,
        };
        let mut request = cluster::range_request(KeyRange::One(key));
        (request.revision, request.count_only) = (revision, true);
        self.cluster.wait(cluster::kv(self.cluster.link().service()).range(request)).is_ok()
    }
}

fn ending(outcome: &Outcome, verdict: &Verdict) -> Ending {
    let Written { created, overwritten, deleted } = outcome.written;
    match outcome.failure {
        None if outcome.conflicts == 0 && verdict.complaints.is_empty() => Ending::Finished,
        None => Ending::Conflicts,
        Some(_) if outcome.refused > 0 && created + overwritten + deleted == 0 => Ending::Refused,
        Some(_) => Ending::Stopped,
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
