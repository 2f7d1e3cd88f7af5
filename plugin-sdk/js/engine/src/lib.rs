//! Runs a policy script with QuickJS. The host passes the script as this plugin's configuration.
//!
//! `request`, `inputs` and `answers` convert a call's values. `host` and `prelude.js` make the script's globals.
//! `snapshot` undoes each call.

mod answers;
mod calendar;
mod heap;
mod host;
mod inputs;
mod kubernetes;
mod request;
mod slips;
mod snapshot;

use std::cell::Cell;

use kuorum_plugin_sdk::admission::{Admission, Request, Verdict};
use kuorum_plugin_sdk::backup_schedule::{self, BackupSchedule};
use kuorum_plugin_sdk::compaction::{self, Compaction};
use kuorum_plugin_sdk::quota::{self, Quota};
use kuorum_plugin_sdk::{Ctx as CallContext, Failure, Plugin};
use rquickjs::{Coerced, Context, Ctx, Error, Function, Module, Object, Persistent, Result, Runtime, Value};

use crate::heap::Heap;
use crate::inputs::Input;
use crate::request::BlankRequest;
use crate::snapshot::Snapshot;

/// QuickJS's own stack. It ends before the host's, so that a recursion is reported with its line.
const STACK_BYTES: usize = 96 << 10;
/// The growth of the heap in one call from which cycles are collected.
const GC_BYTES: usize = 2 << 20;
/// The script's frames that an exception names.
const FRAMES_MAX: usize = 5;

thread_local! {
    /// A promise was rejected in this call.
    static HAS_REJECTED: Cell<bool> = const { Cell::new(false) };
}

#[derive(serde::Deserialize)]
struct Script {
    file: String,
    kind: String,
    source: String,
    /// JSON.
    config: String,
    counts_deletes: bool,
    is_strict: bool,
    /// Compare the whole heap with the snapshot after each call. The tests of the write barrier set this.
    #[serde(default)]
    audits_heap: bool,
}

struct Engine {
    file: String,
    /// The script's function, and its configuration.
    entry: Persistent<Function<'static>>,
    config: Persistent<Value<'static>>,
    request: BlankRequest,
    /// Keeps the host's functions alive. No snapshot would bring back their Rust part.
    _natives: Persistent<Object<'static>>,
    context: Context,
    snapshot: Snapshot,
    audits_heap: bool,
}

impl Plugin for Engine {
    type Config = Script;

    fn new(script: Script) -> std::result::Result<Self, Failure> {
        let broken = |error: Error| Failure::Internal(error.to_string());
        let runtime = Runtime::new_with_alloc(Heap).map_err(broken)?;
        runtime.set_max_stack_size(STACK_BYTES);
        runtime.set_host_promise_rejection_tracker(Some(Box::new(|_, _, _, _| HAS_REJECTED.set(true))));
        let context = Context::full(&runtime).map_err(broken)?;
        slips::start(&script.file, script.is_strict);
        let started = context.with(|js| {
            let start = || {
                let (natives, prelude) =
                    (host::natives(&js, script.counts_deletes)?, evaluate(&js, "kuorum", include_str!("prelude.js"))?);
                prelude.get::<_, Function>("install")?.call::<_, ()>((natives.clone(),))?;
                inputs::RECORD.set(Some(prelude.get("record")?));
                // The other kinds get a new instance for each call.
                if script.kind == "admission" {
                    prelude.get::<_, Function>("makeBuiltins")?.call::<_, ()>(())?;
                }
                let request = BlankRequest::new(&js, &prelude)?;
                let exports = evaluate(&js, &script.file, &script.source)?;
                let bound: Object = prelude.get::<_, Function>("bind")?.call((
                    exports,
                    script.kind,
                    script.config,
                    script.is_strict,
                ))?;
                Ok((bound.get("entry")?, bound.get("config")?, request, Persistent::save(&js, natives)))
            };
            start().map_err(|error| failure(&js, &script.file, &error))
        });
        let (entry, config, request, _natives) = started?;
        slips::take_failure().map_or(Ok(()), Err)?;
        runtime.run_gc();
        runtime.set_gc_threshold(usize::try_from(runtime.memory_usage().malloc_size).unwrap_or(0) + GC_BYTES);
        let Script { file, audits_heap, .. } = script;
        Ok(Self { file, entry, config, request, _natives, context, snapshot: Snapshot::take(), audits_heap })
    }
}

