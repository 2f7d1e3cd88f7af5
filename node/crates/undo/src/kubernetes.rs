//! `kuorum keys restore --namespace` and `--crd`: which keys make up a Kubernetes namespace, or a CRD with its objects,
//! and how they return while controllers run.
//!
//! ```text
//! point_in_time  refuses a point in time at which the deletion had begun
//! copy           finds the keys in the source
//! survey         compares them with the live cluster
//! graph          decides which objects are left out
//! order          decides the order of the writes
//! review         checks the objects that a restore by prefix would write
//! ```
//!
//! The *scope* is the namespace or the CRD to restore. The *copy* holds its keys as they were. An object *returns* if
//! the restore writes it back. An object is *terminating* if it has a deletionTimestamp.
//!
//! Values are written back byte for byte, so objects keep their UIDs and their owners. They are decoded only to decide.

mod encoding;
mod graph;
mod object;
mod order;
mod pods;
mod point_in_time;
mod review;
mod survey;
#[cfg(test)]
mod tests;
mod warnings;

use std::fmt;

use anyhow::Result;
use bytes::Bytes;
use kuorum_base::command::Command;
use kuorum_base::progress::Progress;
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::key_ranges::KeyRanges;

use self::object::Object;
pub(super) use self::order::Order;
pub(super) use self::pods::PodChoice;
pub(super) use self::point_in_time::check_point_in_time;
pub(super) use self::review::{Review, Verdict};
pub(super) use self::survey::Survey;
use super::arguments::Selection;
use super::cluster::Fields;
use super::source::Source;
use super::spool::SpoolWriter;

/// The default of the API server's `--etcd-prefix`.
pub(super) const DEFAULT_ROOT: &str = "/registry/";
const NAMESPACES: &str = "namespaces";
const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions";
const SERVICES: &str = "services/specs";

/// A namespace or a CRD, with all its objects.
#[derive(Clone)]
pub(super) struct Scope {
    pub(super) kind: ScopeKind,
    pub(super) name: String,
    /// The API server's `--etcd-prefix`, with a final slash.
    pub(super) root: Bytes,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ScopeKind {
    Namespace,
    Definition,
}

impl ScopeKind {
    fn resource(self) -> &'static str {
        match self {
            Self::Namespace => NAMESPACES,
            Self::Definition => DEFINITIONS,
        }
    }

    fn noun(self) -> &'static str {
        match self {
            Self::Namespace => "namespace",
            Self::Definition => "CRD",
        }
    }

    pub(super) fn flag(self) -> &'static str {
        match self {
            Self::Namespace => "--namespace",
            Self::Definition => "--crd",
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.noun(), self.name)
    }
}

/// Journals and kept copies are found by this text, also those of earlier releases.
impl fmt::Debug for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {{ name: {:?}, root: {:?} }}", self.kind, self.name, self.root)
    }
}

/// The parts of an object's key.
#[derive(PartialEq, Eq, Debug)]
struct Path<'a> {
    /// Such as `pods`, `services/specs` or `example.com/widgets`.
    resource: &'a str,
    /// `None` for a cluster-scoped object.
    namespace: Option<&'a str>,
    name: &'a str,
}

impl Scope {
    /// Returns the key of a cluster-scoped object.
    fn key_of(&self, resource: &str, name: &str) -> Bytes {
        [&self.root[..], resource.as_bytes(), b"/", name.as_bytes()].concat().into()
    }

    /// Returns the key of the Namespace or the CustomResourceDefinition.
    fn key(&self) -> Bytes {
        self.key_of(self.kind.resource(), &self.name)
    }

