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
const TEXT_CHARS_MAX: usize = 256;

pub struct PluginTarget {
    prepared: PreparedPlugin,
    remover: Option<PluginRemover>,
    listing_requests: u32,
}

struct CountedUpload {
    plugin: PluginLabel,
    bytes: u64,
    upload: PluginUpload,
}

struct NamedDownload {
    plugin: PluginLabel,
    download: PluginDownload,
}

/// A plugin's name, which prefixes all its errors.
#[derive(Clone)]
struct PluginLabel(String);

impl PluginLabel {
    fn error(&self, failure: &PluginFailure) -> TargetError {
        let (text, retry_ms) = match failure {
            PluginFailure::Permanent(text) => return TargetError::Permanent(format!("{}: {text}", self.0)),
            PluginFailure::Transient { text, retry_ms } => (text.clone(), *retry_ms),
            other => (other.to_string(), 0),
        };
        TargetError::Transient { text: format!("{}: {text}", self.0), retry_ms }
    }
}

impl PluginTarget {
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
        let mut objects: Vec<ListedObject> = listed.backups.into_iter().filter_map(object).collect();
        folders::join(&self.prepared, &mut objects)?;
        objects.sort_by(|one, other| one.meta.id.cmp(&other.meta.id));
        // A server may repeat a part of its listing. If two entries with one id differ, a download could return either,
        // so the backup counts as unfinished.
        objects.dedup_by(|later, earlier| {
            let is_duplicate = later.meta.id == earlier.meta.id;
            earlier.is_complete &= !is_duplicate || later == earlier;
            is_duplicate
        });
        objects.drain(..objects.len().saturating_sub(LISTED_MAX));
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
        self.remover.take_if(|_| removed.is_err());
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

/// Converts an entry of a plugin's listing. `None` if it can't be one of our backups.
fn object(listed: ListedBackup) -> Option<ListedObject> {
    let ListedBackup { meta, bytes, complete } = listed;
    let is_valid = check_id(&meta.id).is_ok()
        && meta.base.as_ref().is_none_or(|base| check_id(base).is_ok())
        && meta.format.len() <= TEXT_CHARS_MAX;
    is_valid.then_some(ListedObject {
        meta: ObjectMeta {
            id: meta.id,
            base: meta.base,
            revision: meta.revision,
            raft_index: meta.raft_index,
            cluster: meta.cluster,
            size_hint_bytes: meta.size_hint_bytes,
            format: meta.format,
        },
        bytes,
        is_complete: complete,
    })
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
        // The plugin is told when the upload is dropped.
    }
}

impl Download for NamedDownload {
    fn read(&mut self, max: usize) -> Result<Vec<u8>, TargetError> {
        self.download.read(max).map_err(|failure| self.plugin.error(&failure))
    }
}

#[cfg(test)]
mod tests;