/// Runs a module, and returns its exports.
fn evaluate<'js>(js: &Ctx<'js>, name: &str, source: &str) -> Result<Object<'js>> {
    let (module, done) = Module::declare(js.clone(), name, source)?.eval()?;
    done.finish::<()>()?;
    module.namespace()
}

/// Words an exception, with the lines of the script that it has passed.
fn failure(js: &Ctx<'_>, file: &str, error: &Error) -> Failure {
    let thrown = match error {
        Error::Exception => js.catch(),
        Error::WouldBlock => {
            return Failure::Internal(format!("{file} uses a promise, and a script can't wait: leave out async"));
        }
        other => return Failure::Internal(format!("{file}: {other}")),
    };
    let text = thrown.get::<Coerced<String>>().map_or_else(|_| "an exception".to_owned(), |text| text.0);
    let stack: Option<String> = thrown.as_object().and_then(|error| error.get("stack").ok());
    let Some(stack) = stack else {
        return Failure::Internal(format!("{file} threw {text}; throw an Error to see the line"));
    };
    let mut frames = Vec::from_iter(stack.lines().filter(|frame| frame.contains(file)).map(str::trim));
    frames.dedup();
    Failure::Internal(
        frames.iter().take(FRAMES_MAX).fold(format!("{text:.600}"), |text, frame| format!("{text}, {frame}")),
    )
}

impl Engine {
    fn name(&self) -> &str {
        self.file.trim_end_matches(".js")
    }

    #[expect(unsafe_code, reason = "it restores the snapshot")]
    fn call<T>(
        &self,
        ctx: &CallContext,
        input: impl for<'js> FnOnce(&Ctx<'js>) -> Result<Value<'js>>,
        answer: impl FnOnce(Value<'_>) -> Result<T>,
    ) -> std::result::Result<T, Failure> {
        host::begin(ctx);
        HAS_REJECTED.set(false);
        let mut outcome = self.context.with(|js| {
            let call = || answer(self.entry.clone().restore(&js)?.call((input(&js)?, self.config.clone()))?);
            call().map_err(|error| failure(&js, &self.file, &error))
        });
        // Otherwise a check in an async function would pass every write.
        if outcome.is_ok() && (HAS_REJECTED.get() || self.context.runtime().is_job_pending()) {
            outcome = Err(self.context.with(|js| failure(&js, &self.file, &Error::WouldBlock)));
        }
        // SAFETY: the values of this call have ended with the closure.
        unsafe { self.snapshot.restore() };
        assert!(!self.audits_heap || self.snapshot.is_restored(), "the write barrier has missed a store");
        slips::take_failure().map_or(outcome, Err)
    }
}

impl Admission for Engine {
    fn check(&mut self, request: &Request) -> std::result::Result<Verdict, Failure> {
        request::with_current(request, || {
            self.call(&request.ctx, |js| self.request.fill(js, request), answers::verdict)
        })
    }
}

impl Compaction for Engine {
    fn plan_compaction(&mut self, input: &compaction::Input) -> std::result::Result<compaction::Plan, Failure> {
        host::set_timeline(&input.timeline);
        host::PLANNING.set(Some(host::Planning::Compaction { quota_bytes: input.quota_bytes }));
        let plan = self.call(&input.ctx, |js| input.to_js(js), |answer| answers::compaction(answer, self.name()))?;
        let revision = input.ctx.revision;
        match plan.compact_to.filter(|to| *to > revision && slips::is_strict()) {
            Some(to) => Err(Failure::Internal(format!(
                "compactTo is {to}, and the newest revision is {revision}: for a time, write input.revisionAt(ms)"
            ))),
            None => Ok(plan),
        }
    }
}

impl Quota for Engine {
    fn evaluate(&mut self, input: &quota::Input) -> std::result::Result<quota::Decision, Failure> {
        host::PLANNING.set(Some(host::Planning::Quota { quota_bytes: input.quota_bytes }));
        self.call(&input.ctx, |js| input.to_js(js), |answer| answers::quota(answer, self.name()))
    }
}

impl BackupSchedule for Engine {
    fn plan_backup(&mut self, input: &backup_schedule::Input) -> std::result::Result<backup_schedule::Plan, Failure> {
        host::set_existing(&input.existing);
        self.call(&input.ctx, |js| input.to_js(js), |answer| answers::backups(answer, self.name()))
    }
}

kuorum_plugin_sdk::export!(Engine: admission, compaction, quota, backup_schedule);
