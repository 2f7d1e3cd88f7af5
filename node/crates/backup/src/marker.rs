//! Markers: small objects that record in a target what one member knows about a backup, their base.
//!
//! ```text
//! 20261219T182000123Z-r4711-proof           the chain up to the base was restored, and equals a member's store
//! 20261219T182000123Z-r4711-read-proof      the chain up to the base was read, and its checksums are right
//! 20261219T182000123Z-r4711-corrupt-proof   the base is corrupt
//! 20261219T182000123Z-r4711-sha256-proof    the base is encrypted, and the marker's format has its SHA-256
//! 20261219T182000123Z-r4711-moved-proof     the backups after the base are in another target
//! ```
//!
//! A listing shows all of that, and only the name of that target needs a download. Older builds know only the first
//! kind, and ignore the others. Plugins recognize a marker by the end of its id. Nothing here does I/O.

use std::collections::BTreeMap;
use std::fmt;

use kuorum_policy::backup_id::{BackupId, BackupKind};
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_store::mvcc::revision::Revision;

use crate::format;
use crate::target::ListedObject;

const ID_END: &str = "-proof";

/// The fact that a marker records. The module comment describes each.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MarkerKind {
    Verified,
    Read,
    Corrupt,
    Sha256,
    Moved,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MarkerId {
    /// The Unix time at which it was written.
    pub(crate) at_ms: u64,
    /// The revision of its base, or the one that the other target had reached.
    pub(crate) revision: Revision,
    pub(crate) kind: MarkerKind,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Marker {
    pub(crate) id: MarkerId,
    pub(crate) base: String,
    /// The leading digits of the base's SHA-256.
    pub(crate) sha256: Option<String>,
    pub(crate) successor: Option<SuccessorEnd>,
}

/// The markers of a listing, by the id of their base.
#[derive(Default)]
pub(crate) struct Markers(BTreeMap<String, Vec<Marker>>);

impl MarkerKind {
    /// Returns the text that stands for this kind in an id, before [`ID_END`].
    fn infix(self) -> &'static str {
        match self {
            Self::Verified => "",
            Self::Read => "-read",
            Self::Corrupt => "-corrupt",
            Self::Sha256 => "-sha256",
            Self::Moved => "-moved",
        }
    }

    /// Returns true if a marker of this kind says that a chain was intact.
    pub(crate) fn is_pass(self) -> bool {
        matches!(self, Self::Verified | Self::Read)
    }
}

impl MarkerId {
    /// Parses the id of a marker. Returns `None` for any other id, and for a kind that this build does not know.
    pub(crate) fn parse(id: &str) -> Option<Self> {
        let front = id.strip_suffix(ID_END)?;

        // `Verified` comes last, since its empty infix matches any id.
        let kinds =
            [MarkerKind::Read, MarkerKind::Corrupt, MarkerKind::Sha256, MarkerKind::Moved, MarkerKind::Verified];
        for kind in kinds {
            if let Some(stem) = front.strip_suffix(kind.infix()) {
                let BackupId { taken_ms, revision, .. } = BackupId::parse(&format!("{stem}{ID_END}"))?;
                return Some(Self { at_ms: taken_ms, revision, kind });
            }
        }
        None
    }
}

impl fmt::Display for MarkerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plain = BackupId { taken_ms: self.at_ms, revision: self.revision, kind: BackupKind::Marker }.to_string();
        write!(f, "{}{}{ID_END}", plain.trim_end_matches(ID_END), self.kind.infix())
    }
}

impl Marker {
    /// Reads a marker from a listed object. Returns `None` for any other object, and for an incomplete marker.
    pub(crate) fn of(object: &ListedObject) -> Option<Self> {
        if !object.is_complete {
            return None;
        }

        let id = MarkerId::parse(&object.meta.id)?;
        let sha256 = format::hash_in(&object.meta.format).map(str::to_owned);
        Some(Self {
            id,
            base: object.meta.base.clone()?,
            sha256,
            successor: SuccessorEnd::in_format(&object.meta.format),
        })
    }
}

/// The Raft log (branch) and the index that the backups have reached in the target that has replaced the marker's own.
/// It prints as a part of the marker's format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SuccessorEnd {
    pub(crate) branch: u64,
    pub(crate) index: u64,
}

impl SuccessorEnd {
    /// Returns the end of a successor whose most advanced object is `newest`.
    pub(crate) fn at(newest: &ExistingBackup) -> Self {
        Self { branch: newest.branch, index: newest.index }
    }

    /// Reads the end of the successor from a marker's format. Returns `None` if the format has none.
    pub(crate) fn in_format(format: &str) -> Option<Self> {
        Some(Self { branch: format::first_number(format, 'b')?, index: format::first_number(format, 'i')? })
    }
}

impl fmt::Display for SuccessorEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "+b{:x}+i{:x}", self.branch, self.index)
    }
}

impl Markers {
    /// Collects the complete markers in a listing.
    pub(crate) fn of(objects: &[ListedObject]) -> Self {
        let mut by_base: BTreeMap<String, Vec<Marker>> = BTreeMap::new();
        for marker in objects.iter().filter_map(Marker::of) {
            by_base.entry(marker.base.clone()).or_default().push(marker);
        }
        Self(by_base)
    }

    /// Returns the markers of the backup with this id.
    pub(crate) fn of_backup(&self, id: &str) -> &[Marker] {
        self.0.get(id).map_or(&[], Vec::as_slice)
    }

    /// Returns true if the backup with this id has a marker of this kind.
    pub(crate) fn has(&self, id: &str, kind: MarkerKind) -> bool {
        self.of_backup(id).iter().any(|marker| marker.id.kind == kind)
    }

    /// Returns the leading digits of a backup's SHA-256. Returns `None` if no marker has them, or if the markers
    /// disagree. The backup was then written twice.
    pub(crate) fn sha256(&self, id: &str) -> Option<&str> {
        let mut hashes = self.of_backup(id).iter().filter_map(|marker| marker.sha256.as_deref());
        let first = hashes.next()?;
        let all_agree = hashes.all(|other| other == first);
        if all_agree { Some(first) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::tests::object;

    #[test]
    fn older_builds_take_only_a_verification_for_a_marker() {
        for kind in [MarkerKind::Verified, MarkerKind::Read, MarkerKind::Corrupt, MarkerKind::Sha256, MarkerKind::Moved]
        {
            let id = MarkerId { at_ms: 1_234, revision: Revision(7), kind };
            assert_eq!(MarkerId::parse(&id.to_string()), Some(id));
            assert_eq!(BackupId::parse(&id.to_string()).is_some(), kind == MarkerKind::Verified, "{id}");
        }
        assert_eq!(MarkerId::parse("19700101T000001234Z-r7-later-proof"), None);
    }

    #[test]
    fn markers_that_disagree_give_no_hash() {
        let marker = |digit: &str| {
            let mut marker = object("19700101T000001234Z-r7-sha256-proof", Some("base"));
            marker.meta.format = format!("json{}", format::hash_part(&digit.repeat(64)));
            marker
        };
        assert_eq!(Markers::of(&[marker("a"), marker("a")]).sha256("base"), Some(&*"a".repeat(32)));
        assert_eq!(Markers::of(&[marker("a"), marker("b")]).sha256("base"), None);
    }
}
