//! Uploads, downloads, lists and deletes backups through backup target plugins.
//!
//! Each operation has its own instance, so a trap affects no other. The plugin's fuel and deadline apply to each chunk
//! of a backup separately. Time that the host spends on network and disk I/O does not count against the deadline, and
//! has its own limit.
//!
//! A call may block for minutes, so it must run on a background thread.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kuorum_base::text::one_line;
use kuorum_external::{HttpFailure, TEST_ID_PREFIX};
use sha2::{Digest, Sha256};
use wasmtime::Store;
use wasmtime::component::ResourceAny;

pub use super::bindings::exports::kuorum::policy::backup_target::MetaParam as BackupMeta;
use super::bindings::exports::kuorum::policy::backup_target::{Guest, Object, Stored};
use super::bindings::kuorum::policy::types;
use super::engine;
use super::instance::{self, CallKind, CallResult, HostState, LiveInstance, PluginFailure};
use super::limits::SETUP;
use super::{PolicyKind, PreparedPlugin};

/// Bytes that one call may copy between plugin and host: one part of an upload, or a listing. Each backup in a listing
/// takes about 250.
const CALL_BYTES_MAX: usize = 64 << 20;
/// The largest chunk of a backup that one call writes or reads.
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// Pauses before the retries of a call that failed transiently. A restore needs thousands of calls.
const RETRY_PAUSES: [Duration; 3] = [Duration::from_millis(500), Duration::from_secs(3), Duration::from_secs(8)];

const PREFLIGHT_CONTENT: &[u8] = b"Kuorum has tried this backup target. This object is no backup, and may be deleted.";
const CONFUSES_IDS: &str = "the plugin returns another object for an id that does not exist, so a removal could delete \
    everything: build it with the current SDK, or fix the prefix of its listing";

/// A target that has stored a test backup, listed it and read it back.
pub struct TriedTarget {
    pub location: String,
    /// The backups that it had before.
    pub backups: usize,
    /// Why the test backup is still there.
    pub undeleted: Option<PluginFailure>,
}

/// The reason why a backup target fails its preflight check.
#[derive(Debug)]
pub enum TargetCheckError {
    Store(PluginFailure),
    List(PluginFailure),
    NotListed,
    Read(PluginFailure),
    WrongContent,
    /// See [`PreparedPlugin::check_removals`].
    ConfusesIds,
}

impl fmt::Display for TargetCheckError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Store(failure) => write!(f, "it can't store a test backup: {}", failure.reason()),
            Self::List(failure) => write!(f, "it can't list its backups: {}", failure.reason()),
            Self::NotListed => f.write_str("it stored a test backup, but does not list it"),
            Self::Read(failure) => write!(f, "it can't read a test backup: {}", failure.reason()),
            Self::WrongContent => f.write_str("it stored a test backup, but returns different content for it"),
            Self::ConfusesIds => f.write_str(CONFUSES_IDS),
        }
    }
}

impl std::error::Error for TargetCheckError {}

/// A backup in a plugin's listing.
pub type ListedBackup = Object;

/// Small objects of the last listing, by their ids. A plugin can't keep them, since each listing has its own instance.
pub type CachedFiles = BTreeMap<String, CachedFile>;

#[derive(Clone)]
pub struct CachedFile {
    /// Changes when the object does.
    pub version: String,
    pub content: Vec<u8>,
}

/// An instance of a backup target plugin.
struct TargetInstance {
    prepared: PreparedPlugin,
    live: LiveInstance,
    guest: Guest,
}

/// A backup upload through a plugin. Dropping it unfinished aborts the upload.
pub struct PluginUpload {
    target: TargetInstance,
    id: String,
    upload: ResourceAny,
    is_finished: bool,
    bytes: u64,
}

/// A backup download through a plugin.
pub struct PluginDownload {
    target: TargetInstance,
    download: ResourceAny,
    bytes: u64,
}

/// Removes many backups in one instance, which has listed them. So the plugin need not look each of them up.
pub struct PluginRemover(TargetInstance);

pub struct PluginListing {
    pub backups: Vec<ListedBackup>,
    /// The HTTP requests that it took.
    pub requests: u32,
}

