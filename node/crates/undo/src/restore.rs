//! `kuorum keys restore`: copies the past keys, makes a plan, and carries it out.

mod copy;
mod flags;
mod planner;

use std::process::ExitCode;

use anyhow::{Result, bail};
use kuorum_base::command::Command;
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_client::{exit_code, output};
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::key_ranges::KeyRanges;

use self::copy::{Ending, PastCopy};
pub(super) use self::flags::RestoreArgs;
use self::flags::Subject;
use self::planner::Planner;
use super::arguments::{Moment, Selection};
use super::cluster::{self, Cluster};
use super::command::CommandLine;
use super::deletions::Deletions;
use super::journal::{Journal, JournalWriter};
use super::kubernetes::{self, Namespace, Survey};
use super::plan::Plan;
use super::printer::keys_text;
use super::report::Report;
use super::resume::{self, Run};
use super::source::{self, Source};
use super::write::{self, Outcome, Written};
use super::{Invocation, origin};

const NO_JOURNAL: &str = "this user has no journal of that restore on this machine, \
    so every key that has got its past state since the plan counts as restored, whoever has written it";

/// One run of the command.
struct Restore<'a> {
    arguments: &'a RestoreArgs,
    subject: Subject,
    cluster: &'a Cluster,
    invocation: &'a Invocation,
    /// The revision of an earlier plan, from `--planned-at` or from an unfinished run.
    planned_at: Option<i64>,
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
    work: ScratchDir,
}

/// Fails if a key had a conflict.
pub(super) fn execute(arguments: &RestoreArgs, invocation: &Invocation) -> Result<ExitCode> {
    let subject = arguments.subject()?;
    let asked = match subject {
        // The refusal then names the moment before the deletion.
        Subject::Namespace(_) => arguments.past.moment()?,
        Subject::Keys { .. } => arguments.past.earlier_moment()?,
    };
    let cluster = Cluster::open(&arguments.past.connection, invocation)?;
    let unfinished = resume::find(cluster.id(), &invocation.line);
    let moment = unfinished.map_or(asked, |run| Moment::Revision(run.revision));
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
    let journal = match (moment, planned_at) {
        (Moment::Revision(revision), Some(planned_at)) if arguments.reverse => {
            Journal::read(Run { cluster_id: cluster.id(), revision, planned_at }, &subject.identity(arguments.mode()))
        }
        _ => None,
    };
    let restore = Restore { arguments, subject, cluster: &cluster, invocation, planned_at, journal };
    restore.run(moment).map_err(|error| source::point_to_backups(error, &cluster, moment, &line))
}

impl<'a> Restore<'a> {
    fn run(&self, moment: Moment) -> Result<ExitCode> {
        let arguments = self.arguments;
        let cluster = self.cluster;
        let source = match (moment, &self.journal) {
            (Moment::Revision(revision), Some(_)) => Source::unread(cluster, revision, &arguments.past),
            (_, _) => Source::open(&arguments.past, moment, Some(cluster))?,
        };
        let (line, mut warnings) = self.check_origin(&source)?;
        let Prepared { run, plan, mut copy, mut deletions, survey, work } = self.prepare(&source, &mut warnings)?;
        let line = line.without(&["--time"]).with("--revision", run.revision).with("--planned-at", run.planned_at);
        let forward = survey.as_ref().filter(|_| !arguments.reverse);
        warnings.extend(forward.iter().flat_map(|survey| &survey.warnings).chain(&deletions.warning).cloned());
        let report = Report {
            format: arguments.past.output,
            keys_max: if arguments.limit == 0 { usize::MAX } else { arguments.limit },
            source: &source,
            plan: &plan,
            planned_at: run.planned_at,
            is_reverse: arguments.reverse,
            summary: forward.map(|survey| survey.summary.clone()).unwrap_or_default(),
            takes_overwrite: survey.is_none(),
            warnings,
            command: line.with_switch("--yes").to_string(),
            reverse: self.reverse_command(&line, forward),
        };
        if !arguments.yes {
            return report.print_plan().map(|()| ExitCode::SUCCESS);
        }
        report.print_start()?;
        self.invocation.interrupt.defer();
        if plan.counts.writes() > 0 && arguments.planned_at.is_none() {
            resume::save(run, &self.invocation.line);
        } else if !arguments.reverse {
            resume::replace(run, &self.invocation.line.without(&["--planned-at"]));
        }
        deletions.record();
        let open_journal = || JournalWriter::open(run, &self.subject.identity(arguments.mode()), arguments.reverse);
        let journal = (!arguments.reverse || self.journal.is_some()).then(open_journal).flatten();
        copy.keep()?;
        let parts = write::WriterParts { cluster, interrupt: &self.invocation.interrupt, deletions, journal };
        let outcome = write::carry_out(&plan, forward.map(|survey| &survey.order), parts, &work.0)?;
        let ending = ending(&outcome);
        // Nothing is half done if the first run was refused altogether.
        if outcome.failure.is_none() || (ending == Ending::Refused && self.planned_at.is_none()) {
            resume::finish(run);
        }
        let printed = report.print_outcome(&outcome);
        copy.release(ending, || self.is_readable(run.revision));
        let code = self.conclude(outcome, &line)?;
        let complaint = forward.map(|survey| survey.check_outcome(cluster)).transpose()?.flatten();
        complaint.iter().for_each(|complaint| output::say(&format!("kuorum keys restore: {complaint}")));
        printed.map(|()| if complaint.is_none() { code } else { ExitCode::FAILURE })
    }