    /// Returns the command that deletes the scope, with all its objects.
    pub(super) fn delete_command(&self) -> Command<'_> {
        match self.kind {
            ScopeKind::Namespace => Command::DeleteNamespace { name: &self.name },
            ScopeKind::Definition => Command::DeleteDefinition { name: &self.name },
        }
    }

    fn describe_command(&self) -> Command<'_> {
        match self.kind {
            ScopeKind::Namespace => Command::DescribeNamespace { name: &self.name },
            ScopeKind::Definition => Command::DescribeDefinition { name: &self.name },
        }
    }

    /// Returns the keys to search for the scope's objects: one resource for a CRD, and all keys for a namespace.
    fn searched_keys(&self) -> Selection {
        match (self.kind, self.name.split_once('.')) {
            (ScopeKind::Definition, Some((plural, group))) => self.all_of(&format!("{group}/{plural}")),
            (_, _) => self.all_keys(),
        }
    }

    /// Returns whether an object among [`Self::searched_keys`] belongs to the scope.
    fn contains(&self, path: &Path<'_>) -> bool {
        self.kind == ScopeKind::Definition || path.namespace == Some(&self.name)
    }

    /// Returns all keys of the API server.
    pub(super) fn all_keys(&self) -> Selection {
        Selection::prefix(self.root.clone())
    }

    /// Returns the keys of a resource in all namespaces.
    fn all_of(&self, resource: &str) -> Selection {
        Selection::prefix(self.key_of(resource, ""))
    }

    /// Returns the keys of the scope's objects of one resource.
    fn objects_of(&self, resource: &str) -> Selection {
        match self.kind {
            ScopeKind::Namespace => Selection::prefix(self.key_of(resource, &format!("{}/", self.name))),
            ScopeKind::Definition => self.all_of(resource),
        }
    }

    /// Splits a key of the form `ROOT/RESOURCE/[NAMESPACE/]NAME`. Returns `None` if it is not an object's key.
    fn path<'a>(&self, key: &'a [u8]) -> Option<Path<'a>> {
        let below_root = key.strip_prefix(&self.root[..])?;
        let path = str::from_utf8(below_root).ok()?;

        // The resource has two segments if the first is an API group, which has a dot, or is `services`.
        let (first, mut rest) = path.split_once('/')?;
        if first.contains('.') || first == "services" {
            rest = rest.split_once('/')?.1;
        }
        let resource = &path[..path.len() - rest.len() - 1];

        let (namespace, name) = match rest.split_once('/') {
            Some((namespace, name)) => (Some(namespace), name),
            None => (None, rest),
        };
        if name.is_empty() || name.contains('/') {
            return None;
        }
        Some(Path { resource, namespace, name })
    }

    /// Returns the key of the CRD that would define a resource. `None` if the resource has no API group in its key.
    fn definition_key(&self, resource: &str) -> Option<Bytes> {
        let (group, plural) = resource.split_once('/')?;
        if !group.contains('.') {
            return None;
        }
        Some(self.key_of(DEFINITIONS, &format!("{plural}.{group}")))
    }
}

/// Copies the Namespace or the CRD, its objects and the definitions of their resources, in key order.
pub(super) fn copy(source: &Source<'_>, scope: &Scope, to: &mut SpoolWriter) -> Result<()> {
    let mut progress = Progress::new("reading the past keys", 0);

    // The first pass reads only keys, to find the resources of which the scope has objects.
    let mut ranges = KeyRanges::default();
    ranges.insert(KeyRange::One(&scope.key()));
    for kv in source.scan(scope.searched_keys().range(), Fields::KeysOnly) {
        let key = kv?.key;
        progress.add(key.len() as u64);
        let Some(path) = scope.path(&key) else { continue };
        if scope.contains(&path) && !ranges.contains(&key) {
            ranges.insert(scope.objects_of(path.resource).range());
            if let Some(definition) = scope.definition_key(path.resource) {
                ranges.insert(KeyRange::One(&definition));
            }
        }
    }

    for kv in ranges.iter().flat_map(|range| source.scan(range, Fields::All)) {
        let kv = kv?;
        progress.add(kv.value.len() as u64);
        let Some(path) = scope.path(&kv.key) else { continue };
        // Another API server may keep its objects below this one's prefix. Their keys then name the wrong namespace.
        let namespace = path.namespace.unwrap_or_default();
        let is_foreign = Object::decode(&kv.value).is_some_and(|object| object.namespace != namespace);
        if !is_foreign {
            to.push(&kv)?;
        }
    }
    Ok(())
}