impl PreparedPlugin {
    pub fn list_backups(&self) -> CallResult<PluginListing> {
        let mut target = self.target()?;
        let backups = target.invoke_with_retries(|store, guest| guest.call_list_objects(store))?;
        Ok(PluginListing { backups, requests: target.live.store.data().call.requests })
    }

    /// Names the credentials for the plugin's server, such as "EC2 instance role". `None` if it has none.
    pub fn credentials_source(&self) -> Option<String> {
        self.0.credentials_source.clone()
    }

    /// Returns the warnings that the plugin has logged as a backup target within the last day.
    pub fn target_warnings(&self) -> Vec<String> {
        self.0.template.plugin.target_warnings.recent(engine::now())
    }

    pub fn cached_files(&self) -> Arc<CachedFiles> {
        Arc::clone(&self.0.cached_files.lock())
    }

    pub fn set_cached_files(&self, files: Arc<CachedFiles>) {
        *self.0.cached_files.lock() = files;
    }

    pub fn remove_backup(&self, id: &str) -> CallResult<()> {
        self.check_removals()?;
        self.target()?.invoke_with_retries(|store, guest| guest.call_remove(store, id))
    }

    pub fn begin_removals(&self) -> CallResult<PluginRemover> {
        self.check_removals()?;
        let mut target = self.target()?;
        target.invoke_with_retries(|store, guest| guest.call_list_objects(store))?;
        Ok(PluginRemover(target))
    }

    pub fn begin_backup(&self, meta: BackupMeta<'_>) -> CallResult<PluginUpload> {
        self.target()?.begin(meta)
    }

    pub fn open_backup(&self, id: &str) -> CallResult<PluginDownload> {
        self.target()?.open(id)
    }

    /// Writes, lists, reads and deletes a small test backup. Its calls are not retried, and do not count towards the
    /// plugin's health.
    pub fn try_target(&self, random: u64) -> Result<TriedTarget, TargetCheckError> {
        let id = &format!("{TEST_ID_PREFIX}-{random:016x}");
        let (size_hint_bytes, format) = (PREFLIGHT_CONTENT.len() as u64, "test");
        let meta = BackupMeta { id, base: None, revision: 1, raft_index: 1, cluster: 1, size_hint_bytes, format };
        let write = || {
            let mut upload = self.preflight_target()?.begin(meta)?;
            upload.write(PREFLIGHT_CONTENT)?;
            upload.finish(&Sha256::digest(PREFLIGHT_CONTENT).into())
        };
        let location = write().map_err(TargetCheckError::Store)?;
        let backups = self.find_test_backup(id);
        let remove = || self.preflight_target()?.invoke(|store, guest| guest.call_remove(store, id));
        let undeleted = match self.confuses_ids() {
            Ok(true) => return Err(TargetCheckError::ConfusesIds),
            Ok(false) => remove().err(),
            Err(failure) => Some(failure),
        };
        Ok(TriedTarget { location, backups: backups?, undeleted })
    }

    /// Lists and reads a test backup. Returns the number of real backups.
    fn find_test_backup(&self, id: &str) -> Result<usize, TargetCheckError> {
        let list = || self.preflight_target()?.invoke(|store, guest| guest.call_list_objects(store));
        let listed = list().map_err(TargetCheckError::List)?;
        if !listed.iter().any(|object| object.meta.id == id && object.complete) {
            return Err(TargetCheckError::NotListed);
        }
        let read = || {
            let (mut download, mut content) = (self.preflight_target()?.open(id)?, Vec::new());
            while content.len() <= PREFLIGHT_CONTENT.len() {
                match download.read(CHUNK_BYTES_MAX)? {
                    chunk if chunk.is_empty() => break,
                    chunk => content.extend(chunk),
                }
            }
            Ok(content)
        };
        match read().map_err(TargetCheckError::Read)? {
            content if content == PREFLIGHT_CONTENT => Ok(listed.iter().filter(|object| is_backup(object)).count()),
            _ => Err(TargetCheckError::WrongContent),
        }
    }

