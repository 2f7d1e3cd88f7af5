//! The thread that writes the log, so that an output that hangs holds up nobody else.
//!
//! Whoever logs waits until the line is written, so that it is there even if the process is killed next. If that takes long, the
//! outputs count as hanging, and nobody waits any more until all lines are out.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::Level;

/// How long a thread waits for its line. Well below a heartbeat.
const WAIT_MAX: Duration = Duration::from_millis(20);
/// How long a process that ends waits for its last lines.
const LAST_WAIT_MAX: Duration = Duration::from_secs(2);
/// Bytes of lines that may wait. Past that the oldest are dropped.
const WAITING_BYTES_MAX: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Outlet {
    /// A lock, since any thread may log at any time. It is never held while a line is written.
    queue: Mutex<Queue>,
    added: Condvar,
    written: Condvar,
}

#[derive(Default)]
struct Queue {
    lines: VecDeque<(Level, Vec<u8>)>,
    bytes: usize,
    /// Lines that were added so far, and those of them that were written or dropped.
    added: u64,
    done: u64,
    /// Lines that were dropped before the first one that waits.
    dropped: u64,
    hangs: bool,
}

impl Outlet {
    /// Starts the thread. `write` gets each line, behind the number of those that were dropped before it.
    pub(super) fn start(mut write: impl FnMut(u64, Level, &[u8]) + Send + 'static) -> io::Result<Arc<Outlet>> {
        let outlet = Arc::new(Outlet::default());
        let own = Arc::clone(&outlet);
        std::thread::Builder::new().name("lines".into()).spawn(move || {
            loop {
                own.write_next(&mut write);
            }
        })?;
        Ok(outlet)
    }

    fn write_next(&self, write: &mut impl FnMut(u64, Level, &[u8])) {
        let mut queue = self.queue.lock();
        let Some((level, line)) = queue.lines.pop_front() else {
            queue.hangs = false;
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
        while queue.bytes > WAITING_BYTES_MAX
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
        self.written.wait_while_for(&mut queue, |queue| !queue.hangs && queue.done < number, WAIT_MAX);
        queue.hangs |= queue.done < number;
    }

    /// Waits for a while until the lines so far are written.
    pub(super) fn flush(&self) {
        let mut queue = self.queue.lock();
        let number = queue.added;
        self.written.wait_while_for(&mut queue, |queue| queue.done < number, LAST_WAIT_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_output_that_hangs_gets_the_newest_lines_and_the_number_of_the_others() {
        let (output, lines) = crossbeam_channel::bounded(0);
        let outlet = Outlet::start(move |dropped, _, line| output.send((dropped, line[0])).unwrap()).unwrap();
        for number in 0..20 {
            outlet.add(Level::Info, vec![number; WAITING_BYTES_MAX / 4]);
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
