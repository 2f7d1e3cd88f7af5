//! The corruption check: the leader compares the members, and raises the CORRUPT alarm for those that
//! [differ](crate::divergence).
//!
//! | when | it compares |
//! |---|---|
//! | often | the positions, and the hashes that compactions have recorded, which is cheap |
//! | after a difference there, after a member has connected, and periodically if a flag says so | the positions, and whole stores |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kuorum_base::{error, fatal, info, warn};
use kuorum_net::tls::TlsCredentials;
use kuorum_proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request};
use kuorum_state::cluster::{Member, MemberId};
use kuorum_state::fingerprint::LogFingerprint;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::local_node::{LocalNode, MemberAnswer, Session};
use crate::divergence::schedule::{SETTLED_MS_MIN, Schedule};
use crate::divergence::{self, Agreement, HashReply, Position, UNKNOWN_MEMBER};
use crate::hashes::{self, PeerHashClient};
use crate::peers::http::new_runtime;

/// How often the leader looks for new connections.
const TICK: Duration = Duration::from_secs(2);
/// How often, and how many times, a survey asks again for members that lag.
const SURVEY_PAUSE: Duration = Duration::from_millis(200);
const SURVEY_ROUNDS_MAX: u32 = 5;
/// The checks that ask for the hash of one compaction. A member that lacks it may scan its store for each of them.
const HASH_ATTEMPTS_MAX: u32 = 10;
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leader that differs waits for its leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// How often each check runs. `None` disables it.
pub struct CheckIntervals {
    /// The cheap comparison (etcd: --compact-hash-check-time). Also the least time between two comparisons for new
    /// connections.
    pub compactions: Option<Duration>,
    /// The comparison of whole stores (etcd: --corrupt-check-time).
    pub full: Option<Duration>,
}

/// Runs the checks until the future is dropped.
pub async fn run(node: Arc<LocalNode>, credentials: TlsCredentials, intervals: CheckIntervals) {
    let (comparer, mut schedule) = (Comparer::new(node, credentials), Schedule::default());
    let timer = |interval: Option<Duration>| Box::pin(sleep(interval.unwrap_or(Duration::MAX)));
    let (mut compactions, mut full) = (timer(intervals.compactions), timer(intervals.full));
    let mut ticks = timer(intervals.compactions.map(|_| TICK));
    let mut checked = CheckedCompactions::default();
    loop {
        tokio::select! {
            () = &mut compactions => {
                compactions = timer(intervals.compactions);
                if comparer.leads() { comparer.check_cheaply(&mut checked, &schedule).await }
            }
            () = &mut full => {
                full = timer(intervals.full);
                if comparer.leads() { comparer.check_stores().await }
            }
            () = &mut ticks => {
                comparer.check_connections(&mut schedule, intervals.compactions.unwrap_or_default()).await;
                ticks = timer(Some(TICK));
            }
        }
    }
}

/// Compares this member with the others once it has caught up, before it serves clients (gate InitialCorruptCheck). The
/// check of the store before that sees neither the writes in the WAL nor those above a peer's revision. A difference
/// ends the process.
pub fn check_before_serving(node: &Arc<LocalNode>, credentials: TlsCredentials) {
    let comparer = Comparer::new(Arc::clone(node), credentials);
    let runtime = new_runtime()
        .unwrap_or_else(|error| fatal!("the initial corruption check can't run", error = error.to_string()));
    let (named, found) = (runtime.block_on(comparer.confirm()), hashes::inconsistency(node.id()));
    runtime.shutdown_background();
    if named.contains(&node.id()) {
        node.handles.dir.mark_corrupt(&found);
        fatal!(
            "the data differs from a quorum's; the member exits, and must be rebuilt from the others",
            error = found
        );
    }
    if named.contains(&UNKNOWN_MEMBER) {
        fatal!("no quorum has the same data; start the other members, or decide which member is right", error = found);
    }
}

/// The progress of the comparison of compaction hashes.
#[derive(Default)]
struct CheckedCompactions {
    /// No hash up to this compaction is asked for again.
    through: Revision,
    /// The newest compaction with a hash, and the checks that have asked for it.
    newest: Revision,
    attempts: u32,
}

impl CheckedCompactions {
    /// Counts a check that has found no difference. A member that lacks a hash for so long has not taken it.
    fn count_attempt(&mut self, newest: Revision) {
        self.attempts = if newest == self.newest { self.attempts + 1 } else { 1 };
        self.newest = newest;
        if self.attempts >= HASH_ATTEMPTS_MAX {
            self.through = newest;
        }
    }
}

struct Comparer {
    node: Arc<LocalNode>,
    hashes: PeerHashClient,
}

/// The positions of the members that report, from one round of requests.
struct Round {
    positions: Vec<Position>,
    reachable: Vec<Member>,
    /// No member had applied more when it answered.
    committed: Index,
}

