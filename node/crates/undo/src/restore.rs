//! `kuorum keys restore`: copies the past keys, makes a plan, and carries it out.
//!
//! This module leads through the run. [`prepare`] has the steps up to the plan, which write nothing to the cluster.

mod copy;
mod flags;
mod planner;
mod prepare;
mod quota;

use std::process::ExitCode;

use anyhow::{Result, bail};
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_client::{exit_code, output};
use kuorum_proto::kuorum::v1::MomentRequest;
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::key_ranges::KeyRanges;

use self::copy::Ending;
pub(super) use self::flags::RestoreArgs;
use self::flags::Subject;
use self::prepare::Prepared;
use self::quota::Fit;
use super::Invocation;
use super::arguments::PointInTime;
use super::cluster::{self, Cluster};
use super::command::CommandLine;
use super::deletions::Deletions;
use super::journal::{Journal, JournalWriter};
use super::kubernetes::{Survey, Verdict};
use super::plan::Plan;
use super::printer::keys_text;
use super::report::Report;
use super::resume::{self, Run};
use super::source;
use super::write::{self, Outcome, WriterParts, Written};

/// One run of the command.
struct Restore<'a> {
    arguments: &'a RestoreArgs,
    subject: Subject,
    cluster: &'a Cluster,
    invocation: &'a Invocation,
    /// The revision of the plan. Later writes are conflicts.
    planned_at: i64,
    /// Whether `planned_at` is that of an earlier plan, from `--planned-at` or from an unfinished run.
    has_earlier_plan: bool,
    /// For `--reverse`: the writes of the restore, if this user has made them on this machine.
    journal: Option<Journal>,
}

/// Runs `kuorum keys restore`, and continues the unfinished run of the same command line if there is one. The exit
/// code is a failure if a key had a conflict.
pub(super) fn execute(arguments: &RestoreArgs, invocation: &Invocation) -> Result<ExitCode> {
    let subject = arguments.subject()?;
    let mut point_in_time = match subject {
        // Without a point in time, a later check refuses the restore, and names the one before the deletion.
        Subject::Objects(_) => arguments.past.point_in_time()?,
        Subject::Keys { .. } => arguments.past.earlier_point()?,
    };
    let cluster = Cluster::open(&arguments.past.connection, invocation)?;

    let mut line = invocation.line.clone();
    let mut earlier_plan = arguments.planned_at;
    if let Some(Run { revision, planned_at, .. }) = resume::find(cluster.id(), &invocation.line) {
        output::say(&format!(
            "Continuing the unfinished restore of revision {revision}, planned at {planned_at}. \
             For a new plan, add --planned-at {}.",
            cluster.revision()?
        ));
        point_in_time = PointInTime::Revision(revision);
        earlier_plan = Some(planned_at);
        line = line.with("--planned-at", planned_at);
    }

    let mut journal = None;
    if arguments.reverse
        && let PointInTime::Revision(revision) = point_in_time
        && let Some(planned_at) = earlier_plan
    {
        let reversed_run = Run { cluster_id: cluster.id(), revision, planned_at };
        journal = Journal::read(reversed_run, &arguments.identity(&subject, arguments.mode()));
    }

    let current = cluster.revision()?;
    let planned_at = earlier_plan.unwrap_or(current);
    if planned_at > current {
        bail!(
            "--planned-at {planned_at} is in the future: the cluster is at revision {current}; check that --endpoints \
             names the cluster for which the plan was made"
        );
    }

    let has_earlier_plan = earlier_plan.is_some();
    let restore = Restore { arguments, subject, cluster: &cluster, invocation, planned_at, has_earlier_plan, journal };
    restore.run(point_in_time).map_err(|error| source::point_to_backups(error, &cluster, point_in_time, &line))
}

