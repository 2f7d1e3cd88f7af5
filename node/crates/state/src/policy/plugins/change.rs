//! The rules by which plugins change. A change that is refused has changed nothing.

use bytes::Bytes;
use kuorum_base::bounds::EXTERNAL_GRANTS_MAX;
use kuorum_proto::kuorum::v1::{
    HeldHistory, Plugin, PluginAck, PluginAcknowledge, PluginChange, PluginChunk, PluginCommand, PluginComponent,
    PluginLoad, PluginMode, PluginRemove, PluginRevision, PluginRollback, PluginSetMode, PluginSetState,
    PluginWithdraw, ReplacedPolicy, plugin_command,
};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::{
    CHANGES_MAX, CHUNK_BYTES, COMPONENT_BYTES_MAX, COMPONENTS_BYTES_MAX, COMPONENTS_KEY, CONFIG_BYTES_MAX,
    FAILURE_BYTES_MAX, GRANT_BYTES_MAX, GRANTS_MAX, NAME_BYTES_MAX, PLUGINS_MAX, PluginChangeError, RegistryState,
    SHA256_BYTES, SIGNATURE_BYTES, SOURCE_BYTES_MAX, UNUSED_COMPONENTS_MAX, UnreadyVoter, chunk_count, chunk_key,
    is_complete, plugin_key, revisions_of,
};
use crate::RecordChange;
use crate::cluster::{Feature, Level, Member};
use crate::policy::history_hold;

type Result<T, E = PluginChangeError> = std::result::Result<T, E>;

#[derive(Clone, PartialEq, Debug)]
pub struct AppliedChange {
    pub(crate) outcome: ChangeOutcome,
    /// The policy epoch from now on.
    pub(crate) epoch: u64,
    /// The records to write, in order.
    pub(crate) records: Vec<RecordChange>,
    /// Whether a plugin changed. False if only its state or chunks of a component did.
    pub(crate) concerns_revisions: bool,
    /// The change history entry, which the next `put` adds to the plugin.
    note: Option<PluginChange>,
}

impl AppliedChange {
    /// Notes which revision was changed.
    fn set_revision(&mut self, number: u64) {
        if let Some(note) = &mut self.note {
            note.revision = number;
        }
    }
}

/// The fate of a candidate that a load replaces.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Displaced {
    Dropped,
    Kept,
}

/// The result that the caller gets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeOutcome {
    Done,
    /// The revision that was loaded. `existed` says that one with the same content existed already.
    Revision {
        number: u64,
        existed: bool,
    },
}

/// Checks that a plugin can have this name. See [`NAME_BYTES_MAX`].
pub fn check_name(name: &str) -> Result<()> {
    let begins = name.starts_with(|character: char| character.is_ascii_lowercase());
    let allowed = |character: u8| character.is_ascii_lowercase() || character.is_ascii_digit() || character == b'-';
    if begins && name.len() <= NAME_BYTES_MAX && name.bytes().all(allowed) {
        return Ok(());
    }
    // Truncated, because the error message shows it.
    Err(PluginChangeError::BadName(name.chars().take(NAME_BYTES_MAX + 1).collect()))
}

/// Checks that a configuration is JSON. The error is a sentence. [`check_load`] checks the length.
pub fn check_json(config: &str) -> Result<(), String> {
    let parsed = kuorum_base::files::json::parse::<serde::de::IgnoredAny>(config);
    parsed.map(drop).map_err(|error| format!("the configuration is not JSON: {error}"))
}