struct Comparison {
    agreement: Agreement,
    /// The members that had caught up, and whose hashes could be compared with this one's.
    covered: Vec<MemberId>,
}

/// The members that a comparison includes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Not those that have just connected. The comparison for their connection follows.
    Settled,
    All,
}

impl Comparer {
    fn new(node: Arc<LocalNode>, credentials: TlsCredentials) -> Self {
        Self { hashes: PeerHashClient::new(node.handles.identity.cluster_id, credentials), node }
    }

    fn leads(&self) -> bool {
        self.node.handles.consensus.status().is_settled
    }

    async fn check_connections(&self, schedule: &mut Schedule, pause: Duration) {
        let (handles, now_ms) = (&self.node.handles, self.node.now_ms());
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let age = |member: &Member| Some((member.id, millis(handles.peers.connected_for(member.id)?)));
        let mut ages_ms = BTreeMap::from_iter(self.node.others().iter().filter_map(age));
        // After an alarm all connections count as new, so it comes again if it is disarmed too early.
        ages_ms.retain(|_, _| self.leads() && !handles.alarms.corrupt());
        schedule.observe(&ages_ms, now_ms);
        if schedule.is_due(millis(pause), now_ms) {
            let Comparison { agreement, mut covered } = self.compare(Scope::Settled).await;
            if !agreement.agrees() {
                covered.clear();
                self.check_stores().await;
            }
            schedule.record(&covered, now_ms..self.node.now_ms());
        }
    }

    async fn check_cheaply(&self, checked: &mut CheckedCompactions, schedule: &Schedule) {
        let is_suspect = self.do_compactions_differ(checked).await
            || (schedule.is_settled(self.node.now_ms())
                && self.survey(Scope::Settled).await.is_some_and(|rounds| !self.compare_positions(&rounds).agrees()));
        if is_suspect {
            self.check_stores().await;
        }
    }

    /// Compares compaction hashes, newest first, until it finds one that all members have.
    async fn do_compactions_differ(&self, checked: &mut CheckedCompactions) -> bool {
        let mut hashes = self.node.handles.store.get().compaction_hashes();
        hashes.retain(|hash| hash.hash_revision > checked.through.0);
        let newest = hashes.last().map(|hash| Revision(hash.hash_revision));
        let (mut compared, mut agreement) = (0, Agreement::Agree { all: false });
        while let Some(local) = hashes.pop().filter(|_| agreement == Agreement::Agree { all: false }) {
            compared += 1;
            let (revision, own) = (Revision(local.hash_revision), hashes::reply_of(Ok(local)));
            let replies = self.replies(own, &self.node.others(), revision).await;
            agreement = divergence::compare_hashes(&replies);
            if agreement == (Agreement::Agree { all: true }) {
                checked.through = revision;
            } else if !agreement.agrees() {
                let (agreement, told) = (format!("{agreement:?}"), format!("{replies:?}"));
                error!("Detected compaction hash mismatch", revision = revision.0, verdict = agreement, told = told);
            }
        }
        if let Some(newest) = newest.filter(|_| agreement.agrees()) {
            checked.count_attempt(newest);
        }
        if compared > 0 {
            info!("finished compaction hash check", "number-of-hashes-checked" = compared);
        }
        !agreement.agrees()
    }

    /// Compares whole stores, and raises the alarm for a difference.
    async fn check_stores(&self) {
        let named = self.confirm().await;
        named.iter().for_each(|member| self.raise_alarm(*member));
        if named.contains(&self.node.id()) {
            let consensus = self.node.handles.consensus.clone();
            let transfer = spawn_blocking(move || consensus.transfer_and_wait(None, TRANSFER_TIMEOUT).map(drop));
            if let Ok(Err(refusal)) = transfer.await {
                warn!("this member's data differs, and its leadership transfer failed", error = refusal.to_string());
            }
        }
    }

    /// Compares whole stores, and once more after a difference. Returns the members for the alarm.
    async fn confirm(&self) -> Vec<MemberId> {
        let first = self.compare(Scope::All).await.agreement;
        if let Agreement::Agree { all } = first {
            info!("finished peer corruption check", "all-members-compared" = all);
            return Vec::new();
        }
        let second = self.compare(Scope::All).await.agreement;
        if first != second {
            warn!(
                "two consecutive hash comparisons differ; no alarm is raised",
                first = format!("{first:?}"),
                second = format!("{second:?}")
            );
        }
        divergence::alarmed_members(&first, &second)
    }

