//! Tools for plugin authors: build a component from a core module and a manifest, describe it, and call single
//! instances of it against an in-memory store.
//!
//! The crate `plugin-tools` uses these for `kuorum plugin`, and a member uses the instances for preflight checks. The
//! checks are a node's own, so no member rejects the format of a plugin that passes here.

use std::collections::BTreeMap;

use bytes::Bytes;
use kuorum_proto::kuorum::v1::PluginNotice;
use prost::encoding::encode_varint;
use wasmparser::Parser;

use super::admission::{AdmissionInput, AdmissionResult, guest_of, is_exhausted};
use super::compaction::{CompactionResult, Input};
use super::host_calls::delete_impact::{AssumedImpacts, DeletedKeys, Impact};
use super::instance::{CallCost, CallResult, LiveInstance};
use super::kv::{KvError, KvPair, KvReader};
use super::limits::SETUP;
use super::manifest::{self, Manifest};
use super::quota::{self, QuotaResult};
use super::{PolicyKind, PreparedPlugin, backups, check_interfaces, componentize, inspect};
use crate::error::FileError;
use crate::{ClusterMember, LastBackup, PluginState};

/// The id of a custom section.
const CUSTOM: u8 = 0;

/// Adds a manifest to a core module with the interface embedded, or to a component without a manifest, which some
/// toolchains emit. Returns the component.
pub fn make_component(module: &[u8], manifest: &str) -> Result<Vec<u8>, FileError> {
    let mut component = match module {
        component if Parser::is_component(component) => match inspect::inspect(component) {
            Ok(_) => {
                return Err(FileError::Invalid(
                    "the file has a manifest already: it can be loaded as it is".to_owned(),
                ));
            }
            Err(_) => component.to_vec(),
        },
        module if Parser::is_core_wasm(module) => componentize::of_module(module)?,
        _ => return Err(FileError::Invalid("the file is not a wasm module: it has no WebAssembly header".to_owned())),
    };
    let name = manifest::SECTION.as_bytes();
    let mut section = Vec::with_capacity(manifest.len() + name.len() + 2);
    // Wasm's unsigned LEB128 is the same as protobuf's varint.
    encode_varint(name.len() as u64, &mut section);
    section.extend_from_slice(name);
    section.extend_from_slice(manifest.as_bytes());
    component.push(CUSTOM);
    encode_varint(section.len() as u64, &mut component);
    component.extend_from_slice(&section);
    Ok(component)
}

/// Reads the manifest and the kinds of a component without compiling it, and checks that they fit each other.
pub fn describe_component(component: &[u8]) -> Result<(Manifest, Vec<PolicyKind>), FileError> {
    let inspected = inspect::inspect(component)?;
    let manifest = Manifest::parse(&inspected.manifest)?;
    if inspected.format == inspect::WasmFormat::CoreModule {
        return Err(FileError::Invalid(
            "the file is a core module, not a component: build it with `kuorum plugin build`".to_owned(),
        ));
    }
    let kinds = check_interfaces(component, &manifest)?;
    Ok((manifest, kinds))
}

/// An instance for testing a plugin. Its calls bypass the circuit breaker.
pub struct TestInstance<'a> {
    prepared: &'a PreparedPlugin,
    live: LiveInstance,
    is_used: bool,
}

impl PreparedPlugin {
    /// Starts a configured instance.
    pub fn test_instance(&self) -> CallResult<TestInstance<'_>> {
        Ok(TestInstance { prepared: self, live: self.0.template.start(SETUP)?, is_used: false })
    }

    /// Starts a configured instance for a preflight check on a member. Its calls leave no log lines and no metrics.
    pub fn preflight_instance(&self) -> CallResult<TestInstance<'_>> {
        let mut live = self.0.template.instantiate(SETUP)?;
        live.store.data_mut().is_preflight = true;
        self.0.template.configure(&mut live, SETUP)?;
        Ok(TestInstance { prepared: self, live, is_used: false })
    }
}

