//! Lists the content of a store, and carries that list from the child process to the member.
//!
//! ```text
//! listing: head (a line of JSON) | version ... | 0 u32
//! version: length u32, key, revision i64, sub-revision u32, kind u8, digest u128
//! ```

use std::collections::BTreeSet;
use std::io::{self, BufRead, Read, Write};

use bytes::{Buf as _, Bytes};
use kuorum_base::clock::throttle;
use kuorum_member::member_state::CopyRevision;
use kuorum_proto::kuorum::v1::BackupCatalog;
use kuorum_state::auth::{self, AuthState};
use kuorum_state::fingerprint::{self, LogFingerprint};
use kuorum_state::policy::plugins::SavedPolicy;
use kuorum_state::policy::{catalog, epoch};
use kuorum_store::mvcc::StoreExport;
use kuorum_store::mvcc::record;
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use kuorum_store::storage::{Keyspace, StorageError};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::decision::{Content, Settings, Summary, Version};
use crate::salvage::{Findings, WalFault};

/// The head has 40 bytes for each user and role.
const HEAD_BYTES_MAX: u64 = 64 << 20;
/// The bytes of a version after its key.
const VERSION_BYTES: usize = 8 + 4 + 1 + 16;
const BAD_VERSION: StorageError = StorageError::CorruptRecord { what: "a version record is malformed" };

/// The codes of [`Content`] in a listing.
const KIND_PUT: u8 = 0;
const KIND_DELETION: u8 = 1;
const KIND_LOST: u8 = 2;

/// The first line of a listing.
#[derive(Serialize, Deserialize)]
pub(super) enum Head {
    /// The versions follow.
    Listed { revision: CopyRevision, summary: Summary },
    /// The copy has neither a store nor a WAL.
    Empty,
    /// The copy could not be read completely, so no versions follow.
    Unread { revision: Option<CopyRevision>, reason: String, is_transient: bool },
}

/// Returns the summary of a store, on the assumption that it has lost nothing.
pub fn summary(export: &StoreExport) -> Result<Summary, StorageError> {
    let users = user_settings(export)?;
    let plugins = plugin_settings(export)?;
    Ok(Summary {
        revision: export.revision.0,
        compacted: export.compacted.0,
        exact_through: export.revision.0,
        has_all_versions: true,
        uncommitted_entries: 0,
        has_corrupt_end: false,
        log: LogFingerprint::new(export.sys_get(fingerprint::RECORD_KEY)?, export.applied),
        restored_revision: restored_revision(export)?,
        users,
        plugins,
    })
}

/// Returns the auth revision, with a digest for each user and role, and one more if authentication is on.
fn user_settings(export: &StoreExport) -> Result<Settings, StorageError> {
    let users = AuthState::from_records(export.sys_scan(auth::RECORD_PREFIX)?);
    let users = users.ok_or(StorageError::CorruptRecord { what: "a record of a user or a role" })?;

    let mut digests = BTreeSet::new();
    for (_, record) in users.to_etcd().into_iter().flatten() {
        digests.insert(xxh3_128(&record));
    }
    if users.is_enabled() {
        digests.insert(xxh3_128(b"enabled"));
    }
    Ok(Settings { generation: users.revision(), digests })
}

/// Reads the restored revision from the history record. A record that can't be decoded tells of no restore.
fn restored_revision(export: &StoreExport) -> Result<Option<i64>, StorageError> {
    let record = export.sys_get(catalog::RECORD_KEY)?.unwrap_or_default();
    let history = BackupCatalog::decode(record).unwrap_or_default().history;
    Ok(history.and_then(|history| history.restored).map(|restored| restored.revision))
}

/// Returns the policy epoch, with a digest of the name, component and configuration of each plugin revision.
fn plugin_settings(export: &StoreExport) -> Result<Settings, StorageError> {
    let policy = SavedPolicy::of_export(export)?;
    let mut digests = BTreeSet::new();
    for plugin in policy.plugins() {
        for revision in [&plugin.current, &plugin.candidate, &plugin.previous].into_iter().flatten() {
            let content = [plugin.name.as_bytes(), &revision.sha256[..], revision.config.as_bytes()].concat();
            digests.insert(xxh3_128(&content));
        }
    }

    let epoch_record = export.sys_get(epoch::RECORD_KEY)?;
    let epoch = epoch_record.and_then(|record| record.first_chunk().copied().map(u64::from_be_bytes));
    Ok(Settings { generation: epoch.unwrap_or(0), digests })
}

