//! Watches whether the peers of a running member still count it as one of them, and keeps its history current.
//!
//! A member exits when its own cluster has removed it, or when it has come back without the data that it joined with.
//! It stays if the other side may be the wrong one: another bootstrap, or a member that was forced away. It then says
//! so. One that is [excluded](crate::dropped) records that, and starts anew, to wait with its data.
//!
//! To *drop* a member is to leave it out of a cluster that `--force-new-cluster` starts elsewhere. A member's place is
//! *disputed* while peers disagree about which side is the cluster. A *rival* is another cluster that has a quorum, and
//! lists this member too.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kuorum_base::clock::Stopwatch;
use kuorum_base::{fatal, warn};
use kuorum_config::{Config, Options, Url};
use kuorum_member::high_water::HighWater;
use kuorum_member::history::{DirectoryId, History};
use kuorum_member::member_state::SharedMemberState;
use kuorum_raft::consensus::RaftHandle;
use kuorum_raft::transport::Peers;
use kuorum_raft::transport::handshake::RefusalReason;
use kuorum_state::cluster::{Member, MemberId, MemberIdentity, Members};
use parking_lot::Mutex;

use crate::dir::{Marker, MemberDir, known_peers};
use crate::dropped::{self, Dropped, Side};
use crate::open::DataDir;
use crate::peer_urls;
use crate::peers::members::{CALLER_URLS_MAX, listed_with};
use crate::peers::{ForcedNotice, QUICK_TIMEOUT, poll};
use crate::plan::{self, MembershipStatus, OwnData, Peer, WaitReason, fencing, high_water_of};
use crate::wait_log::WaitLog;

/// Start scripts wait for this text of etcd's.
pub const REMOVAL_TEXT: &str = "the member has been permanently removed from the cluster";
/// How often peers must report this member's removal before it exits: some seconds of dialling two peers on two streams
/// each.
const REMOVAL_REPORTS_MAX: u32 = 40;
const TICK: Duration = Duration::from_secs(1);
/// How often a member that has a leader asks the peers that are not connected.
const ABSENT_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a member that has ignored `--force-new-cluster` may be without a leader before it says so again.
const ELECTION_GRACE: Duration = Duration::from_secs(5);

/// A member's view of its own membership when a peer refuses its connection.
#[derive(Clone, Copy, Debug)]
pub struct OwnMembership {
    /// Whether a quorum has ever recorded its data directory.
    pub has_served: bool,
    pub has_leader: bool,
    /// Whether its own log has its removal. It then transfers leadership, and stops cleanly.
    pub knows_removal: bool,
    /// Whether the peers disagree about which side is the cluster.
    pub is_disputed: bool,
    /// The reports of its removal since it last had a leader.
    pub removal_reports: u32,
}

/// Returns whether this member must exit because a peer has refused its connection for `reason`.
pub fn must_exit(reason: RefusalReason, own: OwnMembership) -> bool {
    match reason {
        // Data that has served is not lost: the other member comes from another bootstrap.
        RefusalReason::Wiped => !own.has_served,
        RefusalReason::Removed => {
            let may_stay = own.has_leader || own.knows_removal || own.is_disputed;
            !may_stay && own.removal_reports >= REMOVAL_REPORTS_MAX
        }
        RefusalReason::ForcedOut | RefusalReason::UnknownMember | RefusalReason::Protocol => false,
    }
}

/// The ways in which the server stops serving.
pub struct Exits {
    /// Has the process stop in order.
    pub on_removal: Box<dyn Fn() + Send + Sync>,
    /// Ends all threads and connections at once, and never returns.
    pub on_exclusion: Box<dyn Fn() + Send + Sync>,
}

/// Watches whether the peers still count this member as one of them. It is cheap to clone.
#[derive(Clone)]
pub struct MembershipWatch(Arc<Shared>);

struct Shared {
    dir: MemberDir,
    own: DirectoryId,
    members: Members,
    consensus: RaftHandle,
    state: SharedMemberState,
    /// The history that was saved last. A lock, since the apply thread and the thread of this module update it.
    history: Mutex<History>,
    is_disputed: AtomicBool,
    /// Whether it is connected to a leader. A learner never campaigns, so Raft alone would name its last leader for
    /// ever.
    has_leader: AtomicBool,
    /// When it last had a leader.
    // A lock, since the threads that dial peers read it.
    last_leader: Mutex<Option<Stopwatch>>,
    /// Whether it was dropped, and has decided to serve on.
    // A lock, held while the decision is made and recorded, since any of those threads may be the first to learn.
    has_served_on: Mutex<bool>,
    /// The transport calls this watch, and so is made after it.
    peers: OnceLock<Peers>,
    removal_reports: AtomicU32,
    /// Whether the last caller from another cluster had a quorum, and listed this member.
    has_rival: AtomicBool,
    is_leaving: AtomicBool,
    exits: Exits,
}

