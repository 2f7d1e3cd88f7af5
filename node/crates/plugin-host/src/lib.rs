//! The plugin host: compiles, instantiates and calls Wasm plugins. The only crate that uses wasmtime.
//!
//! ```text
//!             prepare: inspect -> cache or compile (child process) -> link -> start -> validate-config -> configure
//!  revision -----------------------------------------------------------------------------------------> PreparedPlugin
//!                                                                     admission: a warm instance    | others: new ones
//!                                         circuit breaker -> budget -> call -> result or failure <--+
//! ```
//!
//! A plugin is untrusted code. Fuel, epoch interruption and a memory limit bound it, and it sees only its input and its
//! grants. Every call ends in bounded time, with a result or a [`PluginFailure`]. A circuit breaker quarantines a
//! plugin that keeps failing.
//!
//! The crate `external` does the HTTP and file I/O of plugins. `host_calls` only counts their calls, converts the
//! types, and passes them on.
//!
//! Calls are synchronous, on the caller's thread. The host's only permanent thread is the epoch ticker. The host
//! changes no replicated state. It knows nothing of modes, policy epochs, other members, or what a failure means for a
//! request.

mod admission;
mod advice;
mod author;
mod backtrace;
mod backup_schedule;
mod backup_target;
mod bindings;
mod breaker;
mod cache;
mod call_history;
mod compaction;
mod compile;
mod componentize;
mod deadline;
mod engine;
mod error;
mod guard_quarantine;
mod host_calls;
mod inspect;
mod instance;
mod kv;
mod limits;
mod manifest;
mod public_failure;
pub mod quota;
mod rules;
mod sample_request;
mod scope;
mod script;
pub mod simulated;
mod slowness;
mod ticker;

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use kuorum_base::text::one_line;
use kuorum_proto::kuorum::v1::{PluginHttpGrant, PluginOutside};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use wasmtime::component::types::ComponentItem;
use wasmtime::component::{Component, HasSelf, InstancePre, Linker};

pub use self::admission::{AdmissionInput, AdmissionResult, Code, Ctx, Op, Space, Verdict};
pub use self::author::{MemoryKv, TestInstance, describe_component, make_component};
pub use self::backup_target::{
    BackupMeta, CachedFile, CachedFiles, ListedBackup, PluginDownload, PluginListing, PluginRemover, PluginUpload,
    TargetCheckError, TriedTarget,
};
/// The input and result types of backup schedule plugins.
pub mod backups {
    pub use super::backup_schedule::{Action, Backup, Input, Plan};
}
use kuorum_base::clock::throttle;
use kuorum_base::{debug, info, metrics, warn};
use kuorum_external::{ExternalAccess, ExternalConfig, GrantError};

use self::admission::InstancePool;
use self::bindings::exports::kuorum::policy as exports;
pub use self::bindings::kuorum::policy::membership::Member as ClusterMember;
pub use self::breaker::BreakerState;
use self::breaker::CircuitBreaker;
use self::cache::{CacheLookup, CodeCache, SharedCode};
pub use self::call_history::{CallHistory, DELIVERY, PREPARATION};
pub use self::compaction::{CompactionResult, Input, LastRun, Mark, MemberSpace, Plan};
use self::compile::CompileError;
pub use self::compile::{COMPILE_ARGUMENT, Compiler, Urgency, compile_child};
use self::engine::WasmRuntime;
pub use self::error::{EngineError, FileError, ManifestError};
use self::guard_quarantine::GuardQuarantine;
pub use self::host_calls::PluginLogListener;
pub use self::host_calls::backup_status::LastBackup;
pub use self::host_calls::delete_impact::{AssumedImpacts, DeleteBound, DeletedKeys, Impact};
use self::host_calls::diagnostics::{Warning, Warnings};
pub use self::host_calls::notices::{is_same_notice, notices_text};
pub use self::host_calls::state::PluginState;
use self::host_calls::target_warnings::TargetWarnings;
use self::host_calls::{LogRateLimit, UserMetrics, wasi};
pub use self::inspect::{Interfaces, read_interfaces};
pub use self::instance::{CallCost, FieldProblem, PluginFailure, with_cpu_ms};
use self::instance::{CallResult, HostState, InstanceTemplate, LiveInstance, RevisionShared};
pub use self::kv::{KvError, KvPair, KvReader};
pub use self::limits::{PluginLimits, RequestedLimits};
use self::limits::{SETUP, TotalMemory};
use self::manifest::InlineValue;
pub use self::manifest::{Manifest, ManifestKey, MatchRule, OnFailure, OpKind};
pub use self::public_failure::public_failure;
pub use self::rules::MatchRules;
use self::rules::Prefixes;
pub use self::sample_request::{SampleRequest, Surroundings};
pub use self::scope::PluginScope;
use self::script::Script;
pub use self::script::{SCRIPT_MARK, is_script};
use self::slowness::Slowness;

