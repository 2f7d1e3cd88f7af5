//! The plan thread: asks the plugins of compaction what to compact and which members to defragment, and carries that
//! out. [`super::asking`] says which plugins are asked, and when.
//!
//! A plan is held within the rails (`policy::plan`). A compaction is a proposal in the leader's term, so a leader that was
//! deposed meanwhile compacts nothing. While the enforced plugin has no answer, the native schedule stands in.

use std::collections::BTreeMap;
use std::thread::JoinHandle;
use std::time::Instant;

use crossbeam_channel::Receiver;
use kuorum_base::clock::{now_ms, unix_ms};
use kuorum_base::{info, metrics, warn};
use kuorum_plugin_host::{Ctx, Failure, Input, Kind, LastRun, Mark, MemberSpace, Plan, Planned, Prepared};
use kuorum_proto::etcdserverpb::CompactionRequest;
use kuorum_proto::kuorum::v1::{SpaceResponse, TimelineMark};
use kuorum_raft::consensus::Handle;
use kuorum_state::admission::Gate;
use kuorum_state::cluster::{MemberId, Members};
use kuorum_state::policy::plan::{self, Rails, StandIn, Within};
use kuorum_state::policy::plugins::Registry;
use kuorum_state::policy::timeline;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::revision::Revision;
use kuorum_store::mvcc::{CurrentStore, Store};
use kuorum_wal::Term;

use super::Upkeep;
use super::asking::{self, Said, Subject};
use crate::roster::{Asked, Roster, Weight};

/// A member is not defragmented if less than one part in so many of its store is free.
const FREE_PART_MIN: u64 = 20;

/// Requests of the leader to the members, itself among them.
pub trait Neighbours: Send {
    /// Asks members how full and how busy they are. Those that don't answer in time are left out.
    fn spaces(&self, members: Vec<MemberId>) -> Vec<(MemberId, SpaceResponse)>;

    /// Lets a member defragment its store. Waits for that within a bound.
    fn defragment(&self, member: MemberId) -> Result<(), Refusal>;
}

pub struct Parts {
    pub store: CurrentStore,
    pub consensus: Handle,
    pub gate: Gate,
    pub member: MemberId,
    pub members: Members,
    pub registry: Registry,
    pub roster: Roster,
    pub upkeep: Upkeep,
    pub neighbours: Box<dyn Neighbours>,
    pub stand_in: StandIn,
    /// The start of monotonic time in this process.
    pub started: Instant,
    /// Closed when the node stops.
    pub stop: Receiver<()>,
}

/// Starts the thread. It ends when the stop channel closes, after the call under way.
pub fn start(parts: Parts) -> std::io::Result<JoinHandle<()>> {
    let asking = asking::Parts {
        store: parts.store.clone(),
        consensus: parts.consensus.clone(),
        member: parts.member,
        registry: parts.registry.clone(),
        roster: parts.roster.clone(),
        stand_in: parts.stand_in.clone(),
        started: parts.started,
        stop: parts.stop.clone(),
    };
    let planning = Planning { parts, surroundings: None, last: None, defragments_from_ms: 0, said: Said::default() };
    asking::start("plan", asking, planning)
}

struct Planning {
    parts: Parts,
    /// Collected once in a look, before the first plugin is asked.
    surroundings: Option<Surroundings>,
    /// The last compaction of this term.
    last: Option<Last>,
    /// No member is defragmented before this time, since the last ones took long.
    defragments_from_ms: u64,
    /// Plans that compact nothing, and members that are not defragmented, as last logged.
    said: Said,
}

struct Last {
    run: LastRun,
    begun_ms: u64,
    freed_before: u64,
    is_done: bool,
}

/// The parts of a question that are the same for all plugins that are due.
struct Surroundings {
    marks: Vec<TimelineMark>,
    timeline: Vec<Mark>,
    members: Vec<MemberSpace>,
    slowest_watcher: Option<i64>,
    p99_write_us: u32,
}

