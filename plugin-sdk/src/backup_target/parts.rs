//! Stores each blob as numbered parts, and then an empty object that commits it.
//!
//! ```text
//! <blob>~0  <blob>~1  ...  <blob>~<size of the blob>-<size of a part>
//! ```
//!
//! The last one is written last and deleted first, so a listed blob has all its parts. A blob's name never has a `~`.

use std::collections::BTreeMap;

use super::{BlobWriter, Blobs, ListedBlob};
use crate::{Failure, Plugin};

/// A plugin whose storage takes only whole objects of a limited size. Every such plugin is a [`Blobs`], and so a
/// [`BackupTarget`](super::BackupTarget) for backups of any size. It keeps one part in memory.
///
/// An upload works on a clone of the plugin.
///
/// ```
/// # use kuorum_plugin_sdk::{Failure, NoConfig, Plugin, backup_target::Parts, host::files};
/// #[derive(Clone)]
/// struct Pieces;
/// # impl Plugin for Pieces {
/// #     type Config = NoConfig;
/// #     fn new(_: NoConfig) -> Result<Self, Failure> {
/// #         Ok(Self)
/// #     }
/// # }
///
/// impl Parts for Pieces {
///     fn put_part(&mut self, name: &str, bytes: &[u8]) -> Result<(), Failure> {
///         let mut file = files::create("backups", name)?;
///         bytes.chunks(1 << 20).try_for_each(|chunk| file.append(chunk))?;
///         Ok(file.commit()?)
///     }
///
///     fn list_parts(&mut self, prefix: &str) -> Result<Vec<String>, Failure> {
///         Ok(files::list_entries("backups", prefix)?.into_iter().map(|entry| entry.path).collect())
///     }
///
///     fn get_part(&mut self, name: &str, offset: u64, max: u32) -> Result<Vec<u8>, Failure> {
///         Ok(files::read("backups", name, offset, max)?)
///     }
///
///     fn delete_part(&mut self, name: &str) -> Result<(), Failure> {
///         Ok(files::remove("backups", name)?)
///     }
/// }
///
/// kuorum_plugin_sdk::export!(Pieces: backup_target);
/// ```
pub trait Parts: Plugin + Clone {
    /// The size of the parts of new blobs, 8 MiB by default. One call can delete about 10,000 parts, so choose it for your largest
    /// backup. Blobs of another part size stay readable.
    fn part_bytes(&self) -> usize {
        8 << 20
    }

    /// Stores an object durably. It may be empty.
    fn put_part(&mut self, name: &str, bytes: &[u8]) -> Result<(), Failure>;

    /// Lists the names of the objects that begin with `prefix`, in any order.
    fn list_parts(&mut self, prefix: &str) -> Result<Vec<String>, Failure>;

    /// Returns up to `max` bytes of an object starting at `offset`. Over HTTP, use an
    /// [`ObjectReader`](crate::host::http_stream::ObjectReader).
    fn get_part(&mut self, name: &str, offset: u64, max: u32) -> Result<Vec<u8>, Failure>;

    /// Deletes an object.
    fn delete_part(&mut self, name: &str) -> Result<(), Failure>;
}

/// A blob that is being written in parts.
#[doc(hidden)]
pub struct PartWriter<T: Parts> {
    store: T,
    name: String,
    part: Vec<u8>,
    part_bytes: usize,
    /// The number of stored parts.
    count: u64,
    bytes: u64,
    is_committed: bool,
}

/// The meaning of an object's name.
struct PartName<'a> {
    blob: &'a str,
    /// The sizes of the blob and of a part, if this object commits the blob.
    sizes: Option<(u64, u64)>,
}

impl<'a> PartName<'a> {
    /// `None` for the name of somebody else's object.
    fn parse(name: &'a str) -> Option<Self> {
        let (blob, suffix) = name.rsplit_once('~')?;
        let sizes = match suffix.split_once('-') {
            Some((bytes, part)) => Some((bytes.parse().ok()?, part.parse().ok().filter(|part| *part > 0)?)),
            None => suffix.parse::<u64>().map(|_| None).ok()?,
        };
        Some(Self { blob, sizes })
    }
}

