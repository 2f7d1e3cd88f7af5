//! The writer thread of the audit log.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crossbeam_channel::{Receiver, Sender};
use kuorum_base::clock::unix_ms;
use kuorum_base::{error, logging};

use super::AuditCounts;

const BATCH_BYTES_MAX: usize = 256 << 10;

pub(super) enum WriterMessage {
    Line(Vec<u8>),
    Reopen,
    /// Flushes all earlier lines, then signals this channel.
    Finish(Sender<()>),
}

pub(super) enum AuditOutput {
    Stdout,
    File(PathBuf, File),
}

impl AuditOutput {
    /// # Errors
    /// When the file can't be written.
    pub(super) fn open(path: Option<PathBuf>) -> io::Result<Self> {
        let Some(path) = path else { return Ok(Self::Stdout) };
        // Mode 0600: the log reveals who reads which keys.
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(&path)?;
        Ok(Self::File(path, file))
    }

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        // Lines in a deleted file would be lost unnoticed.
        if let Self::File(path, file) = self
            && file.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
        {
            *self = Self::open(Some(path.clone()))?;
        }
        match self {
            Self::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(lines)?;
                stdout.flush()
            }
            Self::File(_, file) => {
                let whole_bytes = file.metadata()?.len();
                // A full disk may leave a partial line, so truncate it. That fails only if this is no regular file.
                file.write_all(lines).inspect_err(|_| drop(file.set_len(whole_bytes)))
            }
        }
    }
}

pub(super) struct AuditWriter {
    output: AuditOutput,
    counts: Arc<AuditCounts>,
    /// The last write failed, and that was logged.
    is_broken: bool,
}

impl AuditWriter {
    pub(super) fn new(output: AuditOutput, counts: Arc<AuditCounts>) -> Self {
        Self { output, counts, is_broken: false }
    }

    pub(super) fn run(mut self, queue: &Receiver<WriterMessage>) {
        let (mut lines, mut count) = (Vec::new(), 0);
        while let Ok(first) = queue.recv() {
            let mut next = Some(first);
            while let Some(message) = next {
                match message {
                    WriterMessage::Line(line) => {
                        lines.extend_from_slice(&line);
                        self.counts.waiting_bytes.fetch_sub(line.len(), Ordering::Relaxed);
                        count += 1;
                    }
                    WriterMessage::Reopen => {
                        self.write(&mut lines, &mut count);
                        self.reopen();
                    }
                    WriterMessage::Finish(done) => {
                        self.write(&mut lines, &mut count);
                        // The waiter may have timed out.
                        done.send(()).ok();
                    }
                }
                next = if lines.len() < BATCH_BYTES_MAX { queue.try_recv().ok() } else { None };
            }
            self.write(&mut lines, &mut count);
        }
    }

    fn write(&mut self, lines: &mut Vec<u8>, count: &mut u64) {
        let lost = self.counts.lost.swap(0, Ordering::Relaxed);
        if lost > 0 {
            lines
                .extend_from_slice(format!("{{\"ts\":\"{}\",\"lost\":{lost}}}\n", logging::time(unix_ms())).as_bytes());
        }
        if lines.is_empty() {
            return;
        }
        match self.output.write(lines) {
            Ok(()) => self.is_broken = false,
            Err(error) => {
                self.counts.lost.fetch_add(lost, Ordering::Relaxed);
                self.counts.count_lost(*count);
                self.log_once("the audit log can't be written; calls are served without it", &error);
            }
        }
        lines.clear();
        *count = 0;
    }

    fn reopen(&mut self) {
        let AuditOutput::File(path, _) = &self.output else { return };
        match AuditOutput::open(Some(path.clone())) {
            Ok(output) => self.output = output,
            Err(error) => self.log_once("the audit log can't be reopened; the previous file stays in use", &error),
        }
    }

    fn log_once(&mut self, message: &str, error: &io::Error) {
        if !std::mem::replace(&mut self.is_broken, true) {
            error!(message, error = error.to_string());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_file_is_created_again() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let mut output = AuditOutput::open(Some(path.to_path_buf())).unwrap();
        std::fs::remove_file(&path).unwrap();
        output.write(b"line").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"line");
    }
}