/// The WIT package of the plugin interface, and its version.
const PACKAGE: &str = "kuorum:policy/";
const VERSION: &str = "@0.1.0";

/// The policy interfaces that a plugin can export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicyKind {
    Compaction,
    Quota,
    Admission,
    BackupSchedule,
    BackupTarget,
}

impl PolicyKind {
    /// Every kind, in the order of the variants.
    pub const ALL: [Self; 5] =
        [Self::Compaction, Self::Quota, Self::Admission, Self::BackupSchedule, Self::BackupTarget];

    /// Returns whether the host calls it by the clock, for a plan.
    pub fn is_periodic(self) -> bool {
        matches!(self, Self::Compaction | Self::Quota | Self::BackupSchedule)
    }

    /// Returns the name of the kind's interface.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Compaction => "compaction",
            Self::Quota => "quota",
            Self::Admission => "admission",
            Self::BackupSchedule => "backup-schedule",
            Self::BackupTarget => "backup-target",
        }
    }
}

/// One revision of a plugin, as input for the host: its file, configuration, grants and limits.
#[derive(Clone)]
pub struct PluginSource {
    pub name: String,
    pub number: u64,
    /// The file as it was uploaded: a component, a core module with the interface embedded, or a script.
    pub component: Bytes,
    /// The configuration, as JSON.
    pub config: String,
    /// Prefixes that the plugin may read.
    pub grants: Vec<Vec<u8>>,
    /// Servers and directories that the plugin may reach.
    pub external: PluginOutside,
    /// Limits that the operator sets. They override those of the manifest.
    pub limits: RequestedLimits,
    /// How soon the revision is needed, if it has to be compiled.
    pub urgency: Urgency,
}

/// Why a revision cannot be prepared on this member. Displayed as one line for the operator.
#[derive(Debug)]
pub enum PrepareError {
    /// The file is corrupt, too complex, or does not compile.
    File(FileError),
    /// The manifest is wrong, or the name, the grants or the limits do not fit it.
    Manifest(ManifestError),
    /// The component targets another WIT world: an import or an export does not fit.
    World(FileError),
    /// Instantiation, `validate-config` or `configure` failed.
    Start(PluginFailure),
    Config(Vec<FieldProblem>),
    /// This member cannot provide a granted server or directory. This may be transient.
    Grant(GrantError),
    /// Compiling or loading failed for a local reason. This may be transient.
    Member(String),
}

impl PrepareError {
    /// Returns whether the cause is local to this member, so that requests wait for a retry.
    pub fn is_local(&self) -> bool {
        matches!(self, Self::Grant(_) | Self::Member(_) | Self::Start(PluginFailure::OutOfMemory { .. }))
    }

    /// Returns whether a retry may succeed.
    pub fn is_transient(&self) -> bool {
        // On a busy machine a plugin may miss its startup deadline.
        let is_late = matches!(self, Self::Start(PluginFailure::OutOfTime { .. } | PluginFailure::Transient { .. }));
        is_late || self.is_local()
    }
}

