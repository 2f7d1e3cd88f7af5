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
use crate::directory::{DATA_FILE, META_BYTES_MAX, META_FILE, MetaFile, without_metadata};
use crate::stream::DownloadReader;
use crate::target::{ListedObject, Target as _, TargetError, check_id};

/// The beginning of the format of a file. The rest changes with its content.
const FILE_FORMAT: &str = "kuorum-file-";
/// The format in the listing of a folder in which a file is missing or truncated.
const INCOMPLETE_FORMAT: &str = "kuorum-damaged-folder";
/// The most downloads at a time. A week of backups has over a thousand folders.
const DOWNLOADS_MAX: usize = 8;

/// Replaces the files of each folder in a listing by one entry for its backup. Downloads each `meta.json` that is not
/// cached, and fails if one can't be read.
pub(super) fn replace_files_by_backups(
    plugin: &PreparedPlugin,
    objects: &mut Vec<ListedObject>,
) -> Result<(), TargetError> {
    let files: Vec<ListedObject> =
        objects.extract_if(.., |object| object.meta.format.starts_with(FILE_FORMAT)).collect();

    let mut data_bytes_by_id = BTreeMap::new();
    let mut meta_files = Vec::new();
    for file in &files {
        match file.meta.id.split_once('.') {
            Some((id, DATA_FILE)) => {
                data_bytes_by_id.insert(id, file.bytes);
            }
            Some((id, META_FILE)) => {
                // A folder without its data file is listed too.
                data_bytes_by_id.entry(id).or_insert(0);
                meta_files.push(file);
            }
            _ => {}
        }
    }

    // If a backup is there in both layouts, the plugin downloads the one in its own.
    for object in objects.iter() {
        data_bytes_by_id.remove(object.meta.id.as_str());
    }

    let cached = refresh_cache(plugin, &meta_files)?;
    for (id, data_bytes) in data_bytes_by_id {
        objects.push(describe_folder(&cached, id, data_bytes));
    }
    Ok(())
}

/// Returns the SHA-256 in the `meta.json` of a folder of the last listing, or `None` if there is no intact such file.
pub(super) fn recorded_hash(plugin: &PreparedPlugin, id: &str) -> Option<String> {
    let meta_file = cached_meta_file(&plugin.cached_files(), id)?;
    Some(meta_file.sha256)
}

/// Returns true if an object is a folder in which a file is missing or truncated. Such a folder is not an unfinished
/// upload: its name shows that the backup was complete before it was copied.
pub(crate) fn is_incomplete(object: &ListedObject) -> bool {
    object.meta.format == INCOMPLETE_FORMAT
}

/// Returns the listing entry of the backup in a folder whose data file has `data_bytes`.
fn describe_folder(cached: &CachedFiles, id: &str, data_bytes: u64) -> ListedObject {
    let described = cached_meta_file(cached, id).and_then(|meta_file| meta_file.into_object(id, data_bytes));
    let mut object = match described {
        Some(object) if object.meta.base.as_ref().is_none_or(|base| check_id(base).is_ok()) => object,
        _ => without_metadata(id, data_bytes),
    };

    if !object.is_complete {
        INCOMPLETE_FORMAT.clone_into(&mut object.meta.format);
    }
    object
}

/// Parses the cached `meta.json` of a backup. Returns `None` if it is missing or corrupt.
fn cached_meta_file(cached: &CachedFiles, id: &str) -> Option<MetaFile> {
    let file = cached.get(&format!("{id}.{META_FILE}"))?;
    MetaFile::read(&file.content)
}

/// Makes the plugin's cache hold exactly these files, and returns it. Downloads the new and the changed ones.
///
/// A failed download fails the listing. Otherwise a backup that is only unreachable would pass for the remains of an
/// upload, and be deleted.
fn refresh_cache(plugin: &PreparedPlugin, files: &[&ListedObject]) -> Result<Arc<CachedFiles>, TargetError> {
    let previous = plugin.cached_files();
    let mut cached = CachedFiles::new();
    let mut to_download = Vec::new();
    for &file in files {
        match previous.get(&file.meta.id) {
            Some(known) if known.version == file_version(file) => {
                cached.insert(file.meta.id.clone(), known.clone());
            }
            _ => to_download.push(file),
        }
    }

    // A lock, so that the files before a failure stay cached.
    let cached = Mutex::new(cached);
    let threads = Threads::up_to(DOWNLOADS_MAX.min(to_download.len()));
    let downloaded = threads.map("download", &to_download, |file| {
        let id = &file.meta.id;
        let content = download_meta_file(plugin, id).map_err(|error| unreadable_file(id, &error))?;
        cached.lock().insert(id.clone(), CachedFile { version: file_version(file), content });
        Ok(())
    });

    let cached = Arc::new(cached.into_inner());
    plugin.set_cached_files(Arc::clone(&cached));
    downloaded.map(|_| cached)
}

/// Returns a text that changes whenever the content of a listed file does.
fn file_version(file: &ListedObject) -> String {
    format!("{} {}", file.meta.format, file.bytes)
}

/// Downloads the object `ID.meta.json`, up to [`META_BYTES_MAX`].
fn download_meta_file(plugin: &PreparedPlugin, file_id: &str) -> io::Result<Vec<u8>> {
    let mut target = PluginTarget::new(plugin.clone());
    let download = target.open(file_id).map_err(io::Error::other)?;

    // Without a buffer, each of the first small reads would be a request.
    let reader = io::BufReader::new(DownloadReader::new(download));
    let mut content = Vec::new();
    reader.take(META_BYTES_MAX).read_to_end(&mut content)?;
    Ok(content)
}

/// Returns the error for a file that can't be downloaded. It is transient, since another member may have deleted the
/// backup after the listing.
fn unreadable_file(file_id: &str, error: &io::Error) -> TargetError {
    let path = file_id.replacen('.', "/", 1);
    TargetError::Transient { text: format!("{path} can't be read: {error}"), retry_ms: 0 }
}
