//! A simulated client: sends one request at a time to any member, and checks the reply.

use std::ops::RangeInclusive;

use bytes::Bytes;
use crossbeam_channel::{Receiver, TryRecvError};
use kuorum_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    ReadSetEntry, RequestOp, TxnRequest, compare, request_op,
};
use kuorum_state::admission::{Admitted, Admitter, WriteRequest};
use kuorum_state::apply::ProposalResult;
use kuorum_state::apply::Reply;
use kuorum_state::lease::{LeaseId, Renewal, ttl_reduction};
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::ReadError;
use kuorum_store::mvcc::query::{self, RangeQuery};
use kuorum_wal::Term;

use crate::checker::{Checker, ObservedRead, Violation};
use crate::plan::RunParams;
use crate::process::Process;
use crate::random::Random;

/// Both the key and the range end of the range of all keys.
const ALL: &[u8] = &[0];
/// The bounds of a client's timeout.
const TIMEOUT_US: RangeInclusive<u64> = 200_000..=9_000_000;
/// Values are padded by up to this many bytes, so that the WAL fills its segments.
const PADDING_BYTES_MAX: u64 = 120;
/// The most leases that a client remembers.
const LEASES_MAX: usize = 3;
/// How many writes in a thousand have a slow admission check.
const SLOW_ADMISSION_PERMILLE: u64 = 100;
/// How far behind the newest revision a client reads or compacts.
const BACK_MAX: u64 = 40;

/// The member process that a client talks to.
pub(super) struct TargetMember<'a> {
    pub(super) member: u64,
    pub(super) boot: u64,
    pub(super) process: &'a Process,
    pub(super) now_ms: u64,
}

#[derive(Default)]
pub(super) struct SimClient {
    id: u64,
    waiting: Option<PendingRequest>,
    requests: u64,
    leases: Vec<i64>,
    slow_write: Option<SlowWrite>,
}

/// A write with a slow admission check. It is proposed when the client next picks that process.
struct SlowWrite {
    member: u64,
    boot: u64,
    number: u64,
    command: Admitted,
}

struct PendingRequest {
    member: u64,
    boot: u64,
    asked: ClientRequest,
    answer: Receiver<ProposalResult>,
    deadline_us: u64,
}

/// The request that a client waits for.
#[derive(Debug)]
enum ClientRequest {
    Write {
        number: u64,
    },
    Read {
        key: Bytes,
        end: Bytes,
        began: i64,
    },
    /// A read index that confirms leadership in this term, for a lease renewal.
    Renewal {
        lease: i64,
        term: Term,
        /// Whether the lease existed when the request was sent.
        existed: bool,
        sent_us: u64,
    },
    /// The proposal that clears a lease's checkpoint before the renewal.
    ClearCheckpoint {
        lease: i64,
        number: u64,
    },
}

