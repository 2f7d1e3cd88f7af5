//! Background threads that take over work from fjall's worker, and run at its priority.

use std::fs;
use std::thread::JoinHandle;

use crossbeam_channel::{Receiver, Sender, bounded};
use kuorum_base::clock::throttle;
use rustix::process::{Pid, setpriority_process};

/// The thread name of fjall's worker, and its nice value. On two busy cores, p99 of puts from 100 clients is 4.5 ms with this
/// value and 5.6 ms with 0. At a much lower priority the worker would fall behind, and fjall would stall writers.
const WORKER_NAME: &str = "fjall:worker";
const WORKER_NICENESS: i32 = 5;

/// A thread that is stopped and joined on drop.
pub(super) struct EngineThread {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl EngineThread {
    /// Starts the thread. `run` must return once its channel is closed.
    pub(super) fn start(name: &str, run: impl FnOnce(&Receiver<()>) + Send + 'static) -> std::io::Result<Self> {
        let (stop, stopped) = bounded(0);
        let thread = std::thread::Builder::new().name(name.into()).spawn(move || {
            throttle::lower_priority(WORKER_NICENESS);
            run(&stopped);
        })?;
        Ok(Self { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for EngineThread {
    fn drop(&mut self) {
        self.stop = None;
        // Joins, since fjall closes its files only when the thread has dropped its handles.
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

/// Lowers the priority of fjall's worker. If the OS refuses, only tail latency suffers.
pub(super) fn lower_worker_priority() {
    let Ok(threads) = fs::read_dir("/proc/self/task") else { return };
    for thread in threads.flatten() {
        let is_worker = fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name.trim_end() == WORKER_NAME);
        let id = thread.file_name().to_str().and_then(|id| id.parse().ok()).and_then(Pid::from_raw);
        if let (true, Some(id)) = (is_worker, id) {
            setpriority_process(Some(id), WORKER_NICENESS).ok();
        }
    }
}
