//! A plugin as a backup target.
//!
//! A plugin is untrusted, so its answers are checked where possible. Its receipt must match what was uploaded, and
//! invalid ids are dropped from its listing. The content is checked only when the backup is read.

pub(crate) mod folders;

use kuorum_plugin_host::{
    BackupMeta, ListedBackup, PluginDownload, PluginFailure, PluginRemover, PluginUpload, PreparedPlugin,
};

use crate::target::{
    Download, LISTED_MAX, ListedObject, ObjectMeta, Target, TargetError, Upload, UploadReceipt, check_id,
};

/// The longest format string accepted from a plugin.
const FORMAT_BYTES_MAX: usize = 256;

/// A backup target whose storage is behind a plugin.
pub struct PluginTarget {
    prepared: PreparedPlugin,
    /// One instance of the plugin for a series of removals, see [`Target::expect_removals`].
    remover: Option<PluginRemover>,
    /// The number of HTTP requests that the last listing took.
    listing_requests: u32,
}

/// An upload to a plugin, and the bytes that it has taken so far.
struct CountedUpload {
    plugin: PluginLabel,
    bytes: u64,
    upload: PluginUpload,
}

/// A download from a plugin, whose errors name the plugin.
struct NamedDownload {
    plugin: PluginLabel,
    download: PluginDownload,
}

/// A plugin's name, which prefixes all its errors.
#[derive(Clone)]
struct PluginLabel(String);

impl PluginLabel {
    /// Converts a failure of the plugin. The error is transient unless the plugin has called it permanent.
    fn error(&self, failure: &PluginFailure) -> TargetError {
        let plugin = &self.0;
        match failure {
            PluginFailure::Permanent(text) => TargetError::Permanent(format!("{plugin}: {text}")),
            PluginFailure::Transient { text, retry_ms } => {
                TargetError::Transient { text: format!("{plugin}: {text}"), retry_ms: *retry_ms }
            }
            other => TargetError::Transient { text: format!("{plugin}: {other}"), retry_ms: 0 },
        }
    }
}

impl PluginTarget {
    /// Makes the target for a plugin that exports `backup-target`.
    pub fn new(prepared: PreparedPlugin) -> Self {
        Self { prepared, remover: None, listing_requests: 0 }
    }

    fn label(&self) -> PluginLabel {
        PluginLabel(self.prepared.name().to_owned())
    }
}

impl Target for PluginTarget {
    fn begin(&mut self, meta: &ObjectMeta) -> Result<Box<dyn Upload + '_>, TargetError> {
        check_id(&meta.id)?;

        let plugin = self.label();
        let upload = self.prepared.begin_backup(BackupMeta {
            id: &meta.id,
            base: meta.base.as_deref(),
            revision: meta.revision,
            raft_index: meta.raft_index,
            cluster: meta.cluster,
            size_hint_bytes: meta.size_hint_bytes,
            format: &meta.format,
        });
        let upload = upload.map_err(|failure| plugin.error(&failure))?;
        Ok(Box::new(CountedUpload { plugin, bytes: 0, upload }))
    }

    fn list(&mut self) -> Result<Vec<ListedObject>, TargetError> {
        let plugin = self.label();
        let listed = self.prepared.list_backups().map_err(|failure| plugin.error(&failure))?;
        self.listing_requests = listed.requests;

        let mut objects: Vec<ListedObject> = listed.backups.into_iter().filter_map(checked_object).collect();
        folders::replace_files_by_backups(&self.prepared, &mut objects)?;
        objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        let mut objects = without_duplicates(objects);

        // Only the newest objects are listed.
        let excess = objects.len().saturating_sub(LISTED_MAX);
        objects.drain(..excess);
        Ok(objects)
    }

    fn open(&mut self, id: &str) -> Result<Box<dyn Download + '_>, TargetError> {
        check_id(id)?;
        let plugin = self.label();
        let download = self.prepared.open_backup(id).map_err(|failure| plugin.error(&failure))?;
        Ok(Box::new(NamedDownload { plugin, download }))
    }

    fn remove(&mut self, id: &str) -> Result<(), TargetError> {
        check_id(id)?;
        let removed = match &mut self.remover {
            Some(remover) => remover.remove(id),
            None => self.prepared.remove_backup(id),
        };

        // After a failure, each removal starts an instance of its own again.
        if removed.is_err() {
            self.remover = None;
        }
        removed.map_err(|failure| self.label().error(&failure))
    }

    fn recorded_hash(&self, id: &str) -> Option<String> {
        folders::recorded_hash(&self.prepared, id)
    }

    fn listing_requests(&self) -> u32 {
        self.listing_requests
    }

    fn expect_removals(&mut self) {
        // If this fails, each removal starts an instance of its own, and reports its own error.
        self.remover = self.prepared.begin_removals().ok();
    }

    fn another(&self) -> Option<Box<dyn Target>> {
        Some(Box::new(Self::new(self.prepared.clone())))
    }
}

/// Converts an entry of a plugin's listing. Returns `None` if it can't be one of our backups.
fn checked_object(listed: ListedBackup) -> Option<ListedObject> {
    let ListedBackup { meta, bytes, complete } = listed;
    let has_valid_id = check_id(&meta.id).is_ok();
    let has_valid_base = meta.base.as_ref().is_none_or(|base| check_id(base).is_ok());
    if !has_valid_id || !has_valid_base || meta.format.len() > FORMAT_BYTES_MAX {
        return None;
    }

    let meta = ObjectMeta {
        id: meta.id,
        base: meta.base,
        revision: meta.revision,
        raft_index: meta.raft_index,
        cluster: meta.cluster,
        size_hint_bytes: meta.size_hint_bytes,
        format: meta.format,
    };
    Some(ListedObject { meta, bytes, is_complete: complete })
}

/// Keeps the first entry of each id in a listing that is sorted by id. A server may repeat a part of its listing.
fn without_duplicates(sorted: Vec<ListedObject>) -> Vec<ListedObject> {
    let mut unique: Vec<ListedObject> = Vec::with_capacity(sorted.len());
    for object in sorted {
        match unique.last_mut() {
            Some(first) if first.meta.id == object.meta.id => {
                // If the two entries differ, a download could return either. So the backup counts as unfinished.
                if *first != object {
                    first.is_complete = false;
                }
            }
            _ => unique.push(object),
        }
    }
    unique
}

impl Upload for CountedUpload {
    fn write(&mut self, chunk: &[u8]) -> Result<(), TargetError> {
        self.upload.write(chunk).map_err(|failure| self.plugin.error(&failure))?;
        self.bytes += chunk.len() as u64;
        Ok(())
    }

    fn finish(self: Box<Self>, sha256: [u8; 32]) -> Result<UploadReceipt, TargetError> {
        let Self { plugin, bytes, upload } = *self;
        let location = upload.finish(&sha256).map_err(|failure| plugin.error(&failure))?;
        Ok(UploadReceipt { bytes, location: format!("{}: {location}", plugin.0) })
    }

    fn abort(self: Box<Self>) {
        // Dropping the upload calls the plugin's `abort`.
    }
}

impl Download for NamedDownload {
    fn read(&mut self, max: usize) -> Result<Vec<u8>, TargetError> {
        self.download.read(max).map_err(|failure| self.plugin.error(&failure))
    }
}

#[cfg(test)]
mod tests;
