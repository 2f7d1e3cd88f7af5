//! Brings a member from whatever its directory holds to open data: looks, asks [`plan`], executes the answer, and
//! repeats.
//!
//! The waits here have no timeout, since a restart would only wait again.

mod forced;
mod inspection;
mod requested;
mod role;
mod startup_responder;

use std::time::Duration;

use anyhow::{Result, bail};
use kuorum_backup::restore_input;
use kuorum_base::clock::Stopwatch;
use kuorum_base::{info, warn};
use kuorum_config::{Config, Options, RestoreConfig};
use kuorum_member::flags;
use kuorum_member::high_water::HighWater;
use kuorum_member::member_state::{Phase, SharedMemberState};
use kuorum_state::cluster::{ClusterId, MemberIdentity};
use kuorum_store::mvcc::MvccLimits;

use self::forced::ForceRefused;
use self::inspection::Inspection;
pub use self::inspection::{Opened, exit_if_opening, mark_if_corrupt};
pub use self::requested::run_if_requested;
pub use self::startup_responder::StartupResponder;
use crate::dir::{self, FirstStart, LOCK_TIMEOUT, Marker, MemberDir, known_peers};
use crate::dropped::Dropped;
use crate::error::Removed;
use crate::peers::{QUICK_TIMEOUT, joining, poll};
use crate::plan::{
    self, Backups, Directory, Flags, ForceFlag, Peer, PeerAnswer, Plan, Situation, WaitReason, high_water_of,
};
use crate::restore::{AutomaticBump, FirstRestore, Restored};
use crate::running::{reconcile, standby};
use crate::wait_log::{WaitLog, log_cluster_mismatch};
use crate::{force, open, rebuild, restore, review};

/// How long a member that waits anyway gives its peers to answer.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a start waits for the standby in another site. One that is down must not keep the voters from serving.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The pause before unreadable data is read again.
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a look at the backup target, or at the free space, is good for.
const SURVEY_INTERVAL: Duration = Duration::from_secs(5);
/// How long a founder still answers. The others would otherwise wait for the end of its restore.
const BOOTSTRAP_LINGER: Duration = Duration::from_millis(750);

pub struct StartParts<'a> {
    pub config: &'a Config,
    pub options: &'a Options,
    pub limits: MvccLimits,
    pub state: &'a SharedMemberState,
    /// Looks at the backup target: for a founding, or for a restore that has this result.
    pub survey_backups: &'a dyn Fn(Option<Restored>) -> Backups,
    /// The highest revision of any cluster in the backup target. 0 if there is none.
    pub highest_backed_up: &'a dyn Fn() -> i64,
    pub download: &'a restore::Download<'a>,
    /// Runs the work, and meanwhile answers on this member's URLs as the signpost says.
    pub while_unavailable: &'a WhileUnavailable<'a>,
}

pub type WhileUnavailable<'a> = dyn Fn(&StartupResponder, &mut dyn FnMut()) -> std::io::Result<()> + 'a;

/// The outcome of one plan.
enum Step {
    Done(Box<Opened>),
    /// The directory has changed.
    Acted,
    Waited,
}

/// Opens the data directory, after whatever it takes to get usable data. A failed first start leaves nothing behind.
///
/// # Errors
/// One sentence that says what prevents the start, and what to do.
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
        probing: None,
        log: WaitLog::default(),
    };
    let opened = start.run();
    if let (Err(_), Some(first)) = (&opened, start.first_start.take()) {
        drop(start);
        let dir = MemberDir::of(parts.config);
        if let Ok(_lock) = dir.lock(Duration::ZERO) {
            dir.discard_first_start(&first);
        }
    }
    opened
}

struct Start<'a> {
    parts: &'a StartParts<'a>,
    startup_responder: &'a StartupResponder,
    /// The last look at the directory, unless it has to be repeated.
    inspection: Option<Inspection>,
    first_start: Option<FirstStart>,
    has_made_data: bool,
    has_logged_mismatch: bool,
    earlier_peers: Option<Vec<Peer>>,
    backups: Option<SurveyedBackups>,
    /// The result of a restore that was undone, since it was behind the backups.
    stale_restore: Option<Restored>,
    /// Since when a forced start has looked for a quorum of the others.
    probing: Option<Stopwatch>,
    log: WaitLog,
}