/// The other side's account of a drop.
struct DropReport {
    is_fenced: bool,
    /// The highest revision and generation that the other side has reported.
    heard: HighWater,
}

impl MembershipWatch {
    pub fn new(data: &DataDir, consensus: RaftHandle, state: SharedMemberState, exits: Exits) -> Self {
        let watch = Self(Arc::new(Shared {
            dir: data.dir.clone(),
            own: DirectoryId { member: data.identity.member_id, random: data.id },
            members: data.members.clone(),
            consensus,
            state,
            history: Mutex::new(data.history()),
            is_disputed: AtomicBool::new(false),
            has_leader: AtomicBool::new(false),
            last_leader: Mutex::default(),
            // The start has read the marker, and would have waited had the member been excluded.
            has_served_on: Mutex::new(data.dir.has(Marker::Dropped)),
            peers: OnceLock::new(),
            removal_reports: AtomicU32::new(0),
            has_rival: AtomicBool::new(false),
            is_leaving: AtomicBool::new(false),
            exits,
        }));
        watch.save(&watch.0.history.lock());
        watch
    }

    /// Gives the watch its transport. Call it before the transport dials.
    pub fn attach(&self, peers: Peers) {
        assert!(self.0.peers.set(peers).is_ok(), "a member has one transport");
    }

    fn peers(&self) -> &Peers {
        self.0.peers.get().expect("the transport is attached before it dials")
    }

    /// Returns the data's history, updated with the current member list. A changed history is also saved.
    pub fn history(&self) -> History {
        let mut saved = self.0.history.lock();
        let mut history = saved.clone();
        history.observe(&self.0.members);

        if history != *saved {
            self.save(&history);
            saved.clone_from(&history);
        }
        history
    }

    /// Publishes the history in the member's state, and writes it to the data directory. A failed write is only logged.
    fn save(&self, history: &History) {
        self.0.state.update(|state| {
            if let Some(data) = &mut state.data {
                data.history.clone_from(history);
            }
        });

        if let Err(error) = known_peers::save_history(&self.0.dir, self.0.own.random, history) {
            warn!(
                "the file that records which cluster this data belongs to can't be saved; check the disk",
                error = error.to_string()
            );
        }
    }

    /// Handles the refusal of a connection by the known member `by`. It may stop this member: see [`must_exit`].
    pub fn refused(&self, by: MemberId, reason: RefusalReason, detail: &str) {
        let Shared { own, members, is_disputed, removal_reports, .. } = &*self.0;
        let has_leader = self.0.has_leader.load(Ordering::Relaxed);
        match reason {
            RefusalReason::Removed if !has_leader => {
                removal_reports.fetch_add(1, Ordering::Relaxed);
            }
            RefusalReason::ForcedOut => {
                is_disputed.store(true, Ordering::Relaxed);
                self.handle_drop(DropReport { is_fenced: members.is_standby(by), heard: HighWater::default() });
            }
            _ => {}
        }

        let membership = OwnMembership {
            has_served: self.history().directories.contains(own),
            has_leader,
            knows_removal: members.was_removed(own.member),
            is_disputed: is_disputed.load(Ordering::Relaxed),
            removal_reports: removal_reports.load(Ordering::Relaxed),
        };
        if !must_exit(reason, membership) {
            return;
        }

        if reason == RefusalReason::Removed {
            self.leave(detail);
        } else {
            fatal!(
                "another member permanently refuses connections from this one, so this member exits",
                by = by.to_string(),
                reason = detail
            );
        }
    }

    /// Has the process stop without an error, as etcd's does after a removal. A supervisor then leaves it stopped.
    pub fn leave(&self, reason: &str) {
        let was_leaving = self.0.is_leaving.swap(true, Ordering::Relaxed);
        if !was_leaving {
            warn!(REMOVAL_TEXT, "local-member-id" = self.0.own.member.to_string(), reason = reason);
            (self.0.exits.on_removal)();
        }
    }

    /// Handles the notice of a member that was started with `--force-new-cluster`. If that start fences this member's
    /// side, this member stops serving.
    pub fn take_notice(&self, notice: &ForcedNotice) {
        // While that member is still connected, the notice comes from a copy of it.
        let survivor = notice.history.last_force.map_or(notice.member, |force| force.survivor);
        if !self.is_absent(survivor) {
            return;
        }

        if fencing::is_fenced(&self.own_data(), Some(notice.member), &notice.history) {
            let heard = HighWater { revision: notice.revision, generation: notice.history.generation() };
            self.handle_drop(DropReport { is_fenced: true, heard });
        }
    }

