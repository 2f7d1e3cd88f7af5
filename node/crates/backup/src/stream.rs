//! `Write` and `Read` over a target's uploads and downloads, with buffering. An upload has a SHA-256.

use std::io::{self, Read, Write};

use kuorum_base::clock::throttle;
use kuorum_snapshot::sha256::StreamHash;

use crate::target::{Download, TargetError, Upload, UploadReceipt};

/// Bytes written to a target per call.
const CHUNK_BYTES: usize = 256 << 10;
/// Bytes read from a target per call. Each call may cost a request, and the plugin interface allows no more.
const READ_BYTES: usize = 1 << 20;

/// A backup that is being written to a target.
pub(crate) struct UploadWriter<'a> {
    upload: Box<dyn Upload + 'a>,
    /// The bytes that are not sent to the target yet.
    chunk: Vec<u8>,
    hash: StreamHash,
    /// Called before each chunk, with the number of bytes written so far. Returns false to cancel the backup.
    on_progress: &'a dyn Fn(u64) -> bool,
    /// The number of bytes that were sent to the target.
    bytes: u64,
}

impl<'a> UploadWriter<'a> {
    pub(crate) fn new(upload: Box<dyn Upload + 'a>, on_progress: &'a dyn Fn(u64) -> bool) -> Self {
        UploadWriter {
            upload,
            chunk: Vec::with_capacity(CHUNK_BYTES),
            hash: StreamHash::default(),
            on_progress,
            bytes: 0,
        }
    }

    /// Returns the SHA-256 of all bytes that were written so far.
    pub(crate) fn hash(&mut self) -> [u8; 32] {
        self.hash.get()
    }

    /// Sends the buffered bytes, and completes the backup. Aborts the upload if they can't be sent.
    pub(crate) fn finish(mut self) -> io::Result<UploadReceipt> {
        if let Err(error) = self.flush() {
            self.upload.abort();
            return Err(error);
        }

        let hash = self.hash();
        self.upload.finish(hash).map_err(io::Error::other)
    }

    /// Cancels the upload. The target removes what it has received, as far as that is possible.
    pub(crate) fn abort(self) {
        self.upload.abort();
    }
}

impl Write for UploadWriter<'_> {
    /// Buffers as many bytes as fit into the chunk, and sends the chunk once it is full.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let free_bytes = CHUNK_BYTES - self.chunk.len();
        let taken = &bytes[..bytes.len().min(free_bytes)];
        self.chunk.extend_from_slice(taken);
        self.hash.update(taken);

        if self.chunk.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(taken.len())
    }

    /// Sends the buffered chunk to the target. Fails if the progress callback cancels the backup.
    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let may_continue = (self.on_progress)(self.bytes);
        if !may_continue {
            return Err(io::Error::other("the member is stopping"));
        }

        self.upload.write(&self.chunk).map_err(io::Error::other)?;
        self.bytes += self.chunk.len() as u64;
        self.chunk.clear();

        throttle::pause_if_due();
        Ok(())
    }
}

/// An upload into a buffer.
pub(crate) struct MemoryUpload<'a>(pub(crate) &'a mut Vec<u8>);

impl Upload for MemoryUpload<'_> {
    fn write(&mut self, chunk: &[u8]) -> Result<(), TargetError> {
        self.0.extend_from_slice(chunk);
        Ok(())
    }

    fn finish(self: Box<Self>, _: [u8; 32]) -> Result<UploadReceipt, TargetError> {
        Ok(UploadReceipt { bytes: self.0.len() as u64, location: String::new() })
    }

    fn abort(self: Box<Self>) {}
}

/// A backup that is being read from a target.
pub(crate) struct DownloadReader<'a> {
    download: Box<dyn Download + 'a>,
    chunk: Vec<u8>,
    /// The next byte of the chunk.
    offset: usize,
}

impl<'a> DownloadReader<'a> {
    pub(crate) fn new(download: Box<dyn Download + 'a>) -> Self {
        DownloadReader { download, chunk: Vec::new(), offset: 0 }
    }
}

impl Read for DownloadReader<'_> {
    /// Returns bytes from the buffered chunk. Downloads the next chunk when that one is used up.
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.offset == self.chunk.len() {
            self.chunk = self.download.read(READ_BYTES).map_err(io::Error::other)?;
            self.offset = 0;
        }

        let unread = &self.chunk[self.offset..];
        let length = out.len().min(unread.len());
        out[..length].copy_from_slice(&unread[..length]);
        self.offset += length;
        Ok(length)
    }
}

/// Returns the target's error that an I/O error wraps. Any other I/O error becomes a transient one.
pub(crate) fn target_error(error: io::Error) -> TargetError {
    match error.downcast::<TargetError>() {
        Ok(target_error) => target_error,
        Err(other) => TargetError::Transient { text: other.to_string(), retry_ms: 0 },
    }
}
