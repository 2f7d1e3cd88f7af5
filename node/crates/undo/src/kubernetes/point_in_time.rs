//! Refuses a point in time at which the namespace or the CRD was being deleted or was gone, and finds an earlier one.
//!
//! Kubernetes would delete a namespace again that returns with a deletionTimestamp. Some of its objects are gone by
//! then, too.

use anyhow::{Result, anyhow, bail};
use kuorum_base::clock::date;
use kuorum_client::output::key_text;
use kuorum_proto::mvccpb::event::EventType;
use kuorum_proto::mvccpb::{Event, KeyValue};
use kuorum_store::bursts::shared_bytes;
use kuorum_store::mvcc::key_range::KeyRange;

use super::object::{self, Object};
use super::warnings::list;
use super::{NAMESPACES, Scope};
use crate::archive::Origin;
use crate::arguments::{PointInTime, Selection};
use crate::backups_hint::BackupsHint;
use crate::cluster::{self, Cluster, Fields, ReadAt};
use crate::command::CommandLine;
use crate::origin;
use crate::source::{self, Source};

/// The revision before the oldest known step of a namespace's deletion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Earlier {
    pub(super) revision: i64,
    /// False if the namespace's version at that revision is compacted. Its deletion may have begun by then.
    pub(super) is_known: bool,
    /// The deletionTimestamp, by the API server's clock.
    pub(super) begun_ms: Option<u64>,
}

struct Check<'a> {
    source: &'a Source<'a>,
    scope: &'a Scope,
    cluster: &'a Cluster,
    /// The running command without its point in time and `--yes`, since the user has not seen a plan for another time.
    line: CommandLine,
}

/// Fails unless the source has the namespace or the CRD, and its deletion had not begun. The error names a command for
/// a better point in time. `line` is the command that is running.
pub(crate) fn check_point_in_time(
    source: &Source<'_>,
    scope: &Scope,
    cluster: &Cluster,
    line: &CommandLine,
) -> Result<()> {
    check_permission(scope, cluster)?;

    let line = line.without(&["--time", "--revision", "--planned-at", "--yes"]);
    let check = Check { source, scope, cluster, line };
    let key = scope.key();
    let revision = source.revision();
    let found = source.scan(KeyRange::One(&key), Fields::All).next().transpose()?;

    let state = match &found {
        None => "was gone",
        Some(kv) if Object::decode(&kv.value).is_some_and(|object| object.is_terminating()) => "was being deleted",
        Some(kv) => return check.check_existing(kv),
    };
    let problem = format!("the {scope} {state} at revision {revision}");

    let versions = match source.versions(&key) {
        Err(error) if source::is_unimplemented(&error) => bail!(
            "{problem}. Name a --revision before its deletion began. The server is an etcd or an older release of \
             Kuorum, and can't find that revision"
        ),
        versions => versions?,
    };
    if versions.is_empty() && found.is_none() {
        bail!("{}. {}", describe_missing(source, scope)?, check.advice_for_missing()?);
    }
    bail!("{problem}. {}", check.advice(&versions))
}