impl<'a> Restore<'a> {
    /// Makes the plan and prints it. With `--yes`, it also carries the plan out, and prints the outcome.
    fn run(&self, point_in_time: PointInTime) -> Result<ExitCode> {
        let arguments = self.arguments;
        let work = ScratchDir::within(&arguments.work_dir())?;
        let (source, sorter) = self.open_source(point_in_time, &work)?;
        let (line, mut warnings) = self.check_origin(&source)?;
        let mut prepared = self.prepare(&source, sorter, work, &mut warnings)?;
        self.check_quota(&mut prepared, &mut warnings)?;

        let Prepared { run, plan, mut copy, deletions, survey, verdict, kept, fit, work } = prepared;
        // The order, the warnings and the checks of a survey are about restoring objects, not about removing them.
        let forward_survey = if arguments.reverse { None } else { survey.as_ref() };

        let mut summary = Vec::new();
        if let Some(survey) = forward_survey {
            summary.extend_from_slice(&survey.summary);
            warnings.extend_from_slice(&survey.warnings);
        }
        warnings.extend(deletions.warning.clone());
        warnings.extend_from_slice(&verdict.warnings);
        warnings.extend_from_slice(&verdict.complaints);

        let is_over_quota = matches!(fit, Fit::Exceeds(_));
        if !arguments.yes && plan.counts.writes() > 0 {
            // The user may free the quota by a compaction.
            let may_be_compacted = is_over_quota || self.may_be_compacted()?;
            summary.extend(copy.keep_for_plan(may_be_compacted)?);
        }

        // The printed commands name both revisions, so that they mean the same plan at any later time.
        let line =
            line.without(&["--time"]).with_value("--revision", run.revision).with("--planned-at", run.planned_at);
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
            takes_overwrite: survey.is_none(),
            warnings,
            command: line.with_switch("--yes").to_string(),
            reverse: self.reverse_command(&line, forward_survey),
        };
        if !arguments.yes {
            report.print_plan()?;
            return Ok(ExitCode::SUCCESS);
        }

        report.print_start()?;
        let parts = self.begin_writes(run, &plan, deletions);
        copy.keep()?;
        let order = forward_survey.map(|survey| &survey.order);
        let outcome = write::carry_out(&plan, order, parts, &work.0)?;

        let ending = ending(&outcome, &verdict);
        // Nothing is half done if the first run was refused altogether.
        let is_refused_at_once = ending == Ending::Refused && !self.has_earlier_plan;
        if outcome.failure.is_none() || is_refused_at_once {
            resume::finish(run);
        }
        if outcome.failure.is_none() {
            // A reverse keeps no key, and so ends the record.
            kept.save(run.cluster_id, &arguments.identity(&self.subject, arguments.mode()));
        }

