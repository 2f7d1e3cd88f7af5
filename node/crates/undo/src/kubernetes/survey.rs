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
use super::object::{self, Object, OwnerReference, Pod, Service, Volume};
use super::order::{Order, PAUSE};
use super::pods::{PODS, PodChoice, ReturningPods};
use super::warnings::{Findings, UNCHECKED_RESTORE, VolumeFate, label, labels, unreadable_now};
use super::{DEFINITIONS, NAMESPACES, SERVICES, Scope, ScopeKind, encoding};
use crate::cluster::{Cluster, Fields, ReadAt};
use crate::printer::Names;
use crate::spool::Spool;

/// The decision which objects of a scope return, and in which order.
pub(crate) struct Survey {
    /// The objects of the copy, in key order.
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
    /// Compares the copy with the live cluster, and decides which objects return. Fails if Kubernetes would delete the
    /// namespace or the CRD again.
    pub(crate) fn of(scope: &Scope, copy: &Spool, cluster: &Cluster, choice: PodChoice) -> Result<Self> {
        let mut surveyor = Surveyor::read(scope, copy, cluster)?;
        surveyor.read_live()?;
        graph::link(&mut surveyor.entries);
        surveyor.find_outside_owners()?;

        surveyor.omit_taken_addresses()?;
        surveyor.omit_without_namespace()?;
        for entry in &mut surveyor.entries {
            if entry.resource == PODS && choice.leaves_out(entry.object.as_ref()) {
                entry.omit(Omission::LeftToController);
            }
        }
        graph::omit_disposed(&mut surveyor.entries);
        graph::omit_ownerless(&mut surveyor.entries);
        // This needs to know which definitions return, and may leave further objects without an owner.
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

    /// Returns the ranges that cover the keys of the copy.
    pub(crate) fn ranges(&self) -> KeyRanges {
        let mut ranges = KeyRanges::default();
        for range in self.ranges.iter() {
            ranges.insert(range);
        }
        ranges
    }

    /// Returns the stage in which a key of the copy is written. `None` if it is left out.
    pub(crate) fn stage(&self, key: &[u8]) -> Option<u32> {
        self.order.slot(key).map(|slot| slot.stage)
    }

    /// Gives the controllers time to react to a restore. Returns an error message if restored objects are missing
    /// again, and `None` otherwise.
    pub(crate) fn check_outcome(&self, cluster: &Cluster) -> Result<Option<String>> {
        let mut expected: Vec<&Entry> =
            self.entries.iter().filter(|entry| entry.returns() && !entry.is_disposable()).collect();
        if expected.is_empty() {
            return Ok(None);
        }

        thread::sleep(PAUSE);
        let mut live_keys = HashSet::new();
        for kv in self.ranges.iter().flat_map(|range| cluster.scan(range, ReadAt::Now, Fields::KeysOnly)) {
            live_keys.insert(kv?.key);
        }

        expected.retain(|entry| !live_keys.contains(&entry.key));
        if expected.is_empty() {
            return Ok(None);
        }
        Ok(Some(format!(
            "these objects are missing again after the restore: {}. The garbage collector may have deleted them, \
             since it remembers deleted owners. Restart kube-controller-manager, and restore again without \
             --planned-at",
            labels(expected.into_iter())
        )))
    }
}

/// The state of a survey while it is made.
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
    /// Reads the metadata of all objects in the copy. It does not call the cluster yet.
    fn read(scope: &'a Scope, copy: &Spool, cluster: &'a Cluster) -> Result<Self> {
        let mut surveyor = Self {
            scope,
            cluster,
            entries: Vec::new(),
            ranges: KeyRanges::default(),
            pods: HashMap::new(),
            services: BTreeMap::new(),
            claimed_volumes: BTreeMap::new(),
            defined_versions: HashMap::new(),
            encryption_keys: BTreeSet::new(),
            unreadable_scopes: Names::default(),
        };
        for kv in copy.iter() {
            surveyor.add(&kv?);
        }
        Ok(surveyor)
    }

    /// Adds an entry for the next key of the copy, and notes the details that its resource needs.
    fn add(&mut self, kv: &KeyValue) {
        let index = self.entries.len();
        let entry = Entry::of(self.scope, kv);
        let resource = entry.resource.as_str();

        if matches!(resource, NAMESPACES | DEFINITIONS) {
            self.ranges.insert(KeyRange::One(&kv.key));
        } else if !self.ranges.contains(&kv.key) {
            self.ranges.insert(self.scope.objects_of(resource).range());
        }

        if resource == SERVICES
            && let Some(service) = Service::decode(&kv.value)
        {
            self.services.insert(index, service);
        } else if resource == PODS
            && let Some(pod) = Pod::decode(&kv.value)
        {
            self.pods.insert(index, pod);
        } else if resource == "persistentvolumeclaims"
            && let Some(volume) = object::claimed_volume(&kv.value)
        {
            self.claimed_volumes.insert(index, volume);
        }

        if let Some(encryption_key) = object::encryption_key(&kv.value) {
            self.encryption_keys.insert(encryption_key);
        }
        self.entries.push(entry);
    }