impl TestInstance<'_> {
    pub fn prepared(&self) -> &PreparedPlugin {
        self.prepared
    }

    /// Returns the notices that the last call has raised.
    pub fn notices(&self) -> &[PluginNotice] {
        self.live.notices()
    }

    /// Returns the state that the next periodic call gets. A successful call updates it.
    pub fn state(&self) -> &PluginState {
        &self.live.store.data().state
    }

    pub fn set_state(&mut self, state: PluginState) {
        self.live.store.data_mut().state = state;
    }

    /// Sets the members that a backup schedule sees.
    pub fn set_members(&mut self, members: Vec<ClusterMember>) {
        self.live.store.data_mut().members = members;
    }

    /// Returns whether a call has used the state or the members.
    pub fn has_used_state(&self) -> bool {
        self.live.store.data().has_used_state
    }

    pub fn start_cost(&self) -> CallCost {
        self.live.spent
    }

    /// Returns the memory that the instance has now.
    pub fn memory_bytes(&self) -> usize {
        self.live.store.data().limiter.memory_bytes()
    }

    pub fn admission(&mut self, input: &AdmissionInput<'_>) -> CallResult<AdmissionResult> {
        self.admission_assuming(input, &AssumedImpacts::default())
    }

    /// Checks a request whose deletes have these impacts, whatever the store holds.
    pub fn admission_assuming(
        &mut self,
        input: &AdmissionInput<'_>,
        impacts: &AssumedImpacts,
    ) -> CallResult<AdmissionResult> {
        let mut outcome = self.admission_once(input, impacts);
        if is_exhausted(self.is_used, &outcome) {
            let is_preflight = self.live.store.data().is_preflight;
            *self = if is_preflight { self.prepared.preflight_instance() } else { self.prepared.test_instance() }?;
            outcome = self.admission_once(input, impacts);
        }
        self.is_used = outcome.is_ok();
        outcome
    }

    fn admission_once(&mut self, input: &AdmissionInput<'_>, impacts: &AssumedImpacts) -> CallResult<AdmissionResult> {
        self.live.store.data_mut().call.deletes.assumed.clone_from(impacts);
        let guest = guest_of(&self.prepared.0.template, &mut self.live)?;
        self.prepared.check_in(&mut self.live.store, &guest, input)
    }

    /// Calls the plugin for a compaction plan. A node would use a new instance each time.
    pub fn compaction(&mut self, input: &Input<'_>, verified: Option<LastBackup>) -> CallResult<CompactionResult> {
        self.prepared.plan_in(&mut self.live, input, verified)
    }

    /// Calls the plugin for a backup plan.
    pub fn backup_schedule(&mut self, input: &backups::Input<'_>) -> CallResult<(backups::Plan, CallCost)> {
        self.prepared.plan_backup_in(&mut self.live, input)
    }

    /// Calls the plugin for a quota decision. A node would use a new instance each time.
    pub fn quota(&mut self, input: &quota::Input<'_>) -> CallResult<QuotaResult> {
        self.prepared.decide_in(&mut self.live, input)
    }
}

/// An in-memory store that is the same at every revision.
#[derive(Default)]
pub struct MemoryKv(BTreeMap<Vec<u8>, KvPair>);

impl MemoryKv {
    /// Makes a store of these keys and values, each with its mod revision.
    pub fn of<'a>(pairs: impl IntoIterator<Item = (&'a [u8], &'a [u8], i64)>) -> Self {
        let pair = |(key, value, mod_revision): (&[u8], &[u8], i64)| {
            let pair = KvPair {
                key: Bytes::copy_from_slice(key),
                value: Bytes::copy_from_slice(value),
                create_revision: mod_revision,
                mod_revision,
                version: 1,
                lease: 0,
            };
            (key.to_vec(), pair)
        };
        Self(pairs.into_iter().map(pair).collect())
    }
}

