//! The writer thread of the audit log.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crossbeam_channel::{Receiver, Sender};
use kuorum_base::clock::unix_ms;
use kuorum_base::{error, trace};

use super::Counts;

/// The size of a write batch.
const WRITTEN_BYTES_MAX: usize = 256 << 10;

/// A message to the thread.
pub(super) enum Note {
    Line(Vec<u8>),
    Reopen,
    /// Flushes all earlier lines, then signals this channel.
    Finish(Sender<()>),
}

/// Where the lines go.
pub(super) enum Output {
    Stdout,
    File(PathBuf, File),
}

impl Output {
    /// # Errors
    /// When the file can't be written.
    pub(super) fn open(path: Option<PathBuf>) -> io::Result<Output> {
        let Some(path) = path else { return Ok(Output::Stdout) };
        // Mode 0600: the log reveals who reads which keys.
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(&path)?;
        Ok(Output::File(path, file))
    }

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        match self {
            Output::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(lines)?;
                stdout.flush()
            }
            Output::File(_, file) => {
                let whole_bytes = file.metadata()?.len();
                // A full disk may leave a partial line, so truncate it. That fails only if this is no regular file.
                file.write_all(lines).inspect_err(|_| drop(file.set_len(whole_bytes)))
            }
        }
    }
}

pub(super) struct Writer {
    output: Output,
    counts: Arc<Counts>,
    /// The last write failed, and that was logged.
    is_broken: bool,
}

impl Writer {
    pub(super) fn new(output: Output, counts: Arc<Counts>) -> Writer {
        Writer { output, counts, is_broken: false }
    }

    pub(super) fn run(mut self, notes: &Receiver<Note>) {
        let (mut lines, mut count) = (Vec::new(), 0);
        while let Ok(first) = notes.recv() {
            let mut next = Some(first);
            while let Some(note) = next {
                match note {
                    Note::Line(line) => {
                        lines.extend_from_slice(&line);
                        self.counts.waiting_bytes.fetch_sub(line.len(), Ordering::Relaxed);
                        count += 1;
                    }
                    Note::Reopen => {
                        self.write(&mut lines, &mut count);
                        self.reopen();
                    }
                    Note::Finish(done) => {
                        self.write(&mut lines, &mut count);
                        // The waiter may have timed out.
                        done.send(()).ok();
                    }
                }
                next = if lines.len() < WRITTEN_BYTES_MAX { notes.try_recv().ok() } else { None };
            }
            self.write(&mut lines, &mut count);
        }
    }

    fn write(&mut self, lines: &mut Vec<u8>, count: &mut u64) {
        let lost = self.counts.lost.swap(0, Ordering::Relaxed);
        if lost > 0 {
            lines.extend_from_slice(format!("{{\"ts\":\"{}\",\"lost\":{lost}}}\n", trace::time(unix_ms())).as_bytes());
        }
        if lines.is_empty() {
            return;
        }
        match self.output.write(lines) {
            Ok(()) => self.is_broken = false,
            Err(error) => {
                self.counts.lost.fetch_add(lost, Ordering::Relaxed);
                self.counts.lose(*count);
                self.tell("the audit log can't be written; calls are served without it", &error);
            }
        }
        lines.clear();
        *count = 0;
    }

    fn reopen(&mut self) {
        let Output::File(path, _) = &self.output else { return };
        match Output::open(Some(path.clone())) {
            Ok(output) => self.output = output,
            Err(error) => self.tell("the audit log can't be reopened; the previous file stays in use", &error),
        }
    }

    fn tell(&mut self, words: &str, error: &io::Error) {
        if !std::mem::replace(&mut self.is_broken, true) {
            error!(words, error = error.to_string());
        }
    }
}
