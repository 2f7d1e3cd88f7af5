//! Checks the Kubernetes objects that a restore by key or prefix is about to write.
//!
//! Kubernetes marks most objects before it deletes them. An object that returns with that mark is deleted again, so it
//! is left out, and the command for an earlier moment is named. So is a Namespace or a CRD whose mark
//! can't be read.

use std::collections::BTreeMap;

use anyhow::Result;
use bytes::Bytes;
use kuorum_client::output::key_text;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::bursts::shared_bytes;

use super::object::{self, Object, Pod};
use super::pods::{PODS, PodChoice, ReturningPods};
use super::point_in_time::before_deletion;
use super::warnings::{UNCHECKED_RESTORE, list, unreadable_now};
use super::{DEFAULT_ROOT, DEFINITIONS, NAMESPACES, Scope, ScopeKind, encoding};
use crate::arguments::Selection;
use crate::cluster::{self, Cluster};
use crate::command::CommandLine;
use crate::printer::Names;
use crate::source::{self, Source};

/// The most namespaces and CRDs that get a command, and the most other objects.
const COMMANDS_MAX: usize = 10;
/// The most namespaces and CRDs whose state is remembered.
const STATES_MAX: usize = 10_000;
/// The API groups in keys that have no CRD.
const BUILT_IN_GROUPS: [&str; 2] = ["apiextensions.k8s.io/", "apiregistration.k8s.io/"];

pub(crate) struct Review<'a> {
    cluster: &'a Cluster,
    /// Splits keys. Only its root counts.
    cluster_scope: Scope,
    choice: PodChoice,
    terminating: Names,
    /// The terminating namespaces and CRDs.
    scopes: Vec<(Scope, Marked)>,
    others: Vec<Marked>,
    /// The common prefix of the other terminating objects, and whether `others` lacks some.
    others_prefix: Option<Bytes>,
    has_more_others: bool,
    /// The namespaces and CRDs that the objects need, by their keys.
    states: BTreeMap<Bytes, ScopeState>,
    /// The objects whose namespace or CRD is being deleted now, and the first of those.
    doomed: Names,
    being_deleted: Option<Scope>,
    owned: Option<Bytes>,
    /// The objects that are left out because they can't be read.
    unreadable: Names,
    /// The live namespaces and CRDs that may be terminating.
    unreadable_scopes: Names,
    left_pods: Names,
    pods: ReturningPods,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ScopeState {
    /// It exists, returns with this restore, or may not be read by the user.
    Present,
    Missing,
    Terminating,
}

/// A version of an object that has a deletionTimestamp.
struct Marked {
    key: Bytes,
    mod_revision: i64,
}

/// The result of a review.
#[derive(Default)]
pub(crate) struct Verdict {
    pub(crate) warnings: Vec<String>,
    /// Says which objects can't return from this moment, and how they can. The restore fails with any.
    pub(crate) complaints: Vec<String>,
}

impl<'a> Review<'a> {
    pub(crate) fn new(cluster: &'a Cluster, root: Bytes, choice: PodChoice) -> Self {
        Self {
            cluster,
            cluster_scope: Scope { kind: ScopeKind::Namespace, name: String::new(), root },
            choice,
            terminating: Names::default(),
            scopes: Vec::new(),
            others: Vec::new(),
            others_prefix: None,
            has_more_others: false,
            states: BTreeMap::new(),
            doomed: Names::default(),
            being_deleted: None,
            owned: None,
            unreadable: Names::default(),
            unreadable_scopes: Names::default(),
            left_pods: Names::default(),
            pods: ReturningPods::default(),
        }
    }

