//! The corruption check: the leader compares the members' hashes, and raises the CORRUPT alarm for those that differ.
//!
//! Members that have applied the same entries have the same hash at each revision (HashKV). There are two checks:
//!
//! - Each compaction records a hash of the records that it scanned. The leader compares these often, which is cheap.
//! - The leader compares hashes of whole stores periodically, if a flag enables that.
//!
//! If a quorum agrees, the other members are corrupt. Without a quorum the corrupt member is unknown, and the alarm names
//! member 0, as in etcd. The alarm stops all writes, so it needs two consecutive full hashes that show the same difference.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kuorum_base::{error, info, warn};
use kuorum_policy::jobs::{JobContext, blocking};
use kuorum_proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request};
use kuorum_state::cluster::MemberId;
use kuorum_store::mvcc::ReadError;
use kuorum_store::mvcc::revision::Revision;

/// The member id in an alarm when the corrupt member is unknown.
const UNKNOWN_MEMBER: MemberId = MemberId(0);
/// How long a corrupt leader waits for its leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// A member's answer to a hash request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HashReply {
    /// The hash, and the compacted revision at which it was computed.
    Hash { hash: u32, compacted: i64 },
    /// The member can't read its own data.
    Damaged(String),
    /// The member did not answer, or has not reached the revision.
    Nothing,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HashComparison {
    /// All hashes are equal. `all` says whether every member could be compared.
    Agree { all: bool },
    /// The corrupt members, sorted.
    Wrong(Vec<MemberId>),
    /// Some members differ, and no quorum agrees.
    Unclear,
}

/// Determines which members are corrupt, given the answers of all members.
pub fn compare_hashes(replies: &[(MemberId, HashReply)]) -> HashComparison {
    let quorum = replies.len() / 2 + 1;
    let mut corrupt: Vec<MemberId> = Vec::new();
    // Hashes can be compared only where the compacted revision is the same.
    let mut by_compacted: BTreeMap<i64, BTreeMap<u32, Vec<MemberId>>> = BTreeMap::new();
    for (member, reply) in replies {
        match reply {
            HashReply::Hash { hash, compacted } => {
                by_compacted.entry(*compacted).or_default().entry(*hash).or_default().push(*member);
            }
            HashReply::Damaged(_) => corrupt.push(*member),
            HashReply::Nothing => {}
        }
    }
    let all =
        by_compacted.len() == 1 && by_compacted.values().flat_map(BTreeMap::values).flatten().count() == replies.len();
    for hashes in by_compacted.into_values().filter(|hashes| hashes.len() > 1) {
        if !hashes.values().any(|members| members.len() >= quorum) {
            return HashComparison::Unclear;
        }
        corrupt.extend(hashes.into_values().filter(|members| members.len() < quorum).flatten());
    }
    corrupt.sort();
    if corrupt.is_empty() { HashComparison::Agree { all } } else { HashComparison::Wrong(corrupt) }
}

/// Ignores members that can't read their own data. They served none of it, so writes need not stop. Such a member exits on
/// its own once it has scrubbed its tables.
fn without_unreadable(mut replies: Vec<(MemberId, HashReply)>) -> Vec<(MemberId, HashReply)> {
    for (member, reply) in &mut replies {
        if let HashReply::Damaged(reason) = reply {
            error!("a member can't read its data", "member-id" = member.to_string(), error = reason.as_str());
            *reply = HashReply::Nothing;
        }
    }
    replies
}

/// The source of the other members' hashes. The server implements it over the peer URLs.
pub trait PeerHashes {
    /// Requests the hash up to a revision from every other member.
    fn request_hashes(&self, revision: Revision) -> impl Future<Output = Vec<(MemberId, HashReply)>>;
}

/// How often each check runs. `None` disables it.
pub struct CheckIntervals {
    /// The comparison of compaction hashes (etcd: --compact-hash-check-time).
    pub compactions: Option<Duration>,
    /// The comparison of whole stores (etcd: --corrupt-check-time).
    pub full: Option<Duration>,
}

