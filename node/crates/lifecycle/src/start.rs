//! Starts a member, whatever its data directory holds.
//!
//! A start is a loop: inspect the directory, poll the peers, ask [`plan`] for the next step, and execute that step. It
//! ends with open data, or with an error. [`plan`] defines the terms.
//!
//! The waits here have no timeout, since a restart would only wait again.

mod execution;
mod first_data;
mod forced;
mod inspection;
mod requested;
mod role;
mod startup_responder;

use std::time::Duration;

use anyhow::Result;
use kuorum_backup::{PlannedRestore, restore_input};
use kuorum_base::clock::Stopwatch;
use kuorum_base::warn;
use kuorum_config::{Config, Options};
use kuorum_member::flags;
use kuorum_member::high_water::HighWater;
use kuorum_member::member_state::{Phase, SharedMemberState};
use kuorum_store::mvcc::MvccLimits;

use self::inspection::Inspection;
pub use self::inspection::{Opened, exit_if_opening, mark_if_corrupt};
pub use self::requested::run_if_requested;
pub use self::startup_responder::StartupResponder;
use crate::dir::{FirstStart, MemberDir, known_peers};
use crate::peers::{QUICK_TIMEOUT, poll};
use crate::plan::{self, Backups, Directory, Flags, ForceFlag, Peer, PeerAnswer, Plan, Situation};
use crate::restore;
use crate::review;
use crate::running::reconcile;
use crate::wait_log::WaitLog;

/// How long a member that waits anyway gives its peers to answer.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a start waits for the standby in another site. One that is down must not keep the voters from serving.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a failed read or write of the data directory is tried again.
const DISK_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a listing of the backup target is reused.
const SURVEY_INTERVAL: Duration = Duration::from_secs(5);

/// The settings and functions that a start gets from the server.
pub struct StartParts<'a> {
    pub config: &'a Config,
    pub options: &'a Options,
    pub limits: MvccLimits,
    pub state: &'a SharedMemberState,
    /// Lists the backup target. With `None` it looks for backups of the cluster that the flags would bootstrap. With
    /// the result of a restore, it looks for backups that are newer than that result.
    pub survey_backups: &'a dyn Fn(Option<PlannedRestore>) -> Backups,
    /// Returns the highest revision of any cluster in the backup target, or 0 if the target has no backups.
    pub highest_backed_up: &'a dyn Fn() -> i64,
    pub download: &'a restore::Download<'a>,
    /// Runs the work, and meanwhile answers on this member's URLs as the startup responder says.
    pub while_unavailable: &'a WhileUnavailable<'a>,
}

pub type WhileUnavailable<'a> = dyn Fn(&StartupResponder, &mut dyn FnMut()) -> std::io::Result<()> + 'a;

/// The outcome of one plan.
enum Step {
    /// The data is open, and the member can serve it.
    Done(Box<Opened>),
    /// The directory has changed.
    Acted,
    /// The member must wait for its peers, its disk or an operator.
    Waited,
}

/// Opens the data directory, after any bootstrap, restore, rebuild or wait that is needed to get usable data. A failed
/// first start leaves nothing behind.
///
/// # Errors
/// If the member can't start. The error says why, and what to do.
pub fn run(parts: &StartParts<'_>) -> Result<Opened> {
    let startup_responder = StartupResponder::new(parts.config);
    let mut start = Start {
        parts,
        startup_responder: &startup_responder,
        inspection: None,
        first_start: None,
        has_made_data: false,
        has_logged_mismatch: false,
        earlier_peers: None,
        backups: None,
        stale_restore: None,
        probing_since: None,
        log: WaitLog::default(),
    };
    let outcome = start.run();

    if outcome.is_err()
        && let Some(first_start) = start.first_start.take()
    {
        // The last inspection may still hold the lock of the directory.
        drop(start);
        let dir = MemberDir::of(parts.config);
        if let Ok(_lock) = dir.lock(Duration::ZERO) {
            dir.discard_first_start(&first_start);
        }
    }
    outcome
}

/// The state of a start between two plans.
struct Start<'a> {
    parts: &'a StartParts<'a>,
    startup_responder: &'a StartupResponder,
    /// The last inspection of the directory. `None` if it has to be repeated.
    inspection: Option<Inspection>,
    /// The directories that this start has created, and removes if it fails. `None` if they were in use before.
    first_start: Option<FirstStart>,
    /// Whether this start has given the member its first data, by a bootstrap, a join or a restore.
    has_made_data: bool,
    has_logged_mismatch: bool,
    /// The answers to the previous poll.
    earlier_peers: Option<Vec<Peer>>,
    backups: Option<SurveyedBackups>,
    /// The result of a restore that was undone, since it was behind the backups.
    stale_restore: Option<PlannedRestore>,
    /// Since when a forced start has looked for a quorum of the others.
    probing_since: Option<Stopwatch>,
    log: WaitLog,
}