impl KvReader for MemoryKv {
    fn get(&self, key: &[u8], _revision: i64) -> Result<Option<KvPair>, KvError> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
        keys_only: bool,
        _revision: i64,
    ) -> Result<Vec<KvPair>, KvError> {
        let pairs = self.0.values().filter(|pair| pair.key.starts_with(prefix));
        let pairs = pairs.filter(|pair| after.is_none_or(|after| pair.key[..] > *after)).take(limit).cloned();
        let cut = |pair: KvPair| if keys_only { KvPair { value: Bytes::new(), ..pair } } else { pair };
        Ok(pairs.map(cut).collect())
    }

    fn impact(&self, deletes: &[DeletedKeys<'_>]) -> Result<Impact, KvError> {
        let mut impact = Impact::default();
        if deletes.is_empty() {
            return Ok(impact);
        }
        for pair in self.0.values().filter(|pair| deletes.iter().any(|deleted| deleted.contains(&pair.key))) {
            impact.keys += 1;
            impact.bytes += (pair.key.len() + pair.value.len()) as u64;
        }
        Ok(impact)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Verdict;
    use crate::tests::guest::{self, TestPlugin};
    use crate::tests::{TestHost, admission_input, put};

    /// The module of a guest as a compiler leaves it, without a manifest.
    fn module() -> Vec<u8> {
        let mut file = TestPlugin::new("built").file();
        let name = manifest::SECTION.as_bytes();
        let at = file.windows(name.len()).position(|part| part == name).unwrap();
        file[at..at + name.len()].fill(b'x');
        file
    }

    const MANIFEST: &str = r#"{"name":"built","version":"2","admission":{"match":[{"ops":["put"],"prefix":""}]}}"#;

    #[test]
    fn a_module_and_a_manifest_become_a_component() {
        let component = make_component(&module(), MANIFEST).unwrap();
        let (manifest, kinds) = describe_component(&component).unwrap();
        assert_eq!((manifest.version.as_str(), kinds.as_slice()), ("2", &[PolicyKind::Admission][..]));
        assert!(make_component(b"#!/bin/sh", MANIFEST).unwrap_err().to_string().contains("is not a wasm module"));
        assert!(make_component(&component, MANIFEST).unwrap_err().to_string().contains("has a manifest already"));
        let bare = crate::compile::encode_component(&module()).unwrap();
        assert_eq!(make_component(&bare, MANIFEST).unwrap(), component);
        assert!(
            describe_component(&TestPlugin::new("built").file()).unwrap_err().to_string().contains("is a core module")
        );
        let without_rules = r#"{"name":"built","version":"2"}"#;
        let component = make_component(&module(), without_rules).unwrap();
        assert!(describe_component(&component).unwrap_err().to_string().contains("has no [admission]"));
    }

    #[test]
    fn sizes_are_written_as_the_format_has_them() {
        for (number, expected) in [(0, &[0][..]), (127, &[127]), (128, &[0x80, 1]), (16_384, &[0x80, 0x80, 1])] {
            let mut bytes = Vec::new();
            encode_varint(number, &mut bytes);
            assert_eq!(bytes, expected);
        }
    }

    /// This plugin denies from the second call on.
    #[test]
    fn new_instances_expose_a_stateful_plugin() {
        let test = TestHost::new();
        let answer = format!(
            "(if (i32.load (i32.const 1024)) (then {})) (i32.store (i32.const 1024) (i32.const 1))",
            guest::deny("again")
        );
        let prepared = test.prepare(&TestPlugin::new("remembers").check(&answer)).unwrap();
        let value = Bytes::from_static(b"v");
        let ops = [put("/a/key", &value)];
        let verdict =
            |test_instance: &mut TestInstance<'_>| test_instance.admission(&admission_input(&ops)).unwrap().verdict;
        let mut first = prepared.test_instance().unwrap();
        assert_eq!(verdict(&mut first), Verdict::Allow);
        assert_eq!(verdict(&mut prepared.test_instance().unwrap()), Verdict::Allow);
        assert!(matches!(verdict(&mut first), Verdict::Deny { .. }));
    }

    #[test]
    fn a_test_instance_bypasses_the_breaker() {
        let test = TestHost::new();
        let prepared = test.prepare(&TestPlugin::new("traps").check("unreachable")).unwrap();
        let value = Bytes::from_static(b"v");
        let ops = [put("/a/key", &value)];
        for _ in 0..20 {
            let failure = prepared.test_instance().unwrap().admission(&admission_input(&ops)).unwrap_err();
            assert!(matches!(failure, crate::PluginFailure::Trapped { .. }), "{failure}");
        }
    }
}