/// Runs both checks until the future is dropped.
pub async fn run(context: Arc<JobContext>, peers: impl PeerHashes, intervals: CheckIntervals) {
    let mut check = CorruptionCheck { context, peers, checked: Revision(0) };
    let timer = |interval: Option<Duration>| Box::pin(tokio::time::sleep(interval.unwrap_or(Duration::MAX)));
    let (mut compactions, mut full) = (timer(intervals.compactions), timer(intervals.full));
    loop {
        tokio::select! {
            () = &mut compactions => {
                compactions = timer(intervals.compactions);
                if check.is_settled() { check.compare_compactions().await }
            }
            () = &mut full => {
                full = timer(intervals.full);
                if check.is_settled() { check.compare_all().await }
            }
        }
    }
}

struct CorruptionCheck<P> {
    context: Arc<JobContext>,
    peers: P,
    /// The newest compaction whose hash all members agreed on.
    checked: Revision,
}

impl<P: PeerHashes> CorruptionCheck<P> {
    fn is_settled(&self) -> bool {
        self.context.consensus.status().is_settled
    }

    /// Compares compaction hashes, newest first, until it finds one that all members have.
    async fn compare_compactions(&mut self) {
        let mut hashes = self.context.store.get().compaction_hashes();
        hashes.retain(|hash| hash.hash_revision > self.checked.0);
        let mut compared = 0;
        for local in hashes.into_iter().rev() {
            compared += 1;
            let revision = Revision(local.hash_revision);
            let mut replies = self.peers.request_hashes(revision).await;
            let reply = HashReply::Hash { hash: local.hash, compacted: local.compact_revision };
            replies.push((self.context.member, reply));
            let replies = without_unreadable(replies);
            match compare_hashes(&replies) {
                HashComparison::Agree { all: true } => {
                    self.checked = revision;
                    break;
                }
                HashComparison::Agree { all: false } => {}
                comparison @ (HashComparison::Wrong(_) | HashComparison::Unclear) => {
                    error!(
                        "Detected compaction hash mismatch",
                        revision = revision.0,
                        verdict = format!("{comparison:?}"),
                        told = format!("{replies:?}")
                    );
                    self.compare_all().await;
                    break;
                }
            }
        }
        if compared > 0 {
            info!("finished compaction hash check", "number-of-hashes-checked" = compared);
        }
    }

    /// Compares whole stores, and raises the alarm if two comparisons in a row find the same difference.
    async fn compare_all(&self) {
        let first = self.compare_once().await;
        if let HashComparison::Agree { all } = first {
            info!("finished peer corruption check", "all-members-compared" = all);
            return;
        }
        let second = self.compare_once().await;
        if first != second {
            warn!(
                "two consecutive hash comparisons differ; no alarm is raised",
                first = format!("{first:?}"),
                second = format!("{second:?}")
            );
            return;
        }
        let corrupt = if let HashComparison::Wrong(members) = second { members } else { vec![UNKNOWN_MEMBER] };
        corrupt.iter().for_each(|member| self.raise_alarm(*member));
        let consensus = self.context.consensus.clone();
        if corrupt.contains(&self.context.member)
            && let Err(refusal) = blocking(move || consensus.transfer_and_wait(None, TRANSFER_TIMEOUT).map(drop)).await
        {
            warn!("this member's data is corrupt, and its leadership transfer failed", error = refusal.to_string());
        }
    }

    async fn compare_once(&self) -> HashComparison {
        let store = self.context.store.get();
        let revision = store.revision();
        // The same call as on the other members: if a compaction recorded a hash for this revision, all return that one.
        let local = match blocking(move || store.hash(revision.0)).await {
            Ok(hash) => HashReply::Hash { hash: hash.hash, compacted: hash.compact_revision },
            Err(error) => reply_of_error(&error),
        };
        let mut replies = self.peers.request_hashes(revision).await;
        replies.push((self.context.member, local));
        compare_hashes(&without_unreadable(replies))
    }

