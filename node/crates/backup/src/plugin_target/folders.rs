//! Reads a [backup directory](crate::directory) that was copied into a plugin's storage.
//!
//! The plugin lists the files of a folder as the objects `ID.backup` and `ID.meta.json`, and downloads and removes the
//! backup by `ID`. Each `meta.json` is read once, and again when it has changed.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::sync::Arc;

use kuorum_base::parallel::Threads;
use kuorum_plugin_host::{CachedFile, CachedFiles, PreparedPlugin};
use parking_lot::Mutex;

use super::PluginTarget;
use crate::directory::{DATA_FILE, META_BYTES_MAX, META_FILE, MetaFile};
use crate::stream::DownloadReader;
use crate::target::{ListedObject, ObjectMeta, Target as _, TargetError, check_id};

/// The beginning of the format of a file. The rest changes with its content.
const FILE_FORMAT: &str = "kuorum-file-";
/// The format in the listing of a folder that lacks a part.
const CORRUPT_FORMAT: &str = "kuorum-damaged-folder";
/// The downloads at a time. A week of backups has over a thousand folders.
const DOWNLOADS_MAX: usize = 8;

/// Replaces the files in a listing by their backups.
pub(super) fn join(plugin: &PreparedPlugin, objects: &mut Vec<ListedObject>) -> Result<(), TargetError> {
    let files = Vec::from_iter(objects.extract_if(.., |object| object.meta.format.starts_with(FILE_FORMAT)));
    let mut data_bytes = BTreeMap::new();
    let mut meta_files = Vec::new();
    for file in &files {
        match file.meta.id.split_once('.') {
            Some((id, DATA_FILE)) => {
                data_bytes.insert(id, file.bytes);
            }
            Some((id, META_FILE)) => {
                data_bytes.entry(id).or_insert(0);
                meta_files.push(file);
            }
            _ => {}
        }
    }
    // If a backup is there in both layouts, the plugin downloads the one in its own.
    for object in objects.iter() {
        data_bytes.remove(object.meta.id.as_str());
    }

    let cached = refresh_cache(plugin, &meta_files)?;
    objects.extend(data_bytes.into_iter().map(|(id, bytes)| backup(&cached, id, bytes)));
    Ok(())
}

/// The SHA-256 in a folder of the last listing.
pub(super) fn recorded_hash(plugin: &PreparedPlugin, id: &str) -> Option<String> {
    Some(meta_file(&plugin.cached_files(), id)?.sha256)
}

/// Whether an object is a folder that lacks a part. Its name shows that the backup was complete before it was copied.
pub(crate) fn is_corrupt(object: &ListedObject) -> bool {
    object.meta.format == CORRUPT_FORMAT
}

fn backup(cached: &CachedFiles, id: &str, bytes: u64) -> ListedObject {
    let described = meta_file(cached, id).and_then(|meta_file| meta_file.into_object(id, bytes));
    let meta = match described.filter(|object| object.meta.base.iter().all(|base| check_id(base).is_ok())) {
        Some(object) if object.is_complete => return object,
        Some(object) => object.meta,
        None => ObjectMeta { id: id.to_owned(), size_hint_bytes: bytes, ..ObjectMeta::default() },
    };
    ListedObject { meta: ObjectMeta { format: CORRUPT_FORMAT.to_owned(), ..meta }, bytes, is_complete: false }
}

fn meta_file(cached: &CachedFiles, id: &str) -> Option<MetaFile> {
    MetaFile::read(&cached.get(&format!("{id}.{META_FILE}"))?.content)
}

/// Leaves exactly these files in the cache. A failed download fails the listing, or a backup that is only unreachable
/// would pass for the remains of an upload, and be deleted.
fn refresh_cache(plugin: &PreparedPlugin, files: &[&ListedObject]) -> Result<Arc<CachedFiles>, TargetError> {
    let before = plugin.cached_files();
    let mut cached = CachedFiles::new();
    let mut missing = Vec::new();
    for &file in files {
        if let Some(known) = before.get(&file.meta.id).filter(|known| known.version == version(file)) {
            cached.insert(file.meta.id.clone(), known.clone());
        } else {
            missing.push(file);
        }
    }

    // A lock, so that the files before a failure stay cached.
    let cached = Mutex::new(cached);
    let outcome = Threads::up_to(DOWNLOADS_MAX.min(missing.len())).map("download", &missing, |file| {
        let id = &file.meta.id;
        // Another member may have deleted it since the listing.
        let content = download(plugin, id).map_err(|error| TargetError::Transient {
            text: format!("{} can't be read: {error}", id.replacen('.', "/", 1)),
            retry_ms: 0,
        })?;
        cached.lock().insert(id.clone(), CachedFile { version: version(file), content });
        Ok(())
    });
    let cached = Arc::new(cached.into_inner());
    plugin.set_cached_files(Arc::clone(&cached));
    outcome.map(|_| cached)
}

fn version(file: &ListedObject) -> String {
    format!("{} {}", file.meta.format, file.bytes)
}

fn download(plugin: &PreparedPlugin, id: &str) -> io::Result<Vec<u8>> {
    let mut target = PluginTarget::new(plugin.clone());
    let download = DownloadReader::new(target.open(id).map_err(io::Error::other)?);
    let mut content = Vec::new();
    // Without a buffer, each of the first small reads would be a request.
    io::BufReader::new(download).take(META_BYTES_MAX).read_to_end(&mut content)?;
    Ok(content)
}
