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
    /// Set only if the key is missing.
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
    AddressTaken,
    Undefined,
    Ownerless,
    Disposed,
    Leased,
}

impl Entry {
    pub(super) fn returns(&self) -> bool {
        self.live.is_none() && self.omission.is_none()
    }

    /// Whether another object has its key now.
    pub(super) fn is_replaced(&self) -> bool {
        let live_uid = self.live.as_ref().and_then(|live| live.uid.as_ref());
        self.object.as_ref().zip(live_uid).is_some_and(|(object, uid)| object.uid != *uid)
    }

    pub(super) fn references(&self) -> &[OwnerReference] {
        self.object.as_ref().map_or(&[], |object| &object.owners)
    }

    /// The kind, or the resource if the value does not tell.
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

    pub(super) fn standings<'a>(&'a self, entries: &'a [Entry]) -> impl Iterator<Item = OwnerState> + 'a {
        let of_live = |live: &Live| match live.create_revision <= self.mod_revision {
            _ if live.is_terminating => OwnerState::Gone,
            true => OwnerState::Intact,
            false => OwnerState::Restored,
        };
        self.owners.iter().map(move |owner| match owner {
            Owner::Inside(index) if entries[*index].returns() => OwnerState::Returning(*index),
            Owner::Inside(index) if entries[*index].is_replaced() => OwnerState::Gone,
            Owner::Inside(index) => entries[*index].live.as_ref().map_or(OwnerState::Gone, of_live),
            Owner::Outside(live) => of_live(live),
            Owner::Missing => OwnerState::Gone,
        })
    }
}

/// Finds the owners that are among the entries. The others are [`Owner::Missing`].
pub(super) fn link(entries: &mut [Entry]) {
    let mut by_uid = HashMap::new();
    let mut undecoded = HashMap::<&str, Vec<usize>>::new();
    for (index, entry) in entries.iter().enumerate() {
        if let Some(object) = &entry.object {
            by_uid.insert(&object.uid, index);
        } else {
            undecoded.entry(&entry.name).or_default().push(index);
        }
    }
    let find = |reference: &OwnerReference| {
        let namesakes = undecoded.get(reference.name.as_str()).into_iter().flatten();
        let mut guesses = namesakes.filter(|index| may_store(&entries[**index].resource, &reference.kind));
        by_uid.get(&reference.uid).or_else(|| guesses.next()).map_or(Owner::Missing, |index| Owner::Inside(*index))
    };
    let owners: Vec<Vec<Owner>> = entries.iter().map(|entry| entry.references().iter().map(find).collect()).collect();
    entries.iter_mut().zip(owners).for_each(|(entry, owners)| entry.owners = owners);
}

/// Whether a resource's name looks like the plural of a kind. The last letter may change, as in `policies`.
pub(super) fn may_store(resource: &str, kind: &str) -> bool {
    let mut stem = kind.to_lowercase();
    stem.pop();
    resource.split('/').any(|segment| segment.starts_with(&stem))
}

/// Leaves out the disposable objects whose controller was never deleted. It has removed them on purpose, or replaced
/// them.
pub(super) fn omit_disposed(entries: &mut [Entry]) {
    for index in 0..entries.len() {
        let entry = &entries[index];
        let controller = entry.references().iter().position(|reference| reference.controller);
        let is_controlled = controller.is_some_and(|at| {
            matches!(entry.owners[at], Owner::Inside(_)) && entry.standings(entries).nth(at) == Some(OwnerState::Intact)
        });
        if is_controlled && entry.is_disposable() {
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
        if entry.returns()
            && !entry.owners.is_empty()
            && entry.standings(entries).all(|owner| owner == OwnerState::Gone)
        {
            entries[index].omit(Omission::Ownerless);
            unchecked.extend(&dependents[index]);
        }
    }
}

/// For each entry that returns, the returning entries that it owns. One that names it twice is listed twice.
pub(super) fn dependents(entries: &[Entry]) -> Vec<Vec<usize>> {
    let mut dependents = vec![Vec::new(); entries.len()];
    for (index, entry) in entries.iter().enumerate().filter(|(_, entry)| entry.returns()) {
        for owner_state in entry.standings(entries) {
            if let OwnerState::Returning(owner) = owner_state {
                dependents[owner].push(index);
            }
        }
    }
    dependents
}
