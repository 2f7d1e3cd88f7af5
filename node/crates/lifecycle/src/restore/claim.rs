//! Has the initial members that restore the newest backups [agree](crate::plan::agreement) on one state.

use std::time::Duration;

use anyhow::Result;
use kuorum_backup::{PlannedRestore, RestoreChoice};
use kuorum_config::{Config, Options, RestoreConfig};
use kuorum_member::flags::identity_from_flags;
use kuorum_member::member_state::{RestoreClaim, SharedMemberState};
use kuorum_snapshot::RestoreSummary;

use crate::peers::poll;
use crate::plan::agreement::{self, Agreement, Candidate};

/// The pause before the others are asked again. A member that is waited for only has to write its WAL.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns this member's claim, for a restore that began at this Unix time. Returns `None` if the members have nothing
/// to agree on: there is only one, or the flags name a state that does not change.
pub(super) fn of(
    (config, options): (&Config, &Options),
    from: &RestoreConfig,
    planned: PlannedRestore,
    summary: &RestoreSummary,
    began_ms: u64,
) -> Option<RestoreClaim> {
    let is_newest = matches!(planned.choice, RestoreChoice::Newest { .. } | RestoreChoice::NewestOfCluster);
    if !is_newest || config.cluster.initial.len() < 2 {
        return None;
    }

    let settings = format!(
        "{} {} {:x} {} {} {}",
        identity_from_flags(config).cluster_id,
        from.file.display(),
        planned.parent.branch?,
        from.bump_revision,
        options.has_automatic_bump,
        from.without_policy
    );
    Some(RestoreClaim {
        source: crc32c::crc32c(settings.as_bytes()),
        cluster: summary.cluster_id,
        revision: summary.parent.revision,
        began_ms,
        is_final: false,
    })
}

/// Publishes the claim, and waits until this member may keep its restored state. Returns the claim of another member
/// if this one must join that member instead. `state_ms` is the Unix time of the restored state.
pub(super) fn agree(
    config: &Config,
    state: &SharedMemberState,
    claim: RestoreClaim,
    state_ms: u64,
) -> Result<Option<RestoreClaim>> {
    let name = config.member.name.as_str();
    let mut has_claimed = true;
    loop {
        state.update(|state| state.restore_claim = has_claimed.then_some(claim));
        let states = poll::states(config)?;
        let others = states.iter().filter(|other| other.name != name);
        let claims: Vec<_> = others.filter_map(|other| Some((other.name.as_str(), other.restore_claim?))).collect();

        match agreement::next_step(Candidate { name, claim, has_claimed, state_ms }, &claims) {
            Agreement::Keep => return Ok(None),
            Agreement::Join(first) => return Ok(Some(first)),
            Agreement::Claim => has_claimed = true,
            Agreement::Withdraw => has_claimed = false,
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
