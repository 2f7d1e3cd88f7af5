//! The corruption thread: the leader compares the data of all members, and raises the alarm CORRUPT for those that differ.
//!
//! Members that have applied the same entries have the same hash at each revision (HashKV). There are two checks:
//!
//! - Each compaction leaves a hash of the rows that it went over. The leader compares these hashes often, which is cheap.
//! - The leader compares hashes of whole stores from time to time, if a flag asks for it.
//!
//! Where most members agree, the others are wrong. Without a majority nobody knows who is wrong, and the alarm names
//! member 0, as in etcd. The alarm stops every write. So it is raised only after two hashes of the whole store, one after
//! the other, have shown the same difference.

use std::collections::BTreeMap;
use std::time::Duration;

use crossbeam_channel::{never, select, tick};
use kuorum_base::clock::rest;
use kuorum_base::{error, info, warn};
use kuorum_proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request};
use kuorum_raft::consensus::Handle;
use kuorum_state::admission::Gate;
use kuorum_state::alarm::Alarms;
use kuorum_state::cluster::MemberId;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{CurrentStore, ReadError};

/// The member id of an alarm when nobody knows which member is wrong.
const NOBODY: MemberId = MemberId(0);
/// How long a leader with wrong data waits for another member to lead.
const HAND_OVER_PATIENCE: Duration = Duration::from_secs(1);

/// A member's answer to a question about its data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Told {
    /// The hash, and the compacted revision that it goes with.
    Hash { hash: u32, compacted: i64 },
    /// The member can't read its own data.
    Damaged(String),
    /// The member did not answer, or has not reached the revision.
    Nothing,
}

/// The result of a comparison.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Finding {
    /// All hashes are equal. `all` says whether every member could be compared.
    Agree { all: bool },
    /// These are wrong, sorted.
    Wrong(Vec<MemberId>),
    /// Some members differ, and there is no majority.
    Unclear,
}

/// Finds out who is wrong among all members of a cluster.
pub fn judge(told: &[(MemberId, Told)]) -> Finding {
    let quorum = told.len() / 2 + 1;
    let mut wrong: Vec<MemberId> = Vec::new();
    // Hashes can be compared only where the compacted revision is the same.
    let mut by_compacted: BTreeMap<i64, BTreeMap<u32, Vec<MemberId>>> = BTreeMap::new();
    for (member, told) in told {
        match told {
            Told::Hash { hash, compacted } => {
                by_compacted.entry(*compacted).or_default().entry(*hash).or_default().push(*member);
            }
            Told::Damaged(_) => wrong.push(*member),
            Told::Nothing => {}
        }
    }
    let all =
        by_compacted.len() == 1 && by_compacted.values().flat_map(BTreeMap::values).flatten().count() == told.len();
    for hashes in by_compacted.into_values().filter(|hashes| hashes.len() > 1) {
        if !hashes.values().any(|members| members.len() >= quorum) {
            return Finding::Unclear;
        }
        wrong.extend(hashes.into_values().filter(|members| members.len() < quorum).flatten());
    }
    wrong.sort();
    if wrong.is_empty() { Finding::Agree { all } } else { Finding::Wrong(wrong) }
}

/// Leaves out members that can't read their own data. None of it was served, so nobody has to stop for it. Such a member ends
/// by itself once it has read all of its tables.
fn without_unreadable(mut told: Vec<(MemberId, Told)>) -> Vec<(MemberId, Told)> {
    for (member, told) in &mut told {
        if let Told::Damaged(damage) = told {
            error!("a member can't read its data", "member-id" = member.to_string(), error = damage.as_str());
            *told = Told::Nothing;
        }
    }
    told
}

/// Asks the other members.
// A seam: over the network they are asked by `server`, in tests by nobody.
pub trait Others: Send {
    /// Asks every other member for the hash of its data up to a revision.
    fn ask(&self, revision: Revision) -> Vec<(MemberId, Told)>;
}

/// Everything the thread works with.
pub struct Parts {
    pub store: CurrentStore,
    pub consensus: Handle,
    pub alarms: Alarms,
    pub gate: Gate,
    pub member: MemberId,
    pub others: Box<dyn Others>,
    /// How often the hashes that compactions left are compared; `None` for never (etcd: --compact-hash-check-time).
    pub compactions_every: Option<Duration>,
    /// How often everything is compared; `None` for never (etcd: --corrupt-check-time).
    pub all_every: Option<Duration>,
}

/// Starts the thread, which runs for as long as the process does.
pub fn start(parts: Parts) -> std::io::Result<()> {
    let comparison = Comparison { parts, checked: Revision(0) };
    std::thread::Builder::new().name("compare".into()).spawn(move || comparison.run()).map(|_| ())
}

struct Comparison {
    parts: Parts,
    /// The newest compaction whose hash all members agreed on.
    checked: Revision,
}

impl Comparison {
    fn run(mut self) -> ! {
        rest::be_nice(rest::NICENESS);
        let ticks = |every: Option<Duration>| every.map_or_else(never, tick);
        let (compactions, all) = (ticks(self.parts.compactions_every), ticks(self.parts.all_every));
        loop {
            select! {
                recv(compactions) -> _ => if self.leads() { self.compare_compactions() },
                recv(all) -> _ => if self.leads() { self.compare_all() },
            }
        }
    }

    fn leads(&self) -> bool {
        self.parts.consensus.status().is_settled
    }

