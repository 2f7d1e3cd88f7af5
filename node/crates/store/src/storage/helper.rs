//! Threads that do a part of the engine's work, at the priority of its own worker.

use std::fs;
use std::thread::JoinHandle;

use crossbeam_channel::{Receiver, Sender, bounded};
use kuorum_base::clock::rest;
use rustix::process::{Pid, setpriority_process};

/// The name that the engine gives its worker, and how nice it is: on two busy cores it made one put in a hundred wait
/// (p99 at 100 clients 5.6 ms became 4.5). A much nicer one would fall behind, and then the engine makes writers wait.
const WORKER_NAME: &str = "fjall:worker";
const WORKER_NICENESS: i32 = 5;

/// The thread, which ends when this is dropped.
pub(super) struct Helper {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Helper {
    /// Starts the thread. It has to return once its channel is closed.
    pub(super) fn start(name: &str, run: impl FnOnce(&Receiver<()>) + Send + 'static) -> std::io::Result<Helper> {
        let (stop, stopped) = bounded(0);
        let thread = std::thread::Builder::new().name(name.into()).spawn(move || {
            rest::be_nice(WORKER_NICENESS);
            run(&stopped);
        })?;
        Ok(Helper { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        self.stop = None;
        // The engine's files are closed once nobody has them.
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

/// Lowers the priority of the engine's thread. Without it, or where it is not allowed, all works but less evenly.
pub(super) fn yield_to_requests() {
    let Ok(threads) = fs::read_dir("/proc/self/task") else { return };
    for thread in threads.flatten() {
        let is_worker = fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name.trim_end() == WORKER_NAME);
        let id = thread.file_name().to_str().and_then(|id| id.parse().ok()).and_then(Pid::from_raw);
        if let (true, Some(id)) = (is_worker, id) {
            setpriority_process(Some(id), WORKER_NICENESS).ok();
        }
    }
}
