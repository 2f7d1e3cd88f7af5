//! The steps of a start with `--force-new-cluster`.

use anyhow::Result;

use super::inspection::{Inspection, Opened};
use super::{READ_RETRY_DELAY, Start, Step};
use crate::dir::MemberDir;
use crate::force::{self, Force};
use crate::high_water::HighWater;
use crate::plan::{Blocker, Caller, ForceAttempt, ForceFlag, ForcedRole, Peer};

impl Start<'_> {
    pub(super) fn force_attempt(&self, inspection: &Inspection) -> ForceAttempt {
        let mut callers =
            inspection.summary.as_ref().map(|data| self.signpost.calling_voters(data)).unwrap_or_default();
        // To an excluded member, its former standby is a voter.
        if inspection.forced_role == ForcedRole::Excluded
            && let Some(silent_ms) = self.signpost.standby_silent_ms()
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
        let known = data.dir.high_water().merge(HighWater::of_peers(peers));
        let bump_revision = self.parts.options.force_bump_revision;
        let data =
            force::run(&location.config, data, &Force { own, role: inspection.forced_role, known, bump_revision })?;
        self.serve(Opened { location, data })
    }

    /// Returns only once the refusal is durable. After an exit without it, the next start could force the member.
    pub(super) fn record_refusal(&mut self, dir: &MemberDir, blocker: &Blocker) {
        while let Err(error) = dir.set_force_flag(ForceFlag::Refused) {
            let reason = format!("{error}; {}", blocker.text(&dir.names()));
            self.log.say("the member waits, since it can't record that its start is refused", reason);
            std::thread::sleep(READ_RETRY_DELAY);
        }
    }
}
