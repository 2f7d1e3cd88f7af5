//! Refuses a moment at which the namespace was being deleted or was gone, and finds an earlier one.
//!
//! Kubernetes would delete a namespace again that returns with a deletionTimestamp. Some of its objects are gone by then, too.

use anyhow::{Result, bail};
use kuorum_base::clock::date;
use kuorum_proto::mvccpb::Event;
use kuorum_proto::mvccpb::event::EventType;
use kuorum_store::mvcc::key_range::KeyRange;

use super::object::Object;
use super::warnings::list;
use super::{NAMESPACES, Namespace};
use crate::cli::keys::archive::Origin;
use crate::cli::keys::arguments::Moment;
use crate::cli::keys::backups_hint::{self, BackupsHint};
use crate::cli::keys::cluster::{Cluster, Fields};
use crate::cli::keys::command::CommandLine;
use crate::cli::keys::source::Source;
use crate::client::output::key_text;

/// A deletionTimestamp is by the API server's clock, which may be ahead of the members'.
const CLOCK_MARGIN_MS: u64 = 2_000;

/// Fails unless the source has the namespace, and its deletion had not begun. `line` is the present command.
pub(in crate::cli::keys) fn check_moment(
    source: &Source<'_>,
    namespace: &Namespace,
    cluster: &Cluster,
    line: &CommandLine,
) -> Result<()> {
    let (key, name, revision) = (namespace.key(), &namespace.name, source.revision());
    let found = source.scan(KeyRange::One(&key), Fields::All).next().transpose()?;
    let state = match found.as_ref().map(|kv| Object::decode(&kv.value).and_then(|object| object.deletion_ms)) {
        Some(None) => return Ok(()),
        Some(Some(_)) => "was being deleted",
        None => "was gone",
    };
    let versions = source.versions(&key)?;
    let log = line.keys_and_connection().renamed("log").with("--prefix", key_text(&namespace.key_of(NAMESPACES, "")));
    if versions.is_empty() && found.is_none() {
        bail!("{}. To see when namespaces were deleted: {log}", describe_missing(source, namespace)?);
    }
    let problem = format!("the namespace {name} {state} at revision {revision}");
    // The user has not seen a plan for that moment.
    let line = line.without(&["--time", "--revision", "--planned-at", "--yes"]);
    match (before_deletion(&versions), source.origin()) {
        (Some(Moment::Revision(revision)), _) => {
            bail!("{problem}. Restore it from before the deletion began: {}", line.with("--revision", revision))
        }
        (Some(Moment::Time(at_ms)), Some(Origin::Cluster(_))) => {
            bail!("{problem}. Restore it from before the deletion began: {}", line.with("--time", date::text(at_ms)))
        }
        (Some(Moment::Time(at_ms)), Some(Origin::Members(_) | Origin::Unknown)) => {
            bail!("{problem}. Name a snapshot or backups from {} or earlier with --from", date::text(at_ms))
        }
        (Some(Moment::Time(at_ms)), None) => {
            let line = line.with("--time", date::text(at_ms));
            let line = match backups_hint::backup_flags(cluster) {
                BackupsHint::Flags(words) => line.with_words(&words),
                BackupsHint::Unknown | BackupsHint::NoBackups => line.with("--from", "BACKUPS"),
            };
            bail!("{problem}, and the history before its deletion is compacted. If you have backups: {line}")
        }
        (Some(Moment::Newest) | None, _) => {
            bail!("{problem}. Name a --time before its deletion began. To see when it was written: {log}")
        }
    }
}

/// The last moment at which a namespace existed and was not being deleted. `versions` has the newest first.
pub(super) fn before_deletion(versions: &[Event]) -> Option<Moment> {
    let (mut replaced_at, mut begun_ms) = (None, None);
    for event in versions {
        let kv = event.kv.as_ref()?;
        if event.r#type() == EventType::Put {
            match Object::decode(&kv.value)?.deletion_ms {
                None => return replaced_at.map(|revision: i64| Moment::Revision(revision - 1)),
                deletion_ms => begun_ms = deletion_ms,
            }
        }
        replaced_at = Some(kv.mod_revision);
    }
    begun_ms.map(|at_ms| Moment::Time(at_ms.saturating_sub(CLOCK_MARGIN_MS)))
}

/// Says which namespaces there were, those with the most similar names first.
fn describe_missing(source: &Source<'_>, namespace: &Namespace) -> Result<String> {
    let (all, revision, name) = (namespace.all_of(NAMESPACES), source.revision(), &namespace.name);
    let mut names: Vec<String> = Vec::new();
    for kv in source.scan(all.range(), Fields::KeysOnly) {
        names.extend(namespace.path(&kv?.key).map(|path| path.name.to_owned()));
    }
    if names.is_empty() {
        bail!("{}: set --kubernetes-prefix to the API server's --etcd-prefix", all.none_at(revision));
    }
    let common_bytes = |other: &String| name.bytes().zip(other.bytes()).take_while(|(a, b)| a == b).count();
    names.sort_by_key(|other| std::cmp::Reverse(common_bytes(other)));
    Ok(format!(
        "there is no namespace {name:?} at revision {revision}, only {}. If it was deleted earlier, name an earlier --time",
        list(names.into_iter())
    ))
}
