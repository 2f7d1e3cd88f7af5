//! A starting machine: looks at its volume, asks [`plan::plan`], and executes the answer. It may crash after each step.

use kuorum_lifecycle::dir::known_peers::history_to_inherit;
use kuorum_lifecycle::plan::{
    self, Backups, ClusterView, Content, Directory, Flags, ForceAttempt, Forcing, FoundBackups, InitialSlot, Markers,
    OpeningFlags, OwnData, Peer, PeerAnswer, Plan, Rebuild, Rebuilding, Shortage, Situation, WaitReason,
};
use kuorum_lifecycle::{force, recovery};
use kuorum_member::high_water::HighWater;
use kuorum_member::member_state::Coverage;
use kuorum_state::cluster::{ClusterId, Member, MemberId, MemberIdentity};

use super::lone_bootstrap::lone_identity;
use super::membership::check_stays_away;
use super::replace::Asking;
use super::volume::{Data, SetAside};
use super::{BackupTarget, Lineage, Machine, Mode, Order, Stage, World, initial_member, urls};
use crate::checker::Violation;
use crate::member::{MemberFiles, ProcessEnd, SimMember, identity};
use crate::snapshots;

/// How many steps in a thousand are followed by a crash.
const CRASH_PERMILLE: u64 = 100;
/// The pause before unreadable data is read again, as in the server.
const READ_RETRY_MS: u64 = 1_000;

/// The state of a process that does not serve yet.
#[derive(Default)]
pub(super) struct Start {
    nonce: u64,
    pub(super) earlier_peers: Option<Vec<Peer>>,
    /// The data, once it has been opened.
    opened: Option<OwnData>,
    failed_reads: u32,
    pause_until_ms: u64,
    pub(super) asking: Option<Asking>,
}

impl Start {
    pub(super) fn new(nonce: u64) -> Self {
        Self { nonce, ..Self::default() }
    }
}

impl World {
    pub(super) fn start_turn(&mut self, number: usize) -> Result<(), Violation> {
        if self.now_ms() < self.machine(number).start.pause_until_ms {
            return Ok(());
        }
        if let Some(asking) = self.machine(number).start.asking.take() {
            return self.continue_request(number, asking);
        }
        let flags = self.flags(number);
        let directory = self.inspect(number, &flags);
        if self.machine(number).order == Some(Order::Rebuild) && !matches!(directory, Directory::Replaced(_)) {
            self.rebuild_on_command(number);
            return Ok(());
        }
        let peers = if plan::needs_peers(&directory, &flags) { self.poll(number) } else { Vec::new() };
        let has_backups = matches!(self.recovery.backups, BackupTarget::Filled(_));
        // The source of a restore here is never behind its own backups.
        let is_surveyed = has_backups && !flags.restores && plan::needs_backups(&directory, &flags, &peers);
        let plan = plan::plan(&Situation {
            directory: &directory,
            flags: &flags,
            peers: &peers,
            earlier_peers: self.recovery.machines[number].start.earlier_peers.as_deref(),
            caller: None,
            backups: &if is_surveyed { Backups::Own(FoundBackups::default()) } else { Backups::None },
            shortage: self.shortage(number).as_ref(),
            // The flag holds for one start here. The seeds of `sites` repeat it.
            force: &ForceAttempt::default(),
        });
        let is_beside_backups = has_backups && flags.auto_join && peers.iter().all(|peer| peer.member().is_none());
        if plan == Plan::Bootstrap && is_beside_backups {
            return Err(format!("machine {} bootstraps an empty cluster beside its backups", initial_member(number)));
        }
        check_stays_away(&plan, &directory, &flags, &peers)?;
        let lists_it =
            |cluster: &ClusterView| cluster.lists_own_url && cluster.initial_member != InitialSlot::Unstarted;
        if matches!(plan, Plan::Bootstrap | Plan::Restore { .. }) && peers.iter().filter_map(Peer::member).any(lists_it)
        {
            return Err(format!(
                "machine {} bootstraps a cluster beside a member that lists it",
                initial_member(number)
            ));
        }
        if plan::needs_peers(&directory, &flags) {
            self.machine(number).start.earlier_peers = Some(peers);
        }
        self.execute(number, plan)
    }

    /// The answers at the other machines' peer URLs.
    pub(super) fn poll(&self, number: usize) -> Vec<Peer> {
        let answer = |other: usize| {
            let machine = &self.recovery.machines[other];
            let is_waiting = self.flags(other).joins_by_itself()
                && (machine.stage, machine.order) == (Stage::Starting, None)
                && machine.volume.data.is_none()
                && !matches!(machine.volume.markers.rebuilding, Rebuilding::Added(_));
            match self.view(number, other) {
                _ if !self.can_dial(number, other) => PeerAnswer::Silent("timeout".to_owned()),
                Some(cluster) => PeerAnswer::Member(cluster),
                None if is_waiting => {
                    PeerAnswer::Waiting { nonce: machine.start.nonce, has_agreed: machine.volume.markers.has_agreed }
                }
                None => self.holding(other).unwrap_or_else(|| PeerAnswer::Silent("no answer".to_owned())),
            }
        };
        let others = self.numbers().filter(|other| *other != number && !self.knows_no_peer(number));
        others.map(|other| Peer { url: urls(other).remove(0), answer: answer(other) }).collect()
    }