/// The result of the last listing of the backup target.
struct SurveyedBackups {
    backups: Backups,
    since: Stopwatch,
}

impl Start<'_> {
    /// Executes plans until the data is open, or until one of them fails.
    fn run(&mut self) -> Result<Opened> {
        let dir = MemberDir::of(self.parts.config);
        self.first_start = dir.make_for_first_start()?;
        // The inspection reports a directory that can't be read.
        review::publish(&dir, self.parts.state).ok();

        loop {
            let inspection = self.inspect()?;
            // Members that join or restore by themselves poll each other, so one without usable data must answer from
            // the first step on.
            let polls_peers = self.parts.options.auto_join || self.parts.config.restore.is_some();
            let is_polled_by_peers = polls_peers && inspection.opened.is_none();
            self.inspection = Some(inspection);

            let mut step = if is_polled_by_peers { Step::Waited } else { self.step()? };
            if matches!(step, Step::Waited) {
                step = self.step_until_progress()?;
            }
            if let Step::Done(opened) = step {
                return Ok(*opened);
            }
        }
    }

    /// Repeats steps until one does more than wait, and returns its outcome. Meanwhile the startup responder reports
    /// the member's state to those who ask.
    fn step_until_progress(&mut self) -> Result<Step> {
        let while_unavailable = self.parts.while_unavailable;
        let startup_responder = self.startup_responder;

        let mut step = Ok(Step::Waited);
        while_unavailable(startup_responder, &mut || {
            while matches!(step, Ok(Step::Waited)) {
                step = self.step();
            }
        })?;
        step
    }

    /// Returns the last inspection of the directory if it is still current. Otherwise inspects the directory again, and
    /// publishes the result.
    fn inspect(&mut self) -> Result<Inspection> {
        let earlier_directory = match self.inspection.take() {
            Some(inspection) if inspection.is_current() => return Ok(inspection),
            // The rest of the outdated inspection is dropped here, which closes its data.
            Some(outdated) => Some(outdated.directory),
            None => None,
        };
        let inspection = Inspection::new(self.parts, earlier_directory.as_ref())?;

        let is_empty = matches!(inspection.directory, Directory::Empty { .. });
        if !is_empty && !self.has_made_data {
            // The data is not from this start, so a failure must not remove it. A volume may have been mounted.
            self.first_start = None;
        }

        self.publish(&inspection);
        Ok(inspection)
    }

    /// Makes the result of an inspection visible to the peers and to `kuorum status`.
    fn publish(&self, inspection: &Inspection) {
        self.startup_responder.describe(&inspection.directory);

        let dir = MemberDir::of(&inspection.config);
        let own_revision = inspection.summary.as_ref().map_or(0, |data| data.revision);
        let high_water = inspection.markers.high_water.merge(HighWater { revision: own_revision, generation: 0 });
        let force_flag = inspection.markers.force_flag;
        let has_leftover_force = matches!(force_flag, ForceFlag::Used | ForceFlag::Spent | ForceFlag::Void);
        let is_intact = matches!(inspection.directory, Directory::Intact(_) | Directory::Moved(_));
        let phase = waiting_phase(&inspection.directory);

        self.parts.state.update(|state| {
            state.data.clone_from(&inspection.summary);
            state.high_water = high_water;
            state.has_leftover_force = has_leftover_force;
            state.force_flag_file = has_leftover_force.then(|| dir.force_flag_file());

            // The phase is set before the first plan: without a quorum, one request to the peers takes seconds.
            if !is_intact && state.phase != phase {
                state.phase = phase;
                state.wait_report = None;
            }
        });
    }

    /// Does one round of the start: inspects the directory, polls the peers, and executes the plan for what it found.
    fn step(&mut self) -> Result<Step> {
        let mut inspection = self.inspect()?;
        let config = &inspection.config;
        let flags = flags_of(config, self.parts.options);

        // The check looks up host names, which is too slow for every round. It is repeated only for unfit flags.
        let is_empty = matches!(inspection.directory, Directory::Empty { .. });
        if is_empty && (!inspection.are_flags_checked || config.cluster.unfit.is_some()) {
            flags::check_can_bootstrap(config)?;
        }

        let peers = poll_peers(&inspection, &flags)?;
        let plan = self.next_plan(&inspection, &flags, &peers);
        inspection.are_flags_checked = true;

        // If a volume was mounted during the poll, the plan is for other files, and is not executed.
        let step = if inspection.has_same_files() { self.execute(plan, inspection, &peers)? } else { Step::Acted };
        self.earlier_peers = Some(peers);
        Ok(step)
    }

    /// Gathers the remaining facts that the planner needs, and returns its plan.
    fn next_plan(&mut self, inspection: &Inspection, flags: &Flags, peers: &[Peer]) -> Plan {
        let directory = &inspection.directory;

        // A restore can be compared with the backups only by its result, which is known once it was tried and undone.
        let can_compare_backups = flags.restores == self.stale_restore.is_some();
        let mut backups = Backups::None;
        if can_compare_backups && plan::needs_backups(directory, flags, peers) {
            backups = self.surveyed_backups();
        }

        // Without an earlier poll the member agrees to no bootstrap. So a running member has time to call first.
        let earlier_peers = if self.startup_responder.has_listened() { self.earlier_peers.as_deref() } else { None };
        let caller = self.startup_responder.recent_caller();

        let may_be_rebuilt = !matches!(directory, Directory::Empty { .. }) && plan::needs_peers(directory, flags);
        let shortage = if may_be_rebuilt { MemberDir::of(&inspection.config).shortage_for_rebuild() } else { None };

        plan::plan(&Situation {
            directory,
            flags,
            peers,
            earlier_peers,
            caller: caller.as_deref(),
            backups: &backups,
            shortage: shortage.as_ref(),
            force: &self.force_attempt(inspection),
        })
    }

    /// Returns what the backup target holds. The target is listed at most once in [`SURVEY_INTERVAL`].
    fn surveyed_backups(&mut self) -> Backups {
        if let Some(surveyed) = &self.backups
            && surveyed.since.elapsed() < SURVEY_INTERVAL
        {
            return surveyed.backups.clone();
        }

        let backups = (self.parts.survey_backups)(self.stale_restore);
        self.backups = Some(SurveyedBackups { backups: backups.clone(), since: Stopwatch::start() });
        backups
    }
}

