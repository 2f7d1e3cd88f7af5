//! Runs a scan of the store in short steps on a thread pool, for a bounded time. It can be canceled between two steps.

use std::time::Duration;

use kuorum_base::budget::BudgetUse;
use kuorum_base::metrics;
use kuorum_store::mvcc::Store;
use tokio::time::Instant;

use crate::service::caller::Caller;
use crate::service::thread_pool::JobOwner;
use crate::service::{Node, Result};

/// A call responds after this time, with what it has found.
const SCAN_TIME_MAX: Duration = Duration::from_millis(250);
/// The pause after a step during which clients wrote. It leaves them the CPU and the disk.
const STEP_PAUSE: Duration = Duration::from_millis(1);

/// One call's part of a scan.
pub(super) trait SteppedScan: Send + 'static {
    fn step(&mut self, store: &Store) -> Result<ScanProgress>;
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ScanProgress {
    /// The scan is at its end, or the page is full.
    Done,
    /// A further call could continue from here.
    Resumable,
    /// A further call would start at the same place as this one. So this one goes on, even past its time.
    Unresumable,
}

pub(super) async fn run<S: SteppedScan>(node: &Node, caller: &Caller, mut scan: S) -> Result<S> {
    node.wait_for_budget(BudgetUse::LargeResponse).await?;
    let deadline = Instant::now() + SCAN_TIME_MAX;
    loop {
        let (store, puts) = (node.store.get(), metrics::get().recent.puts());
        let progress;
        (progress, scan) = node.pools.long.run(JobOwner::of(node, caller), move || (scan.step(&store), scan)).await?;
        match progress? {
            ScanProgress::Done => return Ok(scan),
            ScanProgress::Resumable if Instant::now() >= deadline => return Ok(scan),
            ScanProgress::Resumable | ScanProgress::Unresumable => {}
        }
        if metrics::get().recent.puts() != puts {
            tokio::time::sleep(STEP_PAUSE).await;
        }
    }
}
