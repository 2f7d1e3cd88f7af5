//! The reference model of the operator's plugin and of the members that must prepare it. It is part of
//! [`super::history`], and shares no code with the server.
//!
//! It models one plugin, whose components are one chunk each, and which is never removed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kuorum_proto::kuorum::v1::{PluginMode, PrefixLimit, QuotaDecision, plugin_command};
use kuorum_state::cluster::MemberChange;

/// The most components that no revision refers to.
const UNUSED_MAX: usize = 4;

#[derive(Clone)]
struct ModelRevision {
    number: u64,
    component: Bytes,
    mode: PluginMode,
    /// Whether it is ready, by member.
    acks: BTreeMap<u64, bool>,
}

#[derive(Default)]
pub(super) struct PolicyModel {
    pub(super) epoch: u64,
    /// Whether each member is a learner.
    members: BTreeMap<u64, bool>,
    peer_urls: BTreeMap<u64, Vec<String>>,
    removed: BTreeSet<u64>,
    /// Oldest first.
    components: Vec<Bytes>,
    last_number: u64,
    current: Option<ModelRevision>,
    candidate: Option<ModelRevision>,
    previous: Option<ModelRevision>,
    /// Limits that the plugin set.
    limits: Vec<PrefixLimit>,
}

/// The length of each key together with its value.
pub(super) type KeySizes = BTreeMap<Bytes, u64>;

/// A deterministic refusal by apply.
pub(super) struct Refused;

impl PolicyModel {
    // ---- members

    pub(super) fn has_only_members(&self, ids: &[u64]) -> bool {
        self.members.keys().all(|id| ids.contains(id))
    }

    pub(super) fn change_members(&mut self, change: &MemberChange) -> Result<(), Refused> {
        let id = change.id().0;
        let known = self.members.get(&id).copied();
        let refused = match change {
            MemberChange::Add { is_learner, learners_max, peer_urls, .. } => {
                let is_taken = self.members.keys().any(|other| self.peer_urls.get(other) == Some(peer_urls));
                let learners = self.members.values().filter(|is_learner| **is_learner).count();
                known.is_some() || is_taken || (*is_learner && learners >= *learners_max)
            }
            MemberChange::Promote(_) => known != Some(true) || !self.has_prepared(id),
            MemberChange::Remove(_) => {
                let others = self.members.iter().filter(|(other, is_learner)| **other != id && !**is_learner).count();
                known.is_none() || (known == Some(false) && others == 0)
            }
            MemberChange::Update { .. } => known.is_none(),
        };
        if refused || self.removed.contains(&id) {
            return Err(Refused);
        }
        match change {
            MemberChange::Add { is_learner, peer_urls, .. } => {
                self.members.insert(id, *is_learner);
                self.peer_urls.insert(id, peer_urls.clone());
            }
            MemberChange::Promote(_) => drop(self.members.insert(id, false)),
            MemberChange::Remove(_) => {
                self.members.remove(&id);
                self.removed.insert(id);
            }
            MemberChange::Update { .. } => {}
        }
        Ok(())
    }

    /// Whether a member has prepared the enforced revision.
    fn has_prepared(&self, member: u64) -> bool {
        let is_ready = |kept: &ModelRevision| kept.acks.get(&member) == Some(&true);
        self.current.as_ref().is_none_or(|current| current.mode != PluginMode::Enforce || is_ready(current))
    }

    // ---- the plugin

    pub(super) fn change(&mut self, change: &plugin_command::Change) -> Result<(), Refused> {
        use plugin_command::Change;
        let enforced = self.enforced();
        match change {
            Change::Chunk(chunk) => self.add_component(&chunk.sha256),
            Change::Load(load) => self.load(&load.sha256)?,
            Change::Acknowledge(acknowledge) => {
                let ack = acknowledge.ack.as_ref().ok_or(Refused)?;
                if !self.members.contains_key(&ack.member_id) {
                    return Err(Refused);
                }
                let slots = [&mut self.current, &mut self.candidate, &mut self.previous];
                let mut kept = slots.into_iter().flatten();
                let revision = kept.find(|kept| kept.number == acknowledge.revision).ok_or(Refused)?;
                revision.acks.insert(ack.member_id, ack.failure.is_empty());
                let members = &self.members;
                revision.acks.retain(|member, _| members.contains_key(member));
            }
            Change::SetMode(set) => {
                if set.expected_policy_epoch.is_some_and(|expected| expected != self.epoch) {
                    return Err(Refused);
                }
                self.set_mode(set.mode(), set.revision, set.allow_missing_members)?;
            }
            Change::Rollback(rollback) => {
                if rollback.expected_policy_epoch.is_some_and(|expected| expected != self.epoch) {
                    return Err(Refused);
                }
                self.roll_back(rollback.allow_missing_members)?;
            }
            Change::Remove(_) => return Err(Refused),
            Change::RevocableLoad(_) | Change::Withdraw(_) => unreachable!("the simulated operator withdraws no load"),
            Change::ReleaseHistory(_) | Change::SetState(_) => {
                unreachable!("the simulated plugins are guards, which keep no history and no state")
            }
        }
        self.epoch += u64::from(self.enforced() != enforced);
        if self.enforced().is_none() {
            self.limits.clear();
        }
        Ok(())
    }