    /// Refuses a plugin that takes other objects for the one with an id. Those of older SDKs do if their storage
    /// ignores the prefix of a listing, and would then remove all that it holds. A revision is checked once.
    pub fn check_removals(&self) -> CallResult<()> {
        if self.confuses_ids()? {
            return Err(PluginFailure::Permanent(CONFUSES_IDS.to_owned()));
        }
        Ok(())
    }

    /// Returns whether the plugin reads content for an id that does not exist.
    fn confuses_ids(&self) -> CallResult<bool> {
        if self.0.removes_safely.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let read_absent = || self.preflight_target()?.open(&format!("{TEST_ID_PREFIX}-absent"))?.read(1);
        let mut answer = read_absent();
        if let Err(PluginFailure::Transient { .. }) = answer {
            // If the storage answers a listing, then this may be the plugin's way to say that there is no such id.
            self.list_backups()?;
            answer = read_absent();
        }
        match answer {
            Ok(bytes) if !bytes.is_empty() => Ok(true),
            Err(failure @ (PluginFailure::Quarantined | PluginFailure::OutOfMemory { .. })) => Err(failure),
            Ok(_) | Err(_) => {
                self.0.removes_safely.store(true, Ordering::Relaxed);
                Ok(false)
            }
        }
    }

    /// Returns whether the component imports `http-stream`.
    pub fn streams_http(&self) -> bool {
        let instance_pre = &self.0.template.instance_pre;
        let (wanted, ty) = (super::interface("http-stream"), instance_pre.component().component_type());
        ty.imports(instance_pre.engine()).any(|(name, _)| name == wanted)
    }

    fn preflight_target(&self) -> CallResult<TargetInstance> {
        let mut target = self.target()?;
        target.live.store.data_mut().is_preflight = true;
        Ok(target)
    }

    fn target(&self) -> CallResult<TargetInstance> {
        let inner = &*self.0;
        let indices = inner.template.backup_target.as_ref().ok_or(PluginFailure::NotImplemented)?;
        if !self.breaker(PolicyKind::BackupTarget).permits(engine::now) {
            return Err(PluginFailure::Quarantined);
        }
        let target = inner.template.start(SETUP).and_then(|mut live| {
            let guest = indices.load(&mut live.store, &live.instance).map_err(PluginFailure::of_export)?;
            live.store.set_hostcall_fuel(CALL_BYTES_MAX);
            Ok(TargetInstance { prepared: self.clone(), live, guest })
        });
        target.inspect_err(|failure| self.record_outcome(PolicyKind::BackupTarget, Some(failure)))
    }
}

impl TargetInstance {
    fn begin(mut self, meta: BackupMeta<'_>) -> CallResult<PluginUpload> {
        let id = meta.id.to_owned();
        let upload = self.invoke(|store, guest| guest.call_begin(store, meta))?;
        Ok(PluginUpload { target: self, id, upload, is_finished: false, bytes: 0 })
    }

    fn open(mut self, id: &str) -> CallResult<PluginDownload> {
        let download = self.invoke_with_retries(|store, guest| guest.call_open(store, id))?;
        Ok(PluginDownload { target: self, download, bytes: 0 })
    }

    /// Makes an idempotent call, and retries after a transient failure. If the plugin has already retried, the host
    /// does not, so that retries do not multiply.
    fn invoke_with_retries<R>(
        &mut self,
        call: impl Fn(&mut Store<HostState>, &Guest) -> wasmtime::Result<Result<R, types::Failure>>,
    ) -> CallResult<R> {
        let mut pauses = RETRY_PAUSES.into_iter();
        loop {
            let outcome = self.invoke(&call);
            match (&outcome, pauses.next()) {
                (Err(PluginFailure::Transient { .. }), Some(pause))
                    if !self.live.store.data().call.backoff.has_retried() && !self.live.store.data().is_preflight =>
                {
                    std::thread::sleep(pause);
                }
                _ => return outcome,
            }
        }
    }

