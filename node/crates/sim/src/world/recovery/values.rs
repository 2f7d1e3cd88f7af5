//! One value that disks corrupt or fail to read: its repair from the peers, and the entries that need it.

use kuorum_lifecycle::give_up::{self, Action, BlockedEntry, Event, PeerProgress, Peers};
use kuorum_lifecycle::repair::{Fetch, Miss, Next, SlowPeers};
use kuorum_proto::etcdserverpb::PutRequest;
use kuorum_proto::kuorum::v1::EntryState;
use kuorum_raft::apply_thread::Resolution;
use kuorum_state::apply;
use kuorum_state::cluster::MemberId;
use kuorum_store::mvcc::revision::Revision;
use kuorum_wal::Index;

use super::World;
use crate::checker::Violation;

pub(super) const VALUE_KEY: &str = "v";

#[derive(Default)]
pub(super) struct Values {
    slow_peers: SlowPeers,
    fetches: Vec<Fetch>,
    pub(super) blocked: Option<(Index, BlockedEntry)>,
    /// Whether the blocked entry calls for an exit.
    pub(super) wants_rebuild: bool,
}

impl World {
    /// Proposes a put that keeps the value, and so has to read it.
    pub(super) fn use_value(&mut self, number: usize) {
        self.put_at(number, PutRequest { key: VALUE_KEY.into(), ignore_value: true, ..PutRequest::default() });
    }

    pub(super) fn corrupt_value(&mut self, number: usize) {
        let version = self.current_version(number);
        self.serving_data(number).files.directory.records().set_corrupt(version.map(|revision| revision.0));
        self.recovery.has_corrupt_values = true;
    }

    pub(super) fn corrupt_version(&self, number: usize) -> Option<Revision> {
        self.data_at(number)?.files.directory.records().corrupt().map(Revision)
    }

    pub(super) fn values_turn(&mut self, number: usize) -> Result<(), Violation> {
        let records = self.serving_data(number).files.directory.records();
        let now_ms = self.now_ms();
        records.set_reads_fail(now_ms < self.machine(number).read_errors_until_ms);
        if let Some(version) = records.corrupt().map(Revision)
            && (self.current_version(number) != Some(version) || self.fetch(number, version))
        {
            records.set_corrupt(None);
        }
        self.resolve_entry(number)
    }

    fn current_version(&self, number: usize) -> Option<Revision> {
        let store = self.serving_process(number).store();
        let current = store.get_at(VALUE_KEY.as_bytes(), store.revision()).expect("the newest revision can be read");
        current.map(|kv| Revision(kv.mod_revision))
    }

    /// Sends each peer one request for the value. Returns whether one has brought a good copy.
    fn fetch(&mut self, number: usize, version: Revision) -> bool {
        let own = self.id_at(number);
        let now_ms = self.now_ms();
        let members = self.others(number);
        let values = &mut self.machine(number).serving.values;
        let mut fetches = std::mem::take(&mut values.fetches);
        if fetches.is_empty() {
            fetches = values.slow_peers.fetches(&members, own, now_ms);
        }
        for mut fetch in fetches {
            let Err(miss) = self.request_value(number, fetch.peer, version) else {
                self.count_at(number, "repair: a peer gives the value");
                self.machine(number).serving.values.fetches.clear();
                return true;
            };
            let values = &mut self.machine(number).serving.values;
            if values.slow_peers.after(&mut fetch, miss, now_ms) == Next::Poll {
                values.fetches.push(fetch);
            }
        }
        false
    }

    fn request_value(&self, number: usize, peer: MemberId, version: Revision) -> Result<(), Miss> {
        let Some(peer) = self.linked(number, peer) else {
            let is_paused = self.running(peer.0).is_some() && self.paused_until_us.get(&peer.0) > Some(&self.now_us);
            return Err(if is_paused { Miss::Silence } else { Miss::NotReady });
        };
        let store = self.serving_process(peer).store();
        if store.revision() < version {
            return Err(Miss::NotReady);
        }
        let is_readable = self.corrupt_version(peer) != Some(version)
            && self.now_ms() >= self.recovery.machines[peer].read_errors_until_ms;
        let has_value = matches!(store.stored_value(VALUE_KEY.as_bytes(), version.0, 0), Ok(Some(_)));
        if is_readable && has_value { Ok(()) } else { Err(Miss::NoCopy) }
    }