/// Polls all peers if the plan depends on their answers. The other site of a cluster with a standby is always polled.
fn poll_peers(inspection: &Inspection, flags: &Flags) -> Result<Vec<Peer>> {
    let mut peers = Vec::new();
    if plan::needs_peers(&inspection.directory, flags) {
        let waits_anyway = flags.joins_by_itself() && inspection.opened.is_none();
        let timeout = if waits_anyway { POLL_TIMEOUT } else { QUICK_TIMEOUT };
        peers = poll::poll(&inspection.config, timeout)?;
    }

    poll_other_site(inspection, &mut peers)?;
    Ok(peers)
}

/// Polls the members in the other site, which may have become the cluster by a failover, and adds their answers to
/// `peers`. Members whose answer `peers` already has are skipped.
fn poll_other_site(inspection: &Inspection, peers: &mut Vec<Peer>) -> Result<()> {
    let config = &inspection.config;
    // A member that is about to serve has no later poll, so it asks a silent site again.
    let is_last_poll = !config.cluster.force_new && !matches!(inspection.directory, Directory::Dropped(_));

    let mut urls = inspection.other_site_urls();
    for peer in peers.iter() {
        if peer.member().is_some() || !is_last_poll {
            urls.retain(|url| url.text() != peer.url);
        }
    }
    if urls.is_empty() {
        return Ok(());
    }

    for peer in poll::ask_only(config, &urls, STANDBY_TIMEOUT)? {
        let is_standby = inspection.standbys.iter().any(|standby| standby.peer_urls.contains(&peer.url));
        if let PeerAnswer::Silent(reason) = &peer.answer
            && is_standby
            && is_last_poll
        {
            warn!(
                "the standby does not answer, so this member does not know whether the cluster has failed over to it. \
                 If you did a failover, stop this member",
                reason = format!("{}: {reason}", peer.url)
            );
        }
        peers.push(peer);
    }
    Ok(())
}

/// Returns the phase that a member reports while it waits with a directory in this state.
fn waiting_phase(directory: &Directory) -> Phase {
    match directory {
        Directory::Corrupt { .. } | Directory::Unreadable { .. } => Phase::Corrupt,
        Directory::Intact(_)
        | Directory::Moved(_)
        | Directory::InConflict(..)
        | Directory::ForceInterrupted(_)
        | Directory::Dropped(_)
        | Directory::Removed(_)
        | Directory::SecondCluster { .. } => Phase::Excluded,
        Directory::Empty { .. } | Directory::Replaced(_) | Directory::RestoreInterrupted => Phase::NoData,
    }
}

/// Extracts from the configuration the flags on which a plan depends.
fn flags_of(config: &Config, options: &Options) -> Flags {
    let restores_backups = match &config.restore {
        Some(from) => restore_input::is_backups(&from.file) || restore_input::is_plugin(&from.file),
        None => false,
    };

    Flags {
        auto_join: options.auto_join,
        rebuild_if_damaged: config.member.rebuild_if_damaged,
        force_new: config.cluster.force_new,
        joins_existing: config.cluster.joins_existing,
        restores: config.restore.is_some(),
        restores_backups,
        initial_member: flags::identity_from_flags(config),
        initial_member_count: config.cluster.initial.len(),
        has_others: known_peers::has_others(config),
        is_desired: reconcile::is_desired(config, options),
    }
}