impl Subject for Planning {
    const KIND: Kind = Kind::Compaction;
    type Answer = Planned;

    fn begin(&mut self, is_new_term: bool) {
        self.surroundings = None;
        if is_new_term {
            (self.last, self.said) = (None, Said::default());
        }
        self.follow_last_run();
    }

    fn ask(&mut self, asked: &Asked, prepared: &Prepared, ctx: Ctx) -> Result<Planned, Failure> {
        let surroundings = self.surroundings.take().unwrap_or_else(|| self.look_around());
        let planned = self.ask_within(asked, prepared, ctx, &surroundings);
        self.surroundings = Some(surroundings);
        planned
    }

    fn follow(&mut self, asked: &Asked, prepared: &Prepared, planned: &Planned, ctx: &Ctx) -> u32 {
        let Planned { plan, spent } = planned;
        let store = self.parts.store.get();
        let within = self.rails(&store, ctx).hold(plan.compact_to.map(Revision));
        let plans = metrics::get().plans(&asked.name);
        let is_enforced = asked.weight == Weight::Enforced;
        if is_enforced && !self.is_in_force(asked) {
            // It was switched off or replaced while it planned.
            return plan.next_call_in_ms;
        }
        let outcomes = if is_enforced { &plans.enforced } else { &plans.shadow };
        match (within.clamped_by, within.to) {
            (Some(_), _) => outcomes.clamped.increment(1),
            (None, Some(_)) => outcomes.compacted.increment(1),
            (None, None) => outcomes.nothing.increment(1),
        }
        let broadcaster = self.parts.roster.broadcaster();
        if broadcaster.has_listeners() {
            let text = plan_text(plan, within.to, within.clamped_by);
            broadcaster.send_plan(Kind::Compaction, asked, Ok((&text, *spent)));
        }
        self.log_plan(asked, prepared, plan, within);
        if is_enforced {
            if let Some(to) = within.to {
                self.compact(&store, to, Term::new(ctx.raft_term));
            }
            self.defragment(asked, plan, Term::new(ctx.raft_term));
        }
        plan.next_call_in_ms
    }

    fn count_failed(&self, asked: &Asked) {
        let plans = metrics::get().plans(&asked.name);
        let outcomes = if asked.weight == Weight::Enforced { plans.enforced } else { plans.shadow };
        outcomes.failed.increment(1);
    }
}

impl Planning {
    fn now_ms(&self) -> u64 {
        now_ms(self.parts.started)
    }

    /// Logs a plan. One that changes nothing is logged only if it says something new.
    fn log_plan(&mut self, asked: &Asked, prepared: &Prepared, plan: &Plan, within: Within) {
        let is_enforced = asked.weight == Weight::Enforced;
        if plan.compact_to.is_none() && plan.defragment.is_empty() {
            return;
        }
        let what = match (is_enforced, within) {
            (true, Within { to: None, clamped_by }) => format!("{clamped_by:?} {:?}", plan.defragment),
            (true, _) => String::new(),
            (false, Within { to, .. }) => format!("{:?} {to:?} {:?}", plan.compact_to, plan.defragment),
        };
        let is_news = what.is_empty() || self.said.is_news(self.now_ms(), &asked.name, &what);
        if !is_news || !prepared.may_log() {
            return;
        }
        info!(
            if is_enforced { "a plugin plans" } else { "a plugin in shadow would plan" },
            plugin = asked.name.as_str(),
            revision = asked.revision,
            "compact-to" = plan.compact_to.unwrap_or(0),
            "may-compact-to" = within.to.map_or(0, |to| to.0),
            "clamped-by" = within.clamped_by.unwrap_or(""),
            defragment = plan.defragment.len(),
            reason = plan.reason.as_str()
        );
    }

