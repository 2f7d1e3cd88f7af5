//! The corruption check: the leader compares the members, and raises the CORRUPT alarm for those that
//! [differ](crate::divergence).
//!
//! | when | it compares |
//! |---|---|
//! | often | the positions, and the hashes that compactions have recorded, which is cheap |
//! | after a difference there, after a member has connected, and periodically if a flag says so | the positions, and whole stores |
//!
//! A *survey* asks all members for their [`Position`]s, in two *rounds*. The pause between them lets members catch up.

use std::collections::BTreeMap;
use std::pin::Pin;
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
use tokio::time::{Sleep, sleep, timeout};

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
/// The checks that ask for the hash of one compaction. A member without it may scan its store for each check.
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
    let comparer = Comparer::new(node, credentials);
    let mut schedule = Schedule::default();
    let mut checked = CheckedCompactions::default();

    let mut compactions_timer = timer(intervals.compactions);
    let mut full_timer = timer(intervals.full);
    // The flag that disables the cheap comparison also disables the comparison for new connections.
    let mut connections_timer = timer(intervals.compactions.map(|_| TICK));

    loop {
        tokio::select! {
            () = &mut compactions_timer => {
                compactions_timer = timer(intervals.compactions);
                if comparer.is_settled_leader() {
                    comparer.check_compactions_and_positions(&mut checked, &schedule).await;
                }
            }
            () = &mut full_timer => {
                full_timer = timer(intervals.full);
                if comparer.is_settled_leader() {
                    comparer.check_stores().await;
                }
            }
            () = &mut connections_timer => {
                comparer.check_connections(&mut schedule, intervals.compactions.unwrap_or_default()).await;
                connections_timer = timer(Some(TICK));
            }
        }
    }
}

