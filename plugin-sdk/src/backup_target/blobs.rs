//! Stores each backup as a blob whose name encodes the backup's metadata.
//!
//! ```text
//! <id>@<revision>@<raft index>@<cluster, hexadecimal>@<format>@<base, empty for a full backup>
//! ```
//!
//! Names are percent-encoded: every byte other than an ASCII letter, a digit, `-`, `_` or `.` becomes `%` and two hexadecimal
//! digits. A name is therefore valid as a file name, in a URL and as an object key.

use std::cell::RefCell;
use std::collections::BTreeMap;

use kuorum_plugin_support::percent::unescaped;

use super::{BackupTarget, Meta, Object, Stored};
use crate::{Failure, Plugin};

/// A part of the id of each piece of a tail. Such an id is random, so it names one blob.
const PIECE_MARK: &str = "-tail-";

thread_local! {
    /// The key of each piece in the last listing, by its id. The host lists once before it removes hundreds of pieces.
    static LISTED_PIECES: RefCell<BTreeMap<String, String>> = RefCell::default();
}

/// A plugin that stores blobs by name, in a directory or in an object store. Every such plugin is a [`BackupTarget`], because
/// a blob's name holds all metadata of its backup except the size estimate.
pub trait Blobs: Plugin {
    /// The writer of a new blob.
    type Writer: BlobWriter;

    /// Creates a blob. Fails if a blob with this name exists.
    fn create(&mut self, name: &str) -> Result<Self::Writer, Failure>;

    /// Lists the names and sizes in bytes of the committed blobs whose names begin with `prefix`. Other names in the result
    /// are ignored.
    fn list(&mut self, prefix: &str) -> Result<Vec<(String, u64)>, Failure>;

    /// Returns up to `max` bytes starting at `offset`. The result is empty at the end of the blob.
    fn get(&mut self, name: &str, offset: u64, max: u32) -> Result<Vec<u8>, Failure>;

    /// Deletes a blob.
    fn delete(&mut self, name: &str) -> Result<(), Failure>;

    /// Lists the committed blobs, and the remains of interrupted uploads, so that the host can remove those. Override it if a
    /// killed member can leave any.
    fn list_with_remains(&mut self, prefix: &str) -> Result<Vec<ListedBlob>, Failure> {
        let committed =
            |(name, bytes): (String, u64)| ListedBlob { key: name.clone(), name, bytes, is_committed: true };
        Ok(self.list(prefix)?.into_iter().map(committed).collect())
    }
}

/// A blob, or the remains of its upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedBlob {
    /// The name that it was created with.
    pub name: String,
    /// The name that [`Blobs::get`] and [`Blobs::delete`] are called with, such as that of a temporary file.
    pub key: String,
    /// The size.
    pub bytes: u64,
    /// False for the remains of an upload.
    pub is_committed: bool,
}

/// A blob that is being written. If it is dropped before it is committed, it leaves nothing behind.
pub trait BlobWriter: 'static {
    /// Appends a chunk of at most 1 MiB.
    fn append(&mut self, chunk: &[u8]) -> Result<(), Failure>;

    /// Makes the blob durable and visible.
    fn commit(self) -> Result<(), Failure>;
}

/// A backup that is being written to a blob.
#[doc(hidden)]
pub struct Writing<W> {
    meta: Meta,
    name: String,
    bytes: u64,
    writer: W,
}

impl<T: Blobs> BackupTarget for T {
    type Upload = Writing<T::Writer>;
    type Download = String;

    fn begin(&mut self, meta: Meta) -> Result<Self::Upload, Failure> {
        let name = name_of(&meta);
        let writer = self.create(&name)?;
        Ok(Writing { meta, name, bytes: 0, writer })
    }

    fn write(&mut self, upload: &mut Self::Upload, offset: u64, chunk: &[u8]) -> Result<(), Failure> {
        if offset != upload.bytes {
            return Err(Failure::Internal(format!("a piece begins at {offset}, and not at {}", upload.bytes)));
        }
        upload.writer.append(chunk)?;
        upload.bytes += chunk.len() as u64;
        Ok(())
    }

    fn finish(&mut self, upload: Self::Upload, sha256: &[u8]) -> Result<Stored, Failure> {
        let Writing { meta, name, bytes, writer } = upload;
        writer.commit()?;
        Ok(Stored { id: meta.id, bytes, sha256: sha256.to_vec(), location: name })
    }

    fn list_objects(&mut self) -> Result<Vec<Object>, Failure> {
        let mut blobs = self.list_with_remains("")?;
        // The remains of another attempt must not hide a complete backup.
        let remains: Vec<_> = blobs.extract_if(.., |blob| !blob.is_committed).collect();
        let is_whole_piece =
            |blob: &&ListedBlob| blob.name.contains(PIECE_MARK) && remains.iter().all(|other| other.name != blob.name);
        let keyed = |blob: &ListedBlob| Some((meta_of(&blob.name, 0)?.id, blob.key.clone()));
        LISTED_PIECES.set(blobs.iter().filter(is_whole_piece).filter_map(keyed).collect());
        let remains: Vec<_> =
            remains.into_iter().filter(|other| blobs.iter().all(|blob| blob.name != other.name)).collect();
        // A blob with another name does not belong to the plugin.
        let object = |ListedBlob { name, bytes, is_committed, .. }: ListedBlob| {
            Some(Object { meta: meta_of(&name, bytes)?, bytes, complete: is_committed })
        };
        Ok(blobs.into_iter().chain(remains).filter_map(object).collect())
    }

    fn open(&mut self, id: &str) -> Result<Self::Download, Failure> {
        let blob = blobs_of(self, id)?.into_iter().rfind(|blob| blob.is_committed);
        blob.map(|blob| blob.key).ok_or_else(|| Failure::Permanent(format!("no backup {id}")))
    }