    fn index_of(&self, key: &Bytes) -> Option<usize> {
        self.entries.binary_search_by(|entry| entry.key.cmp(key)).ok()
    }

    /// Notes for each entry the object that has its key now, if any.
    fn read_live(&mut self) -> Result<()> {
        for kv in self.ranges.iter().flat_map(|range| self.cluster.scan(range, ReadAt::Now, Fields::All)) {
            let kv = kv?;
            let Some(index) = self.index_of(&kv.key) else { continue };
            let entry = &mut self.entries[index];
            entry.live = Some(Live::of(&kv));
            // Only a missing object counts as left out.
            entry.omission = None;

            if matches!(entry.resource.as_str(), NAMESPACES | DEFINITIONS) && object::may_hide_deletion(&kv) {
                self.unreadable_scopes.add(&key_text(&kv.key));
            }
            if entry.resource == DEFINITIONS
                && let Some(versions) = object::defined_versions(&kv.value)
            {
                self.defined_versions.insert(index, versions);
            }
        }
        Ok(())
    }

    /// Looks in the live cluster for the owners that are not in the copy, and marks those found as [`Owner::Outside`].
    fn find_outside_owners(&mut self) -> Result<()> {
        let mut missing_names = HashSet::new();
        for entry in self.entries.iter().filter(|entry| entry.returns()) {
            for (reference, owner) in entry.references().iter().zip(&entry.owners) {
                if matches!(owner, Owner::Missing) {
                    missing_names.insert(reference.name.as_str());
                }
            }
        }
        if missing_names.is_empty() {
            return Ok(());
        }
        let namesakes = self.live_objects_named(&missing_names)?;

        for entry in &mut self.entries {
            let Some(object) = &entry.object else { continue };
            for (reference, owner) in object.owners.iter().zip(&mut entry.owners) {
                if matches!(owner, Owner::Missing)
                    && let Some(candidates) = namesakes.get(&reference.name)
                    && let Some(found) = candidates.iter().find(|candidate| candidate.matches(reference))
                {
                    *owner = Owner::Outside(found.live.clone());
                }
            }
        }
        Ok(())
    }

    /// Returns the live objects that have one of `names` and may own an object of the scope, by their names. An owner
    /// reference has no resource, so all keys are searched.
    fn live_objects_named(&self, names: &HashSet<&str>) -> Result<HashMap<String, Vec<Namesake>>> {
        let mut keys: Vec<Vec<u8>> = Vec::new();
        for kv in self.cluster.scan(self.scope.all_keys().range(), ReadAt::Now, Fields::KeysOnly) {
            let key = kv?.key;
            let Some(path) = self.scope.path(&key) else { continue };
            // Outside of a namespace, only cluster-scoped objects can own its objects.
            let may_own = path.namespace.is_none() || self.scope.kind == ScopeKind::Definition;
            if may_own && names.contains(path.name) {
                keys.push(key.to_vec());
            }
        }

        let mut namesakes: HashMap<String, Vec<Namesake>> = HashMap::new();
        for key in keys {
            let Some(kv) = self.cluster.get(&key)? else { continue };
            let Some(path) = self.scope.path(&key) else { continue };
            let namesake = Namesake { resource: path.resource.to_owned(), live: Live::of(&kv) };
            namesakes.entry(path.name.to_owned()).or_default().push(namesake);
        }
        Ok(namesakes)
    }

    /// Leaves out the Services whose cluster IP or node port another Service has now. They would take that one's
    /// traffic.
    fn omit_taken_addresses(&mut self) -> Result<()> {
        if !self.services.keys().any(|index| self.entries[*index].returns()) {
            return Ok(());
        }

        let mut taken_ips = HashSet::new();
        let mut taken_ports = HashSet::new();
        for kv in self.cluster.scan(self.scope.all_of(SERVICES).range(), ReadAt::Now, Fields::All) {
            let live = Service::decode(&kv?.value).unwrap_or_default();
            taken_ips.extend(live.cluster_ips);
            taken_ports.extend(live.node_ports);
        }

        for (index, service) in &self.services {
            let is_ip_taken = service.cluster_ips.iter().any(|ip| taken_ips.contains(ip));
            let is_port_taken = service.node_ports.iter().any(|port| taken_ports.contains(port));
            if is_ip_taken || is_port_taken {
                self.entries[*index].omit(Omission::AddressTaken);
            }
        }
        Ok(())
    }

    /// Leaves out the objects of a CRD whose namespace is gone or terminating. Nothing would ever delete them.
    fn omit_without_namespace(&mut self) -> Result<()> {
        let mut is_usable_by_name = HashMap::new();
        for entry in self.entries.iter_mut().filter(|entry| entry.returns()) {
            let Some(name) = &entry.namespace else { continue };
            if !is_usable_by_name.contains_key(name) {
                let live = self.cluster.get(&self.scope.key_of(NAMESPACES, name))?;
                if let Some(kv) = &live
                    && object::may_hide_deletion(kv)
                {
                    self.unreadable_scopes.add(&key_text(&kv.key));
                }
                let is_usable = live.is_some_and(|kv| !Live::of(&kv).is_terminating);
                is_usable_by_name.insert(name.clone(), is_usable);
            }

            if !is_usable_by_name[name] {
                entry.omit(Omission::NamespaceGone);
            }
        }
        Ok(())
    }

