//! The words of the plan for a namespace or a CRD: what returns, what is left out, and what no restore can bring back.

use std::collections::{BTreeMap, BTreeSet};

use super::graph::{Entry, Omission};
use super::object::Service;
use super::pods::{PodChoice, ReturningPods};
use super::{NAMESPACES, ScopeKind};
use crate::printer::Names;

/// The last resort for objects that the checks leave out.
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

/// The results of a survey, from which the plan's summary and warnings are written.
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
    /// Returns the lines of the plan that say what returns.
    pub(super) fn summary(&self) -> Vec<String> {
        let counts = counts_by_kind(self.returning());
        let mut lines = Vec::new();
        if !counts.is_empty() {
            lines.push(format!("Objects that return with their UIDs: {}.", counts.join(", ")));
        }
        if self.returning().any(|entry| entry.resource == NAMESPACES) {
            lines.push("The Namespace is written last. Until then, controllers can create nothing in it.".to_owned());
        }
        if self.kind == ScopeKind::Definition && !counts.is_empty() {
            lines.push(
                "Objects of other kinds that these objects owned do not return. A second restore with --namespace in \
                 place of --crd restores them."
                    .to_owned(),
            );
        }
        if let Some(names) = labels_if_any(self.claims(VolumeFate::Retained)) {
            lines.push(format!("These claims get their volumes back: {names}."));
        }
        lines
    }

    /// Returns all warnings: first what is left out, then what may go wrong for the objects that return.
    pub(super) fn warnings(&self) -> Vec<String> {
        let omissions: BTreeSet<Omission> = self.entries.iter().filter_map(|entry| entry.omission).collect();
        let mut warnings: Vec<String> = omissions.into_iter().map(|omission| self.omission_warning(omission)).collect();
        self.warn_of_live_objects(&mut warnings);
        self.warn_of_undecoded_objects(&mut warnings);
        self.warn_of_volumes(&mut warnings);
        self.warn_of_services(&mut warnings);
        warnings.extend(self.pods.warnings(self.choice));
        warnings
    }

    /// Returns the warning that names all objects which are left out for one reason.
    fn omission_warning(&self, omission: Omission) -> String {
        let entries = || self.entries.iter().filter(|entry| entry.omission == Some(omission));
        let names = labels(entries());
        match omission {
            Omission::Terminating => {
                let before = entries().map(|entry| entry.mod_revision - 1).min().unwrap_or_default();
                format!("left out, because they were being deleted then: {names}. For them, try --revision {before}")
            }
            Omission::NamespaceGone => format!(
                "left out, because their namespace is gone or is being deleted: {names}. After this restore, and once \
                 the namespace is fully deleted, run a second one with --namespace in place of --crd: it restores the \
                 whole namespace, with these objects"
            ),
            Omission::Undecodable => format!("left out, because they can't be decoded: {names}. {UNCHECKED_RESTORE}"),
            Omission::LeftToController => {
                format!("these Pods are not restored, and are left to their controllers: {names}")
            }
            Omission::AddressTaken => format!(
                "left out, because another Service has their cluster IP or node port now: {names}. Apply their \
                 manifests again"
            ),
            Omission::Undefined => format!(
                "left out, because their CustomResourceDefinition is left out, is being deleted, or no longer defines \
                 their version: {names}"
            ),
            Omission::Ownerless => format!(
                "left out, because their owners are gone, are left out, or have another UID now: {}",
                list(entries().map(label_with_owner))
            ),
            Omission::Disposed => format!("left out, because their controller still exists and manages them: {names}"),
            Omission::Leased => {
                format!("left out, because they have a lease: {}", list(counts_by_kind(entries()).into_iter()))
            }
        }
    }

    /// Warns of the objects whose keys exist now, and of a namespace in which controllers may race with the restore.
    fn warn_of_live_objects(&self, warnings: &mut Vec<String>) {
        if let Some(names) = labels_if_any(self.entries.iter().filter(|entry| entry.is_replaced())) {
            warnings
                .push(format!("these objects were created anew, and are kept with the new UID and contents: {names}"));
        }
        if let Some(names) = labels_if_any(self.entries.iter().filter(|entry| entry.is_terminating_now())) {
            warnings.push(format!("these objects are being deleted now: {names}. Restore again once they are gone"));
        }

        if self.returning().next().is_none() {
            return;
        }
        let namespaces = || self.entries.iter().filter(|entry| entry.resource == NAMESPACES);
        if let Some(name) = labels_if_any(namespaces().filter(|entry| entry.live.is_some())) {
            warnings
                .push(format!("the {name} exists, so a controller may create an object before the old one is back"));
        }
        if let Some(name) = labels_if_any(namespaces().filter(|entry| entry.is_replaced())) {
            warnings.push(format!(
                "if the new {name} holds nothing that you need, delete it first, so that all UIDs return"
            ));
        }
    }

    /// Warns of the objects that return although they can't be decoded, and names the encryption keys that they need.
    fn warn_of_undecoded_objects(&self, warnings: &mut Vec<String>) {
        let Some(names) = labels_if_any(self.returning().filter(|entry| entry.object.is_none())) else { return };
        warnings.push(format!(
            "these objects are encrypted, or in an unknown format: {names}. They are restored unchanged, after the \
             readable ones. Their owners, addresses, volumes and deletionTimestamp are not checked"
        ));

        if !self.encryption_keys.is_empty() {
            warnings.push(format!(
                "the API server's encryption configuration must still have {}. \
                 Otherwise it can't list these resources, in any namespace",
                list(self.encryption_keys.iter().cloned())
            ));
        }
    }

    /// Warns of the returning claims that may not get their volumes back.
    fn warn_of_volumes(&self, warnings: &mut Vec<String>) {
        if let Some(names) = labels_if_any(self.claims(VolumeFate::Deleted)) {
            warnings.push(format!(
                "the volumes of these claims are deleted, or being deleted, and their contents do not return: \
                 {names}. Restore them from your storage's snapshots, or delete the claims to get empty volumes"
            ));
        }
        if let Some(names) = labels_if_any(self.claims(VolumeFate::Taken)) {
            warnings.push(format!("the volumes of these claims are bound to other claims now: {names}"));
        }
        if let Some(names) = labels_if_any(self.claims(VolumeFate::Unknown)) {
            warnings.push(format!(
                "the volumes of these claims can't be decoded, so check that they are retained: {names}"
            ));
        }
    }

    /// Warns of the returning Services that have node ports or a load balancer.
    fn warn_of_services(&self, warnings: &mut Vec<String>) {
        if let Some(names) = labels_if_any(self.returning_services(|service| !service.node_ports.is_empty())) {
            warnings.push(format!(
                "the API server takes up to three minutes to reserve the node ports of these Services again: {names}"
            ));
        }
        if let Some(names) = labels_if_any(self.returning_services(|service| service.is_load_balancer)) {
            warnings.push(format!("these Services get new load balancers, perhaps with other addresses: {names}"));
        }
    }

    fn returning(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.returns())
    }

    fn returning_services(&self, is_wanted: fn(&Service) -> bool) -> impl Iterator<Item = &Entry> {
        let wanted = self.services.iter().filter(move |(_, service)| is_wanted(service));
        wanted.map(|(index, _)| &self.entries[*index]).filter(|entry| entry.returns())
    }

    /// Returns the returning PersistentVolumeClaims whose volumes are in the given state.
    fn claims(&self, fate: VolumeFate) -> impl Iterator<Item = &Entry> {
        self.volumes.iter().filter(move |(_, found)| **found == fate).map(|(index, _)| &self.entries[*index])
    }
}