    /// Returns what the planner needs to know of this member: its id, its history, and the other standbys.
    fn own_data(&self) -> OwnData {
        let member = self.0.own.member;
        let members = self.0.members.list();
        let other_standbys = members.iter().filter(|other| other.is_standby() && other.id != member);
        OwnData { member, history: self.history(), standbys: other_standbys.map(|standby| standby.id).collect() }
    }

    /// Decides whether this member goes on serving, now that a forced start elsewhere has dropped it. The call returns
    /// only if the member goes on serving.
    fn handle_drop(&self, DropReport { is_fenced, heard }: DropReport) {
        let mut has_served_on = self.0.has_served_on.lock();
        let mut voters = self.0.members.list();
        voters.retain(|member| !member.is_learner);
        self.refresh_has_leader();

        let decision = dropped::decide(Side {
            voters: voters.len(),
            connected_voters: voters.iter().filter(|voter| !self.is_absent(voter.id)).count(),
            leaderless_ms: self.0.last_leader.lock().map(|seen| seen.elapsed_ms()),
            is_fenced,
            has_served_on: *has_served_on,
        });

        self.0.dir.raise_high_water(heard);
        if decision == Dropped::Excluded {
            self.exclude();
        }

        // The decision to serve on is recorded only once.
        if *has_served_on {
            return;
        }
        *has_served_on = true;
        if let Err(error) = self.0.dir.record_drop(Dropped::Serving) {
            warn!(
                "--force-new-cluster on another member dropped this one, and recording that for the next start failed; \
                 check the disk",
                error = error.to_string()
            );
        }
    }

    /// Records that this member is excluded, and ends all its threads and connections. It never returns.
    fn exclude(&self) -> ! {
        let reason = WaitReason::Dropped.text(&self.0.dir.names());
        if let Err(error) = self.0.dir.record_drop(Dropped::Excluded) {
            fatal!(
                "this member must no longer serve, and can't record that in its data directory: keep the member \
                 stopped",
                reason = reason,
                error = error.to_string()
            );
        }

        warn!("the member is excluded, and closes all connections; see `kuorum status`");
        (self.0.exits.on_exclusion)();
        unreachable!("an excluded member serves no more")
    }

    /// Forgets a drop that this member has outlasted, so that a later drop is decided anew.
    fn forget_drop(&self) {
        let mut has_served_on = self.0.has_served_on.lock();
        if *has_served_on && self.0.dir.remove(Marker::Dropped).is_ok() {
            *has_served_on = false;
        }
    }

    /// Ends the report of a failover once an operator has deleted its record.
    fn forget_failover(&self) {
        if !self.0.state.get().failed_over_from.is_empty() && !self.0.dir.has(Marker::FailedOver) {
            self.0.state.update(|state| state.failed_over_from.clear());
        }
    }

    /// Records whether this member is connected to a leader now, and returns that.
    fn refresh_has_leader(&self) -> bool {
        let has_leader = self.0.consensus.status().leader.is_some_and(|leader| !self.is_absent(leader));
        self.0.has_leader.store(has_leader, Ordering::Relaxed);
        if has_leader {
            self.0.removal_reports.store(0, Ordering::Relaxed);
            *self.0.last_leader.lock() = Some(Stopwatch::start());
        }
        has_leader
    }

    /// Returns whether `id` is another member, and is not connected to this one.
    fn is_absent(&self, id: MemberId) -> bool {
        id != self.0.own.member && self.peers().connected_for(id).is_none()
    }

    /// Starts the threads that watch the membership and the peer URLs. They run until this member is removed.
    pub fn start(self, config: &Config, options: &Options) -> std::io::Result<()> {
        peer_urls::watch(config, self.0.own.member, self.0.members.clone(), self.0.state.clone())?;

        let config = config.clone();
        let options = options.clone();
        std::thread::Builder::new().name("membership".into()).spawn(move || self.run(&config, &options))?;
        Ok(())
    }