    fn raise_alarm(&self, member: MemberId) {
        if self.context.alarms.is_member_corrupt(member.0) {
            return;
        }
        if member == UNKNOWN_MEMBER {
            error!("members hold different data, and no quorum agrees: any member may be the corrupt one");
        } else {
            error!(
                "a member's data differs from the others': stop it and run `kuorum member rebuild` with its flags",
                "member-id" = member.to_string()
            );
        }
        let request = AlarmRequest {
            action: alarm_request::AlarmAction::Activate.into(),
            member_id: member.0,
            alarm: AlarmType::Corrupt.into(),
        };
        let term = self.context.consensus.status().term;
        // If the proposal is refused or lost, the next check finds the same difference.
        let raised =
            self.context.admitter.alarm(request).and_then(|alarm| self.context.consensus.propose_in_term(alarm, term));
        if let Err(refusal) = raised {
            warn!("the alarm is not raised yet", error = refusal.to_string());
        }
    }
}

/// The answer of a member that can't compute its own hash.
pub fn reply_of_error(error: &ReadError) -> HashReply {
    match error {
        ReadError::Storage(error) if error.is_corruption() => HashReply::Damaged(error.to_string()),
        ReadError::Storage(_)
        | ReadError::Refused(_)
        | ReadError::OverBudget
        | ReadError::ResultTooLarge
        | ReadError::PinLost(_) => HashReply::Nothing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(hash: u32) -> HashReply {
        HashReply::Hash { hash, compacted: 5 }
    }

    fn comparison(replies: &[HashReply]) -> HashComparison {
        let members: Vec<_> = (1..).map(MemberId).zip(replies.iter().cloned()).collect();
        compare_hashes(&members)
    }

    #[test]
    fn the_minority_is_corrupt() {
        assert_eq!(comparison(&[hash(1), hash(1), hash(1)]), HashComparison::Agree { all: true });
        assert_eq!(comparison(&[hash(1), hash(2), hash(1)]), HashComparison::Wrong(vec![MemberId(2)]));
        assert_eq!(comparison(&[hash(2), hash(1), hash(1)]), HashComparison::Wrong(vec![MemberId(1)]));
        let five = [hash(1), hash(2), hash(1), hash(3), hash(1)];
        assert_eq!(comparison(&five), HashComparison::Wrong(vec![MemberId(2), MemberId(4)]));
    }

    #[test]
    fn without_a_quorum_no_member_is_named() {
        assert_eq!(comparison(&[hash(1), hash(2)]), HashComparison::Unclear);
        assert_eq!(comparison(&[hash(1), hash(2), hash(3)]), HashComparison::Unclear);
        // One of three does not answer, and the other two disagree.
        assert_eq!(comparison(&[hash(1), hash(2), HashReply::Nothing]), HashComparison::Unclear);
    }

    #[test]
    fn a_member_that_cannot_be_compared_is_not_named() {
        assert_eq!(comparison(&[hash(1), hash(1), HashReply::Nothing]), HashComparison::Agree { all: false });
        let elsewhere = HashReply::Hash { hash: 2, compacted: 4 };
        assert_eq!(comparison(&[hash(1), hash(1), elsewhere]), HashComparison::Agree { all: false });
    }

    #[test]
    fn a_member_that_cannot_read_its_data_is_corrupt() {
        let damaged = HashReply::Damaged(String::new());
        assert_eq!(
            comparison(&[hash(1), damaged.clone(), HashReply::Nothing]),
            HashComparison::Wrong(vec![MemberId(2)])
        );
        assert_eq!(comparison(&[damaged]), HashComparison::Wrong(vec![MemberId(1)]));
    }
}
