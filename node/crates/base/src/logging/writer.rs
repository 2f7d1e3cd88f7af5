//! The thread that writes log lines, so that a hanging output blocks no other thread.
//!
//! A thread that logs waits until its line is written, so that the line survives a kill right after. If that wait times
//! out, the outputs count as hanging, and no thread waits again until the queue is empty.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::Level;

/// How long a thread waits for its line to be written. Well below a heartbeat interval.
const WRITE_TIMEOUT: Duration = Duration::from_millis(20);
/// How long an exiting process waits for its last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The most bytes in the queue. Beyond that the oldest lines are dropped.
const QUEUED_BYTES_MAX: usize = 4 << 20;

#[derive(Default)]
pub(super) struct LogLineWriter {
    /// A lock, since any thread may log at any time. It is never held while a line is written.
    queue: Mutex<LineQueue>,
    added: Condvar,
    written: Condvar,
}

#[derive(Default)]
struct LineQueue {
    lines: VecDeque<(Level, Vec<u8>)>,
    bytes: usize,
    /// The number of lines added so far, and of those that were written or dropped.
    added: u64,
    done: u64,
    /// The number of lines dropped just before the first queued one.
    dropped: u64,
    is_hanging: bool,
}

impl LogLineWriter {
    /// Starts the thread. `write` gets the number of lines dropped before each line, its level and its text.
    pub(super) fn start(mut write: impl FnMut(u64, Level, &[u8]) + Send + 'static) -> io::Result<Arc<Self>> {
        let writer = Arc::new(Self::default());
        let shared = Arc::clone(&writer);
        std::thread::Builder::new().name("logging".into()).spawn(move || {
            loop {
                shared.write_next(&mut write);
            }
        })?;
        Ok(writer)
    }

    fn write_next(&self, write: &mut impl FnMut(u64, Level, &[u8])) {
        let mut queue = self.queue.lock();
        let Some((level, line)) = queue.lines.pop_front() else {
            queue.is_hanging = false;
            return self.added.wait(&mut queue);
        };
        queue.bytes -= line.len();
        let dropped = std::mem::take(&mut queue.dropped);
        drop(queue);
        write(dropped, level, &line);
        self.queue.lock().done += dropped + 1;
        self.written.notify_all();
    }

    pub(super) fn add(&self, level: Level, line: Vec<u8>) {
        let mut queue = self.queue.lock();
        while queue.bytes > QUEUED_BYTES_MAX
            && let Some((_, oldest)) = queue.lines.pop_front()
        {
            queue.bytes -= oldest.len();
            queue.dropped += 1;
        }
        queue.bytes += line.len();
        queue.lines.push_back((level, line));
        queue.added += 1;
        self.added.notify_one();
        let number = queue.added;
        self.written.wait_while_for(&mut queue, |queue| !queue.is_hanging && queue.done < number, WRITE_TIMEOUT);
        queue.is_hanging |= queue.done < number;
    }

    /// Waits until the queued lines are written, for `FLUSH_TIMEOUT` at most.
    pub(super) fn flush(&self) {
        let mut queue = self.queue.lock();
        let number = queue.added;
        self.written.wait_while_for(&mut queue, |queue| queue.done < number, FLUSH_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hanging_output_gets_the_newest_lines_and_a_drop_count() {
        let (output, lines) = crossbeam_channel::bounded(0);
        let writer = LogLineWriter::start(move |dropped, _, line| output.send((dropped, line[0])).unwrap()).unwrap();
        for number in 0..20 {
            writer.add(Level::Info, vec![number; QUEUED_BYTES_MAX / 4]);
        }
        let (mut next, mut written) = (0, 0);
        while next < 20 {
            let (dropped, number) = lines.recv().unwrap();
            assert_eq!(u64::from(number), next + dropped);
            (next, written) = (next + dropped + 1, written + 1);
        }
        assert!((5..=6).contains(&written), "{written}");
    }
}