impl fmt::Display for PrepareError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(source) | Self::World(source) => write!(f, "{source}"),
            Self::Manifest(source) => write!(f, "{source}"),
            Self::Grant(source) => write!(f, "{source}"),
            Self::Start(PluginFailure::Internal(text)) => write!(f, "the plugin does not start: {text}"),
            Self::Start(failure) => write!(f, "the plugin does not start: {failure}"),
            Self::Config(problems) => {
                f.write_str("the plugin does not take its configuration")?;
                for (index, FieldProblem { path, message }) in problems.iter().enumerate() {
                    let separator = if index == 0 { ": " } else { "; " };
                    match path.as_str() {
                        "" => write!(f, "{separator}{message}")?,
                        path => write!(f, "{separator}{path}: {message}")?,
                    }
                }
                Ok(())
            }
            Self::Member(text) => write!(f, "this member could not compile it: {text}"),
        }
    }
}

impl std::error::Error for PrepareError {}

/// The plugin host of a process. It must outlive the calls of its plugins, because its epoch ticker enforces their
/// deadlines.
pub struct PluginHost {
    runtime: WasmRuntime,
    linker: Linker<HostState>,
    cache: CodeCache,
    /// Only in Kuorum's own tests.
    shared_code: Option<SharedCode>,
    compiler: Compiler,
    reader: Arc<dyn KvReader>,
    listener: Option<Arc<dyn PluginLogListener>>,
    external: ExternalConfig,
    /// The memory of all instances.
    memory: Arc<TotalMemory>,
    /// Prepared revisions, by the hash of their file. Revisions with the same file share its compiled code, which may
    /// be large.
    // The lock also ensures that only one plugin is compiled at a time, since the compiler may take gigabytes.
    prepared: Mutex<Vec<(Digest, Weak<PreparedInner>)>>,
}

type Digest = [u8; 32];

impl PluginHost {
    /// Starts the engine and tests that it enforces deadlines. Compiled code is cached in `cache_dir`.
    pub fn start(cache_dir: &Path, compiler: Compiler, reader: Arc<dyn KvReader>) -> Result<Self, EngineError> {
        let runtime = WasmRuntime::start().map_err(EngineError::Start)?;
        let took = runtime.self_test()?;
        debug!("an endless loop was stopped in time", took = took);
        let fingerprint = engine::fingerprint(runtime.engine());
        let cache = CodeCache::open(cache_dir, fingerprint);
        let shared_code = SharedCode::from_environment(fingerprint);
        let mut linker = Linker::new(runtime.engine());
        bindings::AnyPlugin::add_to_linker::<HostState, HasSelf<HostState>>(&mut linker, |state| state)
            .map_err(EngineError::Link)?;
        Ok(Self {
            runtime,
            linker,
            cache,
            shared_code,
            compiler,
            reader,
            listener: None,
            external: ExternalConfig::default(),
            memory: Arc::new(TotalMemory::of_machine()),
            prepared: Mutex::default(),
        })
    }

    /// Sets the credentials and directories for the grants of plugins that are prepared afterwards.
    pub fn set_external(&mut self, external: ExternalConfig) {
        self.external = external;
    }

    /// Sets the listener for the log lines of plugins that are prepared afterwards.
    pub fn set_listener(&mut self, listener: Arc<dyn PluginLogListener>) {
        self.listener = Some(listener);
    }

