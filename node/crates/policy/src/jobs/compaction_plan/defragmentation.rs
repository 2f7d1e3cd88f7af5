//! Defragments the members that a compaction plan names.

use std::sync::Arc;

use kuorum_base::{info, warn};
use kuorum_plugin_host::MemberSpace;
use kuorum_state::cluster::MemberId;
use kuorum_state::refusal::Refusal;

use super::MemberRpcs;

/// A member is defragmented only if at least 1/N of its store is free.
const FREE_DIVISOR: u64 = 20;

/// Returns the reason to skip a member's defragmentation. `None` means that the id is not a member of the cluster.
pub(super) fn check_space(space: Option<&MemberSpace>) -> Result<(), &'static str> {
    let is_full = |space: &MemberSpace| {
        let free_bytes = space.db_bytes.saturating_sub(space.in_use_bytes);
        free_bytes < space.db_bytes / FREE_DIVISOR
    };
    match space {
        None => Err("the ID is not a member of the cluster"),
        Some(space) if !space.healthy => Err("the member does not answer"),
        Some(space) if is_full(space) => Err("there is little space to free"),
        Some(_) => Ok(()),
    }
}

/// Defragments members one at a time, unless a defragmentation is already running. Continues after a member that
/// refuses. Stops after a member that does not answer, since it may still be defragmenting. Returns the successes and
/// the failures.
pub(super) async fn defragment_round(
    rpcs: &Arc<impl MemberRpcs>,
    all: Vec<MemberId>,
    members: &[MemberId],
    may_continue: impl Fn() -> bool,
) -> (u64, u64) {
    let (mut done, mut failed) = (0, 0);
    if members.is_empty() {
        return (done, failed);
    }
    if let Some((busy, _)) = rpcs.spaces(all).await.into_iter().find(|(_, space)| space.is_defragmenting) {
        info!("defragmentation is skipped, since a member is already defragmenting", member = busy.to_string());
        return (done, failed);
    }
    for member in members {
        if !may_continue() {
            break;
        }
        let Err(refusal) = rpcs.defragment(*member).await else {
            done += 1;
            continue;
        };
        failed += 1;
        warn!("a member was not defragmented", member = member.to_string(), error = refusal.to_string());
        if !matches!(refusal, Refusal::TooManyRequests(_) | Refusal::Internal(_)) {
            break;
        }
    }
    (done, failed)
}

#[cfg(test)]
mod tests {
    use kuorum_state::limit::Limit;
    use std::cell::Cell;
    use std::collections::BTreeMap;

    use kuorum_proto::kuorum::v1::{PluginStanding, SpaceResponse};
    use parking_lot::Mutex;

    use super::*;

    /// Members with scripted answers, which record who was defragmented.
    struct FakeMembers {
        answers: BTreeMap<u64, Refusal>,
        /// The member that is being defragmented already.
        busy: Option<u64>,
        requested: Mutex<Vec<u64>>,
    }

    impl MemberRpcs for FakeMembers {
        async fn spaces(self: &Arc<Self>, members: Vec<MemberId>) -> Vec<(MemberId, SpaceResponse)> {
            let space = |member: MemberId| {
                let is_defragmenting = self.busy == Some(member.0);
                (member, SpaceResponse { is_defragmenting, ..SpaceResponse::default() })
            };
            members.into_iter().map(space).collect()
        }

        async fn standings(self: &Arc<Self>) -> Vec<PluginStanding> {
            Vec::new()
        }

        async fn defragment(&self, member: MemberId) -> Result<(), Refusal> {
            self.requested.lock().push(member.0);
            self.answers.get(&member.0).map_or(Ok(()), |refusal| Err(refusal.clone()))
        }
    }

    fn block_on<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
    }

    #[track_caller]
    fn check(answers: &[(u64, Refusal)], rounds: usize, requested: &[u64], expected: (u64, u64)) {
        let fake = Arc::new(FakeMembers {
            answers: answers.iter().cloned().collect(),
            busy: None,
            requested: Mutex::default(),
        });
        let left = Cell::new(rounds);
        let may_continue = || {
            left.set(left.get().saturating_sub(1));
            left.get() > 0
        };
        assert_eq!(block_on(defragment_round(&fake, Vec::new(), &[1, 2, 3].map(MemberId), may_continue)), expected);
        assert_eq!(*fake.requested.lock(), requested);
    }

    #[test]
    fn members_are_defragmented_one_by_one_until_one_times_out() {
        check(&[], 9, &[1, 2, 3], (3, 0));
        check(&[(2, Refusal::TooManyRequests(Limit::Jobs))], 9, &[1, 2, 3], (2, 1));
        check(&[(1, Refusal::Internal("no disk space".to_owned()))], 9, &[1, 2, 3], (2, 1));
        check(&[(2, Refusal::Timeout)], 9, &[1, 2], (1, 1));
        // Another member becomes leader during the round.
        check(&[], 2, &[1], (1, 0));
    }

    #[test]
    fn a_member_with_little_to_free_is_not_defragmented() {
        let space = |healthy, in_use_bytes| {
            let (member, leader, disk_free_bytes) = (1, false, 0);
            MemberSpace { member, leader, healthy, db_bytes: 1_000, in_use_bytes, disk_free_bytes }
        };
        assert_eq!(check_space(Some(&space(true, 951))), Err("there is little space to free"));
        assert_eq!(check_space(Some(&space(true, 950))), Ok(()));
        assert_eq!(check_space(Some(&space(false, 0))), Err("the member does not answer"));
        assert_eq!(check_space(None), Err("the ID is not a member of the cluster"));
    }

    #[test]
    fn no_member_is_defragmented_while_another_is() {
        for (busy, defragmented) in [(Some(3), 0), (None, 2)] {
            let fake = Arc::new(FakeMembers { answers: BTreeMap::new(), busy, requested: Mutex::default() });
            let all = [1, 2, 3].map(MemberId).to_vec();
            assert_eq!(block_on(defragment_round(&fake, all, &[1, 2].map(MemberId), || true)), (defragmented, 0));
            assert_eq!(fake.requested.lock().len() as u64, defragmented);
        }
    }
}
