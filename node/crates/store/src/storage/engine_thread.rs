//! The background threads of the engine.

use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};

/// How often a thread looks for work that it expects, and how often it does in a store at rest.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
pub(super) const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// A thread that is stopped and joined on drop.
pub(super) struct EngineThread {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl EngineThread {
    /// Starts the thread. `run` must return once its channel is closed.
    pub(super) fn start(name: &str, run: impl FnOnce(&Receiver<()>) + Send + 'static) -> std::io::Result<Self> {
        let (stop, stopped) = bounded(0);
        let thread = std::thread::Builder::new().name(name.into()).spawn(move || run(&stopped))?;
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