    fn ask_within(
        &self,
        asked: &Asked,
        prepared: &Prepared,
        ctx: Ctx,
        surroundings: &Surroundings,
    ) -> Result<Planned, Failure> {
        let store = self.parts.store.get();
        let sizes = store.sizes().and(self.parts.registry.pieces_bytes());
        let recent = &metrics::get().recent;
        let (_, quota_bytes) = self.parts.gate.space();
        let live_keys = store.key_count();
        let input = Input {
            ctx,
            timeline: &surroundings.timeline,
            live_keys,
            // Each revision since the compacted one left a version at least.
            versions: live_keys + since(ctx.revision, ctx.compact_revision),
            db_bytes: sizes.allocated_bytes,
            in_use_bytes: sizes.allocated_in_use_bytes(),
            quota_bytes,
            writes_per_s: recent.writes_per_s(),
            slowest_watcher: surroundings.slowest_watcher,
            backup_floor: None,
            members: &surroundings.members,
            p99_write_us: surroundings.p99_write_us,
            p99_fsync_us: recent.fsyncs.p99_us(),
            last: self.last.as_ref().map(|last| last.run),
        };
        let outcome = prepared.compaction(&input);
        let answer = outcome.as_ref().map(|planned| &planned.plan);
        self.parts.roster.recorders().tell(Kind::Compaction, asked, &input, answer);
        outcome
    }

    fn look_around(&self) -> Surroundings {
        let members: Vec<MemberId> = self.parts.members.list().into_iter().map(|member| member.id).collect();
        let spaces: BTreeMap<MemberId, SpaceResponse> =
            self.parts.neighbours.spaces(members.clone()).into_iter().collect();
        let marks = self.parts.registry.timeline().marks();
        let timeline = marks.iter().map(|mark| Mark { revision: mark.revision, at_ms: mark.at_ms }).collect();
        let slowest_watcher = spaces.values().map(|space| space.slowest_watcher).filter(|needed| *needed > 0).min();
        let p99_write_us = spaces.values().map(|space| space.p99_write_us).max().unwrap_or(0);
        let members = members.into_iter().map(|member| self.space_of(member, spaces.get(&member))).collect();
        Surroundings { marks, timeline, members, slowest_watcher, p99_write_us }
    }

    fn rails(&self, store: &Store, ctx: &Ctx) -> Rails {
        let marks = self.surroundings.as_ref().map_or(&[][..], |surroundings| &surroundings.marks);
        Rails {
            compacted: store.compacted(),
            applied: store.revision(),
            old: timeline::revision_at(marks, ctx.now_ms.saturating_sub(plan::HISTORY_MS_MIN)),
            backup_floor: None,
        }
    }

    fn space_of(&self, member: MemberId, space: Option<&SpaceResponse>) -> MemberSpace {
        let healthy = space.is_some();
        let SpaceResponse { db_bytes, in_use_bytes, disk_free_bytes, .. } = space.copied().unwrap_or_default();
        MemberSpace {
            member: member.0,
            leader: member == self.parts.member,
            healthy,
            db_bytes,
            in_use_bytes,
            disk_free_bytes,
        }
    }

    fn is_in_force(&self, asked: &Asked) -> bool {
        self.parts.registry.enforced_revision(&asked.name) == Some(asked.revision)
    }

    fn compact(&mut self, store: &Store, to: Revision, term: Term) {
        let request = CompactionRequest { revision: to.0, physical: false };
        let command = self.parts.gate.compact(request);
        if let Err(refusal) = command.and_then(|command| self.parts.consensus.propose_in_term(command, term)) {
            warn!("a planned compaction is put off", revision = to.0, error = refusal.to_string());
            return;
        }
        let run = LastRun { to: to.0, at_ms: unix_ms(), took_ms: 0, freed_bytes: 0 };
        self.last = Some(Last { run, begun_ms: self.now_ms(), freed_before: store.freed_bytes(), is_done: false });
    }