/// Returns a timer that fires after the interval, or never if there is no interval.
fn timer(interval: Option<Duration>) -> Pin<Box<Sleep>> {
    Box::pin(sleep(interval.unwrap_or(Duration::MAX)))
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Compares this member with the others once it has caught up, before it serves clients (gate InitialCorruptCheck). The
/// check of the store before that sees neither the writes in the WAL nor those above a peer's revision. A difference
/// ends the process.
pub fn check_before_serving(node: &Arc<LocalNode>, credentials: TlsCredentials) {
    let comparer = Comparer::new(Arc::clone(node), credentials);
    let runtime = new_runtime()
        .unwrap_or_else(|error| fatal!("the initial corruption check can't run", error = error.to_string()));
    let differing = runtime.block_on(comparer.find_differing_members());
    runtime.shutdown_background();

    let finding = hashes::inconsistency(node.id());
    if differing.contains(&node.id()) {
        node.handles.dir.mark_corrupt(&finding);
        fatal!(
            "the data differs from a quorum's; the member exits, and must be rebuilt from the others: run \
             `kuorum member rebuild` with its usual flags, unless it has --auto-join or --rebuild-if-damaged",
            error = finding
        );
    }
    if differing.contains(&UNKNOWN_MEMBER) {
        fatal!(
            "no quorum has the same data; start the other members, or decide which member has the right data",
            error = finding
        );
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
    /// Counts a check that found no difference up to the compaction `newest`. After [`HASH_ATTEMPTS_MAX`] such checks,
    /// that compaction is no longer compared.
    fn count_attempt(&mut self, newest: Revision) {
        if newest == self.newest {
            self.attempts += 1;
        } else {
            self.newest = newest;
            self.attempts = 1;
        }

        // A member that still has no hash for this compaction never recorded one.
        if self.attempts >= HASH_ATTEMPTS_MAX {
            self.through = newest;
        }
    }
}

/// Compares this member's data with the data of the other members.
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

/// The result of one comparison of whole stores.
struct Comparison {
    agreement: Agreement,
    /// The members that had caught up, and whose hashes could be compared with this one's.
    covered: Vec<MemberId>,
}

/// The members that a comparison includes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// All members but those that have just connected. The comparison for their connection covers those later.
    Settled,
    All,
}

impl Comparer {
    fn new(node: Arc<LocalNode>, credentials: TlsCredentials) -> Self {
        Self { hashes: PeerHashClient::new(node.handles.identity.cluster_id, credentials), node }
    }

    fn is_settled_leader(&self) -> bool {
        self.node.handles.consensus.status().is_settled
    }

    /// Compares whole stores if a newly connected member is due for that. `pause` is the time between retries.
    async fn check_connections(&self, schedule: &mut Schedule, pause: Duration) {
        let now_ms = self.node.now_ms();
        schedule.observe(&self.connection_ages_ms(), now_ms);
        if !schedule.is_due(millis(pause), now_ms) {
            return;
        }

        let Comparison { agreement, mut covered } = self.compare(Scope::Settled).await;
        if !agreement.agrees() {
            covered.clear();
            self.check_stores().await;
        }
        schedule.record(&covered, now_ms..self.node.now_ms());
    }

    /// Returns how long each other member has been connected. The map is empty on a follower, and during a CORRUPT
    /// alarm.
    fn connection_ages_ms(&self) -> BTreeMap<MemberId, u64> {
        let handles = &self.node.handles;
        let mut ages_ms = BTreeMap::new();
        // After an alarm all connections count as new. So the alarm comes again if it is disarmed too early.
        if !self.is_settled_leader() || handles.alarms.corrupt() {
            return ages_ms;
        }

        for member in self.node.others() {
            if let Some(age) = handles.peers.connected_for(member.id) {
                ages_ms.insert(member.id, millis(age));
            }
        }
        ages_ms
    }

    /// Runs the two cheap comparisons: compaction hashes, and positions. Whole stores are compared only if one of them
    /// shows a difference.
    async fn check_compactions_and_positions(&self, checked: &mut CheckedCompactions, schedule: &Schedule) {
        if self.do_compactions_differ(checked).await {
            self.check_stores().await;
            return;
        }

        if schedule.is_settled(self.node.now_ms())
            && let Some(rounds) = self.survey(Scope::Settled).await
            && !self.compare_positions(&rounds).agrees()
        {
            self.check_stores().await;
        }
    }

    /// Compares compaction hashes, newest first, until it finds one that all members have. Returns true if two members
    /// have different hashes for one compaction.
    async fn do_compactions_differ(&self, checked: &mut CheckedCompactions) -> bool {
        let mut unchecked = self.node.handles.store.get().compaction_hashes();
        unchecked.retain(|hash| hash.hash_revision > checked.through.0);
        let newest = unchecked.last().map(|hash| Revision(hash.hash_revision));

        let mut compared = 0;
        let mut do_differ = false;
        for own_hash in unchecked.into_iter().rev() {
            compared += 1;
            let revision = Revision(own_hash.hash_revision);
            let own_reply = hashes::reply_of(Ok(own_hash));
            let replies = self.collect_hashes(own_reply, &self.node.others(), revision).await;

            match divergence::compare_hashes(&replies) {
                // Some member has no hash for this compaction, but may have one for an older compaction.
                Agreement::Agree { all: false } => {}
                Agreement::Agree { all: true } => {
                    checked.through = revision;
                    break;
                }
                difference @ (Agreement::Minority(_) | Agreement::Unclear) => {
                    error!(
                        "Detected compaction hash mismatch",
                        revision = revision.0,
                        verdict = format!("{difference:?}"),
                        told = format!("{replies:?}")
                    );
                    do_differ = true;
                    break;
                }
            }
        }

        if !do_differ && let Some(newest) = newest {
            checked.count_attempt(newest);
        }
        if compared > 0 {
            info!("finished compaction hash check", "number-of-hashes-checked" = compared);
        }
        do_differ
    }

    /// Compares whole stores, and raises the CORRUPT alarm for each member that differs. If this member differs, it
    /// transfers leadership.
    async fn check_stores(&self) {
        let differing = self.find_differing_members().await;
        for member in &differing {
            self.raise_alarm(*member);
        }

        if differing.contains(&self.node.id()) {
            let consensus = self.node.handles.consensus.clone();
            let transfer = spawn_blocking(move || consensus.transfer_and_wait(None, TRANSFER_TIMEOUT).map(drop));
            if let Ok(Err(refusal)) = transfer.await {
                warn!("this member's data differs, and its leadership transfer failed", error = refusal.to_string());
            }
        }
    }

    /// Compares whole stores, and once more after a difference. Returns the members that differ both times, or
    /// [`UNKNOWN_MEMBER`] if no quorum agrees both times.
    async fn find_differing_members(&self) -> Vec<MemberId> {
        let first = self.compare(Scope::All).await.agreement;
        if let Agreement::Agree { all } = first {
            info!("finished peer corruption check", "all-members-compared" = all);
            return Vec::new();
        }

        let second = self.compare(Scope::All).await.agreement;
        if first != second {
            warn!(
                "a second comparison of the members' data did not confirm the first one, so no alarm is raised",
                first = format!("{first:?}"),
                second = format!("{second:?}")
            );
        }
        divergence::alarmed_members(&first, &second)
    }

    /// Compares the members once: first their positions, then the hashes of their whole stores. Without a quorum it
    /// finds no difference, and covers no member.
    async fn compare(&self, scope: Scope) -> Comparison {
        let Some(rounds) = self.survey(scope).await else {
            return Comparison { agreement: Agreement::Agree { all: false }, covered: Vec::new() };
        };
        let mut agreement = self.compare_positions(&rounds);

        let [first, last] = &rounds;
        let caught_up = last.positions.iter().filter(|position| position.applied_min >= first.committed);
        let mut covered: Vec<MemberId> = caught_up.map(|position| position.member).collect();

        for revision in divergence::common_revisions(&last.positions, first.committed) {
            let own = self.own_hash(revision).await;
            let replies = self.collect_hashes(own.clone(), &last.reachable, revision).await;
            covered.retain(|member| replies.iter().any(|(id, reply)| id == member && reply.is_comparable(&own)));
            agreement = divergence::compare_hashes(&replies).and(agreement);
        }
        Comparison { agreement, covered }
    }

    /// Hashes this member's store up to a revision, on a blocking thread.
    async fn own_hash(&self, revision: Revision) -> HashReply {
        let store = self.node.handles.store.get();
        // The other members make the same call. If a compaction recorded a hash for this revision, all return that one.
        let hashing = spawn_blocking(move || hashes::reply_of(store.hash(revision.0)));
        hashing.await.unwrap_or(HashReply::Nothing)
    }

    /// Returns one hash reply for each member at a revision, with `own` for this member. Only the members in `asked`
    /// get a request. The others count as [`HashReply::Nothing`], and so does a member that can't read its data.
    async fn collect_hashes(&self, own: HashReply, asked: &[Member], revision: Revision) -> Vec<(MemberId, HashReply)> {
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

    /// Compares the positions of both rounds of a survey with each other.
    fn compare_positions(&self, [first, last]: &[Round; 2]) -> Agreement {
        let positions = [&first.positions[..], &last.positions[..]].concat();
        divergence::compare_positions(&positions, self.node.handles.members.list().len())
    }

    /// Returns two rounds of positions. The second round is repeated a few times, until all members have applied what
    /// was committed in the first. Returns `None` without a quorum.
    async fn survey(&self, scope: Scope) -> Option<[Round; 2]> {
        let first = self.node.run_async(|session| take_round(session, scope)).await??;

        for rounds_left in (0..SURVEY_ROUNDS_MAX).rev() {
            sleep(SURVEY_PAUSE).await;
            let last = self.node.run_async(|session| take_round(session, scope)).await??;
            let have_caught_up = last.positions.iter().all(|position| position.applied_min >= first.committed);
            if have_caught_up || rounds_left == 0 {
                return Some([first, last]);
            }
        }
        None
    }

    /// Logs the difference, and proposes the CORRUPT alarm for a member, unless that alarm is raised already.
    fn raise_alarm(&self, member: MemberId) {
        let handles = &self.node.handles;
        if handles.alarms.is_member_corrupt(member.0) {
            return;
        }

        if member == UNKNOWN_MEMBER {
            error!(
                "members hold different data, and no quorum agrees, so any member may be the corrupt one; see `kuorum \
                 status`"
            );
        } else {
            error!(
                "a member's data differs from the others', and may have writes that the others don't have; stop that \
                 member, and run `kuorum member rebuild` with its flags, which sets its data aside",
                "member-id" = member.to_string()
            );
        }

        let action = alarm_request::AlarmAction::Activate.into();
        let request = AlarmRequest { action, member_id: member.0, alarm: AlarmType::Corrupt.into() };
        let term = handles.consensus.status().term;
        // If the proposal is refused or lost, the next check finds the same difference.
        let raised = handles.admitter.alarm(request).and_then(|alarm| handles.consensus.propose_in_term(alarm, term));
        if let Err(refusal) = raised {
            warn!(
                "raising the CORRUPT alarm failed; the next corruption check tries again",
                error = refusal.to_string()
            );
        }
    }
}

/// Asks all members for their positions once. Returns `None` if this member gets no read index, as without a quorum.
async fn take_round(session: Session, scope: Scope) -> Option<Round> {
    let handles = &session.node.handles;
    let mut answers = session.calls.reports().await;

    // A report reads the applied index before the revision, so the index is only a lower bound. A read index after all
    // reports gives the upper bound.
    timeout(READ_TIMEOUT, handles.consensus.read_index()).await.ok()?.ok()?;
    let committed = handles.consensus.status().applied;

    answers.retain(|answer| answer.is_reachable);
    if scope == Scope::Settled {
        let settled_age = Duration::from_millis(SETTLED_MS_MIN);
        answers.retain(|answer| handles.peers.connected_for(answer.member.id).is_none_or(|age| age >= settled_age));
    }

    let positions = answers.iter().filter_map(|answer| position_of(answer, committed)).collect();
    let reachable = answers.into_iter().map(|answer| answer.member).collect();
    Some(Round { positions, reachable, committed })
}

/// Returns the position in a member's answer, or `None` if the answer has no report.
fn position_of(answer: &MemberAnswer, committed: Index) -> Option<Position> {
    let report = answer.report.as_ref()?;
    let applied = Index::new(report.applied);
    Some(Position {
        member: answer.member.id,
        applied_min: applied,
        applied_max: applied.max(committed),
        revision: Revision(report.revision),
        // A build reports both the size of the history and the compacted revision, or neither.
        compacted: report.history_bytes.map(|_| Revision(report.compacted_revision)),
        log: LogFingerprint::from_bytes(&report.log_fingerprint),
    })
}
