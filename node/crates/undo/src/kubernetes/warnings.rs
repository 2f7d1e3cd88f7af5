//! The words of the plan for a namespace or a CRD: what returns, what is left out, and what no restore can bring back.

use std::collections::{BTreeMap, BTreeSet};

use super::graph::{Entry, Omission};
use super::object::Service;
use super::pods::{PodChoice, ReturningPods};
use super::{NAMESPACES, ScopeKind};
use crate::printer::Names;

pub(super) const UNCHECKED_RESTORE: &str =
    "A restore by KEY or --prefix writes keys without any check if you add --kubernetes-prefix /none";

/// The state of the PersistentVolume of a claim that returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum VolumeFate {
    /// It binds again by itself, since the claim has its old UID.
    Retained,
    Deleted,
    /// Another claim has it.
    Taken,
    /// Its value can't be decoded.
    Unknown,
}

pub(super) struct Findings<'a> {
    pub(super) entries: &'a [Entry],
    // These two are by the index of the entry.
    pub(super) services: BTreeMap<usize, Service>,
    pub(super) volumes: BTreeMap<usize, VolumeFate>,
    pub(super) encryption_keys: BTreeSet<String>,
    pub(super) pods: ReturningPods,
    pub(super) choice: PodChoice,
    pub(super) kind: ScopeKind,
}

