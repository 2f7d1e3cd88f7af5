//! Watches whether the peers of a running member still count it as one of them, and keeps its history current.
//!
//! A member exits when its own cluster has removed it, or when it has come back without the data that it joined with.
//! It stays if the other side may be the wrong one: another founding, or a member that was forced away. It then says
//! so. One that is [excluded](crate::dropped) records that, and starts anew, to wait with its data.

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
use crate::peers::members::{CALLER_URLS_MAX, listed_with};
use crate::peers::{ForcedNotice, QUICK_TIMEOUT, poll};
use crate::plan::{self, ClusterView, MembershipStatus, OwnData, Peer, WaitReason, fencing, high_water_of};
use crate::wait_log::WaitLog;

/// Start scripts wait for this text of etcd's.
pub const REMOVAL_TEXT: &str = "the member has been permanently removed from the cluster";
/// How often peers must report this member's removal before it exits: some seconds of dialling two peers on two streams
/// each.
const REMOVAL_REPORTS_MAX: u32 = 40;
const TICK: Duration = Duration::from_secs(1);
/// How often a member that has a leader asks the peers that are not connected.
const ABSENT_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A member's own place when a peer refuses its connection.
#[derive(Clone, Copy, Debug)]
pub struct OwnMembership {
    /// Whether a quorum has ever recorded its data directory.
    pub has_served: bool,
    pub has_leader: bool,
    /// Whether its own log has its removal. It then transfers leadership, and stops cleanly.
    pub knows_removal: bool,
    pub is_disputed: bool,
    /// The reports of its removal since it last had a leader.
    pub removal_reports: u32,
}