    /// Compares the hashes of compactions, newest first, until all members know one.
    fn compare_compactions(&mut self) {
        let mut hashes = self.parts.store.get().compaction_hashes();
        hashes.retain(|hash| hash.hash_revision > self.checked.0);
        let mut compared = 0;
        for own in hashes.into_iter().rev() {
            compared += 1;
            let revision = Revision(own.hash_revision);
            let mut told = self.parts.others.ask(revision);
            told.push((self.parts.member, Told::Hash { hash: own.hash, compacted: own.compact_revision }));
            let told = without_unreadable(told);
            match judge(&told) {
                Finding::Agree { all: true } => {
                    self.checked = revision;
                    break;
                }
                Finding::Agree { all: false } => {}
                finding @ (Finding::Wrong(_) | Finding::Unclear) => {
                    error!(
                        "Detected compaction hash mismatch",
                        revision = revision.0,
                        verdict = format!("{finding:?}"),
                        told = format!("{told:?}")
                    );
                    self.compare_all();
                    break;
                }
            }
        }
        if compared > 0 {
            info!("finished compaction hash check", "number-of-hashes-checked" = compared);
        }
    }

    /// Compares everything, and raises the alarm for what two looks find alike.
    fn compare_all(&self) {
        let first = self.look();
        if let Finding::Agree { all } = first {
            info!("finished peer corruption check", "all-members-compared" = all);
            return;
        }
        let second = self.look();
        if first != second {
            warn!(
                "two looks at the members' data differ; nobody is accused",
                first = format!("{first:?}"),
                second = format!("{second:?}")
            );
            return;
        }
        let wrong = if let Finding::Wrong(members) = second { members } else { vec![NOBODY] };
        wrong.iter().for_each(|member| self.accuse(*member));
        if wrong.contains(&self.parts.member)
            && let Err(refusal) = self.parts.consensus.transfer_and_wait(None, HAND_OVER_PATIENCE)
        {
            warn!("this member's data is wrong, and it still leads", error = refusal.to_string());
        }
    }

    fn look(&self) -> Finding {
        let store = self.parts.store.get();
        let revision = store.revision();
        // Asked as the others are: where a compaction left a hash for this revision, it is the answer of all.
        let own = match store.hash(revision.0) {
            Ok(hash) => Told::Hash { hash: hash.hash, compacted: hash.compact_revision },
            Err(error) => told_of(&error),
        };
        let mut told = self.parts.others.ask(revision);
        told.push((self.parts.member, own));
        judge(&without_unreadable(told))
    }

    fn accuse(&self, member: MemberId) {
        if self.parts.alarms.names_corrupt(member.0) {
            return;
        }
        if member == NOBODY {
            error!("members hold different data, and no majority agrees: every member may be the wrong one");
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
        let term = self.parts.consensus.status().term;
        // Refused or lost: the next look finds the same.
        let raised = self.parts.gate.alarm(request).and_then(|alarm| self.parts.consensus.propose_in_term(alarm, term));
        if let Err(refusal) = raised {
            warn!("the alarm is not raised yet", error = refusal.to_string());
        }
    }
}

/// The answer of a member that can't take its own hash.
pub fn told_of(error: &ReadError) -> Told {
    match error {
        ReadError::Storage(error) if error.is_damage() => Told::Damaged(error.to_string()),
        ReadError::Storage(_) | ReadError::Refused(_) | ReadError::Large | ReadError::TooLarge => Told::Nothing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(hash: u32) -> Told {
        Told::Hash { hash, compacted: 5 }
    }

    fn finding(told: &[Told]) -> Finding {
        let members: Vec<_> = (1..).map(MemberId).zip(told.iter().cloned()).collect();
        judge(&members)
    }

    #[test]
    fn the_minority_is_wrong_whoever_asks() {
        assert_eq!(finding(&[hash(1), hash(1), hash(1)]), Finding::Agree { all: true });
        assert_eq!(finding(&[hash(1), hash(2), hash(1)]), Finding::Wrong(vec![MemberId(2)]));
        assert_eq!(finding(&[hash(2), hash(1), hash(1)]), Finding::Wrong(vec![MemberId(1)]));
        let five = [hash(1), hash(2), hash(1), hash(3), hash(1)];
        assert_eq!(finding(&five), Finding::Wrong(vec![MemberId(2), MemberId(4)]));
    }

    #[test]
    fn without_a_majority_nobody_is_named() {
        assert_eq!(finding(&[hash(1), hash(2)]), Finding::Unclear);
        assert_eq!(finding(&[hash(1), hash(2), hash(3)]), Finding::Unclear);
        // One of three does not answer: two against each other.
        assert_eq!(finding(&[hash(1), hash(2), Told::Nothing]), Finding::Unclear);
    }

    #[test]
    fn who_cannot_be_compared_is_not_accused() {
        assert_eq!(finding(&[hash(1), hash(1), Told::Nothing]), Finding::Agree { all: false });
        let elsewhere = Told::Hash { hash: 2, compacted: 4 };
        assert_eq!(finding(&[hash(1), hash(1), elsewhere]), Finding::Agree { all: false });
    }

    #[test]
    fn who_cannot_read_its_data_is_wrong() {
        let damaged = Told::Damaged(String::new());
        assert_eq!(finding(&[hash(1), damaged.clone(), Told::Nothing]), Finding::Wrong(vec![MemberId(2)]));
        assert_eq!(finding(&[damaged]), Finding::Wrong(vec![MemberId(1)]));
    }
}
