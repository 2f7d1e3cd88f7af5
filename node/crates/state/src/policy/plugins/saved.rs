//! The policy of a cluster apart from that cluster: its plugins and its quota, as snapshots carry them.
//!
//! The records are those of the store's `sys` keyspace. Whatever concerns the members is left out: their
//! acknowledgements, and the alarm of the quota plugin. The chunks of components stay with the caller, since they may
//! not fit into memory.
//!
//! A restore replays the changes of incremental backups on it. Those passed every check in their cluster, so the checks
//! of members and of the policy epoch are not repeated.

use bytes::Bytes;
use kuorum_proto::kuorum::v1::{
    Plugin, PluginAcknowledge, PluginCommand, PluginComponent, PluginLoad, PluginMode, PluginRevision, QuotaAlarm,
    QuotaCommand, QuotaDecision, QuotaState, SwitchedOff, plugin_command, quota_command,
};
use kuorum_store::mvcc::StoreExport;
use kuorum_store::storage::{Record, StorageError};
use prost::Message as _;

use super::change::{displace, enforced, identity};
use super::{
    CHUNK_PREFIX, COMPONENT_BYTES_MAX, COMPONENTS_KEY, PLUGIN_PREFIX, PluginChangeError, RegistryState, check_name,
    chunk_count, chunk_key, plugin_key,
};
use crate::RecordChange;
use crate::policy::{epoch, quota};

#[derive(Clone, Default, PartialEq, Debug)]
pub struct SavedPolicy {
    registry: RegistryState,
    quota: QuotaState,
}

impl SavedPolicy {
    /// Reads the policy of a store.
    pub fn of_export(export: &StoreExport) -> Result<Self, StorageError> {
        let mut records = export.sys_scan(PLUGIN_PREFIX)?;
        for key in [COMPONENTS_KEY, quota::RECORD_KEY] {
            records.extend(export.sys_get(key)?.map(|record| (Bytes::from_static(key), record)));
        }
        Self::from_records(records).ok_or(StorageError::CorruptRecord { what: "a record of a plugin or the quota" })
    }

    /// The records to write and to remove, so that a corrupt store has only whole components, and only plugins that
    /// have theirs. Also returns the names of the plugins that this removes.
    pub fn without_broken(export: &StoreExport) -> Result<(Vec<RecordChange>, Vec<String>), StorageError> {
        let state =
            RegistryState::from_records(export.sys_get(COMPONENTS_KEY)?.as_deref(), export.sys_scan(PLUGIN_PREFIX)?);
        let mut state = state.ok_or(StorageError::CorruptRecord { what: "a plugin record" })?;
        for component in std::mem::take(&mut state.components) {
            let chunks = chunk_keys_of(&component).map(|key| export.sys_get(&key).map(|chunk| chunk.is_some()));
            if !chunks.collect::<Result<Vec<_>, _>>()?.contains(&false) {
                state.components.push(component);
            }
        }
        let broken = state.revisions().filter(|(_, revision)| state.component_bytes(&revision.sha256).is_none());
        let mut names: Vec<String> = broken.map(|(name, _)| name.to_owned()).collect();
        names.dedup();
        let components = state.components_record();
        let removals = names.iter().map(|name| (plugin_key(name), None));
        Ok((removals.chain([(COMPONENTS_KEY.to_vec(), Some(components))]).collect(), names))
    }

    /// Reads all records but the chunks. `None` if one is corrupt or unknown, or if a revision lacks its component.
    pub fn from_records(records: Vec<Record>) -> Option<Self> {
        let (mut plugins, mut components, mut quota) = (Vec::new(), None, QuotaState::default());
        for (key, record) in records {
            match &key[..] {
                COMPONENTS_KEY => components = Some(record),
                quota::RECORD_KEY => quota = QuotaState::decode(record).ok()?,
                name if name.starts_with(PLUGIN_PREFIX) => plugins.push((key.clone(), record)),
                _ => return None,
            }
        }
        let mut registry = RegistryState::from_records(components.as_deref(), plugins)?;
        for plugin in registry.plugins.values_mut() {
            let slots = [&mut plugin.current, &mut plugin.candidate, &mut plugin.previous, &mut plugin.displaced];
            slots.into_iter().flatten().for_each(|revision| revision.acks.clear());
        }
        let is_bounded = |component: &PluginComponent| {
            component.bytes <= COMPONENT_BYTES_MAX && component.chunks <= chunk_count(component.bytes)
        };
        let is_whole = |(name, revision): (&str, &PluginRevision)| {
            check_name(name).is_ok() && registry.component_bytes(&revision.sha256) == Some(revision.component_bytes)
        };
        let is_valid = registry.components.iter().all(is_bounded) && registry.revisions().all(is_whole);
        quota.decision = quota.decision.map(without_alarm);
        is_valid.then_some(Self { registry, quota })
    }