impl Findings<'_> {
    pub(super) fn summary(&self) -> Vec<String> {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        self.returning().for_each(|entry| *counts.entry(entry.kind()).or_default() += 1);
        let counts: Vec<String> = counts.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        let is_missing = self.returning().any(|entry| entry.resource == NAMESPACES);
        let lines = [
            (!counts.is_empty()).then(|| format!("Objects that return with their UIDs: {}.", counts.join(", "))),
            is_missing
                .then(|| "The Namespace is written last. Until then, controllers can create nothing in it.".to_owned()),
            (self.kind == ScopeKind::Definition && !counts.is_empty()).then(|| {
                "Objects of other kinds that these had owned do not return, except by --namespace.".to_owned()
            }),
            about(self.claims(VolumeFate::Retained), |names| format!("These get their volumes back: {names}.")),
        ];
        lines.into_iter().flatten().collect()
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let omissions: BTreeSet<Omission> = self.entries.iter().filter_map(|entry| entry.omission).collect();
        let omitted = omissions.into_iter().map(|omission| self.omitted(omission));
        let others = [self.of_live_objects(), self.of_undecoded_objects(), self.of_volumes(), self.of_workloads()];
        omitted.chain(others.into_iter().flatten().flatten()).chain(self.pods.warnings(self.choice)).collect()
    }

    fn omitted(&self, omission: Omission) -> String {
        let entries = || self.entries.iter().filter(|entry| entry.omission == Some(omission));
        let names = labels(entries());
        match omission {
            Omission::Terminating => {
                let before = entries().map(|entry| entry.mod_revision - 1).min().unwrap_or_default();
                format!("left out, because they were being deleted then: {names}. For them, try --revision {before}")
            }
            Omission::NamespaceGone => format!(
                "left out, because their namespace is gone or is being deleted: {names}. --namespace restores them"
            ),
            Omission::Undecodable => format!("left out, because they can't be decoded: {names}. {UNCHECKED_RESTORE}"),
            Omission::LeftToController => format!("left to their controllers: {names}"),
            Omission::AddressTaken => format!(
                "left out, because another Service has their cluster IP or node port now: {names}. Apply their \
                 manifests again"
            ),
            Omission::Undefined => format!(
                "left out, because their CustomResourceDefinition is left out, is being deleted, or lacks their \
                 version: {names}"
            ),
            Omission::Ownerless => {
                let owned = |entry: &Entry| match entry.references().first() {
                    Some(owner) => format!("{} (of {} {})", label(entry), owner.kind, owner.name),
                    None => label(entry),
                };
                format!(
                    "left out, because their owners are gone, are left out, or have another UID now: {}",
                    list(entries().map(owned))
                )
            }
            Omission::Disposed => format!("left out, because their controller still exists and manages them: {names}"),
            Omission::Leased => {
                let kinds: BTreeSet<&str> = entries().map(Entry::kind).collect();
                let counted = |kind: &str| format!("{} {kind}", entries().filter(|entry| entry.kind() == kind).count());
                format!("left out, because they have a lease: {}", list(kinds.into_iter().map(counted)))
            }
        }
    }

    fn of_live_objects(&self) -> Vec<Option<String>> {
        let namespaces = || self.entries.iter().filter(|entry| entry.resource == NAMESPACES);
        let replaced = self.entries.iter().filter(|entry| entry.is_replaced());
        let terminating =
            self.entries.iter().filter(|entry| entry.live.as_ref().is_some_and(|live| live.is_terminating));
        let is_raced = self.returning().next().is_some();
        vec![
            about(replaced, |names| format!("created anew, and kept with the new UID and contents: {names}")),
            about(terminating, |names| format!("being deleted now: {names}. Restore again once they are gone")),
            about(namespaces().filter(|entry| entry.live.is_some() && is_raced), |name| {
                format!("the {name} exists, so a controller may create an object before the old one is back")
            }),
            about(namespaces().filter(|entry| entry.is_replaced() && is_raced), |name| {
                format!("if the new {name} holds nothing that you need, delete it first, so that all UIDs return")
            }),
        ]
    }

    fn of_undecoded_objects(&self) -> Vec<Option<String>> {
        let undecoded = || self.returning().filter(|entry| entry.object.is_none());
        let has_keys = !self.encryption_keys.is_empty() && undecoded().next().is_some();
        vec![
            about(undecoded(), |names| {
                format!(
                    "encrypted, or in an unknown format: {names}. They return as they are, and late. \
                     Their owners, addresses and volumes are not checked, nor whether they were being deleted"
                )
            }),
            has_keys.then(|| {
                format!(
                    "the API server's encryption configuration must still have {}. \
                     Otherwise it can't list these resources, in any namespace",
                    list(self.encryption_keys.iter().cloned())
                )
            }),
        ]
    }

    fn of_volumes(&self) -> Vec<Option<String>> {
        vec![
            about(self.claims(VolumeFate::Deleted), |names| {
                format!(
                    "the volumes of these claims are deleted, or being deleted, and their contents do not return: \
                     {names}. Restore them from your storage's snapshots, or delete the claims to get empty volumes"
                )
            }),
            about(self.claims(VolumeFate::Taken), |names| {
                format!("other claims have the volumes of these now: {names}")
            }),
            about(self.claims(VolumeFate::Unknown), |names| {
                format!("the volumes of these claims can't be decoded, so check that they are retained: {names}")
            }),
        ]
    }

    fn of_workloads(&self) -> Vec<Option<String>> {
        let services = |is_meant: fn(&Service) -> bool| {
            let meant = self.services.iter().filter(move |(_, service)| is_meant(service));
            meant.map(|(index, _)| &self.entries[*index]).filter(|entry| entry.returns())
        };
        vec![
            about(services(|service| !service.node_ports.is_empty()), |names| {
                format!("the API server takes up to three minutes to reserve the node ports of these again: {names}")
            }),
            about(services(|service| service.is_load_balancer), |names| {
                format!("these get new load balancers, perhaps with other addresses: {names}")
            }),
        ]
    }

    fn returning(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.returns())
    }

    fn claims(&self, fate: VolumeFate) -> impl Iterator<Item = &Entry> {
        self.volumes.iter().filter(move |(_, found)| **found == fate).map(|(index, _)| &self.entries[*index])
    }
}

/// The warning about live namespaces and CRDs that may be terminating.
pub(super) fn unreadable_now(scopes: &Names) -> Option<String> {
    let names = scopes.text()?;
    Some(format!("these exist, but can't be read, so check with kubectl that they are not terminating: {names}"))
}

/// A sentence that names objects. `None` if there are none.
fn about<'a>(entries: impl Iterator<Item = &'a Entry>, sentence: impl FnOnce(String) -> String) -> Option<String> {
    Some(labels(entries)).filter(|names| !names.is_empty()).map(sentence)
}

pub(super) fn labels<'a>(entries: impl Iterator<Item = &'a Entry>) -> String {
    list(entries.map(label))
}

pub(super) fn label(entry: &Entry) -> String {
    match &entry.namespace {
        Some(namespace) => format!("{} {namespace}/{}", entry.kind(), entry.name),
        None => format!("{} {}", entry.kind(), entry.name),
    }
}

pub(super) fn list(names: impl Iterator<Item = String>) -> String {
    let mut all = Names::default();
    names.for_each(|name| all.add(&name));
    all.text().unwrap_or_default()
}