    /// The answer of a dropped member that waits. Its list has every machine.
    fn holding(&self, number: usize) -> Option<PeerAnswer> {
        let machine = &self.recovery.machines[number];
        let is_waiting = machine.stage == Stage::Starting && machine.wait_reason == Some(WaitReason::Dropped);
        self.data_at(number)
            .filter(|_| is_waiting)
            .map(|data| PeerAnswer::Holding(data.identity.cluster_id, HighWater::default()))
    }

    pub(super) fn shortage(&self, number: usize) -> Option<Shortage> {
        let is_short = self.recovery.machines[number].is_full && self.data_at(number).is_some();
        is_short.then(|| Shortage { dir: "the volume".to_owned(), needed_bytes: 1, free_bytes: 0 })
    }

    /// Whether the process has crashed after a step.
    pub(super) fn may_crash(&mut self, number: usize) -> bool {
        let crashes = !self.is_calm && self.random.permille(CRASH_PERMILLE);
        if crashes {
            self.count_at(number, "fault: crash after a step");
            self.halt(number, ProcessEnd::PowerLost);
        }
        crashes
    }

    /// Publishes why the member waits or refuses.
    pub(super) fn block(&mut self, number: usize, wait_reason: WaitReason) {
        let known = self.machine(number).wait_reason.as_ref().map(std::mem::discriminant);
        if known != Some(std::mem::discriminant(&wait_reason)) {
            self.count_at(number, label(&wait_reason));
        }
        self.machine(number).wait_reason = Some(wait_reason);
    }

    fn inspect(&mut self, number: usize, flags: &Flags) -> Directory {
        let flags = OpeningFlags { is_forced: flags.force_new, restores: flags.restores };
        self.markers(number).last_history = self.data_at(number).map(|data| data.history.clone());
        let content = if self.markers(number).forbid_opening(flags) { Content::Unopened } else { self.open(number) };
        plan::classify(self.markers(number), flags, content)
    }

    fn open(&mut self, number: usize) -> Content {
        let now_ms = self.now_ms();
        let limits = self.plan.mvcc_limits;
        let Machine { volume, start, read_errors_until_ms, .. } = self.machine(number);
        let Some(data) = &volume.data else { return Content::Nothing };

        if now_ms < *read_errors_until_ms {
            start.failed_reads += 1;
            start.pause_until_ms = now_ms + READ_RETRY_MS;
            return Content::Unreadable { finding: "a read error".to_owned(), attempts: start.failed_reads };
        }
        start.failed_reads = 0;
        if data.is_corrupt {
            return Content::Corrupt { finding: "a corrupt file".to_owned() };
        }

        let open =
            || OwnData { member: data.identity.member_id, history: data.summary(limits).history, standbys: Vec::new() };
        let own = start.opened.get_or_insert_with(open).clone();
        Content::Data { is_removed: own.history.removed.contains(&own.member), own, has_moved: false }
    }

    fn flags(&self, number: usize) -> Flags {
        let mode = self.recovery.mode;
        let is_alone = self.recovery.machines[number].names_only_itself;
        let count = self.numbers().len();
        let restores = self.recovery.restore_from.is_some();
        Flags {
            auto_join: mode == Mode::AutoJoin,
            rebuild_if_damaged: mode == Mode::RebuildIfDamaged,
            force_new: self.recovery.machines[number].order == Some(Order::Force),
            joins_existing: false,
            restores,
            restores_backups: restores,
            initial_member: if is_alone { lone_identity(number) } else { identity(initial_member(number)) },
            initial_member_count: if is_alone { 1 } else { count },
            has_others: count > 1 && !self.knows_no_peer(number),
            is_desired: self.is_desired(number),
        }
    }

    /// The cluster of the member that runs on the other machine.
    fn view(&self, number: usize, other: usize) -> Option<ClusterView> {
        let process = self.answering(other)?;
        let mut history = self.data_at(other)?.history.clone();
        history.observe(process.members());
        let members = process.members().list();
        let lists = |number| members.iter().any(|member| member.peer_urls == urls(number));
        Some(ClusterView {
            member: Some(self.id_at(other)),
            history,
            initial_member: match members.iter().find(|member| member.id.0 == initial_member(number)) {
                None => InitialSlot::Absent,
                Some(member) if member.has_started() => InitialSlot::Started,
                Some(_) => InitialSlot::Unstarted,
            },
            has_served: members.iter().any(Member::has_started),
            has_quorum: process.raft_state().leader.is_some(),
            lists_asked_url: lists(other),
            lists_own_url: lists(number),
            has_failed_over_from_own_url: false,
            revision: Some(process.store().revision().0),
            peer_urls: members.iter().flat_map(|member| member.peer_urls.clone()).collect(),
        })
    }

