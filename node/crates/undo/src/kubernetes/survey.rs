//! Reads the copy of a namespace or a CRD, and compares it with the live cluster. It keeps the metadata, and no value.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::thread;

use anyhow::{Result, bail};
use bytes::Bytes;
use kuorum_client::output::key_text;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::key_ranges::KeyRanges;

use super::graph::{self, Entry, Live, Omission, Owner};
use super::object::{self, Object, Pod, Service, Volume};
use super::order::{Order, PAUSE};
use super::pods::{PODS, PodChoice, ReturningPods};
use super::warnings::{Findings, UNCHECKED_RESTORE, VolumeFate, label, labels, unreadable_now};
use super::{DEFINITIONS, NAMESPACES, SERVICES, Scope, ScopeKind, encoding};
use crate::arguments::Selection;
use crate::cluster::{Cluster, Fields, ReadAt};
use crate::printer::Names;
use crate::spool::Spool;

pub(crate) struct Survey {
    /// In key order.
    entries: Vec<Entry>,
    ranges: KeyRanges,
    pub(crate) order: Order,
    /// Says what is left out, and what can't return.
    pub(crate) warnings: Vec<String>,
    /// Lines for the plan.
    pub(crate) summary: Vec<String>,
    /// Whether the Namespace or the CRD itself returns.
    pub(crate) is_scope_missing: bool,
}

impl Survey {
    /// Fails if Kubernetes would delete the namespace or the CRD again.
    pub(crate) fn of(scope: &Scope, copy: &Spool, cluster: &Cluster, choice: PodChoice) -> Result<Self> {
        let mut surveyor = Surveyor::read(scope, copy, cluster)?;
        surveyor.read_live()?;
        graph::link(&mut surveyor.entries);
        surveyor.find_outside_owners()?;
        surveyor.omit_taken_addresses()?;
        surveyor.omit_without_namespace()?;
        let is_left = |entry: &&mut Entry| entry.resource == PODS && choice.leaves_out(entry.object.as_ref());
        surveyor.entries.iter_mut().filter(is_left).for_each(|entry| entry.omit(Omission::LeftToController));
        graph::omit_disposed(&mut surveyor.entries);
        graph::omit_ownerless(&mut surveyor.entries);
        // This needs the fate of the definitions, and may leave further objects without an owner.
        surveyor.omit_undefined();
        graph::omit_ownerless(&mut surveyor.entries);
        let is_scope_missing = surveyor.check_scope()?.returns();
        let volumes = surveyor.volume_fates()?;
        let pods = surveyor.returning_pods();
        let Surveyor { entries, ranges, services, encryption_keys, unreadable_scopes, .. } = surveyor;
        let findings =
            Findings { entries: &entries, services, volumes, encryption_keys, pods, choice, kind: scope.kind };
        let mut warnings = findings.warnings();
        warnings.extend(unreadable_now(&unreadable_scopes));
        let summary = findings.summary();
        let order = Order::of(scope, &entries);
        Ok(Self { entries, ranges, order, warnings, summary, is_scope_missing })
    }

    /// The ranges that cover the keys of the copy.
    pub(crate) fn ranges(&self) -> KeyRanges {
        let mut ranges = KeyRanges::default();
        self.ranges.iter().for_each(|range| ranges.insert(range));
        ranges
    }

    /// The stage in which a key of the copy is written. `None` if it is left out.
    pub(crate) fn stage(&self, key: &[u8]) -> Option<u32> {
        self.order.slot(key).map(|slot| slot.stage)
    }

    /// Waits for the controllers after a restore. Returns a complaint if they have deleted objects that it has brought
    /// back.
    pub(crate) fn check_outcome(&self, cluster: &Cluster) -> Result<Option<String>> {
        let expected = || self.entries.iter().filter(|entry| entry.returns() && !entry.is_disposable());
        if expected().next().is_none() {
            return Ok(None);
        }
        thread::sleep(PAUSE);
        let live = self.ranges.iter().flat_map(|range| cluster.scan(range, ReadAt::Now, Fields::KeysOnly));
        let live: HashSet<Bytes> = live.map(|kv| kv.map(|kv| kv.key)).collect::<Result<_>>()?;
        let mut lost = expected().filter(|entry| !live.contains(&entry.key)).peekable();
        Ok(lost.peek().is_some().then(|| {
            format!(
                "missing again after the restore: {}. If the garbage collector has deleted them, restart \
                 kube-controller-manager, which remembers deleted owners, and restore again without --planned-at",
                labels(lost)
            )
        }))
    }
}

