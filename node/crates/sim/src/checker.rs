//! The invariants that must hold after every step, whatever happens to the members.
//!
//! Each invariant is one method. The world calls it with its observations, and ends the run at the first violation.
//! Expected values come from the [`ClientOperations`], never from a member.

use std::collections::{BTreeMap, BTreeSet};

use kuorum_proto::mvccpb::KeyValue;
use kuorum_state::apply::ProposalResult;
use kuorum_state::apply::Reply;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::Usage;
use kuorum_wal::{Index, LogEntry, Term};

use crate::history::{ClientOperations, CommandOutcome};
use crate::replies;

/// A violated invariant, as a sentence.
pub(super) type Violation = String;

/// A member's state after it has applied something.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct AppliedState {
    pub(super) member: u64,
    pub(super) boot: u64,
    pub(super) index: Index,
    pub(super) revision: i64,
    pub(super) compacted: i64,
}

/// A read and its result.
#[derive(Clone, Debug)]
pub(super) struct ObservedRead<'a> {
    pub(super) member: u64,
    pub(super) key: &'a [u8],
    pub(super) end: &'a [u8],
    /// The revision asked for; 0 for the current one.
    pub(super) at: i64,
    /// The store's revision when it answered.
    pub(super) revision: i64,
    pub(super) kvs: &'a [KeyValue],
}

pub(super) struct Checker {
    pub(super) history: ClientOperations,
    /// The leader of each term.
    leaders: BTreeMap<Term, u64>,
    /// The hash of the whole store after each entry, and the member that reported it first.
    hashes: BTreeMap<Index, (u32, u64)>,
    /// The newest revision that any client has seen, in an acknowledged write or a linearizable read.
    known_revision: i64,
    last: BTreeMap<u64, AppliedState>,
    /// Commands whose client was told that they were never proposed.
    never_proposed: BTreeSet<u64>,
}

impl Checker {
    pub(super) fn new() -> Self {
        Self {
            history: ClientOperations::new(),
            leaders: BTreeMap::new(),
            hashes: BTreeMap::new(),
            known_revision: 1,
            last: BTreeMap::new(),
            never_proposed: BTreeSet::new(),
        }
    }

    /// No read that begins now may be answered from before this revision.
    pub(super) fn known_revision(&self) -> i64 {
        self.known_revision
    }

    pub(super) fn leads(&mut self, member: u64, term: Term) -> Result<(), Violation> {
        match *self.leaders.entry(term).or_insert(member) {
            leader if leader == member => Ok(()),
            leader => Err(format!("m{member} leads in term {term}, and so does m{leader}")),
        }
    }

    pub(super) fn committed(&mut self, member: u64, entry: &LogEntry, now_us: u64) -> Result<(), Violation> {
        self.history.commit(member, entry, now_us)?;
        let number = kuorum_state::command::request_id(&entry.data).unwrap_or(0);
        if self.never_proposed.contains(&number) {
            return Err(format!("command {number} is committed, and its client was told that it was not proposed"));
        }
        Ok(())
    }

    pub(super) fn applied(&mut self, applied: AppliedState) -> Result<(), Violation> {
        let AppliedState { member, boot, index, revision, compacted } = applied;
        let Some(expected) = self.history.after(index) else {
            return Err(format!("m{member} has applied entry {index}, which nobody has committed"));
        };
        if expected.revision != revision || expected.compacted != compacted {
            return Err(format!(
                "m{member} is at revision {revision}, compacted {compacted}, after entry {index}; expected {}, {}",
                expected.revision, expected.compacted
            ));
        }
        if let Some(last) = self.last.insert(member, applied)
            && last.boot == boot
            && (last.index > index || last.revision > revision)
        {
            return Err(format!("m{member} fell back from {last:?} to entry {index}, revision {revision}"));
        }
        Ok(())
    }

    /// Checks the keys and bytes that a member counts below a prefix.
    pub(super) fn usage(&self, applied: &AppliedState, prefix: &[u8], reported: Usage) -> Result<(), Violation> {
        let expected = self.history.usage(prefix, applied.revision);
        if reported == expected {
            return Ok(());
        }
        let AppliedState { member, index, .. } = applied;
        let prefix = prefix.escape_ascii();
        Err(format!(
            "after entry {index} m{member} counts ({}, {}) keys and bytes below \"{prefix}\"; expected ({}, {})",
            reported.keys, reported.bytes, expected.keys, expected.bytes
        ))
    }