/// Checks the parts of a load that do not depend on the state.
pub fn check_load(load: &PluginLoad) -> Result<()> {
    check_name(&load.name)?;
    if load.sha256.len() != SHA256_BYTES {
        return Err(PluginChangeError::BadHash);
    }
    if !matches!(load.signature.len(), 0 | SIGNATURE_BYTES) {
        return Err(PluginChangeError::BadSignature(load.signature.len()));
    }
    if load.config.len() > CONFIG_BYTES_MAX {
        return Err(PluginChangeError::ConfigTooLarge);
    }
    if load.source.len() > SOURCE_BYTES_MAX {
        return Err(PluginChangeError::SourceTooLarge);
    }
    if load.kv_read.len() > GRANTS_MAX {
        return Err(PluginChangeError::TooManyGrants);
    }
    if load.kv_read.iter().any(|prefix| prefix.len() > GRANT_BYTES_MAX) {
        return Err(PluginChangeError::GrantTooLarge);
    }
    let Some(outside) = &load.outside else { return Ok(()) };
    let texts = outside.http.iter().flat_map(|grant| [&grant.name, &grant.url, &grant.credentials]);
    let mut texts = texts.chain(outside.files.iter().flat_map(|grant| [&grant.name, &grant.directory]));
    let too_many = outside.http.len().max(outside.files.len()) > EXTERNAL_GRANTS_MAX;
    let too_long = texts.any(|text| text.len() > GRANT_BYTES_MAX);
    if too_many || too_long { Err(PluginChangeError::OutsideTooLarge) } else { Ok(()) }
}

impl RegistryState {
    /// Applies a change. `epoch` and `members` are as of its entry.
    pub(super) fn change(&mut self, command: &PluginCommand, epoch: u64, members: &[Member]) -> Result<AppliedChange> {
        use plugin_command::Change;
        let note = command.note.clone();
        let mut changed =
            AppliedChange { outcome: ChangeOutcome::Done, epoch, records: Vec::new(), concerns_revisions: false, note };
        match command.change.as_ref().ok_or(PluginChangeError::Empty)? {
            Change::Chunk(chunk) => {
                self.add_chunk(chunk, &mut changed)?;
                return Ok(changed);
            }
            Change::SetState(set_state) => {
                self.set_state(set_state, &mut changed)?;
                return Ok(changed);
            }
            Change::Load(load) => self.load(load, Displaced::Dropped, members, &mut changed)?,
            Change::RevocableLoad(load) => self.load(load, Displaced::Kept, members, &mut changed)?,
            Change::Withdraw(withdraw) => self.withdraw(withdraw, &mut changed)?,
            Change::Acknowledge(acknowledge) => self.acknowledge(acknowledge, members, &mut changed)?,
            Change::SetMode(set_mode) => {
                self.set_mode(set_mode, members, &mut changed)?;
                self.hold_history(&set_mode.name, set_mode.holds_history_to, &mut changed);
                self.hold_for_replaced(set_mode.replaces.as_ref(), &mut changed);
            }
            Change::Rollback(rollback) => {
                self.roll_back(rollback, members, &mut changed)?;
                self.hold_history(&rollback.name, rollback.holds_history_to, &mut changed);
                self.hold_for_replaced(rollback.replaces.as_ref(), &mut changed);
            }
            Change::ReleaseHistory(release) => self.release_history(&release.name, &mut changed)?,
            Change::Remove(remove) => self.remove(remove, &mut changed)?,
        }
        changed.concerns_revisions = true;
        Ok(changed)
    }

    // ---- components

    fn add_chunk(&mut self, chunk: &PluginChunk, changed: &mut AppliedChange) -> Result<()> {
        check_chunk(chunk)?;
        let known = self.components.iter().position(|component| component.sha256 == chunk.sha256);
        if known.is_some_and(|position| is_complete(&self.components[position])) {
            return Ok(());
        }
        let position = match known {
            Some(position) if continues(&self.components[position], chunk) => position,
            known if chunk.number == 0 => {
                self.check_capacity(chunk.component_bytes)?;
                if let Some(position) = known {
                    self.drop_component(position, changed);
                }
                self.evict_unused(chunk.component_bytes, changed);
                self.components.push(PluginComponent {
                    sha256: chunk.sha256.clone(),
                    bytes: chunk.component_bytes,
                    upload: chunk.upload,
                    chunks: 0,
                });
                self.components.len() - 1
            }
            _ => return Err(PluginChangeError::UploadReplaced),
        };
        self.components[position].chunks += 1;
        changed.records.push((chunk_key(&chunk.sha256, chunk.number), Some(chunk.data.to_vec())));
        self.save_components(changed);
        Ok(())
    }