struct Surveyor<'a> {
    scope: &'a Scope,
    cluster: &'a Cluster,
    entries: Vec<Entry>,
    ranges: KeyRanges,
    // These four are by the index of the entry.
    pods: HashMap<usize, Pod>,
    services: BTreeMap<usize, Service>,
    claimed_volumes: BTreeMap<usize, String>,
    /// The versions that a definition has now.
    defined_versions: HashMap<usize, Vec<String>>,
    encryption_keys: BTreeSet<String>,
    /// The live namespaces and CRDs that may be terminating.
    unreadable_scopes: Names,
}

impl<'a> Surveyor<'a> {
    fn read(scope: &'a Scope, copy: &Spool, cluster: &'a Cluster) -> Result<Self> {
        let mut entries = Vec::new();
        let mut ranges = KeyRanges::default();
        let mut services = BTreeMap::new();
        let mut pods = HashMap::new();
        let mut claimed_volumes = BTreeMap::new();
        let mut encryption_keys = BTreeSet::new();
        for (index, kv) in copy.iter().enumerate() {
            let kv = kv?;
            let entry = Entry::of(scope, &kv);
            match entry.resource.as_str() {
                NAMESPACES | DEFINITIONS => ranges.insert(KeyRange::One(&kv.key)),
                resource if !ranges.contains(&kv.key) => ranges.insert(scope.own(resource).range()),
                _ => {}
            }
            match entry.resource.as_str() {
                SERVICES => services.extend(Service::decode(&kv.value).map(|service| (index, service))),
                PODS => pods.extend(Pod::decode(&kv.value).map(|pod| (index, pod))),
                "persistentvolumeclaims" => {
                    claimed_volumes.extend(object::claimed_volume(&kv.value).map(|name| (index, name)))
                }
                _ => {}
            }
            encryption_keys.extend(object::encryption_key(&kv.value));
            entries.push(entry);
        }
        let defined_versions = HashMap::new();
        Ok(Self {
            scope,
            cluster,
            entries,
            ranges,
            pods,
            services,
            claimed_volumes,
            defined_versions,
            encryption_keys,
            unreadable_scopes: Names::default(),
        })
    }

    fn index_of(&self, key: &Bytes) -> Option<usize> {
        self.entries.binary_search_by(|entry| entry.key.cmp(key)).ok()
    }

    fn read_live(&mut self) -> Result<()> {
        for kv in self.ranges.iter().flat_map(|range| self.cluster.scan(range, ReadAt::Now, Fields::All)) {
            let kv = kv?;
            let Some(index) = self.index_of(&kv.key) else { continue };
            let entry = &mut self.entries[index];
            (entry.live, entry.omission) = (Some(Live::of(&kv)), None);
            if [NAMESPACES, DEFINITIONS].contains(&entry.resource.as_str()) && object::may_hide_deletion(&kv) {
                self.unreadable_scopes.add(&key_text(&kv.key));
            }
            if entry.resource == DEFINITIONS {
                self.defined_versions.extend(object::defined_versions(&kv.value).map(|versions| (index, versions)));
            }
        }
        Ok(())
    }