    /// Whether a past version may be written.
    pub(crate) fn admits(&mut self, kv: &KeyValue) -> Result<bool> {
        let Some(path) = self.cluster_scope.path(&kv.key) else { return Ok(true) };
        let (object, label) = (Object::decode(&kv.value), key_text(&kv.key));
        let is_scope = self.scope_of(&kv.key).is_some();
        let is_undecodable = object.is_none() && encoding::is_packed(&kv.value);
        if is_undecodable || (is_scope && object::may_hide_deletion(kv)) {
            self.unreadable.add(&label);
            return Ok(false);
        }
        // Other programs may have keys below the same prefix.
        if object.is_none() && object::encryption_key(&kv.value).is_none() {
            return Ok(true);
        }
        // The key shares its buffer with the value.
        let key = Bytes::copy_from_slice(&kv.key);
        if path.resource == PODS && self.choice.leaves_out(object.as_ref()) {
            self.left_pods.add(&label);
            return Ok(false);
        }
        if object.as_ref().is_some_and(|object| object.deletion_ms.is_some()) {
            self.terminating.add(&label);
            self.add_marked(Marked { key, mod_revision: kv.mod_revision });
            return Ok(false);
        }
        let is_custom = !BUILT_IN_GROUPS.iter().any(|group| path.resource.starts_with(group));
        let definition = self.cluster_scope.definition_key(path.resource).filter(|_| is_custom);
        for needed in
            definition.into_iter().chain(path.namespace.map(|name| self.cluster_scope.key_of(NAMESPACES, name)))
        {
            if self.state_of(&needed)? == ScopeState::Terminating {
                self.doomed.add(&label);
                self.being_deleted = self.being_deleted.take().or_else(|| self.scope_of(&needed));
                return Ok(false);
            }
        }
        if path.resource == PODS {
            self.pods.add(&label, object.as_ref(), Pod::decode(&kv.value).as_ref());
        }
        if is_scope {
            self.remember(key.clone(), ScopeState::Present);
        }
        if object.is_some_and(|object| !object.owners.is_empty()) {
            self.owned.get_or_insert(key);
        }
        Ok(true)
    }

    /// `line` is the present command.
    pub(crate) fn finish(self, source: &Source<'_>, line: &CommandLine) -> Result<Verdict> {
        let missing = self.states.iter().filter(|(_, state)| **state == ScopeState::Missing);
        let missing = Vec::from_iter(missing.filter_map(|(key, _)| self.scope_of(key)));
        let warnings = [
            self.owned.as_ref().map(|key| {
                format!(
                    "objects such as {} have owners, and Kubernetes deletes them if those are missing: --namespace \
                     restores owners first",
                    key_text(key)
                )
            }),
            Some(missing).filter(|missing| !missing.is_empty()).map(|missing| {
                let flags = list(missing.iter().map(|scope| format!("{} {}", scope.kind.flag(), scope.name)));
                format!("the namespace or the CRD of some objects is missing. Restore it whole, by {flags}")
            }),
            unreadable_now(&self.unreadable_scopes),
            self.left_pods.text().map(|names| format!("left to their controllers: {names}")),
        ];
        let warnings = warnings.into_iter().flatten().chain(self.pods.warnings(self.choice)).collect();
        let doomed = self.doomed.text().zip(self.being_deleted.as_ref()).map(|(names, scope)| {
            format!(
                "left out, because their namespace or CRD is being deleted now: {names}. Wait until the {scope} is \
                 gone, and restore it by {} {}",
                scope.kind.flag(),
                scope.name
            )
        });
        let unreadable = self.unreadable.text().map(|names| {
            format!(
                "left out, because they can't be read, and may have been terminating: {names}. Restore an encrypted \
                 namespace or CRD by --namespace or --crd, from before its deletion began. {UNCHECKED_RESTORE}"
            )
        });
        let complaints = doomed.into_iter().chain(unreadable).chain(self.complaints(source, line)?).collect();
        Ok(Verdict { warnings, complaints })
    }

