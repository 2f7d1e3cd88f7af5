//! The steps of a start with `--force-new-cluster`.

use std::fmt;

use anyhow::Result;
use kuorum_base::warn;
use kuorum_member::high_water::HighWater;
use kuorum_member::member_state::WaitReport;

use super::inspection::{Inspection, Opened};
use super::{READ_RETRY_DELAY, Start, StartParts, Step};
use crate::dir::{Marker, MemberDir};
use crate::force::{self, Force};
use crate::open::DataDir;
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

impl Start<'_> {
    pub(super) fn force_attempt(&self, inspection: &Inspection) -> ForceAttempt {
        let mut callers =
            inspection.summary.as_ref().map(|data| self.startup_responder.calling_voters(data)).unwrap_or_default();
        // To an excluded member, its former standby is a voter.
        if inspection.forced_role == ForcedRole::Excluded
            && let Some(silent_ms) = self.startup_responder.standby_silent_ms()
        {
            for standby in &inspection.standbys {
                callers.push(Caller { member: standby.id, peer_urls: standby.peer_urls.clone(), silent_ms });
            }
        }
        let listened_ms = self.probing.map_or(0, |since| since.elapsed_ms());
        ForceAttempt { flag: inspection.force_flag, role: inspection.forced_role, listened_ms, callers }
    }

    pub(super) fn force(&mut self, opened: Opened, inspection: &Inspection, peers: &[Peer]) -> Result<Step> {
        let Opened { location, data } = opened;
        let own = inspection.directory.own_data().expect("the data is open");
        let known = data.dir.high_water().merge(high_water_of(peers));
        let bump_revision = self.bump_revision(&data, inspection, known)?;
        if self.is_repetition(&data, inspection)? && bump_revision == 0 {
            warn!("--force-new-cluster and --notify-clients have acted before, and are ignored: remove them");
            return self.serve(Opened { location, data });
        }
        let data =
            force::run(&location.config, data, &Force { own, role: inspection.forced_role, known, bump_revision })?;
        if self.parts.options.has_automatic_bump {
            data.dir.record_notification()?;
        }
        self.serve(Opened { location, data })
    }

    fn bump_revision(&self, data: &DataDir, inspection: &Inspection, known: HighWater) -> Result<u64> {
        let StartParts { config, options, highest_backed_up, .. } = self.parts;
        match &config.restore {
            // The restore has bumped it.
            Some(_) if self.has_made_data => Ok(0),
            _ if options.has_automatic_bump => {
                let bump = ForcedBump {
                    revision: data.revision_max().0,
                    highest_known: known.revision.max(highest_backed_up()),
                    role: inspection.forced_role,
                    has_standby: !inspection.standbys.is_empty(),
                    was_dropped: data.dir.has(Marker::Dropped),
                    is_repetition: self.is_repetition(data, inspection)?,
                };
                Ok(bump.revisions())
            }
            Some(left_behind) => Ok(left_behind.bump_revision),
            None => Ok(options.force_bump_revision),
        }
    }

    /// Whether the same flags have done all that there is to do.
    fn is_repetition(&self, data: &DataDir, inspection: &Inspection) -> Result<bool> {
        let is_intact = matches!(inspection.directory, Directory::Intact(_) | Directory::Moved(_));
        let is_settled = is_intact && !data.dir.has(Marker::Corrupt);
        let is_alone = matches!(inspection.forced_role, ForcedRole::Alone | ForcedRole::Copy);
        Ok(self.parts.options.has_automatic_bump && is_settled && is_alone && data.dir.has_notified_in_place()?)
    }

    /// Returns only once the refusal is durable. After an exit without it, the next start could force the member.
    pub(super) fn record_refusal(&mut self, dir: &MemberDir, wait_reason: &WaitReason) {
        while let Err(error) = dir.set_force_flag(ForceFlag::Refused) {
            let reason = format!("{error}; {}", wait_reason.text(&dir.names()));
            self.log.say("the member waits, since it can't record that its start is refused", reason);
            std::thread::sleep(READ_RETRY_DELAY);
        }
    }
}
