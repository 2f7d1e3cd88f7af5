//! The backup threads of one member, to be stepped one at a time by the simulation.

use std::io::{self, Read as _};
use std::path::PathBuf;
use std::sync::Arc;

use kuorum_snapshot::encryption::{self, DecryptionKeys};
use kuorum_wal::Index;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

pub use crate::block::Block;
pub use crate::cluster_view::{Peer, RaftView};
use crate::context::{BackupSettings, Context};
pub use crate::decision::reading::{Reading, Seam, TimeCut, Unreadable};
pub use crate::environment::{ChainToVerify, Clock, Environment};
use crate::increment::IncrementReader;
pub use crate::increment::MemberHash;
use crate::local_files::LocalPath;
pub use crate::local_files::{LocalFiles, ReadSeek};
pub use crate::reader::{RouteSource, find_route};
use crate::runner::BackupRunner;
pub use crate::selection::{ChosenTarget, TargetChoice, TargetLabel};
use crate::spool::Spool;
use crate::state::{BackupState, ForcePoint};
use crate::status::{BackupHandle, BackupRequest};
use crate::tail::{AgeMeter, Uploader};
pub use crate::target::{Download, ObjectMeta, TargetError, Upload, UploadReceipt};
pub use crate::verification::VerifyOutput;
pub use crate::writer::BackupError;
pub use crate::writer::snapshot::Snapshot;

/// A member's spool. The environment fills it.
pub struct SteppedSpool {
    spool: Arc<Mutex<Spool>>,
    dir: LocalPath,
}

/// The backup threads of one simulated member. None of them runs until it is stepped.
pub struct Threads {
    pub handle: BackupHandle,
    pub backup: BackupThread,
    /// `None` without a tail.
    pub tail: Option<TailThread>,
    pub collect: CollectThread,
}

pub struct BackupThread(BackupRunner);

pub struct TailThread(Uploader);

pub struct CollectThread {
    context: Arc<Context>,
    age: AgeMeter,
}

impl SteppedSpool {
    /// Makes an empty spool on these simulated files.
    pub fn new(files: Arc<dyn LocalFiles>) -> Self {
        let dir = LocalPath { files, path: PathBuf::new() };
        Self { spool: Arc::new(Mutex::new(Spool::new(dir.join(crate::SPOOL_DIR)))), dir }
    }

    /// Returns the last entry that was added or skipped.
    pub fn seen_through(&self) -> Index {
        self.spool.lock().seen_through()
    }

    /// Appends a block to the spool. Entries that can't be written leave a gap.
    pub fn add(&self, block: Block) {
        let through = block.through;
        let mut spool = self.spool.lock();
        if spool.add(block).is_err() {
            spool.skip_through(through);
        }
    }

    /// Records `--force-new-cluster` in the backup state, as [`crate::record_force`] does on a real disk.
    pub fn record_force(&self, point: ForcePoint) -> io::Result<()> {
        BackupState::read(&self.dir).set_forced(point)
    }

    /// Starts the member's threads, as a new process does.
    pub fn start(&self, settings: BackupSettings, env: Arc<dyn Environment>, clock: Arc<dyn Clock>) -> Threads {
        let handle = BackupHandle::with_clock(clock);
        let context = Arc::new(Context { settings, env, handle: handle.clone(), spool: Arc::clone(&self.spool) });
        let tail = Uploader::enable(&context).map(TailThread);
        let state = crate::recover(&context, &self.dir, None);
        let backup = BackupThread(BackupRunner::new(Arc::clone(&context), &self.dir, state, None));
        Threads { handle, backup, tail, collect: CollectThread { context, age: AgeMeter::default() } }
    }
}

impl BackupThread {
    /// Runs one round of the `backup` thread.
    pub fn step(&mut self) {
        self.0.poll();
    }

    /// Handles an operator's request, such as `kuorum backup now`.
    pub fn serve(&mut self, request: BackupRequest) {
        self.0.serve(request);
    }
}

impl TailThread {
    /// Uploads a tail segment, if one is due.
    pub fn step(&mut self) {
        self.0.poll();
    }

    /// Uploads the last writes, as a member does when it stops. Returns true on success.
    pub fn finish(&mut self) -> bool {
        self.0.upload_rest().is_ok()
    }
}

impl CollectThread {
    /// Collects the applied entries, and updates the backup lag.
    pub fn step(&mut self) {
        self.context.env.collect();
        self.age.update(&self.context.spool, &self.context.handle.tail);
    }
}

/// Decrypts an object, and verifies the SHA-256 that ends it.
pub fn plaintext(stored: &[u8], keys: &DecryptionKeys) -> io::Result<Vec<u8>> {
    let mut plaintext = Vec::new();
    encryption::plaintext_of(stored, keys)?.read_to_end(&mut plaintext)?;

    let (content, hash) = plaintext.split_last_chunk::<32>().ok_or_else(crate::block::corrupt)?;
    if Sha256::digest(content)[..] != *hash {
        return Err(crate::block::corrupt());
    }
    Ok(plaintext)
}

/// Decodes the blocks of an increment or a tail segment, and verifies their checksums.
pub fn blocks(plaintext: &[u8]) -> io::Result<Vec<Block>> {
    let mut increment = IncrementReader::open(Box::new(plaintext))?;
    let mut blocks = Vec::new();
    while let Some(block) = increment.next_block()? {
        blocks.push(block);
    }
    Ok(blocks)
}