    /// Prepares a revision for calls. Blocks while its component compiles.
    pub fn prepare(&self, revision: &PluginSource) -> Result<PreparedPlugin, PrepareError> {
        let inspected = inspect::inspect(&revision.component).map_err(PrepareError::File)?;
        let manifest = Manifest::parse(&inspected.manifest).map_err(PrepareError::Manifest)?;
        manifest.allow(&revision.grants, &revision.limits).map_err(PrepareError::Manifest)?;
        manifest.allow_external(&revision.external).map_err(PrepareError::Manifest)?;
        let access =
            self.external.resolve(&revision.external, &manifest.requested_methods()).map_err(PrepareError::Grant)?;
        let script = is_script(&revision.component).then(|| Script::parse(&revision.component));
        let script = script.transpose().map_err(PrepareError::File)?;
        let file = if script.is_some() { &script::ENGINE[..] } else { &revision.component };
        let digest = Sha256::digest(file).into();
        let component = self.component(file, digest, revision.urgency)?;
        let (kinds, config) = match &script {
            Some(script) => (vec![script.kind], script.engine_config(&manifest.name, &revision.config)),
            None => (self.kinds(&component)?, revision.config.clone()),
        };
        check_kinds(&kinds, &manifest).map_err(PrepareError::Manifest)?;
        let limits = PluginLimits::resolve(revision.limits.or(manifest.limits), &kinds);
        let template = self.template(revision, config, access, limits, &component, &kinds)?;
        for (name, text) in manifest.unusable(&revision.external, &kinds) {
            let line = script.as_ref().map_or(0, |script| script.line_of(name));
            template.plugin.warnings.add(Warning { line, text });
        }
        for warning in script.iter().flat_map(|script| script.lint(&manifest)) {
            template.plugin.warnings.add(warning);
        }

        let mut first = template.instantiate(SETUP).map_err(PrepareError::Start)?;
        template.validate_config(&mut first).map_err(PrepareError::Start)?.map_err(PrepareError::Config)?;
        template.configure(&mut first, SETUP).map_err(PrepareError::Start)?;
        template.check_exports(&kinds, &mut first).map_err(PrepareError::World)?;
        // Later instances skip `validate-config`, and may start faster or slower, so one is tried here. The first is
        // the fallback, for example when there is no memory for two.
        let live = match template.start_inline() {
            Err(PluginFailure::StartsSlowly) => first,
            later => later.map_err(PrepareError::Start)?,
        };
        // A long deadline matters as much as a high fuel limit, because host calls cost time but no fuel.
        let may_take_long = limits.fuel > limits::ADMISSION.fuel || limits.deadline_ms > limits::ADMISSION.deadline_ms;
        let pool = InstancePool::new(limits.memory_bytes);
        if template.admission.is_some() {
            pool.add(&template, live).map_err(PrepareError::Start)?;
        }
        let rules =
            manifest.admission.as_ref().map_or_else(MatchRules::default, |admission| MatchRules::of(&admission.rules));
        let inline_value = manifest.admission.as_ref().map_or(InlineValue::None, |admission| admission.value);
        let reads_values = self.imports(&component, "request-values");
        let receivers = revision.external.http.iter().filter(|grant| manifest.is_receiver(grant, &kinds));
        let prepared = Arc::new(PreparedInner {
            receivers: receivers.cloned().collect(),
            external: self.external.clone(),
            credentials_source: self.external.credentials_source(&revision.external),
            raises_notices: script
                .map_or_else(|| self.imports(&component, "notices"), |script| script.raises_notices()),
            plans_by_rules: self.imports(&component, "backup-rules"),
            template,
            manifest,
            kinds,
            rules,
            inline_value,
            reads_values,
            counts_deletes: inspected.counts_deletes,
            may_take_long,
            breakers: Default::default(),
            quarantine: GuardQuarantine::default(),
            history: CallHistory::default(),
            pool,
            is_out_of_memory: AtomicBool::new(false),
            is_script: is_script(&revision.component),
            removes_safely: AtomicBool::new(false),
            cached_files: Mutex::default(),
        });
        self.prepared.lock().push((digest, Arc::downgrade(&prepared)));
        Ok(PreparedPlugin(prepared))
    }

    /// Returns the compiled component, from another revision, from the cache or by compiling it.
    fn component(&self, file: &[u8], digest: Digest, urgency: Urgency) -> Result<Component, PrepareError> {
        let mut prepared = self.prepared.lock();
        prepared.retain(|(_, revision)| revision.strong_count() > 0);
        let same = prepared.iter().filter(|(known, _)| *known == digest).find_map(|(_, revision)| revision.upgrade());
        if let Some(same) = same {
            return Ok(same.template.instance_pre.component().clone());
        }
        if let Some(component) = self.find_cached(file) {
            return Ok(component);
        }
        let began = engine::now();
        let code = self.compile(file, urgency).map_err(|error| match error {
            CompileError::Refused(text) | CompileError::OverLimit(text) => PrepareError::File(FileError::Invalid(text)),
            CompileError::Transient(text) => PrepareError::Member(text),
            CompileError::Io(error) => PrepareError::Member(error.to_string()),
        })?;
        let took = engine::now().saturating_duration_since(began);
        info!("compiled a plugin", bytes = file.len(), compiled_bytes = code.len(), took = took);
        let component = self.load_code(&code).map_err(|error| match instance::is_os_error(&error) {
            true => PrepareError::Member(format!("{error:#}")),
            false => PrepareError::File(FileError::Invalid(one_line(&format!(
                "this host can't run the component: {error:#}"
            )))),
        })?;
        if let Err(error) = self.cache.put(file, &code) {
            warn!("compiled code can't be cached, and will be recompiled", error = error.to_string());
        }
        Ok(component)
    }