    /// All records but the chunks. An empty policy has none.
    pub fn to_records(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let components = self.registry.components_record();
        let others = [(COMPONENTS_KEY.to_vec(), components), (quota::RECORD_KEY.to_vec(), self.quota.encode_to_vec())];
        let plugins = self.plugins().map(|plugin| (plugin_key(&plugin.name), plugin.encode_to_vec()));
        plugins.chain(others).filter(|(_, record)| !record.is_empty()).collect()
    }

    /// The records for the store of a new cluster, whose policy epoch starts anew.
    pub fn to_store_records(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut records = self.to_records();
        if self.plugins().any(|plugin| enforced(plugin).is_some()) {
            records.push((epoch::RECORD_KEY.to_vec(), epoch::PolicyEpoch::default().set(1)));
        }
        records
    }

    pub fn is_chunk(key: &[u8]) -> bool {
        key.starts_with(CHUNK_PREFIX)
    }

    /// The keys of all chunks. Unfinished uploads count, since later entries may continue them.
    pub fn chunk_keys(&self) -> impl Iterator<Item = Vec<u8>> {
        self.registry.components.iter().flat_map(chunk_keys_of)
    }

    /// Every plugin, sorted by name.
    pub fn plugins(&self) -> impl Iterator<Item = &Plugin> {
        self.registry.plugins.values()
    }

    /// The size that an operator has set.
    pub fn quota_bytes(&self) -> Option<u64> {
        self.quota.size?.bytes
    }

    /// Repeats a change of the plugins. Returns the chunks to write and to remove.
    pub fn replay_plugin(&mut self, mut command: PluginCommand) -> Result<Vec<RecordChange>, PluginChangeError> {
        use plugin_command::Change;
        match &mut command.change {
            Some(Change::Acknowledge(acknowledge)) => return self.replay_acknowledge(acknowledge),
            Some(Change::SetMode(set_mode)) => set_mode.expected_policy_epoch = None,
            Some(Change::Rollback(rollback)) => rollback.expected_policy_epoch = None,
            Some(
                Change::Chunk(_)
                | Change::Load(_)
                | Change::RevocableLoad(_)
                | Change::Withdraw(_)
                | Change::Remove(_)
                | Change::SetState(_)
                | Change::ReleaseHistory(_),
            )
            | None => {}
        }
        let mut records = self.registry.change(&command, 0, &[])?.records;
        records.retain(|(key, _)| Self::is_chunk(key));
        self.drop_stale_decision();
        Ok(records)
    }

    /// Loading the same content again makes a new revision only if a current member failed to prepare the old one.
    /// Backups do not say who was a member. So the first acknowledgement of that revision is what shows that it was
    /// made.
    fn replay_acknowledge(&mut self, acknowledge: &PluginAcknowledge) -> Result<Vec<RecordChange>, PluginChangeError> {
        let (name, number) = (&acknowledge.name, acknowledge.revision);
        if self.registry.revisions().any(|(_, revision)| revision.identity == acknowledge.identity) {
            return Ok(Vec::new());
        }
        let unknown = || PluginChangeError::NoRevision { name: name.clone(), revision: number };
        let plugin = self.registry.plugins.get_mut(name).ok_or_else(unknown)?;
        let is_same = |revision: &&PluginRevision| identity(&load_of(name, revision), number) == acknowledge.identity;
        let same = [&plugin.candidate, &plugin.current].into_iter().flatten().find(is_same).ok_or_else(unknown)?;
        let (identity, mode) = (acknowledge.identity.clone(), PluginMode::Off.into());
        let reloaded = PluginRevision { number, identity, mode, ..same.clone() };
        plugin.last_number = number;
        let replaced = plugin.displaced.take().map(|revision| revision.sha256);
        displace(plugin);
        plugin.candidate = Some(reloaded);
        let chunks = self.drop_unused(|sha256| Some(sha256) == replaced.as_ref());
        Ok(chunks.into_iter().map(|key| (key, None)).collect())
    }

    /// Repeats a change of the quota.
    pub fn replay_quota(&mut self, command: QuotaCommand) {
        match command.change {
            Some(quota_command::Change::Resize(size)) => self.quota.size = size.bytes.map(|_| size),
            Some(quota_command::Change::Decide(decision)) => self.quota.decision = Some(without_alarm(decision)),
            None => {}
        }
        self.drop_stale_decision();
    }