/// Returns the warning about live namespaces and CRDs that may be terminating. `None` if there are none.
pub(super) fn unreadable_now(scopes: &Names) -> Option<String> {
    let names = scopes.text()?;
    Some(format!("these exist, but can't be read, so check with kubectl that they are not terminating: {names}"))
}

/// Counts objects by kind. Returns texts such as "2 Pod", sorted by kind.
fn counts_by_kind<'a>(entries: impl Iterator<Item = &'a Entry>) -> Vec<String> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for entry in entries {
        *counts.entry(entry.kind()).or_default() += 1;
    }
    counts.iter().map(|(kind, count)| format!("{count} {kind}")).collect()
}

/// Lists objects for a message. Returns `None` if there are none.
fn labels_if_any<'a>(entries: impl Iterator<Item = &'a Entry>) -> Option<String> {
    let names = labels(entries);
    if names.is_empty() { None } else { Some(names) }
}

/// Lists objects for a message, each by its kind and name.
pub(super) fn labels<'a>(entries: impl Iterator<Item = &'a Entry>) -> String {
    list(entries.map(label))
}

pub(super) fn label(entry: &Entry) -> String {
    match &entry.namespace {
        Some(namespace) => format!("{} {namespace}/{}", entry.kind(), entry.name),
        None => format!("{} {}", entry.kind(), entry.name),
    }
}

/// Names an object and its first owner.
fn label_with_owner(entry: &Entry) -> String {
    match entry.references().first() {
        Some(owner) => format!("{} (of {} {})", label(entry), owner.kind, owner.name),
        None => label(entry),
    }
}

/// Joins names for a message. [`Names`] shortens a long list.
pub(super) fn list(names: impl Iterator<Item = String>) -> String {
    let mut all = Names::default();
    for name in names {
        all.add(&name);
    }
    all.text().unwrap_or_default()
}
