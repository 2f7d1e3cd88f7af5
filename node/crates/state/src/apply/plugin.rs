//! Applies plugin changes and writes their records. The rules are in `policy::plugins`.

use bytes::{Bytes, BytesMut};
use kuorum_proto::kuorum::v1::{PluginCommand, plugin_command};
use kuorum_store::mvcc::Store;
use kuorum_store::storage::StorageError;

use super::{Applier, ApplyError, Reply};
use crate::cluster::{Feature, Level};
use crate::policy::epoch;
use crate::policy::plugins::{self, COMPONENTS_KEY, PLUGIN_PREFIX, RegistryState};
use crate::refusal::Refusal;

/// Returns true if NOSPACE refuses a command. A policy may have filled the store, so whatever an operator needs to
/// correct one is accepted: the number of revisions is bounded, and so is their size.
pub(super) fn needs_space(command: &PluginCommand, level: Level) -> bool {
    use plugin_command::Change;
    let allows_corrections = level.require(Feature::CorrectionsWhenFull).is_ok();
    match &command.change {
        Some(Change::Chunk(chunk)) => !allows_corrections || !plugins::is_small(chunk.component_bytes),
        Some(Change::Load(_) | Change::RevocableLoad(_)) => !allows_corrections,
        Some(
            Change::Acknowledge(_)
            | Change::SetMode(_)
            | Change::Rollback(_)
            | Change::Remove(_)
            | Change::Withdraw(_)
            | Change::SetState(_)
            | Change::ReleaseHistory(_),
        )
        | None => false,
    }
}

impl Applier {
    pub(super) fn plugin(&mut self, command: &PluginCommand) -> Result<Reply, ApplyError> {
        let changed = self.registry.change(command, &self.members.list()).map_err(Refusal::from)?;
        // Nothing is to be prepared after a new state, which may come every second.
        let is_state = matches!(command.change, Some(plugin_command::Change::SetState(_)));
        self.plugins_changed |= !changed.records.is_empty() && !is_state;
        self.drop_stale_decision()?;
        for record in changed.records {
            if let (name, None) = &record {
                self.store().count_sys_removal(name);
            }
            self.save_record(record);
        }
        // Set after the plugins. Admission reads the epoch first, so an old plugin's verdict never gets the new epoch.
        if changed.epoch != self.registry.epoch().get() {
            let record = self.registry.epoch().set(changed.epoch);
            self.writer.sys_put(epoch::RECORD_KEY, record);
        }
        Ok(Reply::Plugin(changed.outcome, changed.epoch))
    }
}

/// Loads the plugin state from a store.
pub fn read(store: &Store) -> Result<RegistryState, StorageError> {
    let components = store.sys_get(COMPONENTS_KEY)?;
    let state = RegistryState::from_records(components.as_deref(), store.sys_scan(PLUGIN_PREFIX)?);
    state.ok_or(StorageError::CorruptRecord { what: "a plugin record" })
}

/// Reads a component of `bytes` bytes. `None` if a chunk is missing, as after its revision was removed.
pub fn component(store: &Store, sha256: &[u8], bytes: u64) -> Result<Option<Bytes>, StorageError> {
    let mut component = BytesMut::new();
    for number in 0..plugins::chunk_count(bytes) {
        let Some(chunk) = chunk(store, sha256, number)? else { return Ok(None) };
        component.extend_from_slice(&chunk);
    }
    Ok(Some(component.freeze()))
}

/// Reads one chunk of a component. `None` if it is missing.
pub fn chunk(store: &Store, sha256: &[u8], number: u32) -> Result<Option<Bytes>, StorageError> {
    store.sys_get(&plugins::chunk_key(sha256, number))
}
