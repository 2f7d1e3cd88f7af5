//! Backup target: where backups are stored.
//!
//! The host creates a backup and streams it in chunks. The target stores backups, lists them and reads them back. It reaches
//! external storage through [`files`](crate::host::files) and [`outbound_http`](crate::host::outbound_http), within the
//! operator's grants. If that storage holds blobs by name, you only need to implement [`Blobs`].
//!
//! A backup may be far larger than the plugin's memory, so never collect it. Stream it to a file or through
//! [`http_stream`](crate::host::http_stream), or implement [`Parts`] to store it in small objects.
//!
//! ```
#![doc = include_str!("../examples/tiny_backup_target.rs")]
//! ```

mod blobs;
mod parts;
pub mod webdav;

use std::cell::RefCell;

#[doc(hidden)]
pub use self::blobs::Writing;
pub use self::blobs::{BlobWriter, Blobs, ListedBlob, is_blob_name};
#[doc(hidden)]
pub use self::parts::PartWriter;
pub use self::parts::Parts;
pub use crate::bindings::backup_target::exports::kuorum::policy::backup_target::{Meta, Object, Stored};
use crate::{
    Failure, Plugin,
    bindings::backup_target::exports::kuorum::policy::backup_target::{
        Download, Guest, GuestDownload, GuestUpload, Upload,
    },
    export::{Adapter, Exported},
};

/// A plugin that stores backups.
pub trait BackupTarget: Plugin {
    /// The state of an upload in progress. It is dropped if the host abandons the upload.
    type Upload: 'static;
    /// The state of a download in progress.
    type Download: 'static;

    /// Starts the upload of a backup.
    fn begin(&mut self, meta: Meta) -> Result<Self::Upload, Failure>;

    /// Writes the next chunk, of at most 1 MiB, at `offset`. Chunks arrive in order.
    fn write(&mut self, upload: &mut Self::Upload, offset: u64, chunk: &[u8]) -> Result<(), Failure>;

    /// Finishes a backup after its last chunk. The backup must be durable when this returns `Ok`. On an error, remove the
    /// partial upload here: the host does not call [`BackupTarget::abort`] afterwards.
    fn finish(&mut self, upload: Self::Upload, sha256: &[u8]) -> Result<Stored, Failure>;

    /// Removes the partial data of an upload that will not be finished.
    fn abort(&mut self, upload: Self::Upload) {
        drop(upload);
    }

    /// Lists all stored backups.
    fn list_objects(&mut self) -> Result<Vec<Object>, Failure>;

    /// Starts the download of a backup.
    fn open(&mut self, id: &str) -> Result<Self::Download, Failure>;

    /// Returns up to `max` bytes starting at `offset`. The result is empty at the end of the backup.
    fn read(&mut self, download: &mut Self::Download, offset: u64, max: u32) -> Result<Vec<u8>, Failure>;

    /// Deletes a backup. Deleting a backup that does not exist is not an error.
    fn remove(&mut self, id: &str) -> Result<(), Failure>;
}

/// The upload behind a component resource, until it is finished or aborted.
#[doc(hidden)]
pub struct Incoming<T: BackupTarget>(RefCell<Option<T::Upload>>);

/// The download behind a component resource.
#[doc(hidden)]
pub struct Outgoing<T: BackupTarget>(RefCell<T::Download>);

impl<T: Exported + BackupTarget> Guest for Adapter<T> {
    type Upload = Incoming<T>;
    type Download = Outgoing<T>;

    fn begin(meta: Meta) -> Result<Upload, Failure> {
        let upload = Self::ask(|plugin| plugin.begin(meta))?;
        Ok(Upload::new(Incoming::<T>(RefCell::new(Some(upload)))))
    }

    fn list_objects() -> Result<Vec<Object>, Failure> {
        Self::ask(T::list_objects)
    }

    fn open(id: String) -> Result<Download, Failure> {
        let download = Self::ask(|plugin| plugin.open(&id))?;
        Ok(Download::new(Outgoing::<T>(RefCell::new(download))))
    }

    fn remove(id: String) -> Result<(), Failure> {
        Self::ask(|plugin| plugin.remove(&id))
    }
}

impl<T: Exported + BackupTarget> GuestUpload for Incoming<T> {
    fn write(&self, offset: u64, chunk: Vec<u8>) -> Result<(), Failure> {
        let mut upload = self.0.borrow_mut();
        let upload = upload.as_mut().ok_or_else(over)?;
        Adapter::<T>::ask(|plugin| plugin.write(upload, offset, &chunk))
    }

    fn finish(&self, sha256: Vec<u8>) -> Result<Stored, Failure> {
        let upload = self.0.take().ok_or_else(over)?;
        Adapter::<T>::ask(|plugin| plugin.finish(upload, &sha256))
    }

    fn abort(&self) {
        if let Some(upload) = self.0.take() {
            // An unconfigured instance has started no upload.
            let _configured = Adapter::<T>::ask(|plugin| {
                plugin.abort(upload);
                Ok(())
            });
        }
    }
}

impl<T: Exported + BackupTarget> GuestDownload for Outgoing<T> {
    fn read(&self, offset: u64, max: u32) -> Result<Vec<u8>, Failure> {
        Adapter::<T>::ask(|plugin| plugin.read(&mut self.0.borrow_mut(), offset, max))
    }
}

fn over() -> Failure {
    Failure::Internal("the upload is finished or aborted already".into())
}

impl Default for Meta {
    /// A full backup without any details, for tests.
    fn default() -> Self {
        Self {
            id: String::new(),
            base: None,
            revision: 0,
            raft_index: 0,
            cluster: 0,
            size_hint_bytes: 0,
            format: String::new(),
        }
    }
}