    fn execute(&mut self, number: usize, plan: Plan) -> Result<(), Violation> {
        match plan {
            Plan::Serve => return self.serve(number),
            Plan::Force => return self.force(number),
            Plan::Wait(wait_reason) => {
                self.block(number, wait_reason);
                return Ok(());
            }
            Plan::Leave(member) => {
                self.block(number, WaitReason::Removed(member));
                self.fail(number, "plan: leave");
                return Ok(());
            }
            Plan::Refuse(wait_reason) | Plan::RefuseForce(wait_reason) => {
                self.block(number, wait_reason);
                self.machine(number).order = None;
                self.fail(number, "plan: refuse");
                return Ok(());
            }
            Plan::Rebuild(Rebuild { request, .. }) => {
                self.request_place(number, &request);
                return Ok(());
            }
            Plan::RecordDrop => return Err("a member without a standby records a failover".to_owned()),
            Plan::Agree => {
                self.count_at(number, "plan: agree");
                self.markers(number).has_agreed = true;
            }
            Plan::Bootstrap => self.found(number)?,
            Plan::Restore { running } => self.restore(number, running)?,
            Plan::JoinRestored(cluster_id) => {
                self.count_at(number, "plan: join a restored cluster");
                self.begin_empty(number, MemberIdentity { cluster_id, member_id: MemberId(initial_member(number)) });
            }
            Plan::FinishRebuild(identity) => self.finish_rebuild(number, identity),
            Plan::JoinAsAdded => {
                return Err("a member without --initial-cluster-state=existing joins as added".to_owned());
            }
        }
        self.may_crash(number);
        Ok(())
    }

    fn serve(&mut self, number: usize) -> Result<(), Violation> {
        self.count_at(number, "plan: serve");
        let former = self.id_at(number).0;
        let data = self.serving_data(number);
        let MemberId(id) = data.identity.member_id;
        let files = data.files.clone();
        self.member(former).is_gone = true;
        self.members.entry(id).or_insert_with(|| SimMember::new(id, files.clone())).mount(files);
        let machine = self.machine(number);
        (machine.member, machine.stage, machine.wait_reason) = (id, Stage::Serving, None);
        machine.volume.markers.has_agreed = false;
        machine.volume.markers.conflict = None;
        self.launch(id)
    }

    fn found(&mut self, number: usize) -> Result<(), Violation> {
        if std::mem::replace(&mut self.machine(number).has_bootstrapped, true) {
            self.count_at(number, "plan: found anew");
            self.break_lineage(Lineage::Forked)?;
        } else {
            self.count_at(number, "plan: found");
        }
        let id = initial_member(number);
        let flags = self.flags(number);
        let initial_members =
            if flags.initial_member_count == 1 { vec![id] } else { Vec::from_iter(self.numbers().map(initial_member)) };
        let data =
            Data::new(flags.initial_member, self.random.next(), MemberFiles::new(id, &initial_members, &self.plan));
        self.machine(number).volume.data = Some(data);
        Ok(())
    }

    fn restore(&mut self, number: usize, running: Option<ClusterId>) -> Result<(), Violation> {
        let backup = self.recovery.restore_from.clone().ok_or("a member restores without --restore-from")?;
        if running.is_some_and(|running| running != backup.cluster) {
            self.fail(number, "exit: the others have restored other data");
            return Ok(());
        }
        self.count_at(number, "plan: restore");
        self.break_lineage(Lineage::Forked)?;
        let id = initial_member(number);
        let initial_members = Vec::from_iter(self.numbers().map(initial_member));
        let files = MemberFiles::restored(id, &initial_members, backup.records.copy(), &self.plan);
        let identity = MemberIdentity { cluster_id: backup.cluster, member_id: MemberId(id) };
        self.machine(number).volume.data = Some(Data::new(identity, self.random.next(), files));
        Ok(())
    }

    /// Takes one step: sets the data aside, or begins without any.
    fn finish_rebuild(&mut self, number: usize, identity: MemberIdentity) {
        let machine = self.machine(number);
        (machine.order, machine.start.opened) = (None, None);
        if let Some(Data { files, history, .. }) = machine.volume.data.take() {
            machine.volume.markers = Markers { rebuilding: Rebuilding::Added(identity), ..Markers::default() };
            machine.volume.set_aside.push(SetAside { files, history: Some(history), coverage: Coverage::Pending });
            return self.count_at(number, "plan: set the data aside");
        }
        machine.volume.markers = Markers::default();
        self.count_at(number, "plan: finish the rebuild");
        self.begin_empty(number, identity);
    }