impl<T: Parts> Blobs for T {
    type Writer = PartWriter<T>;

    fn create(&mut self, name: &str) -> Result<PartWriter<T>, Failure> {
        if !self.list_with_remains(&format!("{name}~"))?.is_empty() {
            return Err(Failure::Permanent(format!("{name} is there already")));
        }
        let (store, name, part_bytes) = (self.clone(), name.to_owned(), self.part_bytes().max(1));
        let part = Vec::with_capacity(part_bytes);
        Ok(PartWriter { store, name, part, part_bytes, count: 0, bytes: 0, is_committed: false })
    }

    fn list(&mut self, prefix: &str) -> Result<Vec<(String, u64)>, Failure> {
        let blobs = self.list_with_remains(prefix)?.into_iter();
        Ok(blobs.filter(|blob| blob.is_committed).map(|blob| (blob.name, blob.bytes)).collect())
    }

    /// The key of a committed blob is the name of its last object, so a read needs no listing.
    fn list_with_remains(&mut self, prefix: &str) -> Result<Vec<ListedBlob>, Failure> {
        let mut blobs = BTreeMap::new();
        for key in self.list_parts(prefix)? {
            let Some(PartName { blob, sizes }) = PartName::parse(&key).filter(|_| key.starts_with(prefix)) else {
                continue;
            };
            if sizes.is_some() || !blobs.contains_key(blob) {
                let (name, bytes) = (blob.to_owned(), sizes.map_or(0, |(bytes, _)| bytes));
                blobs.insert(name.clone(), ListedBlob { name, key, bytes, is_committed: sizes.is_some() });
            }
        }
        Ok(blobs.into_values().collect())
    }

    fn get(&mut self, name: &str, offset: u64, max: u32) -> Result<Vec<u8>, Failure> {
        let Some(PartName { blob, sizes: Some((bytes, part_bytes)) }) = PartName::parse(name) else {
            let listed = self.list_with_remains(&format!("{name}~"))?.pop().filter(|blob| blob.is_committed);
            return self.get(&listed.ok_or_else(|| Failure::Permanent(format!("no blob {name}")))?.key, offset, max);
        };
        let within = offset % part_bytes;
        let left = bytes.saturating_sub(offset).min(part_bytes - within);
        let wanted = max.min(u32::try_from(left).unwrap_or(max));
        if wanted == 0 {
            return Ok(Vec::new());
        }
        let part = format!("{blob}~{}", offset / part_bytes);
        let chunk = self.get_part(&part, within, wanted)?;
        if chunk.is_empty() || chunk.len() > wanted as usize {
            let count = chunk.len();
            return Err(Failure::Permanent(format!(
                "{part} gives {count} bytes at {within}, and {wanted} were asked for"
            )));
        }
        Ok(chunk)
    }

    fn delete(&mut self, name: &str) -> Result<(), Failure> {
        let blob = PartName::parse(name).map_or(name, |part| part.blob);
        let is_commit = |name: &str| Some(PartName::parse(name).filter(|part| part.blob == blob)?.sizes.is_some());
        let mut names = self.list_parts(&format!("{blob}~"))?;
        names.retain(|name| is_commit(name).is_some());
        names.sort_by_key(|name| is_commit(name) != Some(true));
        names.iter().try_for_each(|name| self.delete_part(name))
    }
}

impl<T: Parts> PartWriter<T> {
    fn store_part(&mut self) -> Result<(), Failure> {
        self.store.put_part(&format!("{}~{}", self.name, self.count), &self.part)?;
        self.count += 1;
        self.part.clear();
        Ok(())
    }
}

impl<T: Parts> BlobWriter for PartWriter<T> {
    fn append(&mut self, mut chunk: &[u8]) -> Result<(), Failure> {
        self.bytes += chunk.len() as u64;
        while !chunk.is_empty() {
            let (fitting, rest) = chunk.split_at(chunk.len().min(self.part_bytes - self.part.len()));
            self.part.extend_from_slice(fitting);
            chunk = rest;
            if self.part.len() == self.part_bytes {
                self.store_part()?;
            }
        }
        Ok(())
    }

