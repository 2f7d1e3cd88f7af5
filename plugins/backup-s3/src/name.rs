//! Reads the name that the SDK gives to a blob: `ID@REVISION@RAFT_INDEX@CLUSTER@FORMAT@BASE`.

/// The beginning of the format of a piece of the tail.
const PIECE_FORMAT: &str = "kuorum-tail-";
/// The end of the id of a verification marker.
const MARKER_ID: &str = "-proof";

/// The kind of a blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Full,
    Increment,
    /// Says that its base was verified. Nothing builds on it.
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
