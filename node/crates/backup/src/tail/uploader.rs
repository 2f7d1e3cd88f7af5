//! The `tail` thread: uploads pieces in this member's [turn](crate::decision::tail_turn).
//!
//! It has normal priority and is not throttled, so that it keeps up on a saturated CPU and during a full backup.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};
use kuorum_base::{info, metrics, warn};
use kuorum_wal::Index;

use super::segments::{LogPoint, Segment, SegmentId};
use crate::context::Context;
use crate::decision::tail_turn::{SegmentOrder, SegmentOutcome};
use crate::directory::DirectoryTarget;
use crate::own_directory::BackupDir;
use crate::spool::{Bookmark, SpoolSlice};
use crate::survey::lower_half;
use crate::target::{ObjectMeta, Target};
use crate::writer::{BackupError, BackupWriter};

/// How often the thread checks whether a piece is due.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The size at which a piece ends. One request takes it, and the other members see progress while a backlog is
/// uploaded.
const SEGMENT_BYTES: u64 = 6 << 20;
/// How long a member that stops waits for its last pieces.
const LAST_UPLOAD_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub(crate) struct Uploader {
    context: Arc<Context>,
    bookmark: Bookmark,
    has_failed: bool,
}

impl Uploader {
    /// `None` without `--backup-tail-interval`.
    pub(crate) fn enable(context: &Arc<Context>) -> Option<Self> {
        context.handle.tail.enable(context.settings.member_id, context.settings.tail_interval_ms?);
        Some(Self { context: Arc::clone(context), bookmark: Bookmark::default(), has_failed: false })
    }

    /// Starts the thread. It ends when the stop channel closes.
    pub(crate) fn start(self, stop: Receiver<()>) -> io::Result<()> {
        std::thread::Builder::new().name("tail".into()).spawn(move || self.run(&stop)).map(drop)
    }

    /// Uploads the writes that no piece has, when the member stops. The target may hang, so that runs on a thread of
    /// its own.
    pub(crate) fn finish(mut self) {
        let (done, outcome) = crossbeam_channel::bounded(1);
        // The member may have given up waiting.
        let upload = move || drop(done.send(self.upload_rest()));
        let outcome = match std::thread::Builder::new().name("tail".into()).spawn(upload) {
            Ok(_) => outcome.recv_timeout(LAST_UPLOAD_TIMEOUT).unwrap_or_else(|_| Err(BackupError::new("timeout"))),
            Err(error) => Err(error.into()),
        };
        if let Err(failure) = outcome {
            warn!("the last writes of this member may be in no backup", reason = failure.to_string());
        }
    }

    pub(crate) fn upload_rest(&mut self) -> Result<(), BackupError> {
        let context = Arc::clone(&self.context);
        let is_due = |order: &SegmentOrder| context.spool.lock().last_change().get() > order.after.index;
        while let Some(order) = context.handle.tail.last_order().filter(is_due) {
            let outcome = self.upload(order)?;
            if !matches!(outcome, SegmentOutcome::Uploaded { .. }) {
                return Err(BackupError::new("it lacks earlier writes, or its target is not ready"));
            }
            context.handle.tail.record(order, outcome, None);
        }
        Ok(())
    }

    fn run(mut self, stop: &Receiver<()>) {
        let mut pause = POLL_INTERVAL;
        while stop.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            pause = if self.poll() { Duration::ZERO } else { POLL_INTERVAL };
        }
    }

    /// Uploads a piece, if one is due. Returns whether more entries wait.
    pub(crate) fn poll(&mut self) -> bool {
        let tail = self.context.handle.tail.clone();
        let Some(order) = tail.order() else { return false };
        match self.upload(order) {
            Ok(outcome) => {
                tail.record(order, outcome, None);
                let SegmentOutcome::Uploaded { is_cut, .. } = outcome else { return false };
                metrics::get().backups().tail_segments.increment(1);
                if std::mem::take(&mut self.has_failed) {
                    info!("uploads of the backup tail have resumed");
                }
                is_cut
            }
            Err(failure) => {
                metrics::get().backups().tail_failures.increment(1);
                if !std::mem::replace(&mut self.has_failed, true) {
                    warn!("the backup tail can't be uploaded", reason = failure.to_string());
                }
                let text = format!("a piece can't be uploaded: {failure}");
                tail.record(order, SegmentOutcome::Failed { retry_ms: failure.retry_ms() }, Some(text));
                false
            }
        }
    }

    fn upload(&mut self, order: SegmentOrder) -> Result<SegmentOutcome, BackupError> {
        // The `backup` thread reports a plugin that can't be called. It also lists a new target before pieces go there.
        let chosen = self.context.env.target().ready().filter(|chosen| chosen.settings == order.anchor.settings);
        let Some(mut chosen) = chosen else { return Ok(SegmentOutcome::Unable) };
        // Pieces below the mount point of a missing disk would keep the other members from taking over.
        let newest = order.anchor.newest.to_string();
        if let Some(dir) =
            chosen.dir.as_ref().map(BackupDir::name).filter(|dir| !DirectoryTarget::new(dir).was_completed(&newest))
        {
            return Err(BackupError::new(format!("{} lacks backup {newest}: mount its disk", dir.display())));
        }
        let after = Index::new(order.after.index);
        let (view, is_behind_gap, own_checksum) = {
            let spool = self.context.spool.lock();
            let is_behind_gap = spool.seen_through() > after && !spool.has_all_after(after);
            (spool.view_run_after(after), is_behind_gap, spool.checksum_at(after).filter(|_| !order.follows_own))
        };
        let Some(slice) = view.slice(&mut self.bookmark, SEGMENT_BYTES).map_err(unreadable)? else {
            // Another member takes over, or else a full backup follows.
            return Ok(if is_behind_gap { SegmentOutcome::Unable } else { SegmentOutcome::Empty });
        };
        let own = LogPoint { checksum: own_checksum.and_then(|at| at.read()), ..order.after };
        if own.contradicts(order.after) {
            return Err(BackupError::new("the target has writes of another cluster with the same id"));
        }
        let after = LogPoint { checksum: order.after.checksum.or(own.checksum), ..order.after };
        let end = LogPoint { index: slice.last.through.get(), checksum: Some(slice.checksum) };
        self.write(&mut *chosen.target, Segment::format(order.anchor.branch, after, end), &slice)?;
        Ok(SegmentOutcome::Uploaded { end, is_cut: slice.is_cut })
    }

    fn write(&self, target: &mut dyn Target, format: String, slice: &SpoolSlice) -> Result<(), BackupError> {
        let Context { settings, env, .. } = &*self.context;
        let (cluster, revision) = (settings.cluster_id.0, slice.last.revision);
        let taken_ms = slice.last.at_ms.min(self.context.unix_ms());
        let meta = ObjectMeta {
            id: SegmentId { taken_ms, revision, nonce: lower_half(env.random()) }.to_string(),
            base: None,
            revision: revision.0,
            raft_index: slice.last.through.get(),
            cluster,
            size_hint_bytes: slice.bytes(),
            format,
        };
        BackupWriter::new(target, cluster, &settings.recipients, &|| true).segment(meta, slice).map(drop)
    }
}

fn unreadable(error: io::Error) -> BackupError {
    BackupError::new(format!("the changes that were collected for backups can't be read: {error}"))
}