    fn complaints(&self, source: &Source<'_>, line: &CommandLine) -> Result<Vec<String>> {
        let Some(names) = self.terminating.text() else { return Ok(Vec::new()) };
        let root = &self.cluster_scope.root;
        let command = |marked: &Marked, subject: &dyn Fn(CommandLine) -> CommandLine| -> Result<CommandLine> {
            let revision = marked.revision_before(source)?;
            Ok(line.derived("restore", |line| match root == DEFAULT_ROOT {
                true => subject(line).with("--revision", revision),
                false => subject(line).with("--revision", revision).with("--kubernetes-prefix", key_text(root)),
            }))
        };
        let mut complaints = vec![format!(
            "left out, because they were being deleted then, and Kubernetes would delete them again: {names}"
        )];
        let earliest = self.others.iter().min_by_key(|marked| marked.mod_revision);
        if let Some((marked, prefix)) = earliest.zip(self.others_prefix.clone()).filter(|_| self.has_more_others) {
            let command = command(marked, &|line| line.about(&Selection::prefix(prefix.clone())))?;
            complaints.push(format!(
                "run the commands below, and repeat this restore for the next objects. Or restore their whole prefix, \
                 which also revives keys that were deleted on purpose: {command}"
            ));
        }
        for marked in &self.others {
            let command = command(marked, &|line| line.about(&Selection::Key(marked.key.clone())))?;
            complaints.push(format!("restore one from before its deletion began: {command}"));
        }
        for (scope, marked) in &self.scopes {
            let command = command(marked, &|line| line.with(scope.kind.flag(), &scope.name))?;
            complaints.push(format!("restore the {scope} with its objects, from before its deletion began: {command}"));
        }
        Ok(complaints)
    }

    fn add_marked(&mut self, marked: Marked) {
        if let Some(scope) = self.scope_of(&marked.key) {
            self.scopes.extend((self.scopes.len() < COMMANDS_MAX).then_some((scope, marked)));
            return;
        }
        let prefix = self.others_prefix.get_or_insert_with(|| marked.key.clone());
        prefix.truncate(shared_bytes(prefix, &marked.key));
        self.has_more_others = self.others.len() == COMMANDS_MAX;
        self.others.extend((!self.has_more_others).then_some(marked));
    }

    /// The scope that a key is of, if it is a Namespace or a CRD.
    fn scope_of(&self, key: &[u8]) -> Option<Scope> {
        let path = self.cluster_scope.path(key)?;
        let kind = match path.resource {
            NAMESPACES => ScopeKind::Namespace,
            DEFINITIONS => ScopeKind::Definition,
            _ => return None,
        };
        Some(Scope { kind, name: path.name.to_owned(), root: self.cluster_scope.root.clone() })
    }

    fn state_of(&mut self, key: &Bytes) -> Result<ScopeState> {
        if let Some(state) = self.states.get(key) {
            return Ok(*state);
        }
        let state = match self.cluster.get(key) {
            Ok(None) => ScopeState::Missing,
            Ok(Some(kv)) if Object::decode(&kv.value).is_some_and(|object| object.deletion_ms.is_some()) => {
                ScopeState::Terminating
            }
            Ok(Some(kv)) if object::may_hide_deletion(&kv) => {
                self.unreadable_scopes.add(&key_text(key));
                ScopeState::Present
            }
            Ok(Some(_)) => ScopeState::Present,
            Err(error) if cluster::is_denied(&error) => ScopeState::Present,
            Err(error) => return Err(error),
        };
        self.remember(key.clone(), state);
        Ok(state)
    }

    fn remember(&mut self, key: Bytes, state: ScopeState) {
        if self.states.len() < STATES_MAX || self.states.contains_key(&key) {
            self.states.insert(key, state);
        }
    }
}

impl Marked {
    /// If the earlier versions are compacted, the object may have the mark there too. That restore then names the next.
    fn revision_before(&self, source: &Source<'_>) -> Result<i64> {
        let versions = match source.versions_through(&self.key, self.mod_revision.max(source.revision())) {
            Err(error) if source::is_too_old(&error) || source::is_unimplemented(&error) => Vec::new(),
            versions => versions?,
        };
        Ok(before_deletion(&versions).map_or(self.mod_revision - 1, |earlier| earlier.revision))
    }
}
