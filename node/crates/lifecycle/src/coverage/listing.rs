//! Lists the content of a store, and carries that list from the child process to the member.
//!
//! ```text
//! a line of JSON | version ... | 0 u32      version: length u32, key, revision i64, sub-revision u32, kind u8, digest u128
//! ```

use std::io::{self, BufRead, Read, Write};

use bytes::{Buf as _, Bytes};
use kuorum_base::clock::throttle;
use kuorum_member::member_state::CopyRevision;
use kuorum_state::auth::{self, AuthState};
use kuorum_state::fingerprint::{self, LogFingerprint};
use kuorum_state::policy::epoch;
use kuorum_state::policy::plugins::SavedPolicy;
use kuorum_store::mvcc::StoreExport;
use kuorum_store::mvcc::record;
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use kuorum_store::storage::{Keyspace, StorageError};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::decision::{Content, Settings, Summary, Version};
use crate::salvage::{Findings, WalFault};

/// The head has 40 bytes for each user and role.
const HEAD_BYTES_MAX: u64 = 64 << 20;
/// The bytes of a version after its key.
const VERSION_BYTES: usize = 8 + 4 + 1 + 16;
const BAD_VERSION: StorageError = StorageError::CorruptRecord { what: "a version record is malformed" };

#[derive(Serialize, Deserialize)]
pub(super) enum Head {
    /// The versions follow.
    Listed {
        revision: CopyRevision,
        summary: Summary,
    },
    /// The copy has neither a store nor a WAL.
    Empty,
    Unread {
        revision: Option<CopyRevision>,
        reason: String,
        is_transient: bool,
    },
}

/// Describes a store that has lost nothing.
pub fn summary(export: &StoreExport) -> Result<Summary, StorageError> {
    let users = AuthState::from_records(export.sys_scan(auth::RECORD_PREFIX)?);
    let users = users.ok_or(StorageError::CorruptRecord { what: "a record of a user or a role" })?;
    let records = users.to_etcd().into_iter().flatten().map(|(_, record)| xxh3_128(&record));
    let digests = records.chain(users.is_enabled().then(|| xxh3_128(b"enabled"))).collect();
    let policy = SavedPolicy::of_export(export)?;
    let revisions = policy.plugins().flat_map(|plugin| {
        [&plugin.current, &plugin.candidate, &plugin.previous].into_iter().flatten().map(|revision| {
            xxh3_128(&[plugin.name.as_bytes(), &revision.sha256[..], revision.config.as_bytes()].concat())
        })
    });
    let epoch =
        export.sys_get(epoch::RECORD_KEY)?.and_then(|record| record.first_chunk().copied().map(u64::from_be_bytes));
    Ok(Summary {
        revision: export.revision.0,
        compacted: export.compacted.0,
        exact_through: export.revision.0,
        has_all_versions: true,
        uncommitted_entries: 0,
        has_corrupt_end: false,
        log: LogFingerprint::new(export.sys_get(fingerprint::RECORD_KEY)?, export.applied),
        users: Settings { generation: users.revision(), digests },
        plugins: Settings { generation: epoch.unwrap_or(0), digests: revisions.collect() },
    })
}

impl Summary {
    /// Allows for what a salvage has lost.
    pub(super) fn with_findings(mut self, findings: &Findings) -> Self {
        self.exact_through = findings.replay.exact_through.map_or(self.revision, |revision| revision.0);
        self.has_all_versions = findings.has_all_versions();
        self.uncommitted_entries = findings.replay.uncommitted;
        self.log = findings.log.clone();
        // An end that is cut off or missing has left nothing to keep.
        self.has_corrupt_end =
            matches!(&findings.wal_fault, Some(WalFault::LostEnd(corruption)) if corruption.is_corrupt_record());
        if findings.lost_settings.is_some() {
            // Repeated entries have raised it.
            self.users.generation = 0;
        }
        self
    }
}

/// The versions of a store, in key order, each key's newest first. Some that a compaction has superseded may be among
/// them.
pub fn versions(export: StoreExport) -> impl Iterator<Item = Result<Version, StorageError>> {
    versions_without(export, None)
}

/// Like [`versions`]. A value that begins with `placeholder` is lost.
pub(super) fn versions_without(
    export: StoreExport,
    placeholder: Option<Bytes>,
) -> impl Iterator<Item = Result<Version, StorageError>> {
    let revision = export.revision;
    let records = export.into_records().take_while(|found| matches!(found, Ok((Keyspace::Kv, _)) | Err(_)));
    let versions = records.map(move |found| {
        throttle::pause_if_due();
        let (_, (record_key, record)) = found?;
        let (prefix, id) = record::split_kv_key(&record_key).ok_or(BAD_VERSION)?;
        let content = match record::value_record(&record) {
            Some(put) if placeholder.as_ref().is_some_and(|lost| put.value.starts_with(lost)) => Content::Lost,
            Some(put) => Content::Put(xxh3_128(put.value)),
            None if record::is_tombstone(&record) => Content::Deletion,
            None => return Err(BAD_VERSION),
        };
        Ok(Version { key: record::unescape(prefix), id, content })
    });
    versions.filter(move |found| !matches!(found, Ok(version) if version.id.main > revision))
}

pub(super) fn write_head(out: &mut impl Write, head: &Head) -> io::Result<()> {
    serde_json::to_writer(&mut *out, head)?;
    out.write_all(b"\n").and_then(|()| out.flush())
}

pub(super) fn read_head(from: &mut impl BufRead) -> io::Result<Head> {
    let mut line = Vec::new();
    from.take(HEAD_BYTES_MAX).read_until(b'\n', &mut line)?;
    serde_json::from_slice(&line).map_err(|_| io::Error::other("the process that reads the copy has ended early"))
}

pub(super) fn write_version(out: &mut impl Write, Version { key, id, content }: &Version) -> io::Result<()> {
    let (kind, digest) = match content {
        Content::Put(digest) => (0, *digest),
        Content::Deletion => (1, 0),
        Content::Lost => (2, 0),
    };
    let length = u32::try_from(key.len() + VERSION_BYTES).map_err(io::Error::other)?.to_be_bytes();
    let parts: [&[u8]; 6] =
        [&length, key, &id.main.0.to_be_bytes(), &id.sub.to_be_bytes(), &[kind], &digest.to_be_bytes()];
    parts.into_iter().try_for_each(|part| out.write_all(part))
}

pub(super) fn write_end(out: &mut impl Write) -> io::Result<()> {
    out.write_all(&[0; 4]).and_then(|()| out.flush())
}

/// `None` at the end. A list that is cut short is an error.
pub(super) fn read_version(from: &mut impl Read) -> io::Result<Option<Version>> {
    let (mut length, mut key) = ([0; 4], Vec::new());
    from.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length);
    if length == 0 {
        return Ok(None);
    }
    from.take(length.into()).read_to_end(&mut key)?;
    let key_bytes = key.len().checked_sub(VERSION_BYTES).filter(|_| key.len() == length as usize);
    let rest = key.split_off(key_bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
    let mut rest = &rest[..];
    let id = ChangeId { main: Revision(rest.get_i64()), sub: rest.get_u32() };
    let content = match rest.get_u8() {
        0 => Content::Put(rest.get_u128()),
        1 => Content::Deletion,
        _ => Content::Lost,
    };
    Ok(Some(Version { key, id, content }))
}