impl Summary {
    /// Adjusts the summary of a salvaged store for the losses that the salvage found.
    pub(super) fn with_findings(mut self, findings: &Findings) -> Self {
        self.exact_through = findings.replay.exact_through.map_or(self.revision, |revision| revision.0);
        self.has_all_versions = findings.has_all_versions();
        self.uncommitted_entries = findings.replay.uncommitted;
        self.log = findings.log.clone();

        // A truncated or missing end of the WAL leaves no bytes that are worth keeping.
        self.has_corrupt_end =
            matches!(&findings.wal_fault, Some(WalFault::LostEnd(corruption)) if corruption.is_corrupt_record());
        if findings.lost_settings.is_some() {
            // The salvage has applied auth changes a second time, which raised the auth revision.
            self.users.generation = 0;
        }
        self
    }
}

/// Returns the versions of a store in key order, each key's newest first. They may include versions that a compaction
/// has superseded.
pub fn versions(export: StoreExport) -> impl Iterator<Item = Result<Version, StorageError>> {
    versions_with_losses(export, None)
}

/// Returns the versions of a store in the order of [`versions`]. A value that begins with `placeholder` is listed as
/// [`Content::Lost`].
pub(super) fn versions_with_losses(
    export: StoreExport,
    placeholder: Option<Bytes>,
) -> impl Iterator<Item = Result<Version, StorageError>> {
    let export_revision = export.revision;
    // The records of keys come first.
    let key_records = export.into_records().take_while(|found| matches!(found, Ok((Keyspace::Kv, _)) | Err(_)));
    let versions = key_records.map(move |found| {
        throttle::pause_if_due();
        let (_, (record_key, record)) = found?;
        decode_version(&record_key, &record, placeholder.as_deref())
    });

    versions.filter(move |found| match found {
        Ok(version) => version.id.main <= export_revision,
        Err(_) => true,
    })
}

/// Decodes a stored record into a version. Fails if the record is neither a put nor a tombstone.
fn decode_version(record_key: &[u8], record: &[u8], placeholder: Option<&[u8]>) -> Result<Version, StorageError> {
    let (escaped_key, id) = record::split_kv_key(record_key).ok_or(BAD_VERSION)?;
    let content = match record::value_record(record) {
        Some(put) if placeholder.is_some_and(|placeholder| put.value.starts_with(placeholder)) => Content::Lost,
        Some(put) => Content::Put(xxh3_128(put.value)),
        None if record::is_tombstone(record) => Content::Deletion,
        None => return Err(BAD_VERSION),
    };
    Ok(Version { key: record::unescape(escaped_key), id, content })
}

/// Writes the first line of a listing, and flushes it.
pub(super) fn write_head(out: &mut impl Write, head: &Head) -> io::Result<()> {
    serde_json::to_writer(&mut *out, head)?;
    out.write_all(b"\n")?;
    out.flush()
}

/// Reads the first line of a listing. Fails if the child process ended before it wrote the whole line.
pub(super) fn read_head(from: &mut impl BufRead) -> io::Result<Head> {
    let mut line = Vec::new();
    from.take(HEAD_BYTES_MAX).read_until(b'\n', &mut line)?;
    serde_json::from_slice(&line).map_err(|_| io::Error::other("the process that reads the copy ended early"))
}

/// Appends one version to a listing. Numbers are big-endian.
pub(super) fn write_version(out: &mut impl Write, Version { key, id, content }: &Version) -> io::Result<()> {
    let (kind, digest) = match content {
        Content::Put(digest) => (KIND_PUT, *digest),
        Content::Deletion => (KIND_DELETION, 0),
        Content::Lost => (KIND_LOST, 0),
    };
    let length = u32::try_from(key.len() + VERSION_BYTES).map_err(io::Error::other)?;

    out.write_all(&length.to_be_bytes())?;
    out.write_all(key)?;
    out.write_all(&id.main.0.to_be_bytes())?;
    out.write_all(&id.sub.to_be_bytes())?;
    out.write_all(&[kind])?;
    out.write_all(&digest.to_be_bytes())
}

/// Ends a listing with a length of zero, and flushes it.
pub(super) fn write_end(out: &mut impl Write) -> io::Result<()> {
    out.write_all(&[0; 4])?;
    out.flush()
}

/// Reads the next version of a listing. Returns `None` at the end mark. A truncated listing is an error.
pub(super) fn read_version(from: &mut impl Read) -> io::Result<Option<Version>> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length);
    if length == 0 {
        return Ok(None);
    }

    let mut bytes = Vec::new();
    from.take(length.into()).read_to_end(&mut bytes)?;
    if bytes.len() != length as usize || bytes.len() < VERSION_BYTES {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    let fields = bytes.split_off(bytes.len() - VERSION_BYTES);
    let mut fields = &fields[..];
    let id = ChangeId { main: Revision(fields.get_i64()), sub: fields.get_u32() };
    let content = match fields.get_u8() {
        KIND_PUT => Content::Put(fields.get_u128()),
        KIND_DELETION => Content::Deletion,
        _ => Content::Lost,
    };
    Ok(Some(Version { key: bytes, id, content }))
}