    fn returning_pods(&self) -> ReturningPods {
        let mut pods = ReturningPods::default();
        for (index, entry) in self.entries.iter().enumerate() {
            if entry.resource == PODS && entry.returns() {
                pods.add(&label(entry), entry.object.as_ref(), self.pods.get(&index));
            }
        }
        pods
    }

    /// Leaves out the custom resources that the API server could not serve. One of an unknown version fails every list.
    fn omit_undefined(&mut self) {
        for index in 0..self.entries.len() {
            if self.is_undefined(&self.entries[index]) {
                self.entries[index].omit(Omission::Undefined);
            }
        }
    }

    /// Returns whether an entry's CRD is left out, is being deleted, or no longer defines the entry's version. False if
    /// the copy has no CRD for the entry.
    fn is_undefined(&self, entry: &Entry) -> bool {
        let Some(key) = self.scope.definition_key(&entry.resource) else { return false };
        let Some(definition_index) = self.index_of(&key) else { return false };
        let definition = &self.entries[definition_index];
        if definition.omission.is_some() || definition.is_terminating_now() {
            return true;
        }

        let Some(object) = &entry.object else { return false };
        let Some(defined_versions) = self.defined_versions.get(&definition_index) else { return false };
        // An apiVersion is `GROUP/VERSION`.
        let version = object.api_version.rsplit('/').next().unwrap_or_default();
        !defined_versions.iter().any(|defined| defined == version)
    }

    /// Returns the entry of the Namespace or the CRD itself. Fails if it is not in the copy, is being deleted now, or
    /// is left out.
    fn check_scope(&self) -> Result<&Entry> {
        let scope = self.scope;
        let key = self.scope.key();
        let Some(entry) = self.index_of(&key).map(|index| &self.entries[index]) else {
            bail!("{} holds no {scope}: check --kubernetes-prefix", key_text(&key));
        };
        if entry.is_terminating_now() {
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
                bail!("{} has a lease, so it is not a Kubernetes object: check --kubernetes-prefix", key_text(&key))
            }
        }
    }

    /// Returns the state of each volume whose claim returns, by the index of the claim.
    fn volume_fates(&self) -> Result<BTreeMap<usize, VolumeFate>> {
        let mut fates = BTreeMap::new();
        for (index, name) in self.claimed_volumes.iter().filter(|(index, _)| self.entries[**index].returns()) {
            let claim_uid = self.entries[*index].object.as_ref().map_or("", |claim| &claim.uid);
            let live = self.cluster.get(&self.scope.key_of("persistentvolumes", name))?;
            let fate = match live {
                Some(kv) => volume_fate(&kv.value, claim_uid),
                None => VolumeFate::Deleted,
            };
            fates.insert(*index, fate);
        }
        Ok(fates)
    }
}

/// Decides whether the claim with `claim_uid` gets back a volume, given the PersistentVolume's live value.
fn volume_fate(value: &[u8], claim_uid: &str) -> VolumeFate {
    let Some(volume) = Volume::decode(value) else { return VolumeFate::Unknown };
    if !volume.claim_uid.is_empty() && volume.claim_uid != claim_uid {
        VolumeFate::Taken
    } else if volume.is_reclaimed {
        VolumeFate::Deleted
    } else {
        VolumeFate::Retained
    }
}

/// An object outside the copy that has the name of an owner.
struct Namesake {
    resource: String,
    live: Live,
}

impl Namesake {
    /// Returns whether this is the owner that a reference names. Without a readable UID, the resource decides.
    fn matches(&self, reference: &OwnerReference) -> bool {
        match &self.live.uid {
            Some(uid) => *uid == reference.uid,
            None => graph::may_store(&self.resource, &reference.kind),
        }
    }
}

impl Entry {
    /// Reads a key of the copy, as if it were missing now.
    pub(super) fn of(scope: &Scope, kv: &KeyValue) -> Self {
        let path = scope.path(&kv.key).expect("only the keys of objects are copied");
        let object = Object::decode(&kv.value);
        let omission = match &object {
            _ if kv.lease != 0 => Some(Omission::Leased),
            Some(object) if object.is_terminating() => Some(Omission::Terminating),
            None if encoding::is_packed(&kv.value) => Some(Omission::Undecodable),
            Some(_) | None => None,
        };
        // Only the objects of a CRD are spread over several namespaces.
        let namespace = if scope.kind == ScopeKind::Definition { path.namespace } else { None };

        Self {
            // The key shares its buffer with the value, which a clone would keep in memory.
            key: Bytes::copy_from_slice(&kv.key),
            resource: path.resource.to_owned(),
            name: path.name.to_owned(),
            namespace: namespace.map(str::to_owned),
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
        let is_terminating = object.as_ref().is_some_and(Object::is_terminating);
        Self { uid: object.map(|object| object.uid), is_terminating, create_revision: kv.create_revision }
    }
}
