//! The interface to backup storage. It mirrors the plugin interface `backup-target`.
//!
//! A target stores opaque bytes under an id. It may be any plugin, so its claims are trusted only after the backup
//! itself is checked.

use std::fmt;

/// The longest id, in bytes.
pub(crate) const ID_BYTES_MAX: usize = 128;

/// The longest listing. Beyond it only the newest backups are listed, and older ones appear as those are deleted. So a
/// base is never listed without its increments, and mistaken for unused. An entry takes about 300 bytes.
pub(crate) const LISTED_MAX: usize = 250_000;

/// The objects in one page of an object store's listing, which costs one request.
pub(crate) const PAGE_OBJECTS: usize = 1_000;

/// The minimum age at which the remains of an upload are removed, whoever began it.
pub(crate) const UNFINISHED_MS_MIN: u64 = 86_400_000;

/// Ends the format of an encrypted backup.
pub(crate) const ENCRYPTED_SUFFIX: &str = ".age";

/// Storage for backups.
pub trait Target: Send {
    /// Begins a backup. It counts as complete only after [`Upload::finish`].
    fn begin(&mut self, meta: &ObjectMeta) -> Result<Box<dyn Upload + '_>, TargetError>;

    /// Lists the backups, also those that were never finished. See [`LISTED_MAX`].
    fn list(&mut self) -> Result<Vec<ListedObject>, TargetError>;

    /// Begins the download of a backup.
    fn open(&mut self, id: &str) -> Result<Box<dyn Download + '_>, TargetError>;

    /// Removes a backup, finished or not. One that is gone already is not an error.
    fn remove(&mut self, id: &str) -> Result<(), TargetError>;

    /// Returns the SHA-256 that the target has stored beside a backup, in hex. Returns `None` if it has none.
    fn recorded_hash(&self, _id: &str) -> Option<String> {
        None
    }

    /// Returns the number of HTTP requests that the last listing took. A server may send many pages that show no
    /// object.
    fn listing_requests(&self) -> u32 {
        0
    }

    /// Announces the removal of many tail segments. A target may list them once, in place of a look-up for each.
    fn expect_removals(&mut self) {}

    /// Returns another handle to the same storage, for a download on another thread. Returns `None` if the target
    /// allows only one download at a time.
    fn another(&self) -> Option<Box<dyn Target>> {
        None
    }
}

/// A backup that is being written to the target.
pub trait Upload {
    /// Appends bytes to the backup.
    fn write(&mut self, chunk: &[u8]) -> Result<(), TargetError>;

    /// Completes the backup. It is durable when this returns. `sha256` is the hash of all that was written.
    fn finish(self: Box<Self>, sha256: [u8; 32]) -> Result<UploadReceipt, TargetError>;

    /// Removes the part that was written, as far as that is possible.
    fn abort(self: Box<Self>);
}

/// A backup that is being read from the target.
pub trait Download {
    /// Returns the next bytes, `max` at most. Empty at the end.
    fn read(&mut self, max: usize) -> Result<Vec<u8>, TargetError>;
}

/// The metadata that a target stores with a backup.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct ObjectMeta {
    /// 1 to [`ID_BYTES_MAX`] letters, digits, `-`, `_` and `.`, and no `.` at the front.
    pub id: String,
    /// The backup that this one builds on. `None` for a full one.
    pub base: Option<String>,
    pub revision: i64,
    /// The last Raft index in the backup.
    pub raft_index: u64,
    pub cluster: u64,
    /// The expected size. The true one may differ a little.
    pub size_hint_bytes: u64,
    pub format: String,
}

/// An entry in a target's listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedObject {
    /// Only the id is reliable for an unfinished backup.
    pub meta: ObjectMeta,
    pub bytes: u64,
    pub is_complete: bool,
}

impl ListedObject {
    /// Returns true if the format says that the object is encrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.meta.format.ends_with(ENCRYPTED_SUFFIX)
    }
}

/// A backup that was finished.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UploadReceipt {
    pub bytes: u64,
    /// A path or a URL, for people.
    pub location: String,
}

/// Finds a backup in a list that is sorted by id.
pub(crate) fn find<'a>(objects: &'a [ListedObject], id: &str) -> Option<&'a ListedObject> {
    let index = objects.binary_search_by(|object| object.meta.id.as_str().cmp(id)).ok()?;
    Some(&objects[index])
}

/// A failed call to a target.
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
            Self::Transient { text, .. } | Self::Permanent(text) => f.write_str(text),
        }
    }
}

impl std::error::Error for TargetError {}

/// Checks that `id` is valid as the id of an object. A valid id can't name a path outside its target.
pub(crate) fn check_id(id: &str) -> Result<(), TargetError> {
    let has_valid_length = (1..=ID_BYTES_MAX).contains(&id.len());
    let has_valid_bytes = id.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'));
    if has_valid_length && has_valid_bytes && !id.starts_with('.') {
        return Ok(());
    }

    Err(TargetError::Permanent(format!(
        "{id:?} is not a valid backup id: it must have 1 to {ID_BYTES_MAX} letters, digits, '-', '_' or '.', and must \
         not begin with '.'"
    )))
}
