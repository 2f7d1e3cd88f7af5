//! The steps of a start with `--force-new-cluster`.

use std::fmt;

use anyhow::Result;
use kuorum_base::warn;
use kuorum_member::member_state::WaitReport;

use super::inspection::{Inspection, Opened};
use super::{DISK_RETRY_DELAY, Start, StartParts, Step};
use crate::dir::{Marker, MemberDir};
use crate::plan::{
    BumpRequest, Caller, ForceAttempt, ForceFacts, ForceFlag, ForceIntent, ForcedRole, Forcing, Peer, WaitReason,
    high_water_of,
};
use crate::{force, peer_urls};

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
        let asks_for_bump = self.parts.options.has_automatic_bump || self.bump_revision_flag() > 0;
        let may_lose_bump = inspection.markers.forcing.may_lose_bump(asks_for_bump);
        ForceAttempt { flag: inspection.markers.force_flag, role, partner, listened_ms, callers, may_lose_bump }
    }

    /// Drops all other members, bumps the revision if the flags ask for that, and ends the start. If an earlier start
    /// with the same flags has done all that, the data is served unchanged.
    pub(super) fn force(&mut self, opened: Opened, inspection: &Inspection, peers: &[Peer]) -> Result<Step> {
        let Opened { location, data } = opened;
        let markers = &inspection.markers;
        let reported = high_water_of(peers);
        let entry = data.members.get(data.identity.member_id);

        let facts = ForceFacts {
            directory: &inspection.directory,
            role: inspection.forced_role,
            standbys: &inspection.standbys,
            revision: data.revision_max().0,
            has_moved: entry.is_some_and(|entry| peer_urls::after_force(&location.config, &entry).is_some()),
            reported_revision: reported.revision,
            notifies_clients: self.parts.options.has_automatic_bump,
            bump: self.requested_bump(),
        };
        let Some(intent) = ForceIntent::decide(markers, &facts) else {
            warn!(
                "--force-new-cluster and --notify-clients were applied at an earlier start, and are ignored: remove \
                 them"
            );
            return self.serve(Opened { location, data });
        };

        if matches!(markers.forcing, Forcing::Undecided) && intent.bump == 0 {
            warn!(
                "the record of an interrupted forced start is empty or outdated, so this start does not raise the \
                 revision. If the interrupted start was to raise it, restart with both --force-new-cluster and \
                 --notify-clients",
                file = data.dir.marker_path(Marker::Forcing)
            );
        }
        if intent.is_flag_spent {
            self.parts.state.update(|state| state.has_leftover_force = false);
        }
        let data = force::run(&location.config, data, intent, markers.high_water.merge(reported))?;
        self.serve(Opened { location, data })
    }

    /// Returns the bump that the flags of a forced start ask for.
    fn requested_bump(&self) -> BumpRequest {
        let StartParts { config, options, highest_backed_up, .. } = self.parts;

        // A restore in this start has bumped the revision already.
        if config.restore.is_some() && self.has_made_data {
            return BumpRequest::By(0);
        }
        if options.has_automatic_bump {
            return BumpRequest::Automatic { highest_backed_up: highest_backed_up() };
        }
        BumpRequest::By(self.bump_revision_flag())
    }

    /// Returns the value of `--bump-revision`. With a leftover `--restore-from`, it is part of the restore's settings.
    fn bump_revision_flag(&self) -> u64 {
        match &self.parts.config.restore {
            Some(leftover_restore) => leftover_restore.bump_revision,
            None => self.parts.options.force_bump_revision,
        }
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
