//! Executes one plan of a starting member.

use std::time::Duration;

use anyhow::{Result, bail};
use kuorum_base::clock::Stopwatch;
use kuorum_base::{info, warn};
use kuorum_member::flags;
use kuorum_member::member_state::Phase;

use super::forced::{ForceRefused, warn_of_ignored_flag};
use super::inspection::{Inspection, Opened};
use super::{DISK_RETRY_DELAY, Start, Step, waiting_phase};
use crate::dir::{Marker, MemberDir};
use crate::dropped::Dropped;
use crate::error::Removed;
use crate::plan::{Directory, Peer, Plan, Rebuild, WaitReason, high_water_of};
use crate::running::standby;
use crate::wait_log::log_cluster_mismatch;
use crate::{open, peer_urls, rebuild};

/// The pause between two polls of a member that waits.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl Start<'_> {
    /// Executes `plan`, which was made for this inspection and these answers of the peers.
    ///
    /// # Errors
    /// If the plan is to refuse the start or to leave the cluster, or if its execution fails.
    pub(super) fn execute(&mut self, plan: Plan, mut inspection: Inspection, peers: &[Peer]) -> Result<Step> {
        let config = &inspection.config.clone();

        if !self.has_logged_mismatch
            && let Some((local, others)) = plan.cluster_mismatch(&inspection.directory)
        {
            self.has_logged_mismatch = true;
            log_cluster_mismatch(local, others);
        }
        // This member may be forced later. Its revision bump must then pass the revisions that the others have reached.
        if matches!(plan, Plan::RecordDrop | Plan::Wait(WaitReason::Dropped) | Plan::RefuseForce(_)) {
            MemberDir::of(config).raise_high_water(high_water_of(peers));
        }

        // Only a spent flag lets a member with --force-new-cluster serve as it is.
        if plan == Plan::Serve && config.cluster.force_new {
            warn_of_ignored_flag(&MemberDir::of(config));
        }

        match plan {
            Plan::Serve | Plan::Force => match inspection.opened.take() {
                Some(opened) if plan == Plan::Force => self.force(opened, &inspection, peers),
                Some(opened) => self.serve(opened),
                // The data was closed for a wait or a rebuild that is no longer planned. The next round opens it.
                None => Ok(Step::Acted),
            },
            Plan::Leave(member) => {
                let message = WaitReason::Removed(member).text(&MemberDir::of(config).names());
                Err(Removed(message).into())
            }
            Plan::Refuse(wait_reason) => {
                // etcd leaves files behind when a member has lost its data. Bitnami's start script replaces such a
                // member only if the directory is not empty, and would otherwise repeat this start for ever.
                if matches!(wait_reason, WaitReason::AlreadyBootstrapped(_) | WaitReason::NotListed(_)) {
                    self.first_start = None;
                }
                bail!(wait_reason.text(&MemberDir::of(self.parts.config).names()))
            }
            Plan::RefuseForce(wait_reason) => {
                self.record_refusal(&MemberDir::of(config), &wait_reason);
                let wait_report = wait_reason.wait_report(&MemberDir::of(config).names());
                Err(ForceRefused(wait_report).into())
            }
            Plan::Wait(wait_reason) => Ok(self.pause(&wait_reason, inspection)),
            Plan::RecordDrop => {
                MemberDir::of(config).record_drop(Dropped::Excluded)?;
                Ok(Step::Acted)
            }
            Plan::Agree => {
                MemberDir::of(config).write(Marker::Agreement, "")?;
                info!("auto-join: no initial member has data; waiting until all of them have confirmed that");
                Ok(Step::Waited)
            }
            Plan::FinishRebuild(identity) => {
                rebuild::finish(self.parts.config, identity)?;
                Ok(Step::Acted)
            }
            Plan::Rebuild(planned) => self.rebuild(planned, inspection, peers),
            Plan::Bootstrap | Plan::Restore { .. } | Plan::JoinAsAdded | Plan::JoinRestored(_) => {
                self.make_first_data(&inspection, &plan, peers)?;
                Ok(Step::Acted)
            }
        }
    }

    /// Asks the cluster for a new member id, and sets any old data aside. Waits if no leader adds this member.
    fn rebuild(&mut self, planned: Rebuild, mut inspection: Inspection, peers: &[Peer]) -> Result<Step> {
        inspection.close();
        let reason = planned.reason.clone();

        let member = match rebuild::execute(self.parts.config, self.parts.options, planned, peers)? {
            rebuild::Outcome::Rebuilt(member) => member,
            rebuild::Outcome::NotAdded(answers) => return Ok(self.pause(&WaitReason::NoLeader { answers }, inspection)),
        };
        if let Some(reason) = reason {
            warn!(
                "this member can't use its data, and is rebuilt from the other members; the old data is set aside",
                error = reason
            );
        }
        info!("this member has a new id", "local-member-id" = member.to_string());

        // The cluster now lists the new id, so a later failure must not remove the directory that has it.
        self.first_start = None;
        Ok(Step::Acted)
    }

    /// Ends the start: cleans up what earlier steps have left in the directory, warns of flags that have no effect, and
    /// publishes the state with which the member begins to serve.
    pub(super) fn serve(&mut self, opened: Opened) -> Result<Step> {
        let config = &opened.location.config;
        let data = &opened.data;
        open::check_own_urls(config, data.identity, &data.members)?;

        data.dir.retire_other_stores(&data.store_name)?;
        data.dir.finish_copy()?;
        data.dir.record_wal_dir();
        data.dir.remove(Marker::Conflict)?;
        // The agreement must be gone before the member votes. Otherwise the member could take the same id again after a
        // loss of its WAL.
        data.dir.remove(Marker::Agreement)?;
        if config.predecessor.is_none() {
            data.dir.guard_against_etcd();
        }

        flags::warn_if_unfit(config);
        flags::warn_if_encryption_ends(config, self.parts.options);
        if let Some(from) = &config.restore
            && !self.has_made_data
        {
            warn!(
                "--restore-from is ignored, since this member has data. If the restore is done, remove the flag. \
                 To replace the data, follow \"Restore a cluster\" in the manual",
                "restore-from" = from.file
            );
        }

        // The first request may add a member, so the comparison can't wait for the thread that repeats it.
        let own = data.members.get(data.identity.member_id);
        let peer_url_mismatch = own.and_then(|own| peer_urls::compare(config, &own));

        self.parts.state.update(|state| {
            state.phase = Phase::Starting;
            state.wait_report = None;
            state.start_failure = None;
            state.data = Some(data.summary());
            state.has_restored = config.restore.is_some() && self.has_made_data;
            state.was_restored = data.dir.restored_from(data.identity.cluster_id).is_some();
            state.is_restore_blocked = false;
            state.is_behind_backups = false;
            state.has_unreadable_backups = false;
            state.peer_url_mismatch = peer_url_mismatch;
            state.standby = self.parts.options.is_standby.then(|| standby::saved(&data.dir));
            state.failed_over_from = data.dir.failed_over_from();
            state.force_flag_file = data.dir.has(Marker::ForceFlag).then(|| data.dir.force_flag_file());
        });
        Ok(Step::Done(Box::new(opened)))
    }

    /// Logs and publishes why the member waits, and sleeps until the next round. Keeps the inspection for that round.
    fn pause(&mut self, wait_reason: &WaitReason, mut inspection: Inspection) -> Step {
        let phase = if matches!(wait_reason, WaitReason::ProbingQuorum { .. }) {
            self.probing_since.get_or_insert_with(Stopwatch::start);
            Phase::Starting
        } else {
            // The operator may need the directory for `kuorum snapshot salvage`.
            inspection.close();
            waiting_phase(&inspection.directory)
        };

        let names = MemberDir::of(self.parts.config).names();
        let needs_only_another_poll =
            matches!(wait_reason, WaitReason::InitialMembers { answers, caller: None } if answers.is_empty());
        if !needs_only_another_poll {
            self.log.say_with_remedy(wait_reason.headline(), &wait_reason.wait_report(&names));
        }

        let public_report = wait_reason.without_backup_target().wait_report(&names);
        self.parts.state.update(|state| {
            state.phase = phase;
            state.wait_report = Some(public_report);
            state.has_unreadable_backups = matches!(wait_reason, WaitReason::UnreadableBackups { .. });
            state.is_behind_backups = matches!(
                wait_reason,
                WaitReason::OwnBackups(_) | WaitReason::StaleRestore(_) | WaitReason::OlderSource { .. }
            );
            // The failure of the last start must not hide what this one waits for.
            if !needs_only_another_poll {
                state.start_failure = None;
            }
            state.is_restore_blocked = matches!(wait_reason, WaitReason::FormerMemberRuns { .. });
        });

        let is_unreadable = matches!(inspection.directory, Directory::Unreadable { .. });
        std::thread::sleep(if is_unreadable { DISK_RETRY_DELAY } else { POLL_INTERVAL });

        // Unreadable data is read again, even if no file has changed.
        inspection.is_outdated = is_unreadable;
        self.inspection = Some(inspection);
        Step::Waited
    }
}