    /// Notes how long the compaction took and what it freed here, once it is carried out.
    fn follow_last_run(&mut self) {
        let now_ms = self.now_ms();
        let freed = self.parts.store.get().freed_bytes();
        let Some(last) = self.last.as_mut().filter(|last| !last.is_done) else { return };
        if self.parts.upkeep.compacted_to() >= Revision(last.run.to) {
            last.is_done = true;
            last.run.took_ms = u32::try_from(now_ms - last.begun_ms).unwrap_or(u32::MAX);
            last.run.freed_bytes = freed.saturating_sub(last.freed_before);
        }
    }

    fn defragment(&mut self, asked: &Asked, plan: &Plan, term: Term) {
        let begun_ms = self.now_ms();
        let members = self.surroundings.as_ref().map_or(&[][..], |surroundings| &surroundings.members);
        let check = |member: MemberId| {
            check_space(members.iter().find(|space| space.member == member.0))?;
            if begun_ms < self.defragments_from_ms { Err("the last defragmentation was not long ago") } else { Ok(()) }
        };
        let named = plan.defragment.iter().map(|member| MemberId(*member));
        let round = plan::round(named, self.parts.member, check);
        // The plugin may name the same members each second, for as long as the pause lasts.
        if self.said.is_news(begun_ms, &format!("members of {}", asked.name), &format!("{:?}", round.skipped)) {
            for (member, why) in round.skipped {
                info!("a member is not defragmented", member = member.to_string(), reason = why);
            }
        }
        let leads = || {
            let status = self.parts.consensus.status();
            status.is_settled && status.term == term
        };
        let is_stopping = || self.parts.stop.try_recv() == Err(crossbeam_channel::TryRecvError::Disconnected);
        let goes_on = || leads() && self.is_in_force(asked) && !is_stopping();
        let all = members.iter().map(|space| MemberId(space.member)).collect();
        let (done, failed) = defragment_round(&*self.parts.neighbours, all, &round.members, goes_on);
        if done + failed > 0 {
            let plans = metrics::get().plans(&asked.name);
            plans.defragmented.increment(done);
            plans.not_defragmented.increment(failed);
            let now_ms = self.now_ms();
            self.defragments_from_ms = now_ms + plan::rest_ms(now_ms - begun_ms);
        }
    }
}

/// Returns the reason not to defragment a member. `None` stands for an id that is no member of the cluster.
fn check_space(space: Option<&MemberSpace>) -> Result<(), &'static str> {
    let is_full = |space: &MemberSpace| {
        let free_bytes = space.db_bytes.saturating_sub(space.in_use_bytes);
        free_bytes < space.db_bytes / FREE_PART_MIN
    };
    match space {
        None => Err("it is no member of the cluster"),
        Some(space) if !space.healthy => Err("it does not answer"),
        Some(space) if is_full(space) => Err("there is little to free"),
        Some(_) => Ok(()),
    }
}

/// Defragments members one after the other, but none while another defragmentation is under way. Goes on after a member
/// that refuses. Stops after a member that does not answer, since it may still be defragmenting. Returns how many members
/// have defragmented, and how many have not.
fn defragment_round(
    neighbours: &dyn Neighbours,
    all: Vec<MemberId>,
    members: &[MemberId],
    goes_on: impl Fn() -> bool,
) -> (u64, u64) {
    let (mut done, mut failed) = (0, 0);
    if members.is_empty() {
        return (done, failed);
    }
    if let Some((busy, _)) = neighbours.spaces(all).into_iter().find(|(_, space)| space.is_defragmenting) {
        info!("no member is defragmented while another one is", member = busy.to_string());
        return (done, failed);
    }
    for member in members {
        if !goes_on() {
            break;
        }
        let Err(refusal) = neighbours.defragment(*member) else {
            done += 1;
            continue;
        };
        failed += 1;
        warn!("a member was not defragmented", member = member.to_string(), error = refusal.to_string());
        if !matches!(refusal, Refusal::TooManyRequests | Refusal::Internal(_)) {
            break;
        }
    }
    (done, failed)
}