    /// Switches a revision off, and records that for the operator. `reason` says why.
    pub fn switch_off(&mut self, name: &str, number: u64, reason: &str) {
        let Some(plugin) = self.registry.plugins.get_mut(name) else { return };
        for revision in [&mut plugin.current, &mut plugin.candidate].into_iter().flatten() {
            if revision.number != number {
                continue;
            }
            // The record names one revision, and an enforced one matters more than one in shadow mode.
            if plugin.switched_off.is_none() || revision.mode() == PluginMode::Enforce {
                let (name, reason) = (name.to_owned(), reason.to_owned());
                plugin.switched_off = Some(SwitchedOff { name, revision: number, mode: revision.mode, reason });
            }
            revision.set_mode(PluginMode::Off);
        }
        self.drop_stale_decision();
    }

    /// Keeps a plugin from posting notices until an operator activates it.
    pub fn pause_notices(&mut self, name: &str) {
        if let Some(plugin) = self.registry.plugins.get_mut(name) {
            plugin.are_notices_paused = true;
        }
    }

    /// Forgets the backups that schedules have asked for. Their Raft indexes mean nothing in a new cluster.
    pub fn drop_pending_backups(&mut self) {
        for state in self
            .registry
            .plugins
            .values_mut()
            .flat_map(|plugin| plugin.states.iter_mut().chain(&mut plugin.previous_states))
        {
            state.full_after_index = 0;
            state.backup_after_index = 0;
        }
    }

    pub fn reset_quota(&mut self) {
        self.quota.size = None;
    }

    /// Drops the components that no revision refers to. Returns the keys of their chunks.
    pub fn drop_uploads(&mut self) -> Vec<Vec<u8>> {
        self.drop_unused(|_| true)
    }

    fn drop_unused(&mut self, is_meant: impl Fn(&Bytes) -> bool) -> Vec<Vec<u8>> {
        let used: Vec<Bytes> = self.registry.revisions().map(|(_, revision)| revision.sha256.clone()).collect();
        let is_dropped =
            |component: &mut PluginComponent| !used.contains(&component.sha256) && is_meant(&component.sha256);
        let dropped: Vec<PluginComponent> = self.registry.components.extract_if(.., is_dropped).collect();
        dropped.iter().flat_map(chunk_keys_of).collect()
    }

    fn drop_stale_decision(&mut self) {
        let plugins = &self.registry.plugins;
        self.quota.decision.take_if(|decision| plugins.get(&decision.plugin).and_then(enforced).is_none());
    }
}

fn chunk_keys_of(component: &PluginComponent) -> impl Iterator<Item = Vec<u8>> {
    (0..component.chunks).map(|number| chunk_key(&component.sha256, number))
}

/// Keeps a decision's prefix limits. Its alarm was about the disks of other members.
fn without_alarm(decision: QuotaDecision) -> QuotaDecision {
    QuotaDecision { alarm: QuotaAlarm::None.into(), ..decision }
}