    /// Makes one call, and reports the outcome to the circuit breaker.
    fn invoke<R>(
        &mut self,
        call: impl FnOnce(&mut Store<HostState>, &Guest) -> wasmtime::Result<Result<R, types::Failure>>,
    ) -> CallResult<R> {
        let Self { prepared, live, guest } = self;
        let template = &prepared.0.template;
        instance::begin(&mut live.store, CallKind::BackupTarget, None);
        let (outcome, _) = template.run(&mut live.store, template.plugin.limits.budget(), |store| call(store, guest));
        let http_failure = live.store.data().call.http_failure.as_ref();
        let outcome = outcome.and_then(|result| result.map_err(|failure| with_http_cause(failure, http_failure)));
        if !live.store.data().is_preflight {
            prepared.record_outcome(PolicyKind::BackupTarget, outcome.as_ref().err());
            template.plugin.counts.backup_calls.increment(1);
        }
        outcome
    }
}

/// Returns whether an object is a full backup or an increment, and neither a marker nor a tail segment.
fn is_backup(object: &ListedBackup) -> bool {
    object.complete && ["-full", "-increment"].iter().any(|kind| object.meta.id.ends_with(kind))
}

/// Adds the cause of the last failed HTTP request to a plugin's failure. The plugin itself learns only the error kind.
fn with_http_cause(mut failure: types::Failure, http_failure: Option<&HttpFailure>) -> PluginFailure {
    if let (types::Failure::Transient((text, _)) | types::Failure::Permanent(text), Some(http_failure)) =
        (&mut failure, http_failure)
    {
        *text = if http_failure.is_credentials_error {
            http_failure.text.clone()
        } else {
            format!("{text} ({})", http_failure.text)
        };
    }
    PluginFailure::of_plugin(failure)
}

impl PluginRemover {
    /// Removes one backup. After a failure, the instance may be unusable.
    pub fn remove(&mut self, id: &str) -> CallResult<()> {
        self.0.invoke_with_retries(|store, guest| guest.call_remove(store, id))
    }
}

impl PluginUpload {
    pub fn write(&mut self, bytes: &[u8]) -> CallResult<()> {
        for chunk in bytes.chunks(CHUNK_BYTES_MAX) {
            let (upload, offset) = (self.upload, self.bytes);
            self.target.invoke(|store, guest| guest.upload().call_write(store, upload, offset, chunk))?;
            self.bytes += chunk.len() as u64;
        }
        Ok(())
    }

    /// Completes the upload, which the plugin then reports as durable. Returns the backup's location, for display.
    pub fn finish(mut self, sha256: &[u8; 32]) -> CallResult<String> {
        let upload = self.upload;
        let Stored { id, bytes, sha256: stored_sha256, location } =
            self.target.invoke(|store, guest| guest.upload().call_finish(store, upload, sha256))?;
        self.is_finished = true;
        if id == self.id && bytes == self.bytes && stored_sha256 == sha256 {
            return Ok(one_line(&location));
        }
        // No increment may build on it. If the removal fails, verification finds the backup unusable.
        if self.target.prepared.check_removals().is_ok() {
            self.target.invoke(|store, guest| guest.call_remove(store, &self.id)).ok();
        }
        Err(PluginFailure::Permanent(
            "the id, size or checksum of the stored backup differs from what was uploaded".to_owned(),
        ))
    }
}

impl Drop for PluginUpload {
    fn drop(&mut self) {
        if !self.is_finished {
            let upload = self.upload;
            // If the abort fails, the plugin has to clean up the partial upload itself.
            self.target.invoke(|store, guest| guest.upload().call_abort(store, upload).map(Ok)).ok();
        }
    }
}

impl PluginDownload {
    /// Returns up to `max` of the next bytes, and none at the end.
    pub fn read(&mut self, max: usize) -> CallResult<Vec<u8>> {
        let max = u32::try_from(max.min(CHUNK_BYTES_MAX)).expect("a chunk is small");
        let (download, offset) = (self.download, self.bytes);
        let bytes =
            self.target.invoke_with_retries(|store, guest| guest.download().call_read(store, download, offset, max))?;
        if bytes.len() > max as usize {
            return Err(PluginFailure::Internal(format!(
                "it returned {} bytes for a read of at most {max}",
                bytes.len()
            )));
        }
        self.bytes += bytes.len() as u64;
        Ok(bytes)
    }
}