    /// Applies the plugin's quota decision.
    pub(super) fn decide(&mut self, decision: &QuotaDecision) -> Result<(), Refused> {
        if self.enforced() != Some(decision.revision) {
            return Err(Refused);
        }
        self.limits.clone_from(&decision.limits);
        Ok(())
    }

    /// Whether the change from `before` to `after` exceeds a limit.
    pub(super) fn forbids(&self, before: &KeySizes, after: &KeySizes) -> bool {
        self.limits.iter().any(|PrefixLimit { prefix, max_keys, max_bytes }| {
            let below = |pairs: &KeySizes| {
                let lengths = pairs.iter().filter(|(key, _)| key.starts_with(prefix)).map(|(_, length)| *length);
                (lengths.clone().count() as u64, lengths.sum::<u64>())
            };
            let before = below(before);
            let after = below(after);
            let is_beyond = |max: &Option<u64>, before, after| after > before && max.is_some_and(|max| after > max);
            is_beyond(max_keys, before.0, after.0) || is_beyond(max_bytes, before.1, after.1)
        })
    }

    /// The number of the revision that is enforced.
    fn enforced(&self) -> Option<u64> {
        self.current.as_ref().filter(|current| current.mode == PluginMode::Enforce).map(|current| current.number)
    }

    fn is_used(&self, component: &Bytes) -> bool {
        let slots = [&self.current, &self.candidate, &self.previous];
        slots.into_iter().flatten().any(|kept| kept.component == *component)
    }

    fn add_component(&mut self, component: &Bytes) {
        if self.components.contains(component) {
            return;
        }
        loop {
            let unused: Vec<usize> =
                (0..self.components.len()).filter(|position| !self.is_used(&self.components[*position])).collect();
            if unused.len() < UNUSED_MAX {
                break;
            }
            self.components.remove(unused[0]);
        }
        self.components.push(component.clone());
    }

    fn load(&mut self, component: &Bytes) -> Result<(), Refused> {
        // A member that was removed does not count any more.
        let is_ready = |(id, ready): (&u64, &bool)| *ready || !self.members.contains_key(id);
        let is_same = |kept: &ModelRevision| kept.component == *component && kept.acks.iter().all(is_ready);
        if !self.components.contains(component) {
            return Err(Refused);
        }
        if self.candidate.as_ref().is_some_and(is_same) {
            return Ok(());
        }
        if self.current.as_ref().is_some_and(is_same) {
            // Loading the current revision again discards the candidate.
            let dropped = self.candidate.take_if(|candidate| candidate.mode == PluginMode::Off);
            self.forget(dropped);
            return Ok(());
        }
        self.last_number += 1;
        let number = self.last_number;
        let component = component.clone();
        let before =
            self.candidate.replace(ModelRevision { number, component, mode: PluginMode::Off, acks: BTreeMap::new() });
        self.forget(before);
        Ok(())
    }

    /// Drops a revision, and its component unless another revision uses it.
    fn forget(&mut self, revision: Option<ModelRevision>) {
        if let Some(revision) = revision
            && !self.is_used(&revision.component)
        {
            self.components.retain(|component| *component != revision.component);
        }
    }

    fn set_mode(&mut self, mode: PluginMode, number: u64, allow_missing: bool) -> Result<(), Refused> {
        let has_any = self.current.is_some() || self.candidate.is_some();
        if mode == PluginMode::Off && number == 0 && has_any {
            [&mut self.current, &mut self.candidate].into_iter().flatten().for_each(|kept| kept.mode = mode);
            return Ok(());
        }
        let is_meant = |kept: &Option<ModelRevision>| kept.as_ref().is_some_and(|k| number == 0 || k.number == number);
        let is_candidate = is_meant(&self.candidate);
        let meant = if is_candidate { &self.candidate } else { &self.current };
        let meant = meant.clone().filter(|kept| number == 0 || kept.number == number).ok_or(Refused)?;
        if mode != PluginMode::Off && !self.is_ready(&meant, allow_missing) {
            return Err(Refused);
        }
        let now = Some(ModelRevision { mode, ..meant });
        if is_candidate && mode == PluginMode::Enforce {
            let before = std::mem::replace(&mut self.previous, self.current.take());
            self.previous.iter_mut().for_each(|previous| previous.mode = PluginMode::Off);
            self.current = now;
            self.candidate = None;
            self.forget(before);
        } else if is_candidate {
            self.candidate = now;
        } else {
            self.current = now;
        }
        Ok(())
    }

    fn roll_back(&mut self, allow_missing: bool) -> Result<(), Refused> {
        let (Some(current), Some(previous)) = (self.current.clone(), self.previous.clone()) else {
            return Err(Refused);
        };
        if current.mode != PluginMode::Off && !self.is_ready(&previous, allow_missing) {
            return Err(Refused);
        }
        self.current = Some(ModelRevision { mode: current.mode, ..previous });
        self.previous = Some(ModelRevision { mode: PluginMode::Off, ..current });
        Ok(())
    }

    fn is_ready(&self, revision: &ModelRevision, allow_missing: bool) -> bool {
        let voters: Vec<_> = self.members.iter().filter(|(_, is_learner)| !**is_learner).collect();
        let ready = voters.iter().filter(|(id, _)| revision.acks.get(*id) == Some(&true)).count();
        ready == voters.len() || (allow_missing && ready > 0)
    }
}