    fn read(&mut self, download: &mut Self::Download, offset: u64, max: u32) -> Result<Vec<u8>, Failure> {
        self.get(download, offset, max)
    }

    fn remove(&mut self, id: &str) -> Result<(), Failure> {
        match LISTED_PIECES.with_borrow_mut(|pieces| pieces.remove(id)).map(|key| self.delete(&key)) {
            Some(outcome @ (Ok(()) | Err(Failure::Transient(_)))) => return outcome,
            // A piece that is gone since the listing is no error.
            Some(Err(Failure::Permanent(_) | Failure::Internal(_))) | None => {}
        }
        blobs_of(self, id)?.iter().try_for_each(|blob| self.delete(&blob.key))
    }
}

/// The blob of a backup, and the remains of its uploads. A storage may ignore the prefix, and list much more.
fn blobs_of(storage: &mut impl Blobs, id: &str) -> Result<Vec<ListedBlob>, Failure> {
    let prefix = beginning_of(id);
    let mut blobs = storage.list_with_remains(&prefix)?;
    blobs.retain(|blob| blob.name.starts_with(&prefix) && is_blob_name(&blob.name));
    Ok(blobs)
}

/// Whether a name has the form that [`Blobs`] gives to backups. In shared storage, do not touch blobs with other names.
pub fn is_blob_name(name: &str) -> bool {
    meta_of(name, 0).is_some()
}

/// The prefix of a backup's blob name. It depends only on the id.
fn beginning_of(id: &str) -> String {
    format!("{}@", escaped(id))
}

fn name_of(meta: &Meta) -> String {
    let Meta { id, base, revision, raft_index, cluster, format, size_hint_bytes: _ } = meta;
    let base = base.as_deref().unwrap_or_default();
    let (begin, format, base) = (beginning_of(id), escaped(format), escaped(base));
    format!("{begin}{revision}@{raft_index}@{cluster:x}@{format}@{base}")
}

fn meta_of(name: &str, bytes: u64) -> Option<Meta> {
    let parts: Vec<&str> = name.split('@').collect();
    let [id, revision, raft_index, cluster, format, base] = parts[..] else { return None };
    let meta = Meta {
        id: unescaped(id)?,
        base: Some(unescaped(base)?).filter(|base| !base.is_empty()),
        revision: revision.parse().ok()?,
        raft_index: raft_index.parse().ok()?,
        cluster: u64::from_str_radix(cluster, 16).ok()?,
        size_hint_bytes: bytes,
        format: unescaped(format)?,
    };
    // Numbers and bytes can be written in several ways, but a backup has only one name.
    (name_of(&meta) == name).then_some(meta)
}

fn escaped(text: &str) -> String {
    // Reuse one string for all bytes, since there may be very many names.
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' => escaped.push(char::from(byte)),
            _ => escaped += &format!("%{byte:02x}"),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_tells_what_is_known_of_a_backup() {
        let full = Meta { id: "b1".into(), revision: 7, ..Meta::default() };
        assert_eq!(name_of(&full), "b1@7@0@0@@");
        let next = Meta {
            id: "täglich/2@".into(),
            base: Some("b1".into()),
            revision: 9,
            raft_index: 12,
            cluster: u64::MAX,
            size_hint_bytes: 5,
            format: "%41".into(),
        };
        assert_eq!(name_of(&next), "t%c3%a4glich%2f2%40@9@12@ffffffffffffffff@%2541@b1");
        for meta in [full, next] {
            assert_eq!(meta_of(&name_of(&meta), meta.size_hint_bytes), Some(meta));
        }
    }

    #[test]
    fn a_name_of_somebody_elses_is_seen() {
        for name in [
            "",
            "b1",
            "b1@7@0@0@",
            "b1@7@0@0@@@",
            "b1@x@0@0@@",
            "b1@7@0@g@@",
            "%4@7@0@0@@",
            "%ff@7@0@0@@",
            "%é@7@0@0@@",
            "b1@+7@0@0@@",
            "b%31@7@0@0@@",
        ] {
            assert_eq!(meta_of(name, 1), None, "{name}");
        }
    }

    /// Ignores the prefix of a listing.
    struct Careless(Vec<&'static str>);

    impl Plugin for Careless {
        type Config = crate::NoConfig;

        fn new(_: Self::Config) -> Result<Self, Failure> {
            Ok(Self(vec!["b1@7@0@0@@", "b1@notes", "b10@8@0@0@@", "invoices.csv"]))
        }
    }

    impl Blobs for Careless {
        type Writer = crate::host::files::Writer;

        fn create(&mut self, _: &str) -> Result<Self::Writer, Failure> {
            unreachable!("the test writes nothing")
        }

        fn list(&mut self, _: &str) -> Result<Vec<(String, u64)>, Failure> {
            Ok(self.0.iter().map(|name| (name.to_string(), 1)).collect())
        }

        fn get(&mut self, _: &str, _: u64, _: u32) -> Result<Vec<u8>, Failure> {
            unreachable!("the test reads nothing")
        }

        fn delete(&mut self, name: &str) -> Result<(), Failure> {
            self.0.retain(|known| *known != name);
            Ok(())
        }
    }

    #[test]
    fn a_storage_that_lists_too_much_loses_only_that_backup() {
        let mut storage: Careless = crate::testing::plugin("{}");
        assert_eq!(storage.open("b1").as_deref(), Ok("b1@7@0@0@@"));
        storage.remove("b1").unwrap();
        assert_eq!(storage.0, ["b1@notes", "b10@8@0@0@@", "invoices.csv"]);
        assert!(storage.open("b1").is_err());
    }
}