    /// Checks that another component fits next to the referenced ones.
    fn check_capacity(&self, bytes: u64) -> Result<()> {
        let used = self.components.iter().filter(|component| self.is_used(&component.sha256));
        let used_bytes: u64 = used.map(|component| component.bytes).sum();
        if used_bytes + bytes > COMPONENTS_BYTES_MAX { Err(PluginChangeError::ComponentsTooLarge) } else { Ok(()) }
    }

    /// Drops components that no revision refers to, oldest first, until `bytes` more fit. `check_capacity` made sure
    /// that they will.
    fn evict_unused(&mut self, bytes: u64, changed: &mut AppliedChange) {
        loop {
            let unused = self.components.iter().filter(|component| !self.is_used(&component.sha256)).count();
            let all: u64 = self.components.iter().map(|component| component.bytes).sum();
            if unused < UNUSED_COMPONENTS_MAX && all + bytes <= COMPONENTS_BYTES_MAX {
                return;
            }
            let oldest = self.components.iter().position(|component| !self.is_used(&component.sha256));
            let oldest = oldest.expect("referenced components leave enough space, so an unreferenced one exists");
            self.drop_component(oldest, changed);
        }
    }

    fn drop_component(&mut self, position: usize, changed: &mut AppliedChange) {
        let component = self.components.remove(position);
        changed.records.extend((0..component.chunks).map(|number| (chunk_key(&component.sha256, number), None)));
    }

    fn save_components(&self, changed: &mut AppliedChange) {
        changed.records.push((COMPONENTS_KEY.to_vec(), Some(self.components_record())));
    }

    fn is_used(&self, sha256: &Bytes) -> bool {
        self.revisions().any(|(_, revision)| revision.sha256 == *sha256)
    }

    // ---- revisions

    fn load(
        &mut self,
        load: &PluginLoad,
        displaced: Displaced,
        members: &[Member],
        changed: &mut AppliedChange,
    ) -> Result<()> {
        check_load(load)?;
        let component_bytes = self.component_bytes(&load.sha256).ok_or(PluginChangeError::NoComponent)?;
        let known = self.plugins.get(&load.name);
        if known.is_none() && self.plugins.len() >= PLUGINS_MAX {
            return Err(PluginChangeError::TooManyPlugins);
        }
        let mut plugin = known.cloned().unwrap_or(Plugin { name: load.name.clone(), ..Plugin::default() });
        let slots = [&plugin.candidate, &plugin.current];
        let same = slots.into_iter().flatten().find(|revision| is_same(revision, load, members));
        if let Some(number) = same.map(|same| same.number) {
            changed.outcome = ChangeOutcome::Revision { number, existed: true };
            let is_current = plugin.current.as_ref().is_some_and(|current| current.number == number);
            if is_current && plugin.candidate.take_if(|candidate| candidate.mode() == PluginMode::Off).is_some() {
                // Drops the candidate, so that the next activation means the revision that was just loaded.
                plugin.displaced = None;
                self.put(plugin, changed);
            } else if is_current && displaced == Displaced::Kept {
                changed.set_revision(number);
                self.put(plugin, changed);
            }
            return Ok(());
        }
        if displaced == Displaced::Kept {
            displace(&mut plugin);
        }
        plugin.last_number += 1;
        let number = plugin.last_number;
        plugin.candidate = Some(PluginRevision {
            number,
            mode: PluginMode::Off.into(),
            sha256: load.sha256.clone(),
            component_bytes,
            config: load.config.clone(),
            kv_read: load.kv_read.clone(),
            limits: load.limits,
            identity: identity(load, number),
            acks: Vec::new(),
            signature: load.signature.clone(),
            outside: load.outside.clone(),
            source: load.source.clone(),
        });
        changed.outcome = ChangeOutcome::Revision { number, existed: false };
        changed.set_revision(number);
        self.put(plugin, changed);
        Ok(())
    }

    fn withdraw(&mut self, withdraw: &PluginWithdraw, changed: &mut AppliedChange) -> Result<()> {
        let mut plugin = self.plugin(&withdraw.name)?;
        let is_meant =
            |candidate: &PluginRevision| candidate.number == withdraw.revision && candidate.mode() == PluginMode::Off;
        if plugin.candidate.as_ref().is_some_and(is_meant) {
            plugin.candidate =
                plugin.displaced.take().map(|before| PluginRevision { mode: plugin.displaced_mode, ..before });
        }
        if revisions_of(&plugin).next().is_none() {
            return self.remove(&PluginRemove { name: plugin.name }, changed);
        }
        self.put(plugin, changed);
        Ok(())
    }