/// The text of a plan for those who follow the plugin.
fn plan_text(plan: &Plan, may: Option<Revision>, clamped_by: Option<&str>) -> String {
    let compact = match (plan.compact_to, clamped_by) {
        (None, _) => "compact nothing".to_owned(),
        (Some(to), None) => format!("compact to {to}"),
        (Some(to), Some(by)) => {
            let may = may.map_or_else(|| "nothing".to_owned(), |may| may.0.to_string());
            format!("compact to {to}, of which {by} leaves {may}")
        }
    };
    format!("{compact}; defragment {} members; {}", plan.defragment.len(), plan.reason)
}

/// Revisions after the compacted one, which is -1 before the first compaction.
fn since(revision: i64, compacted: i64) -> u64 {
    u64::try_from(revision - compacted.max(0)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use parking_lot::Mutex;

    use super::*;

    /// Members that answer as told, and remember who was asked.
    struct Told {
        answers: BTreeMap<u64, Refusal>,
        /// The member that is being defragmented already.
        busy: Option<u64>,
        asked: Mutex<Vec<u64>>,
    }

    impl Neighbours for Told {
        fn spaces(&self, members: Vec<MemberId>) -> Vec<(MemberId, SpaceResponse)> {
            let space = |member: MemberId| {
                let is_defragmenting = self.busy == Some(member.0);
                (member, SpaceResponse { is_defragmenting, ..SpaceResponse::default() })
            };
            members.into_iter().map(space).collect()
        }

        fn defragment(&self, member: MemberId) -> Result<(), Refusal> {
            self.asked.lock().push(member.0);
            self.answers.get(&member.0).map_or(Ok(()), |refusal| Err(refusal.clone()))
        }
    }

    #[track_caller]
    fn check(answers: &[(u64, Refusal)], rounds: usize, asked: &[u64], expected: (u64, u64)) {
        let told = Told { answers: answers.iter().cloned().collect(), busy: None, asked: Mutex::default() };
        let left = Cell::new(rounds);
        let goes_on = || {
            left.set(left.get().saturating_sub(1));
            left.get() > 0
        };
        assert_eq!(defragment_round(&told, Vec::new(), &[1, 2, 3].map(MemberId), goes_on), expected);
        assert_eq!(*told.asked.lock(), asked);
    }

    #[test]
    fn members_are_defragmented_one_by_one_until_one_is_not_heard_of() {
        check(&[], 9, &[1, 2, 3], (3, 0));
        check(&[(2, Refusal::TooManyRequests)], 9, &[1, 2, 3], (2, 1));
        check(&[(1, Refusal::Internal("no room".to_owned()))], 9, &[1, 2, 3], (2, 1));
        check(&[(2, Refusal::Timeout)], 9, &[1, 2], (1, 1));
        // Another member leads meanwhile.
        check(&[], 2, &[1], (1, 0));
    }

    #[test]
    fn a_member_with_little_to_free_is_not_defragmented() {
        let space = |healthy, in_use_bytes| {
            let (member, leader, disk_free_bytes) = (1, false, 0);
            MemberSpace { member, leader, healthy, db_bytes: 1_000, in_use_bytes, disk_free_bytes }
        };
        assert_eq!(check_space(Some(&space(true, 951))), Err("there is little to free"));
        assert_eq!(check_space(Some(&space(true, 950))), Ok(()));
        assert_eq!(check_space(Some(&space(false, 0))), Err("it does not answer"));
        assert_eq!(check_space(None), Err("it is no member of the cluster"));
    }

    #[test]
    fn nobody_is_defragmented_while_another_is() {
        let told = Told { answers: BTreeMap::new(), busy: Some(3), asked: Mutex::default() };
        let all = || [1, 2, 3].map(MemberId).to_vec();
        assert_eq!(defragment_round(&told, all(), &[1, 2].map(MemberId), || true), (0, 0));
        assert!(told.asked.lock().is_empty());
        let told = Told { busy: None, ..told };
        assert_eq!(defragment_round(&told, all(), &[1, 2].map(MemberId), || true), (2, 0));
    }
}