    /// Looks for the missing owners outside the copy. A reference has no resource, so all keys are searched.
    fn find_outside_owners(&mut self) -> Result<()> {
        let returning = self.entries.iter().filter(|entry| entry.returns());
        let owners = returning.flat_map(|entry| entry.references().iter().zip(&entry.owners));
        let missing = owners.filter(|(_, owner)| matches!(owner, Owner::Missing));
        let mut namesakes: HashMap<String, Vec<Namesake>> =
            missing.map(|(reference, _)| (reference.name.clone(), Vec::new())).collect();
        if namesakes.is_empty() {
            return Ok(());
        }
        let all = Selection::prefix(self.scope.root.clone());
        let mut keys: Vec<Vec<u8>> = Vec::new();
        for kv in self.cluster.scan(all.range(), ReadAt::Now, Fields::KeysOnly) {
            let key = kv?.key;
            let path = self
                .scope
                .path(&key)
                .filter(|path| path.namespace.is_none() || self.scope.kind == ScopeKind::Definition);
            keys.extend(path.filter(|path| namesakes.contains_key(path.name)).map(|_| key.to_vec()));
        }
        for key in keys {
            if let Some((kv, path)) = self.cluster.get(&key)?.zip(self.scope.path(&key)) {
                let namesake = Namesake { resource: path.resource.to_owned(), live: Live::of(&kv) };
                namesakes.entry(path.name.to_owned()).or_default().push(namesake);
            }
        }
        for Entry { object, owners, .. } in &mut self.entries {
            let references = object.iter().flat_map(|object| &object.owners);
            for (reference, owner) in references.zip(owners).filter(|(_, owner)| matches!(owner, Owner::Missing)) {
                let is_owner = |Namesake { resource, live }: &&Namesake| match &live.uid {
                    Some(uid) => *uid == reference.uid,
                    None => graph::may_store(resource, &reference.kind),
                };
                if let Some(found) = namesakes.get(&reference.name).into_iter().flatten().find(is_owner) {
                    *owner = Owner::Outside(found.live.clone());
                }
            }
        }
        Ok(())
    }

    /// Leaves out the Services whose cluster IP or node port another Service has now. They would take that one's
    /// traffic.
    fn omit_taken_addresses(&mut self) -> Result<()> {
        if !self.services.keys().any(|index| self.entries[*index].returns()) {
            return Ok(());
        }
        let mut ips = HashSet::new();
        let mut ports = HashSet::new();
        for kv in self.cluster.scan(self.scope.all_of(SERVICES).range(), ReadAt::Now, Fields::All) {
            let live = Service::decode(&kv?.value).unwrap_or_default();
            ips.extend(live.cluster_ips);
            ports.extend(live.node_ports);
        }
        for (index, Service { cluster_ips, node_ports, .. }) in &self.services {
            if cluster_ips.iter().any(|ip| ips.contains(ip)) || node_ports.iter().any(|port| ports.contains(port)) {
                self.entries[*index].omit(Omission::AddressTaken);
            }
        }
        Ok(())
    }

    /// Leaves out the objects of a CRD whose namespace is gone. Nothing would ever delete them.
    fn omit_without_namespace(&mut self) -> Result<()> {
        let mut has_namespace = HashMap::new();
        for entry in self.entries.iter_mut().filter(|entry| entry.returns()) {
            let Some(name) = &entry.namespace else { continue };
            if !has_namespace.contains_key(name) {
                let live = self.cluster.get(&self.scope.key_of(NAMESPACES, name))?;
                if let Some(kv) = live.as_ref().filter(|kv| object::may_hide_deletion(kv)) {
                    self.unreadable_scopes.add(&key_text(&kv.key));
                }
                has_namespace.insert(name.clone(), live.is_some_and(|kv| !Live::of(&kv).is_terminating));
            }
            if !has_namespace[name] {
                entry.omit(Omission::NamespaceGone);
            }
        }
        Ok(())
    }

    fn returning_pods(&self) -> ReturningPods {
        let mut pods = ReturningPods::default();
        for (index, entry) in
            self.entries.iter().enumerate().filter(|(_, entry)| entry.resource == PODS && entry.returns())
        {
            pods.add(&label(entry), entry.object.as_ref(), self.pods.get(&index));
        }
        pods
    }