    fn acknowledge(
        &mut self,
        acknowledge: &PluginAcknowledge,
        members: &[Member],
        changed: &mut AppliedChange,
    ) -> Result<()> {
        let PluginAcknowledge { name, revision: number, identity, ack } = acknowledge;
        let ack = ack.as_ref().ok_or(PluginChangeError::Empty)?;
        if ack.failure.len().max(ack.unusable.len()) > FAILURE_BYTES_MAX {
            return Err(PluginChangeError::FailureTooLarge);
        }
        let is_member = |id: u64| members.iter().any(|member| member.id.0 == id);
        if !is_member(ack.member_id) {
            return Err(PluginChangeError::NoMember);
        }
        let mut plugin = self.plugin(name)?;
        let slots = [&mut plugin.current, &mut plugin.candidate, &mut plugin.previous, &mut plugin.displaced];
        let found = slots.into_iter().flatten().find(|revision| revision.identity == *identity);
        let revision = found.ok_or_else(|| PluginChangeError::NoRevision { name: name.clone(), revision: *number })?;
        revision.acks.retain(|known| known.member_id != ack.member_id && is_member(known.member_id));
        revision.acks.push(ack.clone());
        revision.acks.sort_by_key(|ack| ack.member_id);
        self.put(plugin, changed);
        Ok(())
    }

    fn set_mode(&mut self, set_mode: &PluginSetMode, members: &[Member], changed: &mut AppliedChange) -> Result<()> {
        let mode = PluginMode::try_from(set_mode.mode).map_err(|_| PluginChangeError::UnknownMode(set_mode.mode))?;
        let mut plugin = Plugin { displaced: None, switched_off: None, ..self.plugin(&set_mode.name)? };
        check_epoch(set_mode.expected_policy_epoch, changed.epoch)?;
        if mode == PluginMode::Off && set_mode.revision == 0 {
            let slots = [&mut plugin.current, &mut plugin.candidate];
            slots.into_iter().flatten().for_each(|revision| revision.set_mode(PluginMode::Off));
            self.put(plugin, changed);
            return Ok(());
        }
        let was_enforced = enforced(&plugin).is_some();
        let (is_candidate, revision) = target_revision(&mut plugin, set_mode.revision)?;
        if mode != PluginMode::Off {
            check_ready(&set_mode.name, revision, members, set_mode.allow_missing_members)?;
        }
        revision.set_mode(mode);
        changed.set_revision(revision.number);
        // An upgrade in a rehearsal must not page anybody.
        let is_upgrade = is_candidate && was_enforced;
        if mode == PluginMode::Enforce && !is_upgrade {
            plugin.are_notices_paused = false;
        }
        if is_candidate && mode == PluginMode::Enforce {
            plugin.previous = plugin.current.take();
            plugin.previous_states.clone_from(&plugin.states);
            if let Some(previous) = &mut plugin.previous {
                previous.set_mode(PluginMode::Off);
            }
            plugin.current = plugin.candidate.take();
        }
        self.put(plugin, changed);
        Ok(())
    }

    fn roll_back(&mut self, rollback: &PluginRollback, members: &[Member], changed: &mut AppliedChange) -> Result<()> {
        let name = &rollback.name;
        let mut plugin = self.plugin(name)?;
        check_epoch(rollback.expected_policy_epoch, changed.epoch)?;
        let (Some(mut current), Some(mut previous)) = (plugin.current.take(), plugin.previous.take()) else {
            return Err(PluginChangeError::NoPrevious(name.clone()));
        };
        if current.mode() != PluginMode::Off {
            check_ready(name, &previous, members, rollback.allow_missing_members)?;
        }
        previous.set_mode(current.mode());
        changed.set_revision(previous.number);
        current.set_mode(PluginMode::Off);
        (plugin.current, plugin.previous) = (Some(previous), Some(current));
        // The mistake that is undone may have reached the state.
        std::mem::swap(&mut plugin.states, &mut plugin.previous_states);
        self.put(plugin, changed);
        Ok(())
    }

