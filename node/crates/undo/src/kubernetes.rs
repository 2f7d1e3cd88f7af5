//! `kuorum keys restore --namespace`: which keys make up a Kubernetes namespace, and how they return while controllers
//! run.
//!
//! ```text
//! moment   refuses a moment at which the namespace's deletion had begun
//! copy     finds the namespace's keys in the source
//! survey   compares them with the live cluster
//! graph    decides which objects are left out
//! order    decides the order of the writes
//! ```
//!
//! Values are written back byte for byte, so objects keep their UIDs and their owners. They are decoded only to decide.

mod graph;
mod moment;
mod object;
mod order;
mod survey;
#[cfg(test)]
mod tests;
mod warnings;

use anyhow::Result;
use bytes::Bytes;
use kuorum_base::progress::Progress;
use kuorum_client::output::key_text;
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::key_ranges::KeyRanges;

pub(super) use self::moment::check_moment;
use self::object::Object;
pub(super) use self::order::Order;
pub(super) use self::survey::Survey;
use super::arguments::Selection;
use super::cluster::Fields;
use super::source::Source;
use super::spool::{Spool, SpoolWriter};

/// The default of the API server's `--etcd-prefix`.
pub(super) const DEFAULT_ROOT: &str = "/registry/";
const NAMESPACES: &str = "namespaces";
const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions";
const SERVICES: &str = "services/specs";

#[derive(Debug)]
pub(super) struct Namespace {
    pub(super) name: String,
    /// The API server's `--etcd-prefix`, with a final slash.
    pub(super) root: Bytes,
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

impl Namespace {
    /// The key of a cluster-scoped object.
    fn key_of(&self, resource: &str, name: &str) -> Bytes {
        [&self.root[..], resource.as_bytes(), b"/", name.as_bytes()].concat().into()
    }

    /// The key of the Namespace object.
    fn key(&self) -> Bytes {
        self.key_of(NAMESPACES, &self.name)
    }

    /// All keys of the API server.
    pub(super) fn all_keys(&self) -> Selection {
        Selection::prefix(self.root.clone())
    }

    /// The keys of a resource in all namespaces.
    fn all_of(&self, resource: &str) -> Selection {
        Selection::prefix(self.key_of(resource, ""))
    }

    /// The keys of a resource in this namespace.
    fn own(&self, resource: &str) -> Selection {
        Selection::prefix(self.key_of(resource, &format!("{}/", self.name)))
    }

    /// Splits a key. Returns `None` if it is not an object's.
    ///
    /// The resource has two segments if the first is an API group, which has a dot, or is `services`. Names have no
    /// slash.
    fn path<'a>(&self, key: &'a [u8]) -> Option<Path<'a>> {
        let path = str::from_utf8(key.strip_prefix(&self.root[..])?).ok()?;
        let (first, rest) = path.split_once('/')?;
        let rest = if first.contains('.') || first == "services" { rest.split_once('/')?.1 } else { rest };
        let resource = &path[..path.len() - rest.len() - 1];
        let (namespace, name) = rest.split_once('/').map_or((None, rest), |(namespace, name)| (Some(namespace), name));
        (!name.is_empty() && !name.contains('/')).then_some(Path { resource, namespace, name })
    }

    /// The key of the CustomResourceDefinition that a resource has if it is a custom one.
    fn definition_key(&self, resource: &str) -> Option<Bytes> {
        let (group, plural) = resource.split_once('/').filter(|(group, _)| group.contains('.'))?;
        Some(self.key_of(DEFINITIONS, &format!("{plural}.{group}")))
    }
}

/// Copies the Namespace, its objects and the definitions of its custom resources, in key order.
pub(super) fn copy(source: &Source<'_>, namespace: &Namespace, to: &mut SpoolWriter) -> Result<()> {
    let mut progress = Progress::new("reading the past keys", 0);
    let mut ranges = KeyRanges::default();
    let name = Some(namespace.name.as_str());
    ranges.insert(KeyRange::One(&namespace.key()));
    for kv in source.scan(namespace.all_keys().range(), Fields::KeysOnly) {
        let key = kv?.key;
        progress.add(key.len() as u64);
        if let Some(path) = namespace.path(&key).filter(|path| path.namespace == name && !ranges.contains(&key)) {
            ranges.insert(namespace.own(path.resource).range());
            if let Some(definition) = namespace.definition_key(path.resource) {
                ranges.insert(KeyRange::One(&definition));
            }
        }
    }
    for kv in ranges.iter().flat_map(|range| source.scan(range, Fields::All)) {
        let kv = kv?;
        progress.add(kv.value.len() as u64);
        // Another API server may keep its objects below this one's prefix.
        let is_foreign = |path: &Path<'_>| {
            Object::decode(&kv.value).is_some_and(|object| object.namespace != path.namespace.unwrap_or_default())
        };
        if namespace.path(&kv.key).is_some_and(|path| !is_foreign(&path)) {
            to.push(&kv)?;
        }
    }
    Ok(())
}

/// Warnings for a restore by prefix, which writes Kubernetes' objects like any other keys.
pub(super) fn prefix_warnings(keys: &Selection, copy: &Spool) -> Result<Vec<String>> {
    let start = keys.range().start();
    let root = DEFAULT_ROOT.as_bytes();
    if !start.starts_with(root) && !root.starts_with(start) {
        return Ok(Vec::new());
    }
    let mut terminating = None;
    let mut owned = None;
    for kv in copy.iter() {
        let kv = kv?;
        if let Some(object) = kv.key.starts_with(root).then(|| Object::decode(&kv.value)).flatten() {
            terminating = terminating.or_else(|| object.deletion_ms.map(|_| key_text(&kv.key)));
            owned = owned.or_else(|| object.owners.first().map(|_| key_text(&kv.key)));
        }
    }
    let terminating = terminating.map(|key| {
        format!(
            "objects such as {key} were being deleted then, and Kubernetes deletes them again: name an earlier moment"
        )
    });
    let owned = owned.map(|key| {
        format!(
            "objects such as {key} have owners, and Kubernetes deletes them if those are missing: --namespace restores \
             owners first"
        )
    });
    Ok(terminating.into_iter().chain(owned).collect())
}