impl SimClient {
    pub(super) fn new(id: u64) -> Self {
        Self { id, ..Self::default() }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// The deadline of the pending request.
    pub(super) fn deadline_us(&self) -> u64 {
        self.waiting.as_ref().map_or(0, |waiting| waiting.deadline_us)
    }

    pub(super) fn waits_for(&self, member: u64) -> bool {
        self.waiting.as_ref().is_some_and(|waiting| waiting.member == member)
    }

    /// Sends a request. Returns a short description of it.
    pub(super) fn send_request(
        &mut self,
        peer: &TargetMember<'_>,
        checker: &mut Checker,
        plan: &RunParams,
        random: &mut Random,
    ) -> Result<String, Violation> {
        self.requests += 1;
        let deadline_us = peer.now_ms * 1_000 + random.within(TIMEOUT_US);
        let is_here = |slow_write: &mut SlowWrite| (slow_write.member, slow_write.boot) == (peer.member, peer.boot);
        if let Some(SlowWrite { number, command, .. }) = self.slow_write.take_if(is_here) {
            self.wait(peer, ClientRequest::Write { number }, peer.process.propose(command, number), deadline_us);
            return Ok(format!("write {number}, which policies have allowed"));
        }
        let (asked, answer) = match random.below(100) {
            0..25 => {
                let (key, end) = range(plan, random);
                (ClientRequest::Read { key, end, began: checker.known_revision() }, peer.process.read())
            }
            25..35 => {
                read_serializable(peer, checker, plan, random)?;
                return Ok("read at once".to_owned());
            }
            35..43 => match (self.leases.is_empty(), peer.process.leader_term()) {
                // Only the leader renews leases. Another member would forward the request.
                (false, Some(term)) => {
                    // Prefer a lease that has expired but is not revoked yet, since a wrong reply does most harm there.
                    let ran_out = |lease: &i64| checker.history.has_expired(*lease, peer.now_ms * 1_000);
                    let lease = self.leases.iter().copied().find(ran_out).unwrap_or_else(|| random.pick(&self.leases));
                    let existed = checker.history.has_lease(lease);
                    (ClientRequest::Renewal { lease, term, existed, sent_us: peer.now_ms * 1_000 }, peer.process.read())
                }
                _ => return Ok("nothing".to_owned()),
            },
            _ => {
                let number = self.id << 32 | self.requests;
                let command = match self.write(&peer.process.admitter, checker, plan, random) {
                    Ok(command) => command,
                    Err(Refusal::DiskFull) if peer.process.wal_is_blocked() => {
                        return Ok("a write on a full disk".to_owned());
                    }
                    Err(refusal) => return Err(format!("client {} was refused by admission: {refusal}", self.id)),
                };
                if self.slow_write.is_none() && random.permille(SLOW_ADMISSION_PERMILLE) {
                    self.slow_write = Some(SlowWrite { member: peer.member, boot: peer.boot, number, command });
                    return Ok(format!("policies about write {number}"));
                }
                (ClientRequest::Write { number }, peer.process.propose(command, number))
            }
        };
        let shown = format!("{asked:?}");
        self.wait(peer, asked, answer, deadline_us);
        Ok(shown)
    }

    fn wait(
        &mut self,
        peer: &TargetMember<'_>,
        asked: ClientRequest,
        answer: Receiver<ProposalResult>,
        deadline_us: u64,
    ) {
        self.waiting = Some(PendingRequest { member: peer.member, boot: peer.boot, asked, answer, deadline_us });
    }

    fn write(
        &mut self,
        admitter: &Admitter,
        checker: &Checker,
        plan: &RunParams,
        random: &mut Random,
    ) -> Result<Admitted, Refusal> {
        match random.below(100) {
            0..50 => {
                let put = self.put(plan, random);
                let mut stamp = admitter.stamp();
                if self.requests.is_multiple_of(4) {
                    // As if a policy had read the key.
                    let mod_revision = checker.history.modified(&put.key);
                    stamp.read_set.push(ReadSetEntry { key: put.key.clone(), mod_revision });
                }
                admitter.admit(admitter.check(WriteRequest::Put(put))?, stamp)
            }
            50..64 => {
                let (key, range_end) =
                    if random.permille(100) { range(plan, random) } else { (key(plan, random), Bytes::new()) };
                // The keys of `world::recovery` sort after those of the clients, and must stay.
                let range_end = if plan.recovers && range_end == ALL { Bytes::from_static(b"l") } else { range_end };
                admitter.delete_range(DeleteRangeRequest { key, range_end, prev_kv: self.requests.is_multiple_of(2) })
            }
            64..80 => admitter.admit_without_plugins(WriteRequest::Txn(self.txn(checker, plan, random))),
            80..86 => {
                let back = i64::try_from(random.below(BACK_MAX)).expect("a small number");
                let revision = checker.history.revision() - back;
                admitter.compact(CompactionRequest { revision, physical: false })
            }
            86..95 => {
                let id = i64::try_from(self.id << 32 | self.requests).expect("a client's number is small");
                self.leases.push(id);
                if self.leases.len() > LEASES_MAX {
                    self.leases.remove(0);
                }
                let ttl = i64::try_from(random.between(2, 8)).expect("small");
                admitter.admit_without_plugins(WriteRequest::LeaseGrant {
                    grant: LeaseGrantRequest { id, ttl },
                    requested_id: id,
                })
            }
            _ => {
                let id = self.leases.pop().unwrap_or(1);
                admitter.lease_revoke(LeaseRevokeRequest { id })
            }
        }
    }

    fn put(&self, plan: &RunParams, random: &mut Random) -> PutRequest {
        let lease = if self.leases.is_empty() || random.permille(700) { 0 } else { random.pick(&self.leases) };
        let prev_kv = self.requests.is_multiple_of(3);
        PutRequest { key: key(plan, random), value: self.value(random), lease, prev_kv, ..PutRequest::default() }
    }

    /// A unique value, so that a read shows which write it saw.
    fn value(&self, random: &mut Random) -> Bytes {
        let padding = "x".repeat(random.index(usize::try_from(PADDING_BYTES_MAX).expect("small")));
        format!("c{}-{}{padding}", self.id, self.requests).into()
    }

    /// Puts one key and deletes another if the first is unchanged since it was read. Reads all keys before and after.
    fn txn(&self, checker: &Checker, plan: &RunParams, random: &mut Random) -> TxnRequest {
        let put = PutRequest { lease: 0, ..self.put(plan, random) };
        let seen = checker.history.modified(&put.key);
        let revision = if random.permille(200) { seen + 1 } else { seen };
        let compare = Compare {
            result: compare::CompareResult::Equal.into(),
            target: compare::CompareTarget::Mod.into(),
            key: put.key.clone(),
            target_union: Some(compare::TargetUnion::ModRevision(revision)),
            ..Compare::default()
        };
        let other = key(plan, random);
        let operation = |request| RequestOp { request: Some(request) };
        let key = Bytes::from_static(ALL);
        let range_end = Bytes::from_static(ALL);
        let all =
            operation(request_op::Request::RequestRange(RangeRequest { key, range_end, ..RangeRequest::default() }));
        let mut success = vec![all.clone()];
        if other != put.key {
            let delete = DeleteRangeRequest { key: other, prev_kv: put.prev_kv, ..DeleteRangeRequest::default() };
            success.push(operation(request_op::Request::RequestDeleteRange(delete)));
        }
        success.push(operation(request_op::Request::RequestPut(put.clone())));
        success.push(all.clone());
        let failure = match random.permille(500) {
            true => vec![all.clone(), operation(request_op::Request::RequestPut(put)), all],
            false => vec![all],
        };
        TxnRequest { compare: vec![compare], success, failure }
    }

    /// Polls for the reply. `peer` is the member that got the request, if it is running. Returns the result once the
    /// request has ended.
    pub(super) fn poll(
        &mut self,
        peer: Option<&TargetMember<'_>>,
        checker: &mut Checker,
        now_us: u64,
    ) -> Result<Option<String>, Violation> {
        let Some(waiting) = &self.waiting else { return Ok(None) };
        let Some(peer) = peer.filter(|peer| peer.boot == waiting.boot) else {
            self.waiting = None;
            return Ok(Some("connection lost".to_owned()));
        };
        let answer = match waiting.answer.try_recv() {
            Ok(answer) => answer,
            Err(TryRecvError::Empty) if now_us < waiting.deadline_us => return Ok(None),
            Err(TryRecvError::Empty) => {
                self.waiting = None;
                return Ok(Some("gave up".to_owned()));
            }
            Err(TryRecvError::Disconnected) => {
                return Err(format!("m{} forgot who waits for {:?}", waiting.member, waiting.asked));
            }
        };
        let answer = match answer {
            // The reply is read lazily, and much may have happened since the entry was applied.
            Ok(Reply::Deferred(unread)) => Ok(unread
                .read(&mut kuorum_store::mvcc::ReadBudget::UNBOUNDED.clone())
                .map_err(|error| format!("what a write showed is gone: {error}"))?),
            answer => answer,
        };
        let Some(PendingRequest { asked, deadline_us, .. }) = self.waiting.take() else { return Ok(None) };
        let shown = match &answer {
            Ok(_) => "done".to_owned(),
            Err(refusal) => refusal.to_string(),
        };
        match asked {
            ClientRequest::Write { number } => checker.answered(number, &answer)?,
            ClientRequest::Read { key, end, began } if answer.is_ok() => {
                read(peer, checker, &key, &end, 0, Some(began))?
            }
            ClientRequest::Renewal { lease, term, existed, sent_us }
                if answer.is_ok() && peer.process.leader_term() == Some(term) =>
            {
                let clock_ms = peer.process.clock_ms(peer.now_ms);
                match peer.process.leases.keep_alive(&[LeaseId(lease)], clock_ms, term)[0] {
                    Renewal::Renewed(_) => {
                        let lost = ttl_reduction(now_us.saturating_sub(sent_us) / 1_000).unsigned_abs();
                        checker.history.promise(lease, now_us.saturating_sub(lost * 1_000_000));
                    }
                    Renewal::NotFound if existed && checker.history.has_lease(lease) => {
                        return Err(format!("lease {lease} is told to be gone, and nobody has revoked it"));
                    }
                    // The server would keep such a client waiting. Here it moves on.
                    Renewal::NotFound | Renewal::Expired => {}
                    Renewal::ClearCheckpointFirst => {
                        self.requests += 1;
                        let number = self.id << 32 | self.requests;
                        let answer = peer.process.propose(Admitter::clear_checkpoints([LeaseId(lease)]), number);
                        self.wait(peer, ClientRequest::ClearCheckpoint { lease, number }, answer, deadline_us);
                        return Ok(None);
                    }
                }
            }
            ClientRequest::ClearCheckpoint { lease, number } => {
                checker.answered(number, &answer)?;
                if let (Ok(_), Some(term)) = (&answer, peer.process.leader_term()) {
                    let existed = checker.history.has_lease(lease);
                    let asked = ClientRequest::Renewal { lease, term, existed, sent_us: now_us };
                    self.wait(peer, asked, peer.process.read(), deadline_us);
                    return Ok(None);
                }
            }
            ClientRequest::Read { .. } | ClientRequest::Renewal { .. } => {}
        }
        Ok(Some(shown))
    }
}

/// A serializable read, sometimes at an older revision.
fn read_serializable(
    peer: &TargetMember<'_>,
    checker: &mut Checker,
    plan: &RunParams,
    random: &mut Random,
) -> Result<(), Violation> {
    let (key, end) = range(plan, random);
    let back = i64::try_from(random.below(BACK_MAX)).expect("a small number");
    let at = if random.permille(500) { (peer.process.store().revision().0 - back).max(1) } else { 0 };
    read(peer, checker, &key, &end, at, None)
}

/// Reads a member's store. `began` is the known revision when a linearizable read began.
pub(super) fn read(
    peer: &TargetMember<'_>,
    checker: &mut Checker,
    key: &[u8],
    end: &[u8],
    at: i64,
    began: Option<i64>,
) -> Result<(), Violation> {
    let query = RangeQuery {
        key: Bytes::copy_from_slice(key),
        range_end: Bytes::copy_from_slice(end),
        revision: at,
        ..RangeQuery::default()
    };
    match peer.process.store().range(&query) {
        Ok(answer) => {
            let read =
                ObservedRead { member: peer.member, key, end, at, revision: answer.revision.0, kvs: &answer.kvs };
            match began {
                Some(began) => checker.linearizable(&read, began),
                None => checker.read(&read),
            }
        }
        Err(ReadError::Refused(query::BadRevision::Compacted { compacted }))
            if at != 0 && at < compacted.0 && compacted.0 <= checker.history.compacted() =>
        {
            Ok(())
        }
        Err(error) => Err(format!("m{} can't read at revision {at}: {error}", peer.member)),
    }
}

/// Reads and checks every key of a member's store.
pub(super) fn read_all(peer: &TargetMember<'_>, checker: &mut Checker) -> Result<(), Violation> {
    read(peer, checker, ALL, ALL, 0, None)
}

fn key(plan: &RunParams, random: &mut Random) -> Bytes {
    format!("k{}", random.below(plan.keys)).into()
}

/// One key, some, or all of them.
pub(super) fn range(plan: &RunParams, random: &mut Random) -> (Bytes, Bytes) {
    let first = key(plan, random);
    match random.below(3) {
        0 => (first, Bytes::new()),
        1 => (first, key(plan, random)),
        _ => (Bytes::from_static(ALL), Bytes::from_static(ALL)),
    }
}