    /// Leaves out the custom resources that the API server could not serve. One of an unknown version fails every list.
    fn omit_undefined(&mut self) {
        for index in 0..self.entries.len() {
            let entry = &self.entries[index];
            let key = self.scope.definition_key(&entry.resource);
            let Some(defined_at) = key.and_then(|key| self.index_of(&key)) else { continue };
            let definition = &self.entries[defined_at];
            let version = entry.object.as_ref().and_then(|object| object.api_version.rsplit('/').next());
            let versions = self.defined_versions.get(&defined_at);
            let is_dropped = version.zip(versions).is_some_and(|(version, all)| !all.iter().any(|one| one == version));
            if is_dropped
                || definition.omission.is_some()
                || definition.live.as_ref().is_some_and(|live| live.is_terminating)
            {
                self.entries[index].omit(Omission::Undefined);
            }
        }
    }

    fn check_scope(&self) -> Result<&Entry> {
        let scope = self.scope;
        let key = self.scope.key();
        let Some(entry) = self.index_of(&key).map(|index| &self.entries[index]) else {
            bail!("{} holds no {scope}: check --kubernetes-prefix", key_text(&key));
        };
        if entry.live.as_ref().is_some_and(|live| live.is_terminating) {
            bail!(
                "the {scope} is still being deleted, and Kubernetes would delete what returns: wait until it \
                 is gone. `{}` shows what it waits for",
                scope.describe_command()
            );
        }
        match (entry.omission, entry.references().first()) {
            (None, _) => Ok(entry),
            (Some(Omission::Ownerless), Some(owner)) => bail!(
                "the owner of the {scope}, {} {}, is gone, and Kubernetes would delete it again: \
                 first restore the owner's key, with `kuorum keys restore KEY`",
                owner.kind,
                owner.name
            ),
            (Some(Omission::Undecodable), _) => {
                bail!("the {scope} can't be decoded, so it may have been terminating. {UNCHECKED_RESTORE}")
            }
            (Some(_), _) => {
                bail!("{} has a lease, so it is no key of Kubernetes: check --kubernetes-prefix", key_text(&key))
            }
        }
    }

    /// The fate of each volume whose claim returns, by the index of the claim.
    fn volume_fates(&self) -> Result<BTreeMap<usize, VolumeFate>> {
        let mut fates = BTreeMap::new();
        for (index, name) in self.claimed_volumes.iter().filter(|(index, _)| self.entries[**index].returns()) {
            let claim_uid = self.entries[*index].object.as_ref().map_or("", |claim| &claim.uid);
            let live = self.cluster.get(&self.scope.key_of("persistentvolumes", name))?;
            let fate = match live.map(|kv| Volume::decode(&kv.value)) {
                None => VolumeFate::Deleted,
                Some(None) => VolumeFate::Unknown,
                Some(Some(volume)) if !["", claim_uid].contains(&volume.claim_uid.as_str()) => VolumeFate::Taken,
                Some(Some(volume)) if volume.is_reclaimed => VolumeFate::Deleted,
                Some(Some(_)) => VolumeFate::Retained,
            };
            fates.insert(*index, fate);
        }
        Ok(fates)
    }
}

/// An object outside the copy that has the name of an owner.
struct Namesake {
    resource: String,
    live: Live,
}

impl Entry {
    /// Reads a key of the copy, as if it were missing now.
    pub(super) fn of(scope: &Scope, kv: &KeyValue) -> Self {
        let path = scope.path(&kv.key).expect("only the keys of objects are copied");
        let object = Object::decode(&kv.value);
        let omission = match &object {
            _ if kv.lease != 0 => Some(Omission::Leased),
            Some(object) if object.deletion_ms.is_some() => Some(Omission::Terminating),
            None if encoding::is_packed(&kv.value) => Some(Omission::Undecodable),
            Some(_) | None => None,
        };
        Self {
            // The key shares its buffer with the value.
            key: Bytes::copy_from_slice(&kv.key),
            resource: path.resource.to_owned(),
            name: path.name.to_owned(),
            namespace: path.namespace.filter(|_| scope.kind == ScopeKind::Definition).map(str::to_owned),
            object,
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            live: None,
            owners: Vec::new(),
            omission,
        }
    }
}

impl Live {
    fn of(kv: &KeyValue) -> Self {
        let object = Object::decode(&kv.value);
        let is_terminating = object.as_ref().is_some_and(|object| object.deletion_ms.is_some());
        Self { uid: object.map(|object| object.uid), is_terminating, create_revision: kv.create_revision }
    }
}