    fn compile(&self, file: &[u8], urgency: Urgency) -> Result<Vec<u8>, CompileError> {
        let urgency = if throttle::keeps_normal_priority() { Urgency::Now } else { urgency };
        let compile = || self.compiler.compile(file, urgency);
        match &self.shared_code {
            Some(shared) => shared.get_or_compile(file, compile),
            None => compile(),
        }
    }

    fn find_cached(&self, file: &[u8]) -> Option<Component> {
        match self.cache.get(file) {
            Ok(CacheLookup::Found(code)) => match self.load_code(&code) {
                Ok(component) => return Some(component),
                Err(error) => {
                    warn!("cached code is rejected, and is recompiled", error = one_line(&format!("{error:#}")));
                    if let Err(error) = self.cache.remove(file) {
                        warn!("compiled code can't be removed", error = error.to_string());
                    }
                }
            },
            Ok(CacheLookup::Corrupt) => warn!("compiled code was corrupt on disk, and is recompiled"),
            Ok(CacheLookup::Missing) => {}
            Err(error) => warn!("compiled code can't be read", error = error.to_string()),
        }
        None
    }

    #[expect(
        unsafe_code,
        reason = "wasmtime runs these bytes as they are: they come from this member's own compiler, through a pipe or \
                  through a file whose sum was checked after it was read; in tests, from that of the same binary"
    )]
    fn load_code(&self, code: &[u8]) -> wasmtime::Result<Component> {
        // SAFETY: see the reason above. Nothing that a client or another member sent gets here.
        unsafe { Component::deserialize(self.runtime.engine(), code) }
    }

    fn kinds(&self, component: &Component) -> Result<Vec<PolicyKind>, PrepareError> {
        let engine = self.runtime.engine();
        let ty = component.component_type();
        let exported: Vec<String> = ty.exports(engine).map(|(name, _)| name.to_owned()).collect();
        let kinds = kinds_of(&exported).map_err(PrepareError::World)?;
        // A type import needs nothing from the host.
        let mut imports = ty.imports(engine).filter(|(_, import)| !matches!(import.ty, ComponentItem::Type(_)));
        match imports.find(|(name, _)| !is_provided(name)) {
            Some((name, _)) => Err(PrepareError::World(foreign_import(name))),
            None => Ok(kinds),
        }
    }

    fn imports(&self, component: &Component, name: &str) -> bool {
        let wanted = interface(name);
        component.component_type().imports(self.runtime.engine()).any(|(name, _)| name == wanted)
    }

    fn template(
        &self,
        revision: &PluginSource,
        config: String,
        access: ExternalAccess,
        limits: PluginLimits,
        component: &Component,
        kinds: &[PolicyKind],
    ) -> Result<InstanceTemplate, PrepareError> {
        let world = |error: wasmtime::Error| {
            PrepareError::World(FileError::Invalid(one_line(&format!("the component: {error:#}"))))
        };
        let mut linker = self.linker.clone();
        wasi::link(&mut linker, component).map_err(world)?;
        let instance_pre: InstancePre<HostState> = linker.instantiate_pre(component).map_err(world)?;
        let plugin = RevisionShared {
            name: revision.name.clone(),
            number: revision.number,
            has_runtime: is_script(&revision.component)
                || component.component_type().imports(component.engine()).any(|(name, _)| wasi::has(name)),
            instructions_per_fuel: if is_script(&revision.component) { script::INSTRUCTIONS_PER_FUEL } else { 1 },
            memory_overhead_bytes: match is_script(&revision.component) {
                true => limits.memory_bytes / script::MEMORY_OVERHEAD_DIVISOR,
                false => 0,
            },
            is_target: kinds.contains(&PolicyKind::BackupTarget),
            warnings: Warnings::default(),
            target_warnings: TargetWarnings::default(),
            grants: Prefixes::of(revision.grants.iter().map(Vec::as_slice)),
            access,
            limits,
            memory: Arc::clone(&self.memory),
            start_bytes: AtomicUsize::new(0),
            ticker: self.runtime.ticker(),
            reader: Arc::clone(&self.reader),
            log_limit: LogRateLimit::default(),
            listener: self.listener.clone(),
            user_metrics: UserMetrics::default(),
            counts: metrics::get().plugin(&revision.name),
            slowness: Slowness::default(),
        };
        Ok(InstanceTemplate {
            plugin: Arc::new(plugin),
            lifecycle: exports::lifecycle::GuestIndices::new(&instance_pre).map_err(world)?,
            admission: exports::admission::GuestIndices::new(&instance_pre)
                .ok()
                .filter(|_| kinds.contains(&PolicyKind::Admission)),
            compaction: exports::compaction::GuestIndices::new(&instance_pre)
                .ok()
                .filter(|_| kinds.contains(&PolicyKind::Compaction)),
            backup_target: exports::backup_target::GuestIndices::new(&instance_pre).ok(),
            backup_schedule: exports::backup_schedule::GuestIndices::new(&instance_pre)
                .ok()
                .filter(|_| kinds.contains(&PolicyKind::BackupSchedule)),
            quota: exports::quota::GuestIndices::new(&instance_pre).ok().filter(|_| kinds.contains(&PolicyKind::Quota)),
            instance_pre,
            config,
        })
    }
}