/// The result of the last look at the backup target.
struct SurveyedBackups {
    backups: Backups,
    since: Stopwatch,
}

impl Start<'_> {
    fn run(&mut self) -> Result<Opened> {
        let dir = MemberDir::of(self.parts.config);
        self.first_start = dir.make_for_first_start()?;
        // The inspection reports a directory that can't be read.
        review::publish(&dir, self.parts.state).ok();
        loop {
            // Members with --auto-join poll each other, so one without usable data answers from the outset.
            let inspection = self.inspect()?;
            let is_polled = self.parts.options.auto_join && inspection.opened.is_none();
            self.inspection = Some(inspection);
            let mut step = if is_polled { Step::Waited } else { self.step()? };
            if matches!(step, Step::Waited) {
                step = self.wait()?;
            }
            if let Step::Done(opened) = step {
                return Ok(*opened);
            }
        }
    }

    /// Repeats plans until one does something. Meanwhile the member tells its state to those who ask.
    fn wait(&mut self) -> Result<Step> {
        let (parts, startup_responder, mut step) = (self.parts, self.startup_responder, Ok(Step::Waited));
        (parts.while_unavailable)(startup_responder, &mut || {
            while matches!(step, Ok(Step::Waited)) {
                step = self.step();
            }
        })?;
        step
    }

    /// The last look at the directory if it still holds, or else a new one.
    fn inspect(&mut self) -> Result<Inspection> {
        let earlier = match self.inspection.take() {
            Some(inspection) if inspection.is_current() => return Ok(inspection),
            earlier => earlier.map(|inspection| inspection.directory),
        };
        let inspection = Inspection::new(self.parts, earlier.as_ref())?;
        if !matches!(inspection.directory, Directory::Empty { .. }) && !self.has_made_data {
            // A volume was mounted meanwhile.
            self.first_start = None;
        }
        self.startup_responder.describe(&inspection.directory);
        let (phase, is_intact) = (
            waiting_phase(&inspection.directory),
            matches!(inspection.directory, Directory::Intact(_) | Directory::Moved(_)),
        );
        let dir = MemberDir::of(&inspection.config);
        let own_revision = inspection.summary.as_ref().map_or(0, |data| data.revision);
        let high_water = dir.high_water().merge(HighWater { revision: own_revision, generation: 0 });
        self.parts.state.update(|state| {
            state.data.clone_from(&inspection.summary);
            state.high_water = high_water;
            state.has_leftover_force = matches!(inspection.force_flag, ForceFlag::Used | ForceFlag::Spent);
            state.force_flag_file = state.has_leftover_force.then(|| dir.force_flag_file());
            // Without a quorum, the first request to the peers already takes seconds.
            if !is_intact && state.phase != phase {
                (state.phase, state.wait_report) = (phase, None);
            }
        });
        Ok(inspection)
    }

    fn step(&mut self) -> Result<Step> {
        let mut inspection = self.inspect()?;
        let (config, directory) = (&inspection.config, &inspection.directory);
        let flags = flags_of(config, self.parts.options);
        // Only the lookup of host names is too slow to repeat.
        if matches!(directory, Directory::Empty { .. }) && (!inspection.is_checked || config.cluster.unfit.is_some()) {
            flags::check_can_bootstrap(config)?;
        }
        let is_waiting = flags.joins_by_itself() && inspection.opened.is_none();
        let mut peers = match plan::needs_peers(directory, &flags) {
            true => poll::poll(config, if is_waiting { POLL_TIMEOUT } else { QUICK_TIMEOUT })?,
            false => Vec::new(),
        };
        ask_other_site(&inspection, &mut peers)?;
        let is_surveyed =
            plan::needs_backups(directory, &flags, &peers) && flags.restores == self.stale_restore.is_some();
        let backups = if is_surveyed { self.backups() } else { Backups::None };
        let needs_room = !matches!(directory, Directory::Empty { .. }) && plan::needs_peers(directory, &flags);
        let plan = plan::plan(&Situation {
            directory,
            flags: &flags,
            peers: &peers,
            earlier_peers: self.earlier_peers.as_deref().filter(|_| self.startup_responder.has_listened()),
            caller: self.startup_responder.recent_caller().as_deref(),
            backups: &backups,
            shortage: needs_room.then(|| MemberDir::of(config).shortage_for_rebuild()).flatten().as_ref(),
            force: &self.force_attempt(&inspection),
        });
        inspection.is_checked = true;
        // A volume may have been mounted during the poll.
        let step = if inspection.has_same_files() { self.execute(plan, inspection, &peers)? } else { Step::Acted };
        self.earlier_peers = Some(peers);
        Ok(step)
    }

    fn backups(&mut self) -> Backups {
        self.backups.take_if(|surveyed| surveyed.since.elapsed() >= SURVEY_INTERVAL);
        let survey =
            || SurveyedBackups { backups: (self.parts.survey_backups)(self.stale_restore), since: Stopwatch::start() };
        self.backups.get_or_insert_with(survey).backups.clone()
    }

    fn execute(&mut self, plan: Plan, mut inspection: Inspection, peers: &[Peer]) -> Result<Step> {
        let config = &inspection.config.clone();
        if let Some((local, others)) = plan.cluster_mismatch(&inspection.directory)
            && !std::mem::replace(&mut self.has_logged_mismatch, true)
        {
            log_cluster_mismatch(local, others);
        }
        if matches!(plan, Plan::RecordDrop | Plan::Wait(WaitReason::Dropped) | Plan::RefuseForce(_)) {
            MemberDir::of(config).raise_high_water(high_water_of(peers));
        }
        match plan {
            Plan::Serve | Plan::Force => match inspection.opened.take() {
                Some(opened) if plan == Plan::Force => self.force(opened, &inspection, peers),
                Some(opened) => self.serve(opened),
                // The data was closed for a rebuild that is no longer planned.
                None => Ok(Step::Acted),
            },
            Plan::Leave(member) => {
                Err(Removed(WaitReason::Removed(member).text(&MemberDir::of(config).names())).into())
            }
            Plan::Refuse(wait_reason) => bail!(wait_reason.text(&MemberDir::of(self.parts.config).names())),
            Plan::RefuseForce(wait_reason) => {
                self.record_refusal(&MemberDir::of(config), &wait_reason);
                Err(ForceRefused(wait_reason.wait_report(&MemberDir::of(config).names())).into())
            }
            Plan::Wait(wait_reason) => Ok(self.pause(&wait_reason, inspection)),
            Plan::RecordDrop => {
                MemberDir::of(config).record_drop(Dropped::Excluded)?;
                Ok(Step::Acted)
            }
            Plan::Agree => {
                MemberDir::of(config).write(Marker::Agreement, "")?;
                info!("auto-join: no founder has data; waiting until all have seen that");
                Ok(Step::Waited)
            }
            Plan::FinishRebuild(identity) => rebuild::finish(self.parts.config, identity).map(|()| Step::Acted),
            Plan::Rebuild(planned) => {
                inspection.close();
                let reason = planned.reason.clone();
                match rebuild::execute(self.parts.config, self.parts.options, planned, peers)? {
                    rebuild::Outcome::NotAdded(answers) => {
                        Ok(self.pause(&WaitReason::NoLeader { answers }, inspection))
                    }
                    rebuild::Outcome::Rebuilt(member) => {
                        if let Some(reason) = reason {
                            warn!(
                                "the data is corrupt or was removed, and is rebuilt from the other members",
                                error = reason
                            );
                        }
                        info!("this member has a new id", "local-member-id" = member.to_string());
                        self.first_start = None;
                        Ok(Step::Acted)
                    }
                }
            }
            Plan::Found | Plan::Restore { .. } | Plan::JoinAsAdded | Plan::JoinRestored(_) => {
                self.make_first_data(config, &plan, peers).map(|()| Step::Acted)
            }
        }
    }

    fn serve(&mut self, Opened { location, data }: Opened) -> Result<Step> {
        let config = &location.config;
        open::check_own_urls(config, data.identity, &data.members)?;
        data.dir.retire_other_stores(&data.store_name)?;
        data.dir.finish_copy()?;
        data.dir.record_wal_dir();
        data.dir.remove(Marker::Conflict)?;
        // The agreement must be gone before the member votes. It would let it take its id again after a loss of its
        // WAL.
        data.dir.remove(Marker::Agreement)?;
        if config.predecessor.is_none() {
            data.dir.guard_against_etcd();
        }
        flags::warn_if_unfit(config);
        flags::warn_if_encryption_ends(config, self.parts.options);
        if let Some(from) = config.restore.as_ref().filter(|_| !self.has_made_data) {
            warn!(
                "--restore-from is ignored, since this member has data: remove the flag if the restore is done; \
                 to restore, take the steps of \"Restore a cluster\" in the manual",
                "restore-from" = from.file
            );
        }
        self.parts.state.update(|state| {
            (state.phase, state.wait_report, state.data) = (Phase::Starting, None, Some(data.summary()));
            state.has_restored = config.restore.is_some() && self.has_made_data;
            state.standby = self.parts.options.is_standby.then(|| standby::saved(&data.dir));
            state.failed_over_from = force::failed_over_from(&data.dir);
            state.force_flag_file = data.dir.has(Marker::ForceFlag).then(|| data.dir.force_flag_file());
        });
        Ok(Step::Done(Box::new(Opened { location, data })))
    }

    fn pause(&mut self, wait_reason: &WaitReason, mut inspection: Inspection) -> Step {
        let phase = if matches!(wait_reason, WaitReason::ProbingQuorum { .. }) {
            self.probing.get_or_insert_with(Stopwatch::start);
            Phase::Starting
        } else {
            // The operator may need the directory for `kuorum snapshot salvage`.
            inspection.close();
            waiting_phase(&inspection.directory)
        };
        let names = MemberDir::of(self.parts.config).names();
        if !matches!(wait_reason, WaitReason::InitialMembers { answers, caller: None } if answers.is_empty()) {
            self.log.say_with_remedy(wait_reason.headline(), &wait_reason.wait_report(&names));
        }
        let wait_report = wait_reason.without_backup_target().wait_report(&names);
        self.parts.state.update(|state| (state.phase, state.wait_report) = (phase, Some(wait_report)));
        let is_unreadable = matches!(inspection.directory, Directory::Unreadable { .. });
        std::thread::sleep(if is_unreadable { READ_RETRY_DELAY } else { POLL_INTERVAL });
        inspection.is_outdated = is_unreadable;
        self.inspection = Some(inspection);
        Step::Waited
    }

    /// Restores, unless that would found a cluster that is behind its own backups. The next plan then says so.
    fn restore(&mut self, config: &Config, from: &RestoreConfig, running: Option<ClusterId>) -> Result<()> {
        let heard = MemberDir::of(config).high_water();
        let survey = self.parts.survey_backups;
        // A target that can't be read may be lost too, and holds up no restore until it has shown later backups.
        let is_stale = |restored| running.is_none() && matches!(survey(Some(restored)), Backups::AheadOfRestore(_));
        let automatic =
            || AutomaticBump { highest_known: (self.parts.highest_backed_up)().max(heard.revision), running };
        let bump = self.parts.options.has_automatic_bump.then(automatic);
        let guards = FirstRestore { running, bump, is_stale: &is_stale };
        (self.stale_restore, self.backups) =
            (restore::at_first_start(config, from, guards, self.parts.download)?, None);
        if self.stale_restore.is_some() {
            self.has_made_data = false;
            self.first_start.iter_mut().for_each(|first| first.has_made_data = false);
        }
        Ok(())
    }

    /// Gives an empty directory its WAL, and for a restore its store.
    fn make_first_data(&mut self, config: &Config, plan: &Plan, peers: &[Peer]) -> Result<()> {
        let (dir, initial_member) = (MemberDir::of(config), flags::identity_from_flags(config));
        if dir.has(Marker::Agreement) {
            warn!("auto-join: founding a new cluster, since no founder had data", restores = config.restore.is_some());
            std::thread::sleep(BOOTSTRAP_LINGER);
        }
        let _lock = dir.lock(LOCK_TIMEOUT)?;
        if dir.has_wal()? {
            // A volume was mounted, or another process was faster.
            return Ok(());
        }
        self.has_made_data = true;
        self.first_start.iter_mut().for_each(|first| first.has_made_data = true);
        self.parts.state.update(|state| (state.phase, state.wait_report) = (Phase::Starting, None));
        let identity = match (plan, &config.restore) {
            (Plan::Restore { running }, Some(from)) => {
                if self.parts.options.restore_settings.is_some() && !restore_input::is_plugin(&from.file) {
                    bail!("--restore-settings is for a backup-target plugin, and {} is not one", from.file.display());
                }
                return self.restore(config, from, *running);
            }
            (Plan::JoinRestored(cluster_id), Some(from)) => {
                warn!(
                    "the other members have restored the cluster already; this one gets their data, and reads no \
                     backup",
                    "restore-from" = from.file,
                    "cluster-id" = cluster_id.to_string()
                );
                MemberIdentity { cluster_id: *cluster_id, ..initial_member }
            }
            (Plan::JoinAsAdded, _) => joining::fetch_identity(config)?,
            _ => initial_member,
        };
        dir.clear_stores()?;
        dir.remove(Marker::ForcedOut)?;
        match plan {
            Plan::JoinRestored(_) => open::record_initial_member(config, &dir)?,
            Plan::Found if config.plugins.initial_policies.is_some() => dir.write(Marker::InitialPolicies, "")?,
            _ => {}
        }
        if config.cluster.force_new {
            warn!(
                "--force-new-cluster finds no data, and founds an empty cluster; check --data-dir",
                path = dir.wal_dir().to_owned()
            );
        }
        let options = flags::log_options(config);
        drop(restore::make_empty_wal(dir.wal_dir(), dir::new_wal_metadata(identity), options)?);
        match plan {
            Plan::JoinAsAdded => known_peers::inherit_history(&dir, &poll::poll(config, QUICK_TIMEOUT)?)?,
            Plan::JoinRestored(_) => known_peers::inherit_history(&dir, peers)?,
            _ => {}
        }
        Ok(())
    }
}