    async fn compare(&self, scope: Scope) -> Comparison {
        let Some(rounds) = self.survey(scope).await else {
            return Comparison { agreement: Agreement::Agree { all: false }, covered: Vec::new() };
        };
        let (mut agreement, [first, last]) = (self.compare_positions(&rounds), &rounds);
        let current = last.positions.iter().filter(|position| position.applied_min >= first.committed);
        let mut covered = Vec::from_iter(current.map(|position| position.member));
        for revision in divergence::common_revisions(&last.positions, first.committed) {
            // The same call as on the other members: if a compaction recorded a hash for this revision, all return that
            // one.
            let store = self.node.handles.store.get();
            let own = spawn_blocking(move || hashes::reply_of(store.hash(revision.0))).await;
            let own = own.unwrap_or(HashReply::Nothing);
            let replies = self.replies(own.clone(), &last.reachable, revision).await;
            covered.retain(|member| replies.iter().any(|(id, reply)| id == member && reply.is_comparable(&own)));
            agreement = divergence::compare_hashes(&replies).and(agreement);
        }
        Comparison { agreement, covered }
    }

    /// The hashes of all members at a revision, of which it asks only the given ones.
    async fn replies(&self, own: HashReply, asked: &[Member], revision: Revision) -> Vec<(MemberId, HashReply)> {
        let (asked, unasked): (Vec<_>, Vec<_>) =
            self.node.others().into_iter().partition(|other| asked.iter().any(|member| member.id == other.id));
        let mut replies = self.hashes.request_hashes(&asked, revision).await;
        replies.extend(unasked.iter().map(|member| (member.id, HashReply::Nothing)));
        replies.push((self.node.id(), own));
        // A member that can't read its data has served none of it, so writes need not stop. Its scrub decides about its
        // exit.
        for (member, reply) in &mut replies {
            if let HashReply::Corrupt(reason) = reply {
                error!("a member can't read its data", "member-id" = member.to_string(), error = reason.as_str());
                *reply = HashReply::Nothing;
            }
        }
        replies
    }

    fn compare_positions(&self, [first, last]: &[Round; 2]) -> Agreement {
        let positions = [&first.positions[..], &last.positions[..]].concat();
        divergence::compare_positions(&positions, self.node.handles.members.list().len())
    }

    /// Takes two rounds, between which all members have caught up unless they lag. `None` without a quorum.
    async fn survey(&self, scope: Scope) -> Option<[Round; 2]> {
        let first = self.node.run_async(|session| round(session, scope)).await??;
        for rounds_left in (0..SURVEY_ROUNDS_MAX).rev() {
            sleep(SURVEY_PAUSE).await;
            let last = self.node.run_async(|session| round(session, scope)).await??;
            if rounds_left == 0 || last.positions.iter().all(|position| position.applied_min >= first.committed) {
                return Some([first, last]);
            }
        }
        None
    }

    fn raise_alarm(&self, member: MemberId) {
        let handles = &self.node.handles;
        if handles.alarms.is_member_corrupt(member.0) {
            return;
        }
        if member == UNKNOWN_MEMBER {
            error!("members hold different data, and no quorum agrees: any member may be the corrupt one");
        } else {
            error!(
                "a member's data differs from the others', and may have writes that they lack: stop it and run `kuorum \
                 member rebuild` with its flags, which sets its data aside",
                "member-id" = member.to_string()
            );
        }
        let action = alarm_request::AlarmAction::Activate.into();
        let request = AlarmRequest { action, member_id: member.0, alarm: AlarmType::Corrupt.into() };
        let term = handles.consensus.status().term;
        // If the proposal is refused or lost, the next check finds the same difference.
        let raised = handles.admitter.alarm(request).and_then(|alarm| handles.consensus.propose_in_term(alarm, term));
        if let Err(refusal) = raised {
            warn!("the alarm is not raised yet", error = refusal.to_string());
        }
    }
}

/// A report reads the applied index before the revision. A read index after all reports bounds the index from above.
async fn round(session: Session, scope: Scope) -> Option<Round> {
    let (mut answers, consensus) = (session.calls.reports().await, &session.node.handles.consensus);
    timeout(READ_TIMEOUT, consensus.read_index()).await.ok()?.ok()?;
    let committed = consensus.status().applied;
    let is_new = |age: Duration| scope == Scope::Settled && age < Duration::from_millis(SETTLED_MS_MIN);
    let peers = &session.node.handles.peers;
    answers.retain(|answer| answer.is_reachable && !peers.connected_for(answer.member.id).is_some_and(is_new));
    let position = |MemberAnswer { member, report, .. }: &MemberAnswer| {
        let report = report.as_ref()?;
        let applied = Index::new(report.applied);
        Some(Position {
            member: member.id,
            applied_min: applied,
            applied_max: applied.max(committed),
            revision: Revision(report.revision),
            // Builds tell both or neither.
            compacted: report.history_bytes.map(|_| Revision(report.compacted_revision)),
            log: LogFingerprint::from_bytes(&report.log_fingerprint),
        })
    };
    let positions = answers.iter().filter_map(position).collect();
    Some(Round { positions, reachable: answers.into_iter().map(|answer| answer.member).collect(), committed })
}
