//! Reads the name that the SDK gives to a blob: `ID@REVISION@RAFT_INDEX@CLUSTER@FORMAT@BASE`.

/// The beginning of the format of a piece of the tail.
const PIECE_FORMAT: &str = "kuorum-tail-";
/// The end of the id of a marker.
const MARKER_ID: &str = "-proof";
/// A part of the id of each piece.
pub(crate) const PIECE_MARK: &str = "-tail-";

/// The kind of a blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Full,
    Increment,
    /// Says what a member knows about its base, such as that it was verified. Nothing builds on it.
    Marker,
    /// A piece of the tail. There is one every few seconds, it lives for minutes, and its id is random.
    Piece,
}

pub(crate) fn kind(name: &str) -> Kind {
    match base(name) {
        Some(_) if id(name).ends_with(MARKER_ID) => Kind::Marker,
        Some(_) => Kind::Increment,
        None if name.rsplit('@').nth(1).is_some_and(|format| format.starts_with(PIECE_FORMAT)) => Kind::Piece,
        None => Kind::Full,
    }
}

pub(crate) fn id(name: &str) -> &str {
    name.split_once('@').map_or(name, |(id, _)| id)
}

/// The id of the backup that a blob builds on.
pub(crate) fn base(name: &str) -> Option<&str> {
    name.rsplit_once('@').map(|(_, base)| base).filter(|base| !base.is_empty())
}

/// The last Raft index in a blob.
pub(crate) fn raft_index(name: &str) -> Option<u64> {
    name.split('@').nth(2)?.parse().ok()
}

/// The part of the format that names the history. Raft indexes compare only within one.
pub(crate) fn branch(name: &str) -> Option<&str> {
    let (_, rest) = name.split_once("%2bh")?;
    rest.split(['%', '.', '@']).next()
}

/// Whether an id is that of a full backup.
pub(crate) fn is_id_of_full(id: &str) -> bool {
    id.ends_with("-full")
}