    /// The hash of a member's whole store.
    pub(super) fn hash(&mut self, member: u64, index: Index, hash: u32) -> Result<(), Violation> {
        match *self.hashes.entry(index).or_insert((hash, member)) {
            (other, _) if other == hash => Ok(()),
            (other, by) => Err(format!(
                "after entry {index} the store of m{member} has hash {hash:08x}, that of m{by} had {other:08x}"
            )),
        }
    }

    /// Checks the reply to a write.
    pub(super) fn answered(&mut self, number: u64, answer: &ProposalResult) -> Result<(), Violation> {
        let committed = self.history.committed(number);
        let reply = match answer {
            Ok(reply) => reply,
            Err(refusal) if is_deterministic(refusal) => {
                return match committed {
                    Some(committed) if committed.outcome == CommandOutcome::Refused => Ok(()),
                    _ => Err(format!("command {number} was refused ({refusal}), and the log says {committed:?}")),
                };
            }
            Err(Refusal::TooManyRequests(_) | Refusal::ReconfigurationPending) => {
                self.never_proposed.insert(number);
                return match committed {
                    Some(_) => {
                        Err(format!("command {number} was refused as not proposed, and the log has {committed:?}"))
                    }
                    None => Ok(()),
                };
            }
            Err(_) => return Ok(()),
        };
        let Some(committed) = committed else {
            return Err(format!("command {number} was acknowledged, and no member has committed it"));
        };
        if matches!(reply, Reply::Members(_)) || (*reply == Reply::Empty && committed.has_empty_reply) {
            return Ok(());
        }
        let reported = outcome(reply);
        if reported.as_ref() != Some(&committed.outcome) {
            return Err(format!("command {number} was answered with {reported:?}; expected {:?}", committed.outcome));
        }
        replies::check(&self.history, committed.index, reply)?;
        if let Some(CommandOutcome::Done { revision, .. }) = reported {
            self.known_revision = self.known_revision.max(revision);
        }
        Ok(())
    }

    /// Checks a linearizable read that started when `began` was the known revision.
    pub(super) fn linearizable(&mut self, read: &ObservedRead<'_>, began: i64) -> Result<(), Violation> {
        if read.revision < began {
            return Err(format!(
                "stale read: m{} answered from revision {}, and revision {began} was known before the read began",
                read.member, read.revision
            ));
        }
        self.known_revision = self.known_revision.max(read.revision);
        self.read(read)
    }

    /// Checks that a read returns the KV pairs that existed at its revision.
    pub(super) fn read(&self, read: &ObservedRead<'_>) -> Result<(), Violation> {
        let ObservedRead { member, key, end, at, revision, kvs } = *read;
        if revision > self.history.revision() {
            return Err(format!("m{member} answers from revision {revision}, which nobody has committed"));
        }
        let at = if at == 0 { revision } else { at };
        let expected = self.history.range(key, end, at);
        if expected != kvs {
            return Err(format!(
                "m{member} shows other keys at revision {at} than there are: {}; expected {}",
                show(kvs),
                show(&expected)
            ));
        }
        Ok(())
    }
}

pub(super) fn show(kvs: &[KeyValue]) -> String {
    let shown: Vec<String> = kvs
        .iter()
        .map(|kv| {
            let key = kv.key.escape_ascii();
            let value = kv.value.escape_ascii();
            format!("{key}@{}v{}={:.12}", kv.mod_revision, kv.version, value.to_string())
        })
        .collect();
    format!("[{}]", shown.join(" "))
}

/// Whether this is a deterministic refusal by apply, the same on every member.
fn is_deterministic(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::Compacted
            | Refusal::FutureRevision
            | Refusal::LeaseNotFound
            | Refusal::LeaseExists
            | Refusal::StalePolicy
            | Refusal::StaleReads
            | Refusal::OverLimit(_)
            | Refusal::Plugin(_)
            | Refusal::LearnerNotPrepared
    )
}