    /// Finds and publishes the membership status once a tick.
    fn run(&self, config: &Config, options: &Options) {
        let mut log = WaitLog::default();
        let mut force_log = WaitLog::default();
        let mut last_poll = Stopwatch::start();
        let started = Stopwatch::start();

        while !self.0.members.was_removed(self.0.own.member) {
            std::thread::sleep(TICK);
            self.forget_failover();
            // `kuorum member rebuild` records this in a pod. The next start reports a marker that can't be read.
            if matches!(self.0.dir.dropped(), Ok(Some(Dropped::Excluded))) {
                self.exclude();
            }

            let Some(membership) = self.find_membership_status(config, &mut last_poll) else { continue };
            self.publish(&membership, &mut log);
            self.remind_of_ignored_force(started, &mut force_log);
            if options.auto_join && !self.0.has_leader.load(Ordering::Relaxed) {
                self.follow_removal(&membership);
            }
        }
    }

    /// Asks the peers whether this member still belongs to their cluster. On the way it handles a drop, and notifies
    /// fenced members. Returns `None` if it is too early to ask the peers again.
    fn find_membership_status(&self, config: &Config, last_poll: &mut Stopwatch) -> Option<MembershipStatus> {
        let data = self.own_data();
        let has_leader = self.refresh_has_leader();
        // A leader is needed too: a member that has just joined lists nobody yet, and may be removed all the same.
        let is_fully_connected = has_leader && !self.0.members.list().iter().any(|member| self.is_absent(member.id));
        if is_fully_connected {
            self.forget_drop();
            if data.history.forced_out.is_empty() {
                return self.ask_foreign_caller(config, &data, last_poll);
            }
        }
        if has_leader && last_poll.elapsed() < ABSENT_POLL_INTERVAL {
            return None;
        }

        let mut urls = urls_to_poll(config, self.peers(), &self.0.state.get().failed_over_from);
        if is_fully_connected {
            // Only the members that a forced start has dropped are left to ask.
            let listed = self.listed_peer_urls();
            urls.retain(|url| !listed.iter().any(|text| text == url.text()));
        }
        // Credentials that can't be read are reported where they are reloaded.
        let answers = poll::poll_at(config, &urls, QUICK_TIMEOUT).unwrap_or_default();
        let membership = plan::membership(&data, &answers);

        let is_fenced = membership == MembershipStatus::Fenced;
        let is_forced_out = matches!(membership, MembershipStatus::Disputed(WaitReason::ForcedOut { .. }));
        if is_fenced || is_forced_out {
            self.handle_drop(DropReport { is_fenced, heard: high_water_of(&answers) });
        }

        self.fence(config, data, &answers);
        if !has_leader && membership == MembershipStatus::Member {
            self.introduce_unknown(config, self.peers(), &answers);
        }

        *last_poll = Stopwatch::start();
        Some(membership)
    }

    /// Returns the peer URLs of all members in this member's list.
    fn listed_peer_urls(&self) -> Vec<String> {
        self.0.members.list().into_iter().flat_map(|member| member.peer_urls).collect()
    }

    /// Sends the notice of this side's forced start to the members that it has fenced, and that still run.
    fn fence(&self, config: &Config, own: OwnData, answers: &[Peer]) {
        let urls: Vec<Url> = fencing::to_fence(&own.history, answers).filter_map(|url| Url::parse(url).ok()).collect();
        if urls.is_empty() {
            return;
        }

        let revision = self.0.state.get().data.map_or(0, |at_start| at_start.revision);
        let notice = ForcedNotice { member: own.member, history: own.history, revision };
        // Credentials that can't be read are reported where they are reloaded.
        poll::send_notice(config, &urls, &notice).ok();
    }

    /// Asks the last caller from another cluster, if there was one, whether its cluster lists this member too. Returns
    /// `None` if such a rival was found before, and it is too early to ask again.
    fn ask_foreign_caller(
        &self,
        config: &Config,
        data: &OwnData,
        last_poll: &mut Stopwatch,
    ) -> Option<MembershipStatus> {
        if last_poll.elapsed() < ABSENT_POLL_INTERVAL {
            let has_rival = self.0.has_rival.load(Ordering::Relaxed);
            return if has_rival { None } else { Some(MembershipStatus::Member) };
        }

        let caller = self.peers().take_foreign_caller();
        let urls: Vec<Url> = caller.iter().filter_map(|text| Url::parse(text).ok()).take(CALLER_URLS_MAX).collect();
        let mut membership = MembershipStatus::Member;
        if !urls.is_empty() {
            let answers = poll::poll_at(config, &urls, QUICK_TIMEOUT).unwrap_or_default();
            membership = plan::beside_callers(data, &answers);
            *last_poll = Stopwatch::start();
        }

        self.0.has_rival.store(membership != MembershipStatus::Member, Ordering::Relaxed);
        Some(membership)
    }