impl Check<'_> {
    /// Checks a scope that the source has as `kv`, without a readable deletionTimestamp.
    fn check_existing(&self, kv: &KeyValue) -> Result<()> {
        let Self { source, scope, line, .. } = self;
        let is_live_state = !source.is_point_named() && source.origin().is_none();
        if is_live_state {
            return Err(self.ask_for_point()?);
        }

        // An encrypted scope hides its deletionTimestamp. If it is also empty, its deletion may have been under way.
        if object::may_hide_deletion(kv) && !has_objects(source, scope)? {
            bail!(
                "the {scope} had no objects at revision {}, and its value can't be read, so it may have been \
                 terminating. Restore it from before its last write: {}",
                source.revision(),
                line.with("--revision", kv.mod_revision - 1)
            );
        }

        if source.is_point_named() { Ok(()) } else { self.warn_of_better_points() }
    }

    /// Returns the error for a restore from the live cluster's present state, from which nothing is missing.
    fn ask_for_point(&self) -> Result<anyhow::Error> {
        let scope = self.scope;
        let versions = self.live_versions()?;
        let deletion = last_deletion(&versions);
        if !deletion.is_empty() {
            return Ok(anyhow!("the {scope} was deleted and created again. {}", self.advice(deletion)));
        }

        let log = self.line.log_of(&scope.all_keys()).with_switch("--deletes");
        Ok(anyhow!(
            "the {scope} exists: name a point in time with --time or --revision. To see when keys were deleted: {log}"
        ))
    }

    /// Warns if the end of the backups or the snapshot is a poor point to restore. It may be long before the deletion,
    /// or after the scope was created again.
    fn warn_of_better_points(&self) -> Result<()> {
        let Self { source, scope, cluster, line } = self;
        let is_same_cluster = origin::other_cluster(source, cluster, scope.all_keys().range())?.is_none();
        let live_versions = if is_same_cluster { self.live_versions()? } else { Vec::new() };
        let archived_versions = source.versions(&scope.key())?;

        if let Some(Earlier { revision, is_known, .. }) = before_deletion(last_deletion(&live_versions))
            && revision > source.revision()
        {
            let line = line.with("--revision", revision);
            let advice = if is_known {
                format!("The live history has it as it was then: {}", line.without_source())
            } else {
                format!("Run `{}`, and then read the backups: {line}", line.backup_now())
            };
            source.warnings.add(format!("the {scope} was deleted only after revision {revision}. {advice}"));
            return Ok(());
        }

        let deletion = last_deletion(&archived_versions);
        if !deletion.is_empty() {
            let advice = self.advice(deletion);
            source.warnings.add(format!("the {scope} had been deleted and created again by then. {advice}"));
        }
        Ok(())
    }

    /// Returns the versions of the scope's key in the live history. Empty if the server can't list them.
    fn live_versions(&self) -> Result<Vec<Event>> {
        match source::live_versions(self.cluster, &self.scope.key(), 0) {
            Err(error) if source::is_unimplemented(&error) => Ok(Vec::new()),
            versions => versions,
        }
    }

    /// Says how to reach the state before the deletion with which `versions` begins.
    fn advice(&self, versions: &[Event]) -> String {
        let Some(Earlier { revision, is_known, begun_ms }) = before_deletion(versions) else {
            let log = self.line.log_of(&Selection::Key(self.scope.key()));
            return format!("Name a --time before its deletion began. To see when it was written: {log}");
        };

        // If the deletion had begun by that revision, the command is refused in turn, and names an earlier one.
        let line = self.line.with("--revision", revision);
        match (is_known, self.source.origin()) {
            (true, _) | (false, Some(Origin::Cluster(_))) => {
                format!("Restore it from before the deletion began: {line}")
            }
            (false, Some(Origin::Members(_) | Origin::Unknown)) => {
                let began = begun_ms.map(|at_ms| format!(", at about {}", date::text(at_ms))).unwrap_or_default();
                format!(
                    "With --from, name a snapshot or backups from before its deletion began{began}. If they end before \
                     revision {revision}, the later writes are not restored"
                )
            }
            (false, None) => {
                let advice = BackupsHint::of(self.cluster, PointInTime::Revision(revision)).advice(&line);
                format!("The history before its deletion is compacted. {advice}")
            }
        }
    }

    /// Says how to find a namespace of which the source has no trace.
    fn advice_for_missing(&self) -> Result<String> {
        let compacted = self.source.compacted()?;
        let kind = self.scope.kind;
        if compacted < 1 {
            let log = self.line.log_of(&self.scope.all_of(kind.resource()));
            return Ok(format!("To see when {}s were written: {log}", kind.noun()));
        }

        let log = self.line.log_of(&Selection::Key(self.scope.key())).with_switch("--deletes");
        let advice = match self.source.origin() {
            None => BackupsHint::of(self.cluster, PointInTime::Revision(compacted)).advice(&log),
            Some(Origin::Cluster(_)) => format!("Find it in their log: {log}"),
            Some(Origin::Members(_) | Origin::Unknown) => {
                return Ok("If it was deleted earlier, name an earlier snapshot or backups with --from".to_owned());
            }
        };
        Ok(format!("A deletion up to revision {compacted} is compacted, and only backups have it. {advice}"))
    }
}