    /// Makes an empty WAL, and inherits the history that the last poll has reported.
    fn begin_empty(&mut self, number: usize, identity: MemberIdentity) {
        let mut data = Data::new(identity, self.random.next(), MemberFiles::new(identity.member_id.0, &[], &self.plan));
        let machine = self.machine(number);
        let peers = machine.start.earlier_peers.as_deref().unwrap_or_default();
        if let Some(history) = history_to_inherit(identity.cluster_id, peers) {
            data.history = history;
        }
        machine.volume.data = Some(data);
    }

    fn force(&mut self, number: usize) -> Result<(), Violation> {
        let id = self.serving_data(number).identity.member_id;
        let has_majority = self.numbers().filter(|other| self.can_dial(number, *other)).any(|other| {
            self.answering(other)
                .is_some_and(|process| process.raft_state().is_settled && process.members().get(id).is_some())
        });
        if has_majority && self.recovery.lineage == Lineage::Single {
            return Err(format!("m{} is forced while it can see that its cluster has a quorum", id.0));
        }
        self.break_lineage(Lineage::Forked)?;
        match self.drop_others(number, id).map_err(|error| format!("m{} can't be forced: {error:#}", id.0))? {
            Forced::Done => {
                self.count_at(number, "plan: force");
                self.machine(number).order = Some(Order::Disarm);
                *self.markers(number) = Markers::default();
                self.serve(number)
            }
            Forced::NoMember => {
                self.machine(number).order = None;
                self.fail(number, "exit: the store does not know its member");
                Ok(())
            }
            Forced::Crashed => {
                self.serving_data(number).files.lose_power();
                Ok(())
            }
        }
    }

    /// The steps of `force::run`.
    fn drop_others(&mut self, number: usize, id: MemberId) -> anyhow::Result<Forced> {
        let files = self.serving_data(number).files.clone();
        files.disk.set_capacity(None);
        let (mut log, mut recovered) = files.open_wal(&self.plan)?;
        let (store, mut writer, applied) = snapshots::open(&files.directory, self.plan.mvcc_limits)?;
        let members = recovery::members(&store)?;
        force::add_logged_members(id, &members, &recovered, applied);
        if members.get(id).is_none() {
            return Ok(Forced::NoMember);
        }
        let others = members.list().into_iter().map(|member| member.id).filter(|other| *other != id);
        self.markers(number).set_forcing(Forcing::Undecided);
        self.serving_data(number).history.forced_out.extend(others);
        force::keep_only(id, &members, &mut writer, applied)?;
        if self.may_crash(number) {
            return Ok(Forced::Crashed);
        }
        store.persist()?;
        if self.may_crash(number) {
            return Ok(Forced::Crashed);
        }
        force::blank_conf_changes(&mut log, &mut recovered, applied)?;
        if self.may_crash(number) {
            return Ok(Forced::Crashed);
        }
        force::drop_applied_entries(&mut log, &mut recovered, members.snapshot_mark(applied.index, applied.term))?;
        if self.may_crash(number) {
            return Ok(Forced::Crashed);
        }
        Ok(Forced::Done)
    }
}

enum Forced {
    Done,
    /// It has joined, and has not applied its own addition yet.
    NoMember,
    Crashed,
}

fn label(wait_reason: &WaitReason) -> &'static str {
    match wait_reason {
        WaitReason::InitialMembers { .. } => "wait reason: initial members",
        WaitReason::NoLeader { .. } => "wait reason: no leader",
        WaitReason::OwnBackups { .. } => "wait reason: own backups",
        WaitReason::TwoClusters { .. } => "wait reason: two clusters",
        WaitReason::OtherHistory { .. } => "wait reason: other history",
        WaitReason::ForcedOut { .. } => "wait reason: forced out",
        WaitReason::DroppedQuorum { .. } => "wait reason: a dropped quorum serves",
        WaitReason::Dropped => "wait reason: dropped",
        WaitReason::SecondCluster { .. } => "wait reason: second cluster",
        WaitReason::ListedElsewhere { .. } => "wait reason: listed elsewhere",
        WaitReason::Fork { .. } => "wait reason: fork",
        WaitReason::NoDiskSpace { .. } => "wait reason: no disk space",
        WaitReason::Unreadable { .. } => "wait reason: unreadable",
        WaitReason::Corrupt { .. } | WaitReason::CorruptAlone { .. } => "wait reason: corrupt",
        WaitReason::AlreadyBootstrapped(_) => "wait reason: already bootstrapped",
        WaitReason::QuorumServes { .. } => "wait reason: a quorum serves",
        _ => "wait reason: other",
    }
}