    fn remove(&mut self, remove: &PluginRemove, changed: &mut AppliedChange) -> Result<()> {
        let plugin = self.plugin(&remove.name)?;
        let is_off = |revision: &PluginRevision| revision.mode() == PluginMode::Off;
        if ![&plugin.current, &plugin.candidate].into_iter().flatten().all(is_off) {
            return Err(PluginChangeError::InUse(remove.name.clone()));
        }
        self.plugins.remove(&remove.name);
        changed.records.push((plugin_key(&remove.name), None));
        self.drop_unreferenced(&plugin, changed);
        Ok(())
    }

    fn set_state(&mut self, set_state: &PluginSetState, changed: &mut AppliedChange) -> Result<()> {
        let state = set_state.state.as_ref().ok_or(PluginChangeError::Empty)?;
        let mut plugin = self.plugin(&set_state.name)?;
        let is_current = plugin.current.as_ref().is_some_and(|current| current.number == state.revision);
        let version = plugin.states.iter().find(|stored| stored.kind == state.kind).map_or(0, |stored| stored.version);
        if !is_current || enforced(&plugin).is_none() || state.version != version + 1 {
            return Err(PluginChangeError::StaleState);
        }
        plugin.states.retain(|stored| stored.kind != state.kind);
        plugin.states.push(state.clone());
        self.put(plugin, changed);
        Ok(())
    }

    fn hold_for_replaced(&mut self, replaced: Option<&ReplacedPolicy>, changed: &mut AppliedChange) {
        if let Some(replaced) = replaced {
            history_hold::add(&mut self.replaced_policies, replaced.clone());
            self.save_components(changed);
        }
    }

    fn hold_history(&mut self, name: &str, revision: i64, changed: &mut AppliedChange) {
        if revision > 0 {
            self.held_history = Some(HeldHistory { plugin: name.to_owned(), revision });
            self.save_components(changed);
        }
    }

    /// It is no error if the plugin exists, and no history is held for it.
    fn release_history(&mut self, name: &str, changed: &mut AppliedChange) -> Result<()> {
        let plugin = self.plugin(name);
        let was_held = self.held_history.take_if(|held| held.plugin == name).is_some();
        let is_involved = |replaced: &ReplacedPolicy| replaced.plugin == name || replaced.successor == name;
        if self.replaced_policies.iter().any(is_involved) {
            self.replaced_policies.clear();
        } else if !was_held {
            return plugin.map(drop);
        }
        self.save_components(changed);
        if let Ok(plugin) = plugin {
            self.put(plugin, changed);
        }
        Ok(())
    }

    /// Returns a copy of a plugin to change, so that a refusal half way leaves nothing behind.
    fn plugin(&self, name: &str) -> Result<Plugin> {
        check_name(name)?;
        self.plugins.get(name).cloned().ok_or_else(|| PluginChangeError::NoPlugin(name.to_owned()))
    }

    /// Replaces a plugin by its changed copy, which gets the note of the change. Raises the epoch if another revision
    /// is enforced now.
    fn put(&mut self, mut plugin: Plugin, changed: &mut AppliedChange) {
        plugin.changes.extend(changed.note.take());
        let excess = plugin.changes.len().saturating_sub(CHANGES_MAX);
        plugin.changes.drain(..excess);
        changed.records.push((plugin_key(&plugin.name), Some(plugin.encode_to_vec())));
        let now = enforced(&plugin).cloned();
        let before = self.plugins.insert(plugin.name.clone(), plugin);
        if before.as_ref().and_then(enforced) != now.as_ref() {
            changed.epoch += 1;
        }
        if let Some(before) = before {
            self.drop_unreferenced(&before, changed);
        }
    }

    /// Drops the components that only this earlier form of a plugin referred to.
    fn drop_unreferenced(&mut self, before: &Plugin, changed: &mut AppliedChange) {
        let mut dropped = false;
        for (_, revision) in revisions_of(before) {
            let position = self.components.iter().position(|component| component.sha256 == revision.sha256);
            if let Some(position) = position.filter(|_| !self.is_used(&revision.sha256)) {
                self.drop_component(position, changed);
                dropped = true;
            }
        }
        if dropped {
            self.save_components(changed);
        }
    }
}

