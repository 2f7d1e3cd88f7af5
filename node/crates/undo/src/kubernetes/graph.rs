//! The objects of a namespace or a CRD with their owners, and the pure decision which of them are left out.
//!
//! An object that Kubernetes would delete again at once does not return: its finalizers would run a second time.

use std::collections::HashMap;

use bytes::Bytes;

use super::object::{Object, OwnerReference};

/// Kinds that a controller replaces or prunes all the time. An old one would displace a running one, or run again.
const DISPOSABLE_KINDS: [&str; 3] = ["Pod", "Job", "EndpointSlice"];

/// An object of the copy.
pub(super) struct Entry {
    pub(super) key: Bytes,
    pub(super) resource: String,
    pub(super) name: String,
    /// Set if the copy has objects of several namespaces.
    pub(super) namespace: Option<String>,
    /// `None` if the value is encrypted, or in an unknown encoding.
    pub(super) object: Option<Object>,
    pub(super) create_revision: i64,
    pub(super) mod_revision: i64,
    /// The object that has the key now.
    pub(super) live: Option<Live>,
    /// The owners, in the order of the references.
    pub(super) owners: Vec<Owner>,
    /// The reason why the object does not return. Set only if the key is missing now.
    pub(super) omission: Option<Omission>,
}

#[derive(Clone, Debug)]
pub(super) struct Live {
    /// `None` if the value can't be decoded.
    pub(super) uid: Option<String>,
    pub(super) is_terminating: bool,
    pub(super) create_revision: i64,
}

#[derive(Clone, Debug)]
pub(super) enum Owner {
    /// The index of an entry.
    Inside(usize),
    /// An object that is not in the copy, and exists now.
    Outside(Live),
    Missing,
}

/// The state of an owner, as the garbage collector will find it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum OwnerState {
    Gone,
    /// It was never deleted.
    Intact,
    /// An earlier restore has brought it back.
    Restored,
    /// This restore brings back the entry with that index.
    Returning(usize),
}

/// The reason why a missing object does not return.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Omission {
    Terminating,
    NamespaceGone,
    /// It is compressed or CBOR, and can't be decoded.
    Undecodable,
    LeftToController,
    /// It is a Service, and another one has its cluster IP or node port now.
    AddressTaken,
    /// Its CRD is left out, is being deleted, or does not define its version.
    Undefined,
    Ownerless,
    /// It is disposable, and its controller was never deleted.
    Disposed,
    Leased,
}

impl Entry {
    /// Returns whether the restore writes this object back: its key is missing now, and it is not left out.
    pub(super) fn returns(&self) -> bool {
        self.live.is_none() && self.omission.is_none()
    }

    /// Returns whether an object with another UID has the key now.
    pub(super) fn is_replaced(&self) -> bool {
        let Some(object) = &self.object else { return false };
        let Some(live) = &self.live else { return false };
        live.uid.as_ref().is_some_and(|uid| *uid != object.uid)
    }

    /// Returns whether the object that has the key now is being deleted.
    pub(super) fn is_terminating_now(&self) -> bool {
        self.live.as_ref().is_some_and(|live| live.is_terminating)
    }

    /// Returns the object's ownerReferences. Empty if the value can't be decoded.
    pub(super) fn references(&self) -> &[OwnerReference] {
        self.object.as_ref().map_or(&[], |object| &object.owners)
    }

    /// Returns the kind, or the resource if the value can't be decoded.
    pub(super) fn kind(&self) -> &str {
        self.object.as_ref().map_or(&self.resource, |object| &object.kind)
    }

    pub(super) fn is_disposable(&self) -> bool {
        DISPOSABLE_KINDS.contains(&self.kind())
    }

    /// Leaves the object out, unless it exists or is left out already.
    pub(super) fn omit(&mut self, why: Omission) {
        if self.returns() {
            self.omission = Some(why);
        }
    }

    /// Returns the state of each owner, in the order of the references.
    pub(super) fn owner_states<'a>(&'a self, entries: &'a [Entry]) -> impl Iterator<Item = OwnerState> + 'a {
        self.owners.iter().map(move |owner| self.state_of(owner, entries))
    }