fn interface(name: &str) -> String {
    format!("{PACKAGE}{name}{VERSION}")
}

fn is_provided(interface: &str) -> bool {
    (interface.starts_with(PACKAGE) && interface.ends_with(VERSION)) || wasi::has(interface)
}

fn foreign_import(name: &str) -> FileError {
    let advice = advice::for_import(name).map(|advice| format!(": {advice}")).unwrap_or_default();
    FileError::Invalid(format!("the component imports {name}, which this host does not have{advice}"))
}

/// Returns the kinds that a component with these exports implements.
fn kinds_of(exported: &[String]) -> Result<Vec<PolicyKind>, FileError> {
    let exports = |name: &str| exported.iter().any(|exported| *exported == interface(name));
    if !exports("lifecycle") {
        let lifecycle = interface("lifecycle");
        return Err(FileError::Invalid(format!(
            "the component does not export {lifecycle}: it is not a Kuorum plugin, or was built for another version"
        )));
    }
    let kinds: Vec<PolicyKind> = PolicyKind::ALL.into_iter().filter(|kind| exports(kind.as_str())).collect();
    if kinds.is_empty() {
        return Err(FileError::Invalid("the component exports no policy interface".to_owned()));
    }
    Ok(kinds)
}

impl Manifest {
    /// Reads the manifest of a component or a core module without compiling it. Checks a component's imports and
    /// exports too.
    pub fn of_file(file: &[u8]) -> Result<Self, FileError> {
        let inspected = inspect::inspect(file)?;
        let manifest = Self::parse(&inspected.manifest)?;
        if inspected.format != inspect::WasmFormat::CoreModule {
            check_interfaces(file, &manifest)?;
        }
        Ok(manifest)
    }

    /// Checks that the manifest requests every granted prefix, and that the limits are in range.
    pub fn allow(&self, grants: &[impl AsRef<[u8]>], limits: &RequestedLimits) -> Result<(), ManifestError> {
        let requested = Prefixes::of(self.kv_read.iter().map(|prefix| prefix.0.as_slice()));
        if let Some(grant) = grants.iter().find(|grant| !requested.cover(grant.as_ref())) {
            let grant = grant.as_ref().escape_ascii();
            return Err(ManifestError::Invalid(format!(
                "the grant \"{grant}\" is not among what kv_read asks for: remove it, or add it to kv_read in \
                 the manifest"
            )));
        }
        limits.check()
    }