/// Adds the answers of the other site, unless `peers` has them.
fn ask_other_site(inspection: &Inspection, peers: &mut Vec<Peer>) -> Result<()> {
    let config = &inspection.config;
    // A member that is about to serve has no later poll, so it asks a silent site again.
    let is_last_poll = !config.cluster.force_new && !matches!(inspection.directory, Directory::Dropped(_));
    let mut urls = inspection.other_site_urls();
    urls.retain(|url| !peers.iter().any(|peer| peer.url == url.text() && (peer.member().is_some() || !is_last_poll)));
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
                "the standby does not answer, so this member can't tell whether the cluster has failed over to it; if \
                 it has, stop this member",
                reason = format!("{}: {reason}", peer.url)
            );
        }
        peers.push(peer);
    }
    Ok(())
}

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

fn flags_of(config: &Config, options: &Options) -> Flags {
    Flags {
        auto_join: options.auto_join,
        rebuild_if_damaged: config.member.rebuild_if_damaged,
        force_new: config.cluster.force_new,
        joins_existing: config.cluster.joins_existing,
        restores: config.restore.is_some(),
        restores_backups: config
            .restore
            .as_ref()
            .is_some_and(|from| restore_input::is_backups(&from.file) || restore_input::is_plugin(&from.file)),
        initial_member: flags::identity_from_flags(config),
        initial_member_count: config.cluster.initial.len(),
        has_others: known_peers::has_others(config),
        is_desired: reconcile::is_desired(config, options),
    }
}