/// Returns whether the scope has any object in the source. Events do not count, since they outlast the other objects.
fn has_objects(source: &Source<'_>, scope: &Scope) -> Result<bool> {
    for kv in source.scan(scope.searched_keys().range(), Fields::KeysOnly) {
        if scope.path(&kv?.key).is_some_and(|path| scope.contains(&path) && path.resource != "events") {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Fails unless the user may read all keys of the API server. The objects of a namespace are spread over all resources,
/// and are compared with those of other namespaces.
fn check_permission(scope: &Scope, cluster: &Cluster) -> Result<()> {
    match cluster.scan(scope.all_keys().range(), ReadAt::Now, Fields::KeysOnly).next().transpose() {
        Err(error) if cluster::is_denied(&error) => {
            bail!(
                "permission denied: {} needs read permission for the whole prefix {}",
                scope.kind.flag(),
                key_text(&scope.root)
            )
        }
        read => read.map(drop),
    }
}

/// Returns the versions from the newest step of a deletion back. Empty if there was no deletion. `versions` has the
/// newest first.
fn last_deletion(versions: &[Event]) -> &[Event] {
    match versions.iter().position(is_deletion_step) {
        Some(newest_step) => &versions[newest_step..],
        None => &[],
    }
}

/// Returns whether an event deletes the key, or puts an object with a deletionTimestamp.
fn is_deletion_step(event: &Event) -> bool {
    if event.r#type() == EventType::Delete {
        return true;
    }
    let object = event.kv.as_ref().and_then(|kv| Object::decode(&kv.value));
    object.is_some_and(|object| object.is_terminating())
}

/// Returns the last revision before the deletion with which `versions` begins. `versions` has the newest first.
/// Returns `None` if it does not begin with a deletion, or if a version can't be decoded.
pub(super) fn before_deletion(versions: &[Event]) -> Option<Earlier> {
    let mut earlier = None;
    let mut begun_ms = None;
    for event in versions {
        let kv = event.kv.as_ref()?;
        if event.r#type() == EventType::Put {
            let object = Object::decode(&kv.value)?;
            if !object.is_terminating() {
                // This version is from before the deletion, so the oldest step that was seen is the first one.
                return earlier.map(|earlier| Earlier { is_known: true, ..earlier });
            }
            begun_ms = object.deletion_ms;
        }
        earlier = Some(Earlier { revision: kv.mod_revision - 1, is_known: false, begun_ms });
    }
    earlier
}

/// Says that the scope does not exist, and lists those that do, the most similar names first. Fails if the source has
/// no namespace at all, which points to a wrong `--kubernetes-prefix`.
fn describe_missing(source: &Source<'_>, scope: &Scope) -> Result<String> {
    let all = scope.all_of(scope.kind.resource());
    let mut names: Vec<String> = Vec::new();
    for kv in source.scan(all.range(), Fields::KeysOnly) {
        if let Some(path) = scope.path(&kv?.key) {
            names.push(path.name.to_owned());
        }
    }

    let name = &scope.name;
    let revision = source.revision();
    let problem = format!("there is no {} {name:?} at revision {revision}", scope.kind.noun());
    if names.is_empty() {
        // A cluster may have no CRD, but it always has namespaces.
        let namespaces = scope.all_of(NAMESPACES);
        if source.scan(namespaces.range(), Fields::KeysOnly).next().transpose()?.is_none() {
            bail!("{}: set --kubernetes-prefix to the API server's --etcd-prefix", namespaces.none_at(revision));
        }
        return Ok(problem);
    }

    names.sort_by_key(|other| std::cmp::Reverse(shared_bytes(name.as_bytes(), other.as_bytes())));
    Ok(format!("{problem}, only {}", list(names.into_iter())))
}