    /// Returns the prefixes that the manifest requests and that these grants do not fully cover.
    pub fn not_granted(&self, grants: &[impl AsRef<[u8]>]) -> Vec<&[u8]> {
        let granted = Prefixes::of(grants.iter().map(AsRef::as_ref));
        self.kv_read.iter().map(|prefix| prefix.0.as_slice()).filter(|prefix| !granted.cover(prefix)).collect()
    }
}

/// Checks a component's imports and exports without compiling it. Returns its kinds.
fn check_interfaces(component: &[u8], manifest: &Manifest) -> Result<Vec<PolicyKind>, FileError> {
    let interfaces = read_interfaces(component)?;
    let kinds = kinds_of(&interfaces.exports)?;
    if let Some(foreign) = interfaces.imports.iter().find(|name| !is_provided(name)) {
        return Err(foreign_import(foreign));
    }
    check_kinds(&kinds, manifest)?;
    Ok(kinds)
}

fn check_kinds(kinds: &[PolicyKind], manifest: &Manifest) -> Result<(), ManifestError> {
    if manifest.quota.is_some() && !kinds.contains(&PolicyKind::Quota) {
        return Err(ManifestError::Invalid(
            "the manifest has [quota], and the component does not export it".to_owned(),
        ));
    }
    match (kinds.contains(&PolicyKind::Admission), &manifest.admission) {
        (true, None) => Err(ManifestError::Invalid(
            "the manifest has no [admission], and the component exports admission".to_owned(),
        )),
        (false, Some(_)) => {
            Err(ManifestError::Invalid("the manifest has [admission], and the component does not export it".to_owned()))
        }
        (true, Some(_)) | (false, None) => Ok(()),
    }
}

/// A revision that is ready for calls. Cheap to clone. Dropping the last clone frees the instances.
#[derive(Clone)]
pub struct PreparedPlugin(Arc<PreparedInner>);

struct PreparedInner {
    template: InstanceTemplate,
    manifest: Manifest,
    kinds: Vec<PolicyKind>,
    rules: MatchRules,
    inline_value: InlineValue,
    /// Whether the plugin imports `request-values`, so that values must be kept during a call.
    reads_values: bool,
    /// Whether the plugin imports `delete-impact`, so that the ranges of deletes must be kept during a call.
    counts_deletes: bool,
    /// See [`PreparedPlugin::may_take_long`].
    may_take_long: bool,
    /// One for each kind, in the order of [`PolicyKind::ALL`].
    breakers: [CircuitBreaker; PolicyKind::ALL.len()],
    quarantine: GuardQuarantine,
    history: CallHistory,
    receivers: Vec<PluginHttpGrant>,
    external: ExternalConfig,
    raises_notices: bool,
    /// Whether the plugin imports `backup-rules`, so that the input must be kept during a call.
    plans_by_rules: bool,
    pool: InstancePool,
    /// Whether the last admission call failed because no memory was left. The next one then does not wait for memory.
    is_out_of_memory: AtomicBool,
    is_script: bool,
    /// Whether a backup target is known to distinguish backups by their ids.
    removes_safely: AtomicBool,
    credentials_source: Option<String>,
    // A lock, since any thread may list a backup target. It is held to copy the pointer.
    cached_files: Mutex<Arc<CachedFiles>>,
}

impl PreparedPlugin {
    /// Returns the name that the plugin was loaded under.
    pub fn name(&self) -> &str {
        &self.0.template.plugin.name
    }

    /// Returns the number of the revision. 0 for a revision in a preflight check.
    pub fn revision(&self) -> u64 {
        self.0.template.plugin.number
    }

    pub fn manifest(&self) -> &Manifest {
        &self.0.manifest
    }

    /// Returns every kind that the component exports, including any that this release does not call.
    pub fn kinds(&self) -> &[PolicyKind] {
        &self.0.kinds
    }

    /// Returns whether an instance may remember earlier calls. A script's never does.
    pub fn may_keep_state(&self) -> bool {
        !self.0.is_script
    }