/// The outcome that a reply reports.
fn outcome(reply: &Reply) -> Option<CommandOutcome> {
    let (header, detail) = match reply {
        Reply::Put(response) => (&response.header, 0),
        Reply::DeleteRange(response) => (&response.header, response.deleted),
        Reply::Txn(response) => (&response.header, i64::from(response.succeeded)),
        Reply::Compact(response) => (&response.header, 0),
        Reply::LeaseGrant(response) => (&response.header, 0),
        Reply::LeaseRevoke(response) => (&response.header, 0),
        Reply::Plugin(_, epoch) => return Some(CommandOutcome::InForce { epoch: *epoch }),
        Reply::Deferred(_) => unreachable!("a client reads its answer first"),
        Reply::Empty | Reply::Alarm(_) | Reply::Members(_) | Reply::Auth(_) => return None,
    };
    Some(CommandOutcome::Done { revision: header.as_ref()?.revision, detail })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kuorum_proto::etcdserverpb::{
        DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, PutResponse, ResponseHeader,
    };
    use kuorum_state::command::Command;
    use kuorum_state::limit::Limit;
    use kuorum_wal::EntryKind;

    use super::*;

    const SECOND_US: u64 = 1_000_000;

    fn entry(index: u64, number: u64, command: Command) -> LogEntry {
        LogEntry {
            term: Term::new(1),
            index: Index::new(index),
            kind: EntryKind::Normal,
            data: command.encode(number, kuorum_state::command::AdmissionStamp::default()),
        }
    }

    fn put(index: u64, value: &'static str) -> LogEntry {
        entry(index, index, Command::Put(PutRequest { key: "k".into(), value: value.into(), ..PutRequest::default() }))
    }

    /// A checker after commands 1 and 2, which put "first" at revision 2 and "second" at revision 3.
    fn checker() -> Checker {
        let mut checker = Checker::new();
        for entry in [put(1, "first"), put(2, "second")] {
            checker.committed(1, &entry, 0).unwrap();
        }
        checker
    }

    fn acknowledged(revision: i64) -> ProposalResult {
        let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        Ok(Reply::Put(PutResponse { header, ..PutResponse::default() }))
    }

    /// Asserts a violation whose message contains these words.
    fn assert_violation(result: Result<(), Violation>, words: &str) {
        let violation = result.expect_err(words);
        assert!(violation.contains(words), "{violation}");
    }

    fn applied(index: u64, revision: i64) -> AppliedState {
        AppliedState { member: 1, boot: 1, index: Index::new(index), revision, compacted: -1 }
    }

    #[test]
    fn two_leaders_of_a_term_are_seen() {
        let mut checker = checker();
        for (member, term) in [(1, 1), (2, 2), (1, 1)] {
            checker.leads(member, Term::new(term)).unwrap();
        }
        assert_violation(checker.leads(1, Term::new(2)), "m1 leads in term 2, and so does m2");
    }

    #[test]
    fn logs_that_differ_are_seen() {
        let mut checker = checker();
        checker.committed(2, &put(1, "first"), 0).unwrap();
        assert_violation(checker.committed(2, &put(2, "another"), 0), "another entry 2");
        assert_violation(
            checker.committed(2, &LogEntry { term: Term::new(9), ..put(2, "second") }, 0),
            "another entry 2",
        );
        assert_violation(checker.committed(2, &put(4, "too far"), 0), "commits entry 4 while entry 2 is the last");
    }

    #[test]
    fn a_command_that_comes_twice_is_seen() {
        let mut checker = checker();
        let again = LogEntry { index: Index::new(3), ..put(2, "second") };
        assert_violation(checker.committed(1, &again, 0), "command 2 is in the Raft log twice, at 2 and at 3");
    }

    #[test]
    fn a_store_that_differs_is_seen() {
        let mut checker = checker();
        checker.applied(applied(1, 2)).unwrap();
        checker.applied(applied(2, 3)).unwrap();
        assert_violation(checker.applied(applied(1, 2)), "fell back");
        checker.applied(AppliedState { boot: 2, ..applied(1, 2) }).unwrap();
        assert_violation(checker.applied(applied(2, 4)), "is at revision 4");
        assert_violation(checker.applied(applied(3, 4)), "nobody has committed");
        checker.hash(1, Index::new(2), 7).unwrap();
        checker.hash(2, Index::new(2), 7).unwrap();
        assert_violation(checker.hash(3, Index::new(2), 8), "has hash 00000008, that of m1 had 00000007");
    }

    #[test]
    fn answers_that_the_log_does_not_bear_out_are_seen() {
        let mut checker = checker();
        checker.answered(1, &acknowledged(2)).unwrap();
        assert_violation(checker.answered(2, &acknowledged(2)), "expected Done { revision: 3");
        assert_violation(checker.answered(3, &acknowledged(4)), "acknowledged, and no member has committed it");
        assert_violation(checker.answered(2, &Err(Refusal::LeaseNotFound)), "was refused (LeaseNotFound)");
        checker.answered(2, &Err(Refusal::Timeout)).unwrap();
        assert_violation(
            checker.answered(2, &Err(Refusal::TooManyRequests(Limit::Proposals))),
            "was refused as not proposed",
        );
        checker.answered(3, &Err(Refusal::TooManyRequests(Limit::Proposals))).unwrap();
        assert_violation(checker.committed(1, &put(3, "all the same"), 0), "was told that it was not proposed");
    }

    #[test]
    fn stale_and_false_reads_are_seen() {
        let mut checker = checker();
        let old = checker.history.range(b"k", b"", 2);
        let new = checker.history.range(b"k", b"", 3);
        let read = |revision, kvs| ObservedRead { member: 1, key: b"k", end: b"", at: 0, revision, kvs };
        let began = checker.known_revision();
        checker.linearizable(&read(2, &old), began).unwrap();
        checker.answered(2, &acknowledged(3)).unwrap();
        checker.linearizable(&read(2, &old), began).unwrap();
        assert_violation(checker.linearizable(&read(2, &old), checker.known_revision()), "stale read");
        assert_violation(checker.read(&read(3, &old)), "shows other keys at revision 3");
        assert_violation(checker.read(&read(3, &[])), "shows other keys at revision 3");
        assert_violation(checker.read(&read(4, &new)), "answers from revision 4");
        checker.read(&ObservedRead { at: 2, ..read(3, &old) }).unwrap();
        // A client must see what another client has already read.
        let mut checker = self::checker();
        checker.linearizable(&read(3, &new), 1).unwrap();
        assert_violation(checker.linearizable(&read(2, &old), checker.known_revision()), "stale read");
    }

    #[test]
    fn a_lease_that_ends_early_is_seen() {
        let mut checker = Checker::new();
        let grant = |id| Command::LeaseGrant(LeaseGrantRequest { id, ttl: 5 });
        let revoke = |id| Command::LeaseRevoke(LeaseRevokeRequest { id });
        for (index, id) in [(1, 7), (2, 8), (3, 9)] {
            checker.committed(1, &entry(index, index, grant(id)), 0).unwrap();
        }
        checker.history.promise(8, 3 * SECOND_US);
        checker.committed(1, &entry(4, 0, revoke(7)), 5 * SECOND_US).unwrap();
        assert_violation(
            checker.committed(1, &entry(5, 0, revoke(8)), 7 * SECOND_US),
            "lease 8 ran out 1000 ms before its time",
        );
        // A client may revoke its lease at any time.
        checker.committed(1, &entry(6, 6, revoke(9)), SECOND_US).unwrap();
    }

    #[test]
    fn the_model_keeps_versions_leases_and_deletions() {
        let mut checker = Checker::new();
        let leased = PutRequest { key: "a".into(), lease: 7, ..PutRequest::default() };
        let commands = [
            Command::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 5 }),
            Command::Put(leased.clone()),
            Command::Put(leased),
            Command::DeleteRange(DeleteRangeRequest { key: "b".into(), ..DeleteRangeRequest::default() }),
            Command::LeaseRevoke(LeaseRevokeRequest { id: 7 }),
            Command::LeaseRevoke(LeaseRevokeRequest { id: 7 }),
        ];
        for (index, command) in (1..).zip(commands) {
            checker.committed(1, &entry(index, index, command), 0).unwrap();
        }
        let history = &checker.history;
        assert_eq!(
            (1..=6).map(|index| history.after(Index::new(index)).unwrap().revision).collect::<Vec<_>>(),
            [1, 2, 3, 3, 4, 4]
        );
        let seen = history.range(b"a", b"", 3).pop().unwrap();
        assert_eq!((seen.create_revision, seen.version, seen.lease), (2, 2, 7));
        assert!(history.range(b"\0", b"\0", 4).is_empty());
        assert_eq!(history.committed(6).unwrap().outcome, CommandOutcome::Refused);
        assert_eq!(history.changes.iter().map(|change| change.revision).collect::<Vec<_>>(), [2, 3, 4]);
        let reported: Vec<Option<Bytes>> =
            history.changes.iter().map(|change| change.now.clone().map(|kv| kv.key)).collect();
        assert_eq!(reported, [Some("a".into()), Some("a".into()), None]);
    }
}
