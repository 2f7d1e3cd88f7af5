//! The `tail` thread: uploads tail segments in this member's [turn](crate::decision::tail_turn).
//!
//! It has normal priority and is not throttled, so that it keeps up on a saturated CPU and during a full backup.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};
use kuorum_base::{info, metrics, warn};
use kuorum_member::history::lower_half;
use kuorum_wal::Index;

use crate::context::Context;
use crate::decision::tail_turn::{SegmentOrder, SegmentOutcome};
use crate::directory::DirectoryTarget;
use crate::history::segments::{LogPoint, Segment, SegmentId};
use crate::own_directory::BackupDir;
use crate::spool::{Bookmark, ChecksumAt, SpoolSlice};
use crate::target::{ObjectMeta, Target};
use crate::writer::{BackupError, BackupWriter};

/// How often the thread checks whether a tail segment is due.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The size at which a tail segment ends. It fits into one request, and the other members see progress while a backlog
/// is uploaded.
const SEGMENT_BYTES: u64 = 6 << 20;
/// How long a member that stops waits for its last tail segments.
const LAST_UPLOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// Copies the newest entries of the spool to the target, as tail segments.
#[derive(Clone)]
pub(crate) struct Uploader {
    context: Arc<Context>,
    bookmark: Bookmark,
    /// True from a failed upload until the next success. Only the first failure is logged.
    has_failed: bool,
}

impl Uploader {
    /// Turns on the upload of writes between backups, and returns the uploader. Returns `None` without
    /// `--backup-tail-interval`.
    pub(crate) fn enable(context: &Arc<Context>) -> Option<Self> {
        let interval_ms = context.settings.tail_interval_ms?;
        context.handle.tail.enable(context.settings.member_id, interval_ms);
        Some(Self { context: Arc::clone(context), bookmark: Bookmark::default(), has_failed: false })
    }

    /// Starts the thread. It ends when the stop channel closes.
    pub(crate) fn start(self, stop: Receiver<()>) -> io::Result<()> {
        std::thread::Builder::new().name("tail".into()).spawn(move || self.run(&stop)).map(drop)
    }

    /// Uploads the writes that are not in the target yet, when the member stops. A failure is only logged.
    pub(crate) fn finish(self) {
        if let Err(failure) = self.upload_rest_with_timeout() {
            warn!("the last writes of this member may be in no backup", reason = failure.to_string());
        }
    }

    /// Runs [`Self::upload_rest`] on a thread of its own, because the target may hang. Waits for at most
    /// [`LAST_UPLOAD_TIMEOUT`].
    fn upload_rest_with_timeout(mut self) -> Result<(), BackupError> {
        let (sender, receiver) = crossbeam_channel::bounded(1);
        std::thread::Builder::new().name("tail".into()).spawn(move || {
            // The receiver is gone if the timeout has passed.
            sender.send(self.upload_rest()).ok();
        })?;

        receiver.recv_timeout(LAST_UPLOAD_TIMEOUT).unwrap_or_else(|_| {
            let seconds = LAST_UPLOAD_TIMEOUT.as_secs();
            Err(BackupError::new(format!("timeout: the upload to the backup target took more than {seconds} s")))
        })
    }

    /// Uploads tail segments until the tail has every spooled change, without waiting for this member's turn.
    pub(crate) fn upload_rest(&mut self) -> Result<(), BackupError> {
        while let Some(order) = self.context.handle.tail.last_order() {
            let last_change = self.context.spool.lock().last_change();
            if last_change.get() <= order.after.index {
                break;
            }

            let outcome = self.upload(order)?;
            if !matches!(outcome, SegmentOutcome::Uploaded { .. }) {
                return Err(BackupError::new(
                    "the backup target is not ready, or this member does not have all writes since the last upload",
                ));
            }
            self.context.handle.tail.record(order, outcome, None);
        }
        Ok(())
    }

