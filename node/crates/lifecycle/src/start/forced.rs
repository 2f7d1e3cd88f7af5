//! The steps of a start with `--force-new-cluster`.

use std::fmt;

use anyhow::Result;
use kuorum_base::warn;
use kuorum_member::high_water::HighWater;
use kuorum_member::member_state::WaitReport;

use super::inspection::{Inspection, Opened};
use super::{DISK_RETRY_DELAY, Start, StartParts, Step};
use crate::dir::MemberDir;
use crate::force::{self, Force};
use crate::open::DataDir;
use crate::peer_urls;
use crate::plan::{
    Caller, Directory, ForceAttempt, ForceFlag, ForcedBump, ForcedRole, Peer, WaitReason, high_water_of,
};

/// The error of a forced start that has found other members running.
#[derive(Debug)]
pub(super) struct ForceRefused(pub(super) WaitReport);

impl fmt::Display for ForceRefused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.0.reason, self.0.remedy)
    }
}

impl std::error::Error for ForceRefused {}

/// Logs that this start ignores a `--force-new-cluster` that has acted before.
pub(super) fn warn_of_ignored_flag(dir: &MemberDir) {
    warn!(
        "--force-new-cluster is ignored, since it was applied at an earlier start: remove the flag. To force this \
         member again, stop it, and delete this file",
        file = dir.force_flag_file()
    );
}

impl Start<'_> {
    /// Returns what the planner needs for `--force-new-cluster`: the flag's record, the member's role, and the voters
    /// that have dialled this process.
    pub(super) fn force_attempt(&self, inspection: &Inspection) -> ForceAttempt {
        let mut callers = match &inspection.summary {
            Some(data) => self.startup_responder.calling_voters(data),
            None => Vec::new(),
        };

        // The former standby of an excluded member has become a voter, so its calls count too.
        if inspection.forced_role == ForcedRole::Excluded
            && let Some(silent_ms) = self.startup_responder.standby_silent_ms()
        {
            for standby in &inspection.standbys {
                callers.push(Caller { member: standby.id, peer_urls: standby.peer_urls.clone(), silent_ms });
            }
        }

        let listened_ms = self.probing_since.map_or(0, |since| since.elapsed_ms());
        let Inspection { forced_role: role, partner, .. } = *inspection;
        ForceAttempt { flag: inspection.markers.force_flag, role, partner, listened_ms, callers }
    }

    /// Drops all other members, bumps the revision if the flags ask for that, and ends the start. If an earlier start
    /// with the same flags has done all that, the data is served unchanged.
    pub(super) fn force(&mut self, opened: Opened, inspection: &Inspection, peers: &[Peer]) -> Result<Step> {
        let Opened { location, data } = opened;
        let own = inspection.directory.own_data().expect("the data is open");
        let known = inspection.markers.high_water.merge(high_water_of(peers));
        let bump_revision = self.revisions_to_bump(&data, inspection, known)?;

        let entry = data.members.get(own.member);
        let has_moved = entry.is_some_and(|entry| peer_urls::after_force(&location.config, &entry).is_some());
        if self.is_repetition(inspection) && bump_revision == 0 && !has_moved {
            warn!(
                "--force-new-cluster and --notify-clients were applied at an earlier start, and are ignored: remove \
                 them"
            );
            return self.serve(Opened { location, data });
        }

        let flag = inspection.markers.force_flag;
        let role = inspection.forced_role;
        let is_leftover = flag == ForceFlag::Used && role == ForcedRole::Alone && is_intact(inspection);
        let keeps_history = is_leftover && bump_revision == 0 && !has_moved;
        let forced_start = Force { own, role, flag, known, bump_revision, keeps_history };
        let data = force::run(&location.config, data, &forced_start)?;
        if flag == ForceFlag::Spent {
            self.parts.state.update(|state| state.has_leftover_force = false);
        }
        if self.parts.options.has_automatic_bump {
            data.dir.record_notification()?;
        }
        self.serve(Opened { location, data })
    }

    /// Returns by how many revisions a forced start raises the store's revision. `known` is the highest revision that
    /// this member has recorded, or that its peers report.
    fn revisions_to_bump(&self, data: &DataDir, inspection: &Inspection, known: HighWater) -> Result<u64> {
        let StartParts { config, options, highest_backed_up, .. } = self.parts;

        // A restore in this start has bumped the revision already.
        if config.restore.is_some() && self.has_made_data {
            return Ok(0);
        }

        // --notify-clients computes the bump.
        if options.has_automatic_bump {
            let bump = ForcedBump {
                revision: data.revision_max().0,
                highest_known: known.revision.max(highest_backed_up()),
                role: inspection.forced_role,
                has_standby: !inspection.standbys.is_empty(),
                was_dropped: inspection.markers.dropped.is_some(),
                is_repetition: self.is_repetition(inspection),
            };
            return Ok(bump.revisions());
        }

        // --bump-revision gives the bump. With a leftover --restore-from, its value is part of the restore's settings.
        match &config.restore {
            Some(leftover_restore) => Ok(leftover_restore.bump_revision),
            None => Ok(options.force_bump_revision),
        }
    }

    /// Returns whether `--force-new-cluster` with `--notify-clients` has already acted on this directory, so that the
    /// data is intact and there is no other member to drop.
    fn is_repetition(&self, inspection: &Inspection) -> bool {
        let is_intact = is_intact(inspection);
        let is_alone = matches!(inspection.forced_role, ForcedRole::Alone | ForcedRole::Copy);

        self.parts.options.has_automatic_bump && is_intact && is_alone && inspection.markers.has_notified_in_place
    }

    /// Records that `--force-new-cluster` was refused, and retries until that record is durable. After an exit without
    /// it, the next start could force the member.
    pub(super) fn record_refusal(&mut self, dir: &MemberDir, wait_reason: &WaitReason) {
        while let Err(error) = dir.set_force_flag(ForceFlag::Refused) {
            let reason = format!("{error}; {}", wait_reason.text(&dir.names()));
            self.log.say(
                "the member waits, since it can't record on disk that --force-new-cluster is refused; check the disk",
                reason,
            );
            std::thread::sleep(DISK_RETRY_DELAY);
        }
    }
}

/// Returns whether the data has opened whole, and no corruption is on record.
fn is_intact(inspection: &Inspection) -> bool {
    let has_opened_intact = matches!(inspection.directory, Directory::Intact(_) | Directory::Moved(_));
    has_opened_intact && inspection.markers.corruption.is_none()
}
