//! `Keys/Moment`: the revision of a time, or the time of a revision.

use std::sync::Arc;

use kuorum_base::clock::unix_ms;
use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::{MomentRequest, MomentResponse};
use kuorum_state::policy::timeline::{Present, ResolvedTime, RevisionTimes};
use kuorum_state::refusal::Refusal;
use kuorum_store::bursts::CERTAIN_MS_MAX;
use kuorum_store::mvcc::query::BadRevision;
use kuorum_store::mvcc::revision::Revision;

use crate::service::caller::Caller;
use crate::service::{Node, Result};

pub(crate) async fn point_in_time(node: Arc<Node>, _: Arc<Caller>, request: MomentRequest) -> Result<MomentResponse> {
    if request.revision < 0 || (request.revision > 0 && request.at_ms > 0) {
        return Err(Refusal::Invalid(
            "a point in time is either `at_ms` or a positive `revision`; set only one".to_owned(),
        ));
    }
    node.consensus.read_barrier().await?;
    let compacted = node.store.get().compacted();
    let present = present(&node);
    if request.revision > present.revision.0 {
        return Err(BadRevision::Future { current: present.revision }.into());
    }
    let compacts_by_itself = !node.monitor.auto_compaction.is_empty()
        || node.loaded_plugins.table().decider(PolicyKind::Compaction).is_some();
    Ok(node.plugins.timeline().with_times(present, |times| {
        let ResolvedTime { revision, uncertain } = match request {
            MomentRequest { revision: 0, at_ms: 0 } => times.resolve(present.unix_ms),
            MomentRequest { revision: 0, at_ms } => times.resolve(at_ms),
            MomentRequest { revision, .. } => ResolvedTime { revision: Some(Revision(revision)), uncertain: None },
        };
        MomentResponse {
            revision: revision.unwrap_or_default().0,
            at_ms: revision.and_then(|revision| times.time_of(revision)).unwrap_or(0),
            uncertainty_ms: revision.map_or(0, |revision| uncertainty_ms(times, revision)),
            uncertain_revision: uncertain.unwrap_or_default().0,
            compact_revision: compacted.0.max(0),
            oldest_ms: times.first_time_from(compacted),
            current_revision: present.revision.0,
            now_ms: present.unix_ms,
            keeps_history: compacted.0 <= 0 && !compacts_by_itself,
        }
    }))
}

/// How long before its known time a revision may have been written. 0 if that time is certain, or if there is none.
pub(super) fn uncertainty_ms(times: &RevisionTimes<'_>, revision: Revision) -> u64 {
    let Some(known_ms) = times.time_of(revision) else { return 0 };
    let may_exist_at = |at_ms| {
        let resolved = times.resolve(at_ms);
        resolved.revision.max(resolved.uncertain) >= Some(revision)
    };

    let mut possible_ms = known_ms.saturating_sub(CERTAIN_MS_MAX);
    if !may_exist_at(possible_ms) {
        return 0;
    }

    // A binary search for the last time at which the revision did not exist.
    let mut absent_ms = 0;
    while absent_ms + 1 < possible_ms {
        let middle_ms = u64::midpoint(absent_ms, possible_ms);
        if may_exist_at(middle_ms) {
            possible_ms = middle_ms;
        } else {
            absent_ms = middle_ms;
        }
    }
    known_ms - absent_ms
}

/// Call it after a read barrier.
pub(super) fn present(node: &Node) -> Present {
    let revision = node.store.get().revision();
    Present { revision, unix_ms: unix_ms() }
}