/// The load that made a revision.
fn load_of(name: &str, revision: &PluginRevision) -> PluginLoad {
    let PluginRevision { sha256, config, kv_read, limits, signature, source, outside, .. } = revision.clone();
    PluginLoad { name: name.to_owned(), sha256, config, kv_read, limits, signature, source, outside }
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::{
        PluginAck, PluginChunk, PluginRollback, PluginSetMode, PluginSetState, PrefixLimit, StoredPluginState,
    };
    use plugin_command::Change;

    use super::*;
    use crate::cluster::{Member, MemberId};

    /// A cluster's registry, and a policy that replays its changes without knowing its members.
    #[derive(Default)]
    struct Pair {
        source: RegistryState,
        epoch: u64,
        members: Vec<Member>,
        copy: SavedPolicy,
    }

    impl Pair {
        fn of_members(ids: &[u64]) -> Self {
            let members = ids.iter().map(|id| Member::unstarted(MemberId(*id), Vec::new(), false)).collect();
            Self { members, ..Self::default() }
        }

        fn change(&mut self, change: Change) {
            let command = PluginCommand { change: Some(change), note: None };
            self.epoch = self.source.change(&command, self.epoch, &self.members).unwrap().epoch;
            self.copy.replay_plugin(command).unwrap();
        }

        fn load(&mut self, content: u8) {
            let (sha256, data) = (Bytes::from(vec![content; 32]), Bytes::from(vec![content]));
            let chunk = PluginChunk { sha256: sha256.clone(), component_bytes: 1, data, ..PluginChunk::default() };
            self.change(Change::Chunk(chunk));
            self.change(Change::Load(PluginLoad { name: "a".to_owned(), sha256, ..PluginLoad::default() }));
        }

        fn acknowledge(&mut self, member_id: u64, failure: &str) {
            let PluginRevision { number, identity, .. } = self.source.plugins["a"].candidate.clone().unwrap();
            let ack = Some(PluginAck { member_id, failure: failure.to_owned(), ..PluginAck::default() });
            self.change(Change::Acknowledge(PluginAcknowledge { name: "a".into(), revision: number, identity, ack }));
        }

        fn activate(&mut self, revision: u64) {
            let (mode, expected_policy_epoch) = (PluginMode::Enforce.into(), Some(self.epoch));
            let set = PluginSetMode { name: "a".into(), mode, revision, expected_policy_epoch, ..Default::default() };
            self.change(Change::SetMode(set));
        }

        #[track_caller]
        fn assert_equal(&self) {
            let source = SavedPolicy { registry: self.source.clone(), quota: QuotaState::default() };
            let records = source.to_records().into_iter().map(|(key, record)| (key.into(), record.into()));
            assert_eq!(SavedPolicy::from_records(records.collect()).unwrap(), self.copy);
        }
    }

    #[test]
    fn a_replay_reaches_the_state_of_its_cluster() {
        let mut pair = Pair::of_members(&[1]);
        for content in 1..=3 {
            pair.load(content);
            pair.acknowledge(1, "");
            pair.activate(0);
        }
        let rollback = PluginRollback { name: "a".into(), expected_policy_epoch: Some(3), ..Default::default() };
        pair.change(Change::Rollback(rollback));
        pair.load(4);
        pair.assert_equal();
        assert_eq!(pair.copy.chunk_keys().count(), 3);
    }

    #[test]
    fn a_state_follows_only_the_last_one_and_outlives_its_revision() {
        let set = |revision, version| {
            let state = Some(StoredPluginState { revision, version, ..StoredPluginState::default() });
            Change::SetState(PluginSetState { name: "a".to_owned(), state })
        };
        let mut pair = Pair::of_members(&[]);
        pair.load(1);
        pair.activate(0);
        pair.change(set(1, 1));
        pair.load(2);
        pair.activate(0);
        for stale in [set(1, 2), set(2, 1), set(2, 3)] {
            let command = PluginCommand { change: Some(stale), note: None };
            assert_eq!(pair.source.change(&command, 2, &[]), Err(PluginChangeError::StaleState));
        }
        pair.change(set(2, 2));
        assert_eq!(pair.epoch, 2, "a state is no change of the policies");
        pair.assert_equal();
    }

    #[test]
    fn a_load_after_a_failure_makes_a_revision_only_if_it_did_in_its_cluster() {
        for (is_removed, number) in [(false, 2), (true, 1)] {
            let mut pair = Pair::of_members(&[1, 2]);
            pair.load(1);
            pair.acknowledge(2, "no such directory");
            pair.members.truncate(if is_removed { 1 } else { 2 });
            pair.load(1);
            (1..=pair.members.len() as u64).for_each(|member| pair.acknowledge(member, ""));
            pair.activate(number);
            pair.assert_equal();
        }
    }

    #[test]
    fn limits_last_while_their_plugin_is_enforced_and_alarms_are_dropped() {
        let mut pair = Pair::of_members(&[]);
        pair.load(1);
        pair.activate(0);
        let (alarm, limits) = (QuotaAlarm::Nospace.into(), vec![PrefixLimit::default()]);
        let decision = QuotaDecision { plugin: "a".to_owned(), alarm, limits, ..QuotaDecision::default() };
        pair.copy.replay_quota(QuotaCommand { change: Some(quota_command::Change::Decide(decision)) });
        let kept = pair.copy.quota.decision.clone().unwrap();
        assert_eq!((kept.alarm(), kept.limits.len()), (QuotaAlarm::None, 1));
        pair.copy.switch_off("a", 1, "a test");
        assert_eq!(pair.copy.quota.decision, None);
    }

    #[test]
    fn a_revision_without_its_component_is_refused() {
        let mut pair = Pair::of_members(&[]);
        pair.load(1);
        let records = pair.copy.to_records().into_iter().filter(|(key, _)| key != COMPONENTS_KEY);
        assert_eq!(SavedPolicy::from_records(records.map(|(key, record)| (key.into(), record.into())).collect()), None);
    }
}