    /// Copies the past keys, and compares them with the live ones.
    fn prepare(&self, source: &Source<'_>, warnings: &mut Vec<String>) -> Result<Prepared<'a>> {
        let arguments = self.arguments;
        let cluster = self.cluster;
        let copy = PastCopy::make(self, source)?;
        if arguments.reverse && self.journal.is_none() {
            warnings.push(NO_JOURNAL.to_owned());
        }
        let survey = match &self.subject {
            _ if self.journal.is_some() => None,
            Subject::Namespace(namespace) => Some(Survey::of(namespace, &copy.keys, cluster)?),
            Subject::Keys { from, .. } => {
                warnings.extend(kubernetes::prefix_warnings(from, &copy.keys)?);
                if copy.keys.is_empty() && !arguments.reverse {
                    warnings.push(format!("{}, so --delete-new deletes all", from.none_at(source.revision())));
                }
                None
            }
        };
        let current = cluster.revision()?;
        let planned_at = self.planned_at.unwrap_or(current);
        if planned_at > current {
            bail!("--planned-at {planned_at} is in the future: the cluster is at revision {current}");
        }
        let ranges = self.live_ranges(survey.as_ref());
        let work = ScratchDir::within(&arguments.work_dir())?;
        let run = Run { cluster_id: cluster.id(), revision: source.revision(), planned_at };
        // The deletes of the restore itself are no conflicts for its reverse.
        let watched = if arguments.reverse { Run { planned_at: current, ..run } } else { run };
        let deletions = Deletions::since(cluster, hull(&ranges), watched)?;
        let planner = Planner { restore: self, survey: survey.as_ref(), deletions: &deletions, planned_at };
        let plan = planner.plan(&copy.keys, &ranges, current, &work)?;
        if let Some(journal) = self.journal.as_ref().filter(|_| plan.counts.foreign > 0) {
            warnings.push(format!(
                "writes since the plan that are not in the journal stay. If the restore ran elsewhere too, reverse it \
                 there too, or delete {} to go by the values",
                journal.path.display()
            ));
        }
        Ok(Prepared { run, plan, copy, deletions, survey, work })
    }

    /// Refuses to write from another cluster without a confirmation. Returns the command line that has it, and the
    /// warnings.
    fn check_origin(&self, source: &Source<'_>) -> Result<(CommandLine, Vec<String>)> {
        let arguments = self.arguments;
        let line = &self.invocation.line;
        let keys = match &self.subject {
            Subject::Keys { from, .. } => from.clone(),
            Subject::Namespace(namespace) => namespace.all_keys(),
        };
        let Some(other) = origin::check(source, self.cluster, keys.range())? else {
            return Ok((line.clone(), Vec::new()));
        };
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
        let mut ranges = KeyRanges::default();
        match (&self.subject, survey) {
            (Subject::Keys { to, .. }, _) => ranges.insert(to.range()),
            (Subject::Namespace(_), Some(survey)) => return survey.ranges(),
            (Subject::Namespace(namespace), None) => ranges.insert(Selection::prefix(namespace.root.clone()).range()),
        }
        ranges
    }

    fn reverse_command(&self, line: &CommandLine, survey: Option<&Survey>) -> Option<String> {
        match &self.subject {
            _ if self.arguments.reverse => None,
            // Controllers rewrite the objects at once, and must clean up after them.
            Subject::Namespace(Namespace { name, .. }) if survey.is_some_and(|survey| survey.is_namespace_missing) => {
                Some(Command::DeleteNamespace { name }.to_string())
            }
            Subject::Namespace(_) | Subject::Keys { .. } => {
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
                Subject::Namespace(_) if !self.arguments.reverse => "To take the writes back, add --reverse. ",
                Subject::Namespace(_) | Subject::Keys { .. } => "",
            };
            bail!("{error:#}{remedy}. {reverse}Continue with: {}", line.with_switch("--yes"));
        }
        if outcome.conflicts > 0 {
            let advice = match self.subject {
                Subject::Keys { .. } if !self.arguments.reverse => {
                    let new_plan = line.without(&["--planned-at", "--yes"]).with_switch("--overwrite");
                    format!(". To replace those writes too, see the plan of: {new_plan}")
                }
                Subject::Keys { .. } | Subject::Namespace(_) => String::new(),
            };
            let keys = keys_text(outcome.conflicts);
            output::say(&format!("kuorum keys restore: {keys} not written, because of writes after the plan{advice}"));
        }
        Ok(exit_code(outcome.conflicts == 0))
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

fn ending(outcome: &Outcome) -> Ending {
    let Written { created, overwritten, deleted } = outcome.written;
    match outcome.failure {
        None if outcome.conflicts == 0 => Ending::Finished,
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
