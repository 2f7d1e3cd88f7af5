//! The seam to a place where backups are kept. It mirrors the interface `backup-target` of plugins.
//!
//! A target keeps bytes under an id. It does not know their meaning. Nothing that it says is believed without a look at
//! the backup itself, because a target may be any program.

use std::fmt;

/// The longest id, in bytes.
pub(crate) const ID_BYTES_MAX: usize = 128;

/// The length of a list. Where there is more, the newest count, and older ones get their turn once some of these are deleted. So no
/// base is ever taken for one that nothing needs. An entry takes about 300 bytes.
pub(super) const LISTED_MAX: usize = 250_000;

/// A place for backups.
pub trait Target: Send {
    /// Begins a backup. It counts as whole only after [`Upload::finish`].
    fn begin(&mut self, meta: &Meta) -> Result<Box<dyn Upload + '_>, TargetError>;

    /// Lists the backups, also those that were never finished. See [`LISTED_MAX`].
    fn list(&mut self) -> Result<Vec<Object>, TargetError>;

    fn open(&mut self, id: &str) -> Result<Box<dyn Download + '_>, TargetError>;

    /// Removes a backup, finished or not. One that is gone already is no error.
    fn remove(&mut self, id: &str) -> Result<(), TargetError>;
}

/// A backup on its way to the target.
pub trait Upload {
    fn write(&mut self, chunk: &[u8]) -> Result<(), TargetError>;

    /// Makes the backup whole. It is durable when this returns. `sha256` is the hash of all that was written.
    fn finish(self: Box<Self>, sha256: [u8; 32]) -> Result<Stored, TargetError>;

    /// Removes the part that was written, as far as that is possible.
    fn abort(self: Box<Self>);
}

/// A backup on its way back.
pub trait Download {
    /// Returns the next bytes, `max` at most. Empty at the end.
    fn read(&mut self, max: usize) -> Result<Vec<u8>, TargetError>;
}

/// The facts that a target keeps beside a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Meta {
    /// 1 to [`ID_BYTES_MAX`] letters, digits, `-`, `_` and `.`, and no `.` at the front.
    pub id: String,
    /// The backup that this one goes on from. `None` for a full one.
    pub base: Option<String>,
    pub revision: i64,
    /// The last log entry in it.
    pub raft_index: u64,
    pub cluster: u64,
    /// The expected size. The true one may differ a little.
    pub size_hint_bytes: u64,
    pub format: String,
}

/// A backup in a target's list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Object {
    /// Only the id is sure for a backup that was never finished.
    pub meta: Meta,
    pub bytes: u64,
    pub(crate) is_complete: bool,
}

/// A backup that was finished.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stored {
    pub bytes: u64,
    /// A path or a URL, for people.
    pub location: String,
}

/// Finds a backup in a list that is sorted by id.
pub(super) fn find<'a>(objects: &'a [Object], id: &str) -> Option<&'a Object> {
    let place = objects.binary_search_by(|object| object.meta.id.as_str().cmp(id)).ok()?;
    Some(&objects[place])
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TargetError {
    /// The same call may work later.
    Transient {
        text: String,
        /// The earliest time for the next attempt, from now. 0 leaves it to the caller.
        retry_ms: u32,
    },
    Permanent(String),
}

impl fmt::Display for TargetError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TargetError::Transient { text, .. } | TargetError::Permanent(text) => f.write_str(text),
        }
    }
}

impl std::error::Error for TargetError {}

/// Checks an id. No id that passes can name a place outside of its target.
pub(crate) fn check_id(id: &str) -> Result<(), TargetError> {
    let is_fit = |letter: u8| letter.is_ascii_alphanumeric() || matches!(letter, b'-' | b'_' | b'.');
    if id.is_empty() || id.len() > ID_BYTES_MAX || id.starts_with('.') || !id.bytes().all(is_fit) {
        return Err(TargetError::Permanent(format!("{id:?} can't be the id of a backup")));
    }
    Ok(())
}