/// Returns a plugin as a change of its mode, a rollback or a removal would leave it. Without `members`, all are ready.
pub fn foresee(
    plugin: Option<&Plugin>,
    change: plugin_command::Change,
    epoch: u64,
    members: &[Member],
) -> Result<Option<Plugin>> {
    let plugins = plugin.into_iter().map(|plugin| (plugin.name.clone(), plugin.clone())).collect();
    let mut state = RegistryState { plugins, ..RegistryState::default() };
    state.change(&PluginCommand { change: Some(change), note: None }, epoch, members)?;
    Ok(state.plugins.into_values().next())
}

/// Makes way for a new candidate.
pub(super) fn displace(plugin: &mut Plugin) {
    plugin.displaced_mode = plugin.candidate.as_ref().map_or(0, |candidate| candidate.mode);
    plugin.displaced =
        plugin.candidate.take().map(|candidate| PluginRevision { mode: PluginMode::Off.into(), ..candidate });
}

/// The kind of an entry in a plugin's history. The stored entry has only a text.
#[derive(PartialEq, Eq)]
enum RecordedChange {
    /// A load, whether it was accepted or refused. The stored texts are `load` and `refused load`.
    Load,
    Other,
}

impl RecordedChange {
    fn parse(text: &str) -> Self {
        if text.ends_with("load") { Self::Load } else { Self::Other }
    }
}

/// The revision that `shadow` means if none is named. `None` if that would end an enforcement after a load, which made
/// no candidate since it changed nothing or was refused. Below the feature level, the history does not show such loads.
pub fn revision_to_shadow(plugin: &Plugin, level: Level) -> Option<u64> {
    let follows_load =
        plugin.changes.last().is_some_and(|last| RecordedChange::parse(&last.change) == RecordedChange::Load);
    let may_follow_load = follows_load || level.require(Feature::WithdrawnLoads).is_err();
    let revision = plugin.candidate.as_ref().or(plugin.current.as_ref())?;
    (revision.mode() != PluginMode::Enforce || !may_follow_load).then_some(revision.number)
}

fn check_chunk(chunk: &PluginChunk) -> Result<()> {
    let PluginChunk { sha256, component_bytes, number, data, .. } = chunk;
    if sha256.len() != SHA256_BYTES {
        return Err(PluginChangeError::BadHash);
    }
    if *component_bytes == 0 || *component_bytes > COMPONENT_BYTES_MAX {
        return Err(PluginChangeError::BadComponentSize(*component_bytes));
    }
    let before = u64::from(*number) * CHUNK_BYTES as u64;
    let expected_bytes = component_bytes.saturating_sub(before).min(CHUNK_BYTES as u64);
    if expected_bytes == 0 || data.len() as u64 != expected_bytes {
        Err(PluginChangeError::BadChunk(*number))
    } else {
        Ok(())
    }
}

/// Whether a chunk is the next one of the same upload.
fn continues(component: &PluginComponent, chunk: &PluginChunk) -> bool {
    component.upload == chunk.upload
        && component.bytes == chunk.component_bytes
        && component.chunks == chunk.number
        && chunk.number < chunk_count(component.bytes)
}

/// Whether the revision has the content that is to be loaded, and no member failed to prepare it.
fn is_same(revision: &PluginRevision, load: &PluginLoad, members: &[Member]) -> bool {
    let has_failed = |member: &Member| ack_of(revision, member).is_some_and(|ack| !ack.failure.is_empty());
    revision.identity == identity(load, revision.number) && !members.iter().any(has_failed)
}

/// The acknowledgement that a member gave for a revision. Callers pass current members only, so those of removed
/// members do not count.
fn ack_of<'a>(revision: &'a PluginRevision, member: &Member) -> Option<&'a PluginAck> {
    revision.acks.iter().find(|ack| ack.member_id == member.id.0)
}