    /// Stops this member if its peers report that it was removed or replaced.
    fn follow_removal(&self, membership: &MembershipStatus) {
        // A member whose own log has its removal leaves in any case.
        if self.0.members.was_removed(self.0.own.member) {
            return;
        }

        match membership {
            MembershipStatus::Removed => self.leave("the other members report that this member was removed"),
            MembershipStatus::Replaced => fatal!(
                REMOVAL_TEXT,
                reason = "this member was removed and added again; start it again, and it joins as a new member"
            ),
            MembershipStatus::Member | MembershipStatus::Fenced | MembershipStatus::Disputed(_) => {}
        }
    }

    /// Has the transport dial the members that peers list, and this member's log does not. The leader may be one of
    /// them, and may be unable to dial this member.
    fn introduce_unknown(&self, config: &Config, peers: &Peers, answers: &[Peer]) {
        let known = self.listed_peer_urls();
        let mut urls = Vec::new();
        for peer in answers {
            let Some(view) = peer.cluster() else { continue };
            let lists_unknown_member = view.peer_urls.iter().any(|url| !known.contains(url));
            if lists_unknown_member && let Ok(url) = Url::parse(&peer.url) {
                urls.push(url);
            }
        }
        if urls.is_empty() {
            return;
        }

        let local = MemberIdentity { cluster_id: self.history().cluster, member_id: self.0.own.member };
        // Without an answer, the next poll tries again.
        for member in listed_with(config, local, &urls).unwrap_or_default() {
            peers.introduce(MemberId(member.id), &member.peer_urls);
        }
    }

    /// Logs how to force this member, if it has ignored `--force-new-cluster` and has no leader. Whoever has set the
    /// flag then waits for a cluster of one. `started` measures the time since this member began to serve.
    fn remind_of_ignored_force(&self, started: Stopwatch, log: &mut WaitLog) {
        let leaderless = self.0.last_leader.lock().unwrap_or(started).elapsed();
        if leaderless < ELECTION_GRACE || !self.0.state.get().has_leftover_force {
            return;
        }

        let wait_reason = WaitReason::ForceIgnored;
        log.say_with_remedy(wait_reason.headline(), &wait_reason.wait_report(&self.0.dir.names()));
    }

    /// Logs a disputed membership, and publishes it for `kuorum status`. Any other status clears that report.
    fn publish(&self, membership: &MembershipStatus, log: &mut WaitLog) {
        let wait_report = match membership {
            MembershipStatus::Disputed(wait_reason) => {
                let wait_report = wait_reason.wait_report(&self.0.dir.names());
                log.say_with_remedy(wait_reason.headline(), &wait_report);
                Some(wait_report)
            }
            MembershipStatus::Member
            | MembershipStatus::Removed
            | MembershipStatus::Replaced
            | MembershipStatus::Fenced => None,
        };

        self.0.is_disputed.store(wait_report.is_some(), Ordering::Relaxed);
        self.0.state.update(|state| state.wait_report = wait_report);
    }
}

/// Returns the peer URLs to ask about this member's membership: those of the known peers, of the `former` members from
/// before a failover, and of the last dropped member that has called.
fn urls_to_poll(config: &Config, peers: &Peers, former: &[Member]) -> Vec<Url> {
    let mut urls = known_peers::urls(config);
    for member in former {
        urls.extend(member.peer_urls.iter().filter_map(|text| Url::parse(text).ok()));
    }
    // The flags may not name the members that `--force-new-cluster` has dropped. But those keep calling.
    urls.extend(peers.dropped_caller().iter().filter_map(|text| Url::parse(text).ok()).take(CALLER_URLS_MAX));

    urls.sort();
    urls.dedup();
    urls
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_stays_while_its_side_may_be_the_right_one() {
        let cut_off = OwnMembership {
            has_served: true,
            has_leader: false,
            knows_removal: false,
            is_disputed: false,
            removal_reports: 40,
        };
        assert!(must_exit(RefusalReason::Removed, cut_off));
        assert!(!must_exit(RefusalReason::Removed, OwnMembership { removal_reports: 39, ..cut_off }));
        assert!(!must_exit(RefusalReason::Removed, OwnMembership { has_leader: true, ..cut_off }));
        assert!(!must_exit(RefusalReason::Removed, OwnMembership { is_disputed: true, ..cut_off }));
        assert!(!must_exit(RefusalReason::ForcedOut, cut_off));
        assert!(!must_exit(RefusalReason::Wiped, cut_off));
        assert!(must_exit(RefusalReason::Wiped, OwnMembership { has_served: false, ..cut_off }));
    }
}