    fn commit(mut self) -> Result<(), Failure> {
        if !self.part.is_empty() {
            self.store_part()?;
        }
        self.store.put_part(&format!("{}~{}-{}", self.name, self.bytes, self.part_bytes), &[])?;
        self.is_committed = true;
        Ok(())
    }
}

impl<T: Parts> Drop for PartWriter<T> {
    fn drop(&mut self) {
        if !self.is_committed {
            // If this fails, the remains are listed, and the host removes them later.
            self.store.delete(&self.name).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, rc::Rc};

    use super::*;
    use crate::NoConfig;
    use crate::backup_target::{BackupTarget, Meta};

    #[derive(Clone, Default)]
    struct Memory(Rc<RefCell<BTreeMap<String, Vec<u8>>>>);

    impl Plugin for Memory {
        type Config = NoConfig;

        fn new(_: NoConfig) -> Result<Self, Failure> {
            Ok(Self::default())
        }
    }

    impl Parts for Memory {
        fn part_bytes(&self) -> usize {
            3
        }

        fn put_part(&mut self, name: &str, bytes: &[u8]) -> Result<(), Failure> {
            self.0.borrow_mut().insert(name.to_owned(), bytes.to_vec());
            Ok(())
        }

        fn list_parts(&mut self, prefix: &str) -> Result<Vec<String>, Failure> {
            Ok(self.0.borrow().keys().filter(|name| name.starts_with(prefix)).cloned().collect())
        }

        fn get_part(&mut self, name: &str, offset: u64, max: u32) -> Result<Vec<u8>, Failure> {
            Ok(self.0.borrow()[name].iter().skip(offset.try_into().unwrap()).take(max as usize).copied().collect())
        }

        fn delete_part(&mut self, name: &str) -> Result<(), Failure> {
            self.0.borrow_mut().remove(name);
            Ok(())
        }
    }

    fn written(store: &mut Memory, content: &[u8]) -> <Memory as BackupTarget>::Upload {
        let mut upload = store.begin(Meta { id: "b".into(), ..Meta::default() }).unwrap();
        store.write(&mut upload, 0, content).unwrap();
        upload
    }

    fn read_all(store: &mut Memory) -> Result<Vec<u8>, Failure> {
        let (mut download, mut all) = (store.open("b")?, Vec::new());
        loop {
            match store.read(&mut download, all.len() as u64, 2)? {
                chunk if chunk.is_empty() => return Ok(all),
                chunk => all.extend(chunk),
            }
        }
    }

    #[test]
    fn a_blob_of_any_size_comes_back_and_is_removed_whole() {
        let mut store = Memory::default();
        for bytes in 0..40 {
            let content: Vec<u8> = (0..bytes).collect();
            let upload = written(&mut store, &content);
            store.finish(upload, &[]).unwrap();
            let listed = store.list_objects().unwrap();
            assert_eq!((listed.len(), listed[0].bytes, listed[0].complete), (1, bytes.into(), true));
            assert_eq!(read_all(&mut store), Ok(content));
            store.remove("b").unwrap();
            assert!(store.0.borrow().is_empty());
        }
    }

    #[test]
    fn an_interrupted_upload_is_incomplete_and_can_be_removed() {
        let mut store = Memory::default();
        drop(written(&mut store, b"abcdefg"));
        assert!(store.0.borrow().is_empty());
        std::mem::forget(written(&mut store, b"abcdefg"));
        assert!(!store.list_objects().unwrap()[0].complete && store.open("b").is_err());
        store.remove("b").unwrap();
        assert!(store.0.borrow().is_empty());
    }

    #[test]
    fn a_short_part_is_not_taken_for_the_end() {
        let mut store = Memory::default();
        let upload = written(&mut store, b"abcdefg");
        store.finish(upload, &[]).unwrap();
        store.put_part("b@0@0@0@@~1", b"d").unwrap();
        assert!(read_all(&mut store).is_err());
    }
}
