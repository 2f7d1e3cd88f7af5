//! Checks the Kubernetes objects that a restore by key or prefix is about to write.
//!
//! Kubernetes *marks* most objects with a deletionTimestamp before it deletes them. An object that returns with that
//! mark is deleted again. So it is left out, and the command for an earlier revision is named. A Namespace or a CRD
//! whose mark can't be read is left out too.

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
use super::{DEFAULT_ROOT, DEFINITIONS, NAMESPACES, Path, Scope, ScopeKind, encoding};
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

/// Decides for each key of a restore whether it may be written, and collects the reasons for the report.
pub(crate) struct Review<'a> {
    cluster: &'a Cluster,
    /// Splits keys. Only its root counts.
    cluster_scope: Scope,
    choice: PodChoice,
    /// The names of all marked objects.
    terminating: Names,
    /// The terminating namespaces and CRDs.
    scopes: Vec<(Scope, Marked)>,
    /// The first few of the other marked objects.
    others: Vec<Marked>,
    /// The common prefix of the other terminating objects, and whether `others` omits some.
    others_prefix: Option<Bytes>,
    has_more_others: bool,
    /// The namespaces and CRDs that the objects need, by their keys.
    states: BTreeMap<Bytes, ScopeState>,
    /// The objects whose namespace or CRD is being deleted now, and the first of those.
    doomed: Names,
    being_deleted: Option<Scope>,
    /// The key of the first returning object that has owners.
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
    /// Says which objects can't return from this revision, and how they can. Any complaint fails the restore.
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

    /// Returns whether a past version may be written. If not, it notes the reason for [`Self::finish`].
    pub(crate) fn admits(&mut self, kv: &KeyValue) -> Result<bool> {
        let Some(path) = self.cluster_scope.path(&kv.key) else { return Ok(true) };
        let object = Object::decode(&kv.value);
        let label = key_text(&kv.key);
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

        // The key shares its buffer with the value, which a clone would keep in memory.
        let key = Bytes::copy_from_slice(&kv.key);
        if path.resource == PODS && self.choice.leaves_out(object.as_ref()) {
            self.left_pods.add(&label);
            return Ok(false);
        }
        if object.as_ref().is_some_and(Object::is_terminating) {
            self.terminating.add(&label);
            self.add_marked(Marked { key, mod_revision: kv.mod_revision });
            return Ok(false);
        }
        for needed in self.needed_scope_keys(&path) {
            if self.state_of(&needed)? == ScopeState::Terminating {
                self.doomed.add(&label);
                if self.being_deleted.is_none() {
                    self.being_deleted = self.scope_of(&needed);
                }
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

    /// Returns the keys of the CRD and of the Namespace that an object needs, as far as it needs them.
    fn needed_scope_keys(&self, path: &Path<'_>) -> Vec<Bytes> {
        let mut keys = Vec::new();
        let is_built_in = BUILT_IN_GROUPS.iter().any(|group| path.resource.starts_with(group));
        if !is_built_in && let Some(definition) = self.cluster_scope.definition_key(path.resource) {
            keys.push(definition);
        }
        if let Some(namespace) = path.namespace {
            keys.push(self.cluster_scope.key_of(NAMESPACES, namespace));
        }
        keys
    }

    /// Returns the warnings and complaints about all reviewed keys. `line` is the command that is running.
    pub(crate) fn finish(self, source: &Source<'_>, line: &CommandLine) -> Result<Verdict> {
        let warnings = self.warnings();

        let mut complaints = Vec::new();
        if let Some(names) = self.doomed.text()
            && let Some(scope) = &self.being_deleted
        {
            complaints.push(format!(
                "left out, because their namespace or CRD is being deleted now: {names}. Wait until the {scope} is \
                 gone, and restore it by {} {}",
                scope.kind.flag(),
                scope.name
            ));
        }
        if let Some(names) = self.unreadable.text() {
            complaints.push(format!(
                "left out, because they can't be read, and may have been terminating: {names}. Restore an encrypted \
                 namespace or CRD by --namespace or --crd, from before its deletion began. {UNCHECKED_RESTORE}"
            ));
        }
        complaints.extend(self.complaints_about_marked(source, line)?);
        Ok(Verdict { warnings, complaints })
    }

    /// Returns the findings that do not fail the restore.
    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(key) = &self.owned {
            warnings.push(format!(
                "objects such as {} have owners, and Kubernetes deletes them if those are missing: --namespace \
                 restores owners first",
                key_text(key)
            ));
        }

        let missing = self.states.iter().filter(|(_, state)| **state == ScopeState::Missing);
        let missing: Vec<Scope> = missing.filter_map(|(key, _)| self.scope_of(key)).collect();
        if !missing.is_empty() {
            let flags = list(missing.iter().map(|scope| format!("{} {}", scope.kind.flag(), scope.name)));
            warnings.push(format!("the namespace or the CRD of some objects is missing. Restore it whole, by {flags}"));
        }

        warnings.extend(unreadable_now(&self.unreadable_scopes));
        if let Some(names) = self.left_pods.text() {
            warnings.push(format!("these Pods are not restored, and are left to their controllers: {names}"));
        }
        warnings.extend(self.pods.warnings(self.choice));
        warnings
    }

    /// Names the marked objects, and the commands that restore them from before their deletion began.
    fn complaints_about_marked(&self, source: &Source<'_>, line: &CommandLine) -> Result<Vec<String>> {
        let Some(names) = self.terminating.text() else { return Ok(Vec::new()) };
        let mut complaints = vec![format!(
            "left out, because they were being deleted then, and Kubernetes would delete them again: {names}"
        )];

        if self.has_more_others
            && let Some(earliest) = self.others.iter().min_by_key(|marked| marked.mod_revision)
            && let Some(prefix) = &self.others_prefix
        {
            let revision = earliest.revision_before(source)?;
            let command = self.restore_command(line, revision, |line| line.about(&Selection::prefix(prefix.clone())));
            complaints.push(format!(
                "run the commands below, and repeat this restore for the next objects. Or restore their whole prefix, \
                 which also revives keys that were deleted on purpose: {command}"
            ));
        }
        for marked in &self.others {
            let revision = marked.revision_before(source)?;
            let command = self.restore_command(line, revision, |line| line.about(&Selection::Key(marked.key.clone())));
            complaints.push(format!("restore this object from before its deletion began: {command}"));
        }
        for (scope, marked) in &self.scopes {
            let revision = marked.revision_before(source)?;
            let command = self.restore_command(line, revision, |line| line.with(scope.kind.flag(), &scope.name));
            complaints.push(format!("restore the {scope} with its objects, from before its deletion began: {command}"));
        }
        Ok(complaints)
    }

    /// Derives from `line` a restore at `revision`. `select` adds the words that say what to restore.
    fn restore_command(
        &self,
        line: &CommandLine,
        revision: i64,
        select: impl Fn(CommandLine) -> CommandLine,
    ) -> CommandLine {
        let root = &self.cluster_scope.root;
        line.derived("restore", |line| {
            let line = select(line).with("--revision", revision);
            if root == DEFAULT_ROOT { line } else { line.with("--kubernetes-prefix", key_text(root)) }
        })
    }

    /// Notes a marked object, so that the report can give a command for it. Only the first few get one.
    fn add_marked(&mut self, marked: Marked) {
        if let Some(scope) = self.scope_of(&marked.key) {
            if self.scopes.len() < COMMANDS_MAX {
                self.scopes.push((scope, marked));
            }
            return;
        }

        let prefix = self.others_prefix.get_or_insert_with(|| marked.key.clone());
        prefix.truncate(shared_bytes(prefix, &marked.key));
        if self.others.len() < COMMANDS_MAX {
            self.others.push(marked);
        } else {
            self.has_more_others = true;
        }
    }

    /// Returns the scope that a key defines. `None` unless it is the key of a Namespace or a CRD.
    fn scope_of(&self, key: &[u8]) -> Option<Scope> {
        let path = self.cluster_scope.path(key)?;
        let kind = match path.resource {
            NAMESPACES => ScopeKind::Namespace,
            DEFINITIONS => ScopeKind::Definition,
            _ => return None,
        };
        Some(Scope { kind, name: path.name.to_owned(), root: self.cluster_scope.root.clone() })
    }

    /// Returns the live state of a Namespace or a CRD. It asks the cluster unless the state is remembered.
    fn state_of(&mut self, key: &Bytes) -> Result<ScopeState> {
        if let Some(state) = self.states.get(key) {
            return Ok(*state);
        }

        let state = match self.cluster.get(key) {
            Ok(None) => ScopeState::Missing,
            Ok(Some(kv)) if Object::decode(&kv.value).is_some_and(|object| object.is_terminating()) => {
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

    /// Remembers the state of a Namespace or a CRD, unless [`STATES_MAX`] others are remembered.
    fn remember(&mut self, key: Bytes, state: ScopeState) {
        if self.states.len() < STATES_MAX || self.states.contains_key(&key) {
            self.states.insert(key, state);
        }
    }
}

impl Marked {
    /// Returns the last revision before the object's deletion began. If its earlier versions are compacted, it may have
    /// the mark there too. A restore from that revision then names an earlier one.
    fn revision_before(&self, source: &Source<'_>) -> Result<i64> {
        let versions = match source.versions_through(&self.key, self.mod_revision.max(source.revision())) {
            Err(error) if source::is_too_old(&error) || source::is_unimplemented(&error) => Vec::new(),
            versions => versions?,
        };
        Ok(before_deletion(&versions).map_or(self.mod_revision - 1, |earlier| earlier.revision))
    }
}