/// A hash that distinguishes a revision from any other. It covers the plugin's name, the number and the whole content.
pub(super) fn identity(load: &PluginLoad, number: u64) -> Bytes {
    let mut hasher = Sha256::new();
    let mut part = |bytes: &[u8]| {
        hasher.update((bytes.len() as u64).to_be_bytes());
        hasher.update(bytes);
    };
    part(load.name.as_bytes());
    part(&number.to_be_bytes());
    part(&load.sha256);
    part(load.config.as_bytes());
    part(&load.limits.unwrap_or_default().encode_to_vec());
    part(&load.signature);
    load.kv_read.iter().for_each(|prefix| part(prefix));
    if let Some(outside) = &load.outside {
        // No part has this length, so no prefix is taken for what follows.
        hasher.update(u64::MAX.to_be_bytes());
        hasher.update(outside.encode_to_vec());
    }
    Bytes::copy_from_slice(&hasher.finalize())
}

/// The identity of a plugin's enforced revision.
pub(super) fn enforced(plugin: &Plugin) -> Option<&Bytes> {
    let current = plugin.current.as_ref().filter(|revision| revision.mode() == PluginMode::Enforce);
    current.map(|revision| &revision.identity)
}

/// The revision that a mode change targets, and whether it is the candidate. 0 means the candidate if any, else the
/// current one.
fn target_revision(plugin: &mut Plugin, number: u64) -> Result<(bool, &mut PluginRevision)> {
    let name = plugin.name.clone();
    let is = |revision: &PluginRevision| number == 0 || revision.number == number;
    if let Some(previous) = &plugin.previous
        && previous.number == number
    {
        return Err(PluginChangeError::IsPrevious { name, revision: number });
    }
    if let Some(candidate) = plugin.candidate.as_mut().filter(|revision| is(revision)) {
        return Ok((true, candidate));
    }
    match plugin.current.as_mut().filter(|revision| is(revision)) {
        Some(current) => Ok((false, current)),
        None => Err(PluginChangeError::NoRevision { name, revision: number }),
    }
}

fn check_epoch(expected: Option<u64>, epoch: u64) -> Result<()> {
    match expected {
        Some(expected) if expected != epoch => Err(PluginChangeError::EpochMoved { expected, epoch }),
        Some(_) | None => Ok(()),
    }
}