    /// Returns the state in which the garbage collector will find one owner of this object after the restore.
    fn state_of(&self, owner: &Owner, entries: &[Entry]) -> OwnerState {
        let live = match owner {
            Owner::Inside(index) if entries[*index].returns() => return OwnerState::Returning(*index),
            Owner::Inside(index) if entries[*index].is_replaced() => None,
            Owner::Inside(index) => entries[*index].live.as_ref(),
            Owner::Outside(live) => Some(live),
            Owner::Missing => None,
        };
        let Some(live) = live else { return OwnerState::Gone };

        if live.is_terminating {
            OwnerState::Gone
        } else if live.create_revision <= self.mod_revision {
            OwnerState::Intact
        } else {
            // The owner's key is newer than the reference to it, so a restore created the key.
            OwnerState::Restored
        }
    }
}

/// Sets [`Entry::owners`] of all entries. An owner that is not among the entries becomes [`Owner::Missing`].
pub(super) fn link(entries: &mut [Entry]) {
    let mut by_uid = HashMap::new();
    let mut undecoded_by_name = HashMap::<&str, Vec<usize>>::new();
    for (index, entry) in entries.iter().enumerate() {
        if let Some(object) = &entry.object {
            by_uid.insert(&object.uid, index);
        } else {
            undecoded_by_name.entry(&entry.name).or_default().push(index);
        }
    }

    let mut owners_by_entry = Vec::with_capacity(entries.len());
    for entry in entries.iter() {
        let mut owners = Vec::new();
        for reference in entry.references() {
            // The UID of an encrypted owner can't be read, so its name and its resource must identify it.
            let found = by_uid.get(&reference.uid).or_else(|| {
                let namesakes = undecoded_by_name.get(reference.name.as_str())?;
                namesakes.iter().find(|index| may_store(&entries[**index].resource, &reference.kind))
            });
            owners.push(found.map_or(Owner::Missing, |index| Owner::Inside(*index)));
        }
        owners_by_entry.push(owners);
    }

    for (entry, owners) in entries.iter_mut().zip(owners_by_entry) {
        entry.owners = owners;
    }
}

/// Returns whether a resource's name looks like the plural of a kind. The last letter may change, as in `policies`.
pub(super) fn may_store(resource: &str, kind: &str) -> bool {
    let mut stem = kind.to_lowercase();
    stem.pop();
    resource.split('/').any(|segment| segment.starts_with(&stem))
}

/// Leaves out the disposable objects whose controller was never deleted. The controller removed them on purpose, or
/// replaced them.
pub(super) fn omit_disposed(entries: &mut [Entry]) {
    for index in 0..entries.len() {
        let entry = &entries[index];
        let Some(position) = entry.references().iter().position(|reference| reference.controller) else { continue };
        let controller = &entry.owners[position];
        let is_in_copy = matches!(controller, Owner::Inside(_));
        if is_in_copy && entry.state_of(controller, entries) == OwnerState::Intact && entry.is_disposable() {
            entries[index].omit(Omission::Disposed);
        }
    }
}

/// Leaves out the objects all of whose owners are gone or left out. The garbage collector would delete exactly these.
pub(super) fn omit_ownerless(entries: &mut [Entry]) {
    let dependents = dependents(entries);
    let mut unchecked: Vec<usize> = (0..entries.len()).collect();
    while let Some(index) = unchecked.pop() {
        let entry = &entries[index];
        if !entry.returns() || entry.owners.is_empty() {
            continue;
        }
        if entry.owner_states(entries).all(|owner| owner == OwnerState::Gone) {
            entries[index].omit(Omission::Ownerless);
            // Its dependents may have lost their last owner.
            unchecked.extend(&dependents[index]);
        }
    }
}

/// Returns for each entry the indexes of the returning entries that it owns. The list is empty unless the owner returns
/// too. A dependent that names its owner twice is listed twice.
pub(super) fn dependents(entries: &[Entry]) -> Vec<Vec<usize>> {
    let mut dependents = vec![Vec::new(); entries.len()];
    for (index, entry) in entries.iter().enumerate().filter(|(_, entry)| entry.returns()) {
        for owner_state in entry.owner_states(entries) {
            if let OwnerState::Returning(owner) = owner_state {
                dependents[owner].push(index);
            }
        }
    }
    dependents
}