    /// Makes one attempt with the entry at which apply has stopped, as `UnreadableEntries` does.
    fn resolve_entry(&mut self, number: usize) -> Result<(), Violation> {
        let gate = self.serving_data(number).files.gate.clone();
        let now_ms = self.now_ms();
        let applied = self.serving_process(number).applied();
        let values = &mut self.machine(number).serving.values;
        if values.blocked.take_if(|(index, _)| *index <= applied).is_some() {
            values.wants_rebuild = false;
        }
        let (failure, given_up) = {
            let gate = gate.lock();
            (gate.failure.filter(|_| gate.resolution.is_none()), gate.given_up)
        };
        let Some((index, fault)) = failure else { return Ok(()) };
        let new = if given_up == Some(index) { BlockedEntry::given_up } else { BlockedEntry::new };
        let (_, mut entry) = values.blocked.take().unwrap_or_else(|| (index, new(now_ms)));
        entry.handle(Event::Failed(fault), now_ms);
        let mut action = entry.handle(Event::Answered(self.progress_of_peers(number, index)), now_ms);
        while let Some(event) = self.act_on_entry(number, index, action)? {
            action = entry.handle(event, now_ms);
        }
        self.machine(number).serving.values.blocked = Some((index, entry));
        Ok(())
    }

    /// Returns the outcome of the action, unless the attempt ends with it.
    fn act_on_entry(&mut self, number: usize, index: Index, action: Action) -> Result<Option<Event>, Violation> {
        let id = self.id_at(number).0;
        let gate = self.serving_data(number).files.gate.clone();
        if !matches!(action, Action::Ask | Action::Repeat) && !self.recovery.has_corrupt_values {
            return Err(format!("m{id} answers read errors that pass with {action:?}, at entry {index}"));
        }
        match action {
            Action::Ask => {}
            Action::Repeat => {
                self.count_at(number, "entry: repeat");
                gate.lock().resolution = Some(Resolution::Repeat);
            }
            Action::Refuse => {
                self.count_at(number, "entry: refuse");
                gate.lock().resolution = Some(Resolution::Refuse);
                // The model has applied the entry. The members must still end with equal hashes, and without an alarm.
                self.recovery.is_suspended = true;
            }
            Action::Promise => {
                self.count_at(number, "entry: give up");
                self.serving_process(number).store().persist().expect("a store in memory is always synced");
                gate.lock().given_up = Some(index);
                return Ok(Some(Event::Promised(Ok(()))));
            }
            Action::Withdraw => {
                self.count_at(number, "entry: withdraw the promise");
                gate.lock().given_up = None;
                return Ok(Some(Event::Withdrawn(Ok(()))));
            }
            Action::Rebuild => {
                self.count_at(number, "entry: ask for a rebuild");
                self.machine(number).serving.values.wants_rebuild = true;
                return Ok(Some(Event::Stayed));
            }
            Action::Abort => return Err(format!("m{id} aborts at entry {index}, and no write has failed")),
        }
        Ok(None)
    }

    fn progress_of_peers(&self, number: usize, index: Index) -> Peers {
        let state = |peer: usize| {
            let process = self.serving_process(peer);
            if process.applied() >= index {
                let refused = apply::last_unreadable(&process.store()).expect("a store in memory can be read");
                return give_up::state_of_passed(index, refused);
            }
            let blocked = self.recovery.machines[peer].serving.values.blocked.as_ref();
            blocked.filter(|(at, _)| *at == index).map_or(EntryState::NotReached, |(_, entry)| entry.state())
        };
        let peers = self.others(number).into_iter().map(|member| self.linked(number, member.id));
        let progress = Vec::from_iter(
            peers.map(|peer| peer.map_or(PeerProgress::Unreachable, |peer| PeerProgress::At(state(peer)))),
        );
        if progress.is_empty() { Peers::None } else { Peers::Asked(progress) }
    }
}