    /// Polls until the stop channel closes. There is no pause while a backlog is uploaded.
    fn run(mut self, stop: &Receiver<()>) {
        let mut pause = POLL_INTERVAL;
        while stop.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            pause = if self.poll() { Duration::ZERO } else { POLL_INTERVAL };
        }
    }

    /// Uploads a tail segment, if one is due. Returns true if more entries wait.
    pub(crate) fn poll(&mut self) -> bool {
        let tail = self.context.handle.tail.clone();
        let Some(order) = tail.order() else { return false };

        match self.upload(order) {
            Ok(outcome) => {
                tail.record(order, outcome, None);
                let SegmentOutcome::Uploaded { is_cut, .. } = outcome else { return false };

                metrics::get().backups().tail_segments.increment(1);
                if self.has_failed {
                    info!("uploads of the backup tail have resumed");
                }
                self.has_failed = false;
                is_cut
            }
            Err(failure) => {
                metrics::get().backups().tail_failures.increment(1);
                if !self.has_failed {
                    warn!(
                        "the backup tail can't be uploaded, so the newest writes are not backed up; retrying",
                        reason = failure.to_string()
                    );
                }
                self.has_failed = true;

                let text = format!("the newest writes can't be uploaded to the backup target: {failure}");
                tail.record(order, SegmentOutcome::Failed { retry_ms: failure.retry_ms() }, Some(text));
                false
            }
        }
    }

    /// Uploads one tail segment, with the spooled entries after `order.after`. Fails if the target can't be written, or
    /// if the tail in the target comes from another Raft log.
    fn upload(&mut self, order: SegmentOrder) -> Result<SegmentOutcome, BackupError> {
        // The `backup` thread reports a plugin that can't be called.
        let Some(mut chosen) = self.context.env.target().ready() else { return Ok(SegmentOutcome::Unable) };
        // The `backup` thread must list a new target before tail segments go there.
        if chosen.settings != order.anchor.settings {
            return Ok(SegmentOutcome::Unable);
        }
        if let Some(dir) = &chosen.dir {
            check_is_mounted(dir, &order.anchor.newest.to_string())?;
        }

        let after = Index::new(order.after.index);
        let spool = self.context.spool.lock();
        let has_gap = spool.seen_through() > after && !spool.has_all_after(after);
        let view = spool.view_run_after(after);
        // The end of this member's own tail segment needs no comparison.
        let checksum_location = if order.follows_own { None } else { spool.checksum_at(after) };
        drop(spool);

        let Some(slice) = view.slice(&mut self.bookmark, SEGMENT_BYTES).map_err(unreadable_spool)? else {
            // After a gap, another member takes over, or else a full backup follows.
            return Ok(if has_gap { SegmentOutcome::Unable } else { SegmentOutcome::Empty });
        };

        // The tail in the target must end with the same entry that this member has at that index.
        let own_point = LogPoint { checksum: checksum_location.and_then(ChecksumAt::read), ..order.after };
        if own_point.contradicts(order.after) {
            return Err(BackupError::new(
                "the backup target has writes of another cluster with the same id: give each cluster its own target",
            ));
        }

        let start = LogPoint { checksum: order.after.checksum.or(own_point.checksum), ..order.after };
        let end = LogPoint { index: slice.last.through.get(), checksum: Some(slice.checksum) };
        self.write_segment(&mut *chosen.target, Segment::format(order.anchor.branch, start, end), &slice)?;
        Ok(SegmentOutcome::Uploaded { end, is_cut: slice.is_cut })
    }

    /// Writes the blocks of `slice` to the target, as a tail segment with a new id.
    fn write_segment(&self, target: &mut dyn Target, format: String, slice: &SpoolSlice) -> Result<(), BackupError> {
        let Context { settings, env, .. } = &*self.context;
        let cluster = settings.cluster_id.0;
        let revision = slice.last.revision;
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

        let never_cancel = || true;
        BackupWriter::new(target, cluster, &settings.recipients, &never_cancel).segment(meta, slice)?;
        Ok(())
    }
}

/// Fails if the backup directory does not have the backup `newest_id`, as when its disk is not mounted. Tail segments
/// in an empty mount point would keep the other members from taking over.
fn check_is_mounted(dir: &BackupDir, newest_id: &str) -> Result<(), BackupError> {
    let path = dir.name();
    if DirectoryTarget::new(path).was_completed(newest_id) {
        return Ok(());
    }

    let path = path.display();
    Err(BackupError::new(format!("the newest backup {newest_id} is missing from {path}: mount its disk")))
}

fn unreadable_spool(error: io::Error) -> BackupError {
    BackupError::new(format!("the changes that were collected for backups can't be read: {error}"))
}