/// Whether a refusal ends the process.
pub fn must_exit(reason: RefusalReason, place: OwnMembership) -> bool {
    match reason {
        // Data that has served is not lost: the other member is of another founding.
        RefusalReason::Wiped => !place.has_served,
        RefusalReason::Removed => {
            !place.has_leader
                && !place.knows_removal
                && !place.is_disputed
                && place.removal_reports >= REMOVAL_REPORTS_MAX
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

/// Cheap to clone.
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

    /// Call it before the transport dials.
    pub fn attach(&self, peers: Peers) {
        assert!(self.0.peers.set(peers).is_ok(), "a member has one transport");
    }

    fn peers(&self) -> &Peers {
        self.0.peers.get().expect("the transport is attached before it dials")
    }

    /// The history with all that the member list says now.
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

    fn save(&self, history: &History) {
        self.0.state.update(|state| state.data.iter_mut().for_each(|data| data.history.clone_from(history)));
        if let Err(error) = known_peers::save_history(&self.0.dir, self.0.own.random, history) {
            warn!("the identity of the data's history can't be saved", error = error.to_string());
        }
    }

    /// Handles the refusal of a connection by a known member.
    pub fn refused(&self, by: MemberId, reason: RefusalReason, detail: &str) {
        let Shared { own, members, is_disputed, removal_reports, .. } = &*self.0;
        let has_leader = self.0.has_leader.load(Ordering::Relaxed);
        match reason {
            RefusalReason::Removed if !has_leader => {
                removal_reports.fetch_add(1, Ordering::Relaxed);
            }
            RefusalReason::ForcedOut => {
                is_disputed.store(true, Ordering::Relaxed);
                self.note_drop(DropReport { is_fenced: members.is_standby(by), heard: HighWater::default() });
            }
            _ => {}
        }
        let place = OwnMembership {
            has_served: self.history().directories.contains(own),
            has_leader,
            knows_removal: members.was_removed(own.member),
            is_disputed: is_disputed.load(Ordering::Relaxed),
            removal_reports: removal_reports.load(Ordering::Relaxed),
        };
        match reason {
            _ if !must_exit(reason, place) => {}
            RefusalReason::Removed => self.leave(detail),
            _ => fatal!("another member permanently refuses this one", by = by.to_string(), reason = detail),
        }
    }

    /// Has the process stop without an error, as etcd's does after a removal. A supervisor then leaves it stopped.
    pub fn leave(&self, reason: &str) {
        if !self.0.is_leaving.swap(true, Ordering::Relaxed) {
            warn!(REMOVAL_TEXT, "local-member-id" = self.0.own.member.to_string(), reason = reason);
            (self.0.exits.on_removal)();
        }
    }

    /// Handles the notice of a forced member.
    pub fn take_notice(&self, notice: &ForcedNotice) {
        // While that member is still connected, the notice comes from a copy of it.
        let survivor = notice.history.last_force.map_or(notice.member, |force| force.survivor);
        if self.is_absent(survivor) && fencing::is_fenced(&self.own_data(), Some(notice.member), &notice.history) {
            let heard = HighWater { revision: notice.revision, generation: notice.history.generation() };
            self.note_drop(DropReport { is_fenced: true, heard });
        }
    }

    fn own_data(&self) -> OwnData {
        let member = self.0.own.member;
        let standbys = self.0.members.list().into_iter().filter(Member::is_standby).map(|standby| standby.id);
        OwnData { member, history: self.history(), standbys: standbys.filter(|id| *id != member).collect() }
    }

    /// Decides whether this member serves on, now that another has been forced away from it. Returns only if it does.
    fn note_drop(&self, DropReport { is_fenced, heard }: DropReport) {
        let mut has_served_on = self.0.has_served_on.lock();
        let voters = Vec::from_iter(self.0.members.list().into_iter().filter(|member| !member.is_learner));
        self.look_for_leader();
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
        if !std::mem::replace(&mut *has_served_on, true)
            && let Err(error) = self.0.dir.record_drop(Dropped::Serving)
        {
            warn!("this member was dropped, which can't be recorded for its next start", error = error.to_string());
        }
    }

    fn exclude(&self) -> ! {
        let reason = WaitReason::Dropped.text(&self.0.dir.names());
        if let Err(error) = self.0.dir.record_drop(Dropped::Excluded) {
            fatal!(
                "the member is excluded, and can't record that: keep it stopped",
                reason = reason,
                error = error.to_string()
            );
        }
        warn!("the member is excluded, and closes all connections");
        (self.0.exits.on_exclusion)();
        unreachable!("an excluded member serves no more")
    }

    /// Forgets a drop that it has outlasted, so that a later one is decided anew.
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
    fn look_for_leader(&self) -> bool {
        let has_leader = self.0.consensus.status().leader.is_some_and(|leader| !self.is_absent(leader));
        self.0.has_leader.store(has_leader, Ordering::Relaxed);
        if has_leader {
            self.0.removal_reports.store(0, Ordering::Relaxed);
            *self.0.last_leader.lock() = Some(Stopwatch::start());
        }
        has_leader
    }

    fn is_absent(&self, id: MemberId) -> bool {
        id != self.0.own.member && self.peers().connected_for(id).is_none()
    }

    /// Starts the thread, which runs until the process ends.
    pub fn start(self, config: &Config, options: &Options) -> std::io::Result<()> {
        let (config, auto_join) = (config.clone(), options.auto_join);
        let run = move || {
            let (mut log, mut polled) = (WaitLog::default(), Stopwatch::start());
            while !self.0.members.was_removed(self.0.own.member) {
                std::thread::sleep(TICK);
                self.forget_failover();
                // `kuorum member rebuild` records this in a pod. The next start reports a marker that can't be read.
                if matches!(self.0.dir.dropped(), Ok(Some(Dropped::Excluded))) {
                    self.exclude();
                }
                let Some(membership) = self.find_membership_status(&config, &mut polled) else { continue };
                self.publish(&membership, &mut log);
                if auto_join && !self.0.has_leader.load(Ordering::Relaxed) {
                    self.follow_removal(&membership);
                }
            }
        };
        std::thread::Builder::new().name("standing".into()).spawn(run).map(drop)
    }

    /// `None` if it is too early to ask the peers again.
    fn find_membership_status(&self, config: &Config, polled: &mut Stopwatch) -> Option<MembershipStatus> {
        let members = &self.0.members;
        let data = self.own_data();
        let has_leader = self.look_for_leader();
        // A member that has just joined lists nobody yet, and may be removed all the same.
        let is_whole = has_leader && !members.list().iter().any(|member| self.is_absent(member.id));
        if is_whole {
            self.forget_drop();
        }
        if is_whole && data.history.forced_out.is_empty() {
            return self.ask_foreign_caller(config, &data, polled);
        }
        if has_leader && polled.elapsed() < ABSENT_POLL_INTERVAL {
            return None;
        }
        let mut urls = urls_to_poll(config, self.peers(), &self.0.state.get().failed_over_from);
        if is_whole {
            let listed = Vec::from_iter(members.list().into_iter().flat_map(|member| member.peer_urls));
            urls.retain(|url| !listed.iter().any(|text| text == url.text()));
        }
        // Credentials that can't be read are reported where they are reloaded.
        let answers = poll::poll_at(config, &urls, QUICK_TIMEOUT).unwrap_or_default();
        let membership = plan::membership(&data, &answers);
        if matches!(membership, MembershipStatus::Fenced | MembershipStatus::Disputed(WaitReason::ForcedOut { .. })) {
            self.note_drop(DropReport {
                is_fenced: membership == MembershipStatus::Fenced,
                heard: high_water_of(&answers),
            });
        }
        self.fence(config, data, &answers);
        if !has_leader && membership == MembershipStatus::Member {
            self.introduce_unknown(config, self.peers(), &answers);
        }
        *polled = Stopwatch::start();
        Some(membership)
    }

    /// Tells the members that this side has fenced, and that still run.
    fn fence(&self, config: &Config, own: OwnData, answers: &[Peer]) {
        let urls = Vec::from_iter(fencing::to_fence(&own.history, answers).filter_map(|url| Url::parse(url).ok()));
        if urls.is_empty() {
            return;
        }
        let revision = self.0.state.get().data.map_or(0, |at_start| at_start.revision);
        // Credentials that can't be read are reported where they are reloaded.
        poll::send_notice(config, &urls, &ForcedNotice { member: own.member, history: own.history, revision }).ok();
    }

    /// `None` while a rival that was found is not to be asked again.
    fn ask_foreign_caller(&self, config: &Config, data: &OwnData, polled: &mut Stopwatch) -> Option<MembershipStatus> {
        if polled.elapsed() < ABSENT_POLL_INTERVAL {
            return (!self.0.has_rival.load(Ordering::Relaxed)).then_some(MembershipStatus::Member);
        }
        let caller = self.peers().take_foreign_caller();
        let urls = Vec::from_iter(caller.iter().filter_map(|text| Url::parse(text).ok()).take(CALLER_URLS_MAX));
        let mut membership = MembershipStatus::Member;
        if !urls.is_empty() {
            membership = plan::beside_callers(data, &poll::poll_at(config, &urls, QUICK_TIMEOUT).unwrap_or_default());
            *polled = Stopwatch::start();
        }
        self.0.has_rival.store(membership != MembershipStatus::Member, Ordering::Relaxed);
        Some(membership)
    }

    fn follow_removal(&self, membership: &MembershipStatus) {
        match membership {
            // It leaves in any case.
            _ if self.0.members.was_removed(self.0.own.member) => {}
            MembershipStatus::Removed => self.leave("its peers say so"),
            MembershipStatus::Replaced => {
                fatal!(REMOVAL_TEXT, reason = "it was added again, and joins anew at its next start")
            }
            MembershipStatus::Member | MembershipStatus::Fenced | MembershipStatus::Disputed(_) => {}
        }
    }

    /// Has the transport dial the members that peers list, and this member's log does not. The leader may be one of
    /// them, and may be unable to dial this member.
    fn introduce_unknown(&self, config: &Config, peers: &Peers, answers: &[Peer]) {
        let known = Vec::from_iter(self.0.members.list().into_iter().flat_map(|member| member.peer_urls));
        let knows_more = |view: &ClusterView| view.peer_urls.iter().any(|url| !known.contains(url));
        let informed = answers.iter().filter(|peer| peer.cluster().is_some_and(knows_more));
        let urls = Vec::from_iter(informed.filter_map(|peer| Url::parse(&peer.url).ok()));
        if urls.is_empty() {
            return;
        }
        let local = MemberIdentity { cluster_id: self.history().cluster, member_id: self.0.own.member };
        // Without an answer, the next poll tries again.
        for member in listed_with(config, local, &urls).unwrap_or_default() {
            peers.introduce(MemberId(member.id), &member.peer_urls);
        }
    }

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

/// The flags may not name the members that `--force-new-cluster` has dropped. But those keep calling.
fn urls_to_poll(config: &Config, peers: &Peers, former: &[Member]) -> Vec<Url> {
    let mut urls = known_peers::urls(config);
    urls.extend(former.iter().flat_map(|member| &member.peer_urls).filter_map(|text| Url::parse(text).ok()));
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