    /// Returns the grants that the plugin's notices are posted to.
    pub fn receivers(&self) -> impl Iterator<Item = &PluginHttpGrant> {
        self.0.receivers.iter()
    }

    /// Returns an error for each receiver of notices that this member can't post to.
    pub fn receiver_problems(&self) -> impl Iterator<Item = GrantError> {
        self.receivers().filter_map(|receiver| self.0.external.check_receiver(receiver).err())
    }

    pub fn raises_notices(&self) -> bool {
        self.0.raises_notices
    }

    /// Returns the likely mistakes that the plugin's source, its grants and its calls so far have shown.
    pub fn warnings(&self) -> Vec<String> {
        self.0.template.plugin.warnings.texts()
    }

    pub fn history(&self) -> &CallHistory {
        &self.0.history
    }

    /// Returns the effective limits.
    pub fn limits(&self) -> PluginLimits {
        self.0.template.plugin.limits
    }

    pub fn counts(&self) -> &metrics::PluginMetrics {
        &self.0.template.plugin.counts
    }

    /// Takes a line from the plugin's log rate limit. Returns false if none is left.
    pub fn may_log(&self) -> bool {
        self.0.template.plugin.may_log()
    }

    /// Returns the worst state among the circuit breakers of all kinds.
    pub fn health(&self) -> BreakerState {
        let now = engine::now();
        self.0.breakers.iter().map(|breaker| breaker.state(now)).max().expect("there are kinds")
    }

    fn breaker(&self, kind: PolicyKind) -> &CircuitBreaker {
        &self.0.breakers[kind as usize]
    }

    /// Calls a new instance, so that no memory of the plugin outlasts a call. For infrequent calls.
    fn call_fresh<R>(
        &self,
        kind: PolicyKind,
        calls: &::metrics::Counter,
        call: impl FnOnce(&mut LiveInstance) -> CallResult<R>,
    ) -> CallResult<R> {
        if !self.breaker(kind).permits(engine::now) {
            return Err(PluginFailure::Quarantined);
        }
        let outcome = self.0.template.start(SETUP).and_then(|mut live| call(&mut live));
        self.record_outcome(kind, outcome.as_ref().err());
        calls.increment(1);
        outcome
    }

    /// Puts a failure on record, but not against the circuit breaker.
    fn count_failure(&self, kind: PolicyKind, failure: &PluginFailure) {
        failure.count(self.counts());
        // The errors that a target returns are its server's, and show as failed backups.
        if kind == PolicyKind::BackupTarget && !failure.is_fault() {
            return self.history().end_failure(kind.as_str());
        }
        let is_open =
            self.manifest().admission.as_ref().is_some_and(|admission| admission.on_failure == OnFailure::Open);
        let effect = if kind == PolicyKind::Admission && is_open { "; the request passed unchecked" } else { "" };
        self.history().record_failure(kind.as_str(), failure.reason() + effect);
    }

    /// Reports a call's outcome to the circuit breaker, and logs when that opens or closes it.
    fn record_outcome(&self, kind: PolicyKind, failure: Option<&PluginFailure>) {
        let breaker = self.breaker(kind);
        let plugin = &self.0.template.plugin;
        match failure {
            Some(failure) => self.count_failure(kind, failure),
            None => self.history().end_failure(kind.as_str()),
        }
        if matches!(failure, Some(PluginFailure::OutOfMemory { .. })) {
            // Other plugins hold the memory. This one must not be quarantined when they release it.
            return breaker.withdraw();
        }
        let name = plugin.name.as_str();
        let revision = plugin.number;
        let kind = kind.as_str();
        match failure.filter(|failure| failure.is_fault()) {
            None if breaker.record_success() => {
                info!("a plugin answers again", plugin = name, revision = revision, kind = kind)
            }
            None => {}
            Some(failure) if breaker.record_failure(engine::now()) => warn!(
                "a plugin failed too often, and is quarantined for a while",
                plugin = name,
                revision = revision,
                kind = kind,
                error = failure.to_string()
            ),
            Some(failure) => debug!("a plugin failed", plugin = name, revision = revision, error = failure.to_string()),
        }
    }
}