/// Checks that every voter has prepared the revision. With `allow_missing` one voter is enough.
fn check_ready(name: &str, revision: &PluginRevision, members: &[Member], allow_missing: bool) -> Result<()> {
    let voters = || members.iter().filter(|member| !member.is_learner);
    if let Some(ack) = voters().filter_map(|voter| ack_of(revision, voter)).find(|ack| !ack.unusable.is_empty()) {
        return Err(PluginChangeError::Unusable(ack.unusable.clone()));
    }
    let (mut ready, mut unready) = (0, Vec::new());
    for voter in voters() {
        match ack_of(revision, voter) {
            Some(ack) if ack.failure.is_empty() => ready += 1,
            ack => {
                let member = if voter.has_started() { voter.name.clone() } else { voter.id.to_string() };
                unready.push(UnreadyVoter { member, failure: ack.map(|ack| ack.failure.clone()).unwrap_or_default() });
            }
        }
    }
    if unready.is_empty() || (allow_missing && ready > 0) {
        return Ok(());
    }
    Err(PluginChangeError::NotReady { name: name.to_owned(), revision: revision.number, unready })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::MemberId;

    fn hash(character: u8) -> Bytes {
        vec![character; SHA256_BYTES].into()
    }

    fn execute(state: &mut RegistryState, change: plugin_command::Change, members: &[Member]) -> Result<AppliedChange> {
        state.change(&PluginCommand { change: Some(change), note: None }, 0, members)
    }

    /// A state with one plugin for each size, named "a", "b" and so on.
    fn loaded(sizes: &[u64]) -> RegistryState {
        let mut state = RegistryState::default();
        for (character, bytes) in (b'a'..).zip(sizes) {
            let component =
                PluginComponent { sha256: hash(character), bytes: *bytes, upload: 1, chunks: chunk_count(*bytes) };
            state.components.push(component);
            let name = char::from(character).to_string();
            let load = PluginLoad { name, sha256: hash(character), ..PluginLoad::default() };
            execute(&mut state, plugin_command::Change::Load(load), &[]).unwrap();
        }
        state
    }

    fn first_chunk(character: u8, component_bytes: u64, upload: u64) -> plugin_command::Change {
        let data = vec![0; usize::try_from(component_bytes).unwrap().min(CHUNK_BYTES)].into();
        plugin_command::Change::Chunk(PluginChunk { sha256: hash(character), component_bytes, number: 0, data, upload })
    }

    #[test]
    fn the_last_changes_are_remembered_with_who_made_them() {
        let mut state = loaded(&[1]);
        let mut shadow = |at_ms, revision| {
            let mode = PluginMode::Off.into();
            let change = PluginSetMode { name: "a".to_owned(), mode, revision, ..PluginSetMode::default() };
            let note = PluginChange { user: "ann".to_owned(), at_ms, ..PluginChange::default() };
            let command = PluginCommand { change: Some(plugin_command::Change::SetMode(change)), note: Some(note) };
            state.change(&command, 0, &[]).is_ok()
        };
        assert!(!shadow(1_000, 7), "there is no such revision");
        assert!((0..=CHANGES_MAX as u64).all(|at_ms| shadow(at_ms, 1)));
        let changes = &state.plugins["a"].changes;
        assert_eq!((changes.len(), changes[0].at_ms, changes[0].revision), (CHANGES_MAX, 1, 1));
        assert_eq!(changes[CHANGES_MAX - 1].user, "ann");
    }

    #[test]
    fn a_refused_upload_keeps_the_one_that_it_would_replace() {
        let mut state = loaded(&[COMPONENT_BYTES_MAX, COMPONENT_BYTES_MAX, COMPONENT_BYTES_MAX, 1]);
        execute(&mut state, first_chunk(b'x', CHUNK_BYTES as u64 + 1, 1), &[]).unwrap();
        let before = state.clone();
        let refused = execute(&mut state, first_chunk(b'x', COMPONENT_BYTES_MAX, 2), &[]);
        assert!(matches!(refused, Err(PluginChangeError::ComponentsTooLarge)));
        assert_eq!(state, before);
        execute(&mut state, first_chunk(b'x', COMPONENT_BYTES_MAX - 1, 2), &[]).unwrap();
    }

    #[test]
    fn acks_of_removed_members_do_not_count() {
        let member = |id| Member::unstarted(MemberId(id), Vec::new(), false);
        let mut state = loaded(&[1]);
        let identity = state.plugins["a"].candidate.as_ref().unwrap().identity.clone();
        for (member_id, failure, unusable) in [(1, "", ""), (2, "", "unknown kind"), (3, "no room", "")] {
            let ack = PluginAck {
                member_id,
                failure: failure.to_owned(),
                unusable: unusable.to_owned(),
                build: String::new(),
            };
            let acknowledge =
                PluginAcknowledge { name: "a".to_owned(), revision: 1, identity: identity.clone(), ack: Some(ack) };
            execute(&mut state, plugin_command::Change::Acknowledge(acknowledge), &[1, 2, 3].map(member)).unwrap();
        }
        let enforce = || {
            let set_mode =
                PluginSetMode { name: "a".to_owned(), mode: PluginMode::Enforce.into(), ..Default::default() };
            plugin_command::Change::SetMode(set_mode)
        };
        let load = || {
            let load = PluginLoad { name: "a".to_owned(), sha256: hash(b'a'), ..PluginLoad::default() };
            plugin_command::Change::Load(load)
        };
        let existed = |loaded: Result<AppliedChange>| {
            matches!(loaded, Ok(AppliedChange { outcome: ChangeOutcome::Revision { existed: true, .. }, .. }))
        };
        let unusable = execute(&mut state, enforce(), &[1, 2, 3].map(member));
        assert!(matches!(unusable, Err(PluginChangeError::Unusable(_))));
        assert!(!existed(execute(&mut state.clone(), load(), &[1, 2, 3].map(member))));
        assert!(existed(execute(&mut state, load(), &[1].map(member))));
        execute(&mut state, enforce(), &[1].map(member)).unwrap();
    }
}