        // A failure to print must not skip the cleanup, so it is returned last.
        let printed = report.print_outcome(&outcome);
        copy.release(ending, || self.is_readable(run.revision));
        let code = self.conclude(outcome, &line)?;
        let has_complaints = self.print_complaints(verdict, forward_survey)?;
        printed?;
        Ok(if has_complaints { ExitCode::FAILURE } else { code })
    }

    /// Refuses to write a plan that may not fit into the quota, unless `--over-quota` is given. In all other cases of
    /// doubt about the quota, it adds a warning.
    fn check_quota(&self, prepared: &mut Prepared<'_>, warnings: &mut Vec<String>) -> Result<()> {
        match &prepared.fit {
            Fit::Exceeds(reason) if self.arguments.yes && !self.arguments.over_quota => {
                // The user may free the quota by a compaction, which would remove the past keys.
                if let Some(note) = prepared.copy.keep_for_plan(true)? {
                    output::say(&note);
                }
                bail!("nothing was written: {reason}");
            }
            Fit::Exceeds(warning) | Fit::Unknown(warning) => warnings.push(warning.clone()),
            Fit::Fits => {}
        }
        Ok(())
    }

    /// Prepares the first write: defers signals, records the run for a rerun, and opens the journal for its reverse.
    fn begin_writes(&self, run: Run, plan: &Plan, mut deletions: Deletions<'a>) -> WriterParts<'a> {
        let Self { arguments, cluster, invocation, .. } = *self;
        invocation.interrupt.defer();

        // A command line with --planned-at needs no record to be continued.
        if plan.counts.writes() > 0 && arguments.planned_at.is_none() {
            resume::save(run, &invocation.line);
        } else if !arguments.reverse {
            resume::finish_superseded(run, &invocation.line.without(&["--planned-at"]));
        }
        deletions.start_recording();

        // A reverse only adds to the journal of its restore. A new journal would say that the restore wrote nothing.
        let mut journal = None;
        if !arguments.reverse || self.journal.is_some() {
            let identity = arguments.identity(&self.subject, arguments.mode());
            journal = JournalWriter::open(run, &identity, arguments.reverse);
        }
        WriterParts { cluster, interrupt: &invocation.interrupt, deletions, journal }
    }

    /// Returns true unless the member reports that nothing compacts its history. An etcd or an older release does not
    /// report that.
    fn may_be_compacted(&self) -> Result<bool> {
        let response = source::find_point(self.cluster, MomentRequest::default())?;
        let keeps_history = response.is_some_and(|response| response.keeps_history);
        Ok(!keeps_history)
    }

    /// Returns the command that takes this restore back, or `None` if this run is itself a reverse. `line` is the
    /// command of this plan.
    fn reverse_command(&self, line: &CommandLine, survey: Option<&Survey>) -> Option<String> {
        if self.arguments.reverse {
            return None;
        }

        // Controllers rewrite restored objects at once, and must clean up after them. So kubectl deletes a namespace or
        // CRD that the restore creates.
        if let Subject::Objects(scope) = &self.subject
            && survey.is_some_and(|survey| survey.is_scope_missing)
        {
            return Some(scope.delete_command().to_string());
        }
        Some(line.with_switch("--reverse").with_switch("--yes").to_string())
    }

    /// Turns the outcome of the writes into the result of the command, with the next step for the user. A run that
    /// stopped early is an error, and conflicts give a failing exit code. `line` is the command of this plan.
    fn conclude(&self, outcome: Outcome, line: &CommandLine) -> Result<ExitCode> {
        let is_reverse = self.arguments.reverse;
        let restores_objects = matches!(self.subject, Subject::Objects(_));

        if let Some(error) = outcome.failure {
            let is_quota_full = cluster::refusal(&error).is_some_and(write::is_quota_full);
            let quota_advice = if is_quota_full { "; see kuorum status" } else { "" };
            // There is no Namespace yet that kubectl could delete.
            let reverse_advice =
                if restores_objects && !is_reverse { "To take the writes back, add --reverse. " } else { "" };
            bail!("{error:#}{quota_advice}. {reverse_advice}Continue with: {}", line.with_switch("--yes"));
        }

        if outcome.conflicts > 0 {
            let mut advice = String::new();
            if !restores_objects && !is_reverse {
                let new_plan = line.without(&["--planned-at", "--yes"]).with_switch("--overwrite");
                advice = format!(". To replace those writes too, see the plan of: {new_plan}");
            }
            let keys = keys_text(outcome.conflicts);
            let writes = if self.arguments.span().is_some() { "later writes" } else { "writes after the plan" };
            output::say(&format!("kuorum keys restore: {keys} not written, because of {writes}{advice}"));
        }
        Ok(exit_code(outcome.conflicts == 0))
    }

    /// Prints the complaints about Kubernetes objects that are not restored: those from the plan, and those that a
    /// check of the cluster finds after the writes. Returns true if there are any.
    fn print_complaints(&self, verdict: Verdict, survey: Option<&Survey>) -> Result<bool> {
        let mut complaints = verdict.complaints;
        if let Some(survey) = survey {
            complaints.extend(survey.check_outcome(self.cluster)?);
        }

        for complaint in &complaints {
            output::say(&format!("kuorum keys restore: {complaint}"));
        }
        Ok(!complaints.is_empty())
    }

    /// Returns true if the live history is known to still have `revision`. It does not retry, since the cluster may be
    /// down.
    fn is_readable(&self, revision: i64) -> bool {
        let key = match &self.subject {
            Subject::Keys { from, .. } => from.range().start(),
            Subject::Objects(scope) => &scope.root,
        };
        let mut request = cluster::range_request(KeyRange::One(key));
        request.revision = revision;
        request.count_only = true;

        let mut client = cluster::kv(self.cluster.link().service());
        self.cluster.wait(client.range(request)).is_ok()
    }
}

/// Classifies how a run has ended, which decides whether its copy of the past keys is kept.
fn ending(outcome: &Outcome, verdict: &Verdict) -> Ending {
    if outcome.failure.is_none() {
        let is_all_restored = outcome.conflicts == 0 && verdict.complaints.is_empty();
        return if is_all_restored { Ending::Finished } else { Ending::Conflicts };
    }

    let Written { created, overwritten, deleted } = outcome.written;
    let has_written = created + overwritten + deleted > 0;
    if outcome.refused > 0 && !has_written { Ending::Refused } else { Ending::Stopped }
}

/// Returns one range that covers all of `ranges`, from the start of the first to the end of the last.
fn covering_range(ranges: &KeyRanges) -> KeyRange<'_> {
    let start = ranges.iter().next().expect("a restore has keys").start();
    match ranges.iter().last() {
        Some(KeyRange::Span(_, end)) => KeyRange::Span(start, end),
        Some(KeyRange::From(_) | KeyRange::One(_)) | None => KeyRange::From(start),
    }
}
