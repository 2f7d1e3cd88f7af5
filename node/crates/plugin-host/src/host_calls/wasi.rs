//! A small, deterministic WASI 0.2, for the runtimes of Go and Python. It grants nothing.
//!
//! | part | here |
//! |---|---|
//! | standard output and error | the plugin's log |
//! | clocks | the call's `now-ms`. A sleep takes no time and advances them, up to the call's deadline. |
//! | random numbers | from the call's `seed`; in the start and the calls of a backup target, from the OS |
//! | input, arguments, environment, directories | empty |
//! | files, sockets | errors |
//!
//! Functions are linked by their names and with the types that the component declares, so every patch version fits.
//! wasmtime checks each result against that type, and traps if a component has declared a wrong one.

use std::time::Duration;

use ring::rand::{SecureRandom as _, SystemRandom};
use wasmtime::component::types::{ComponentFunc, ComponentItem};
use wasmtime::component::{Component, Linker, Resource, ResourceAny, ResourceType, Type, Val};
use wasmtime::{Error, Result, StoreContextMut};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::log::LINE_BYTES_MAX;
use crate::admission::Ctx;
use crate::bindings::kuorum::policy::log::Level;
use crate::instance::{CallKind, HostState};

const PACKAGES: [&str; 6] =
    ["wasi:cli/", "wasi:clocks/", "wasi:filesystem/", "wasi:io/", "wasi:random/", "wasi:sockets/"];
const HANDLES_MAX: u32 = 256;
const RANDOM_BYTES_MAX: u64 = 64 << 10;
/// Lines of one call from which its output may be why it has failed.
const FLOOD_LINES: u32 = 200;
const STDOUT: u32 = 0;
const STDERR: u32 = 1;

/// The type of all resources. The representation of an output stream is its number, and that of a pollable its
/// milliseconds.
struct Handle;

#[derive(Default)]
pub(crate) struct WasiState {
    now: Duration,
    /// Never goes back, unlike `now`.
    monotonic: Duration,
    slept_ms: u32,
    seed: u64,
    draws: u64,
    handles: u32,
    /// The unfinished line of each output stream.
    partial: [Vec<u8>; 2],
    lines: u32,
    /// The beginning of this call's standard error.
    errors: Vec<u8>,
}

impl WasiState {
    /// Resets the state for a call. A backup target's calls have no context, so its clocks stay at 1970.
    pub(crate) fn begin(&mut self, ctx: Option<&Ctx>) {
        if let Some(ctx) = ctx {
            (self.now, self.seed, self.draws) = (Duration::from_millis(ctx.now_ms), ctx.seed, 0);
        }
        (self.monotonic, self.slept_ms, self.lines) = (self.monotonic.max(self.now), 0, 0);
        self.errors.clear();
    }

    /// Returns the runtime's own words on a crash, if any.
    pub(crate) fn errors(&self) -> String {
        // Go follows its message with the frames of its own runtime.
        String::from_utf8_lossy(&self.errors).split("\nruntime stack:").next().unwrap_or_default().to_owned()
    }

    /// Returns the number of lines that this call has printed, if they are very many.
    pub(crate) fn flood(&self) -> Option<u32> {
        (self.lines >= FLOOD_LINES).then_some(self.lines)
    }

    /// Returns the monotonic time plus 1, since Go refuses a clock at 0.
    fn monotonic_ns(&self) -> u64 {
        u64::try_from(self.monotonic.as_nanos() + 1).unwrap_or(u64::MAX)
    }

    fn random(&mut self) -> u64 {
        self.draws += 1;
        xxh3_64_with_seed(&self.draws.to_le_bytes(), self.seed)
    }
}

pub(crate) fn has(interface: &str) -> bool {
    PACKAGES.iter().any(|package| interface.starts_with(package)) && interface.contains("@0.2.")
}

/// Defines all that a component imports of WASI.
pub(crate) fn link(linker: &mut Linker<HostState>, component: &Component) -> Result<()> {
    let engine = component.engine();
    for (interface, import) in component.component_type().imports(engine).filter(|(name, _)| has(name)) {
        let ComponentItem::ComponentInstance(items) = import.ty else { continue };
        let mut instance = linker.instance(interface)?;
        let short = interface.split(['/', '@']).nth(1).unwrap_or_default();
        for (name, item) in items.exports(engine) {
            match item.ty {
                ComponentItem::Resource(_) => {
                    instance.resource(name, ResourceType::host::<Handle>(), |mut store, _| {
                        store.data_mut().wasi.handles = store.data().wasi.handles.saturating_sub(1);
                        Ok(())
                    })?
                }
                ComponentItem::ComponentFunc(_) => {
                    let short = short.to_owned();
                    let function = name.trim_start_matches("[method]").to_owned();
                    instance.func_new(name, move |store, ty, arguments, results| {
                        let result = call(store, &short, &function, &ty, arguments)?;
                        results.iter_mut().zip([result]).for_each(|(slot, result)| *slot = result);
                        Ok(())
                    })?;
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Runs a WASI function. Returns its result, which is dropped if the function has none.
fn call(
    mut store: StoreContextMut<'_, HostState>,
    interface: &str,
    name: &str,
    ty: &ComponentFunc,
    arguments: &[Val],
) -> Result<Val> {
    let flat = || {
        arguments.iter().flat_map(|argument| {
            if let Val::List(items) = argument { &items[..] } else { std::slice::from_ref(argument) }
        })
    };
    store.data_mut().count_host_call(flat().count())?;
    let mut handles = Vec::new();
    for value in flat() {
        if let Val::Resource(handle) = value {
            handles.push(handle.try_into_resource::<Handle>(&mut store)?.rep());
        }
    }
    let state = store.data_mut();
    let done = Val::Result(Ok(None));
    let millis = |ns: u64| u32::try_from(ns.div_ceil(1_000_000)).unwrap_or(u32::MAX);
    Ok(match (interface, name, arguments) {
        ("environment", "get-environment" | "get-arguments", _) | ("preopens", ..) => Val::List(Vec::new()),
        ("environment" | "terminal-stdin" | "terminal-stdout" | "terminal-stderr", ..) => Val::Option(None),
        ("exit", ..) => return Err(Error::msg("it has exited")),
        ("stderr", ..) => new_handle(store, STDERR)?,
        ("stdout" | "stdin" | "instance-network", ..) => new_handle(store, STDOUT)?,
        ("streams", "input-stream.subscribe" | "output-stream.subscribe", _) => new_handle(store, 0)?,
        ("streams", "output-stream.check-write", _) => Val::Result(Ok(Some(Val::U64(LINE_BYTES_MAX as u64).into()))),
        ("streams", "output-stream.flush" | "output-stream.blocking-flush", _) => done,
        ("streams", "output-stream.write" | "output-stream.blocking-write-and-flush", _) => {
            state.print(
                handles == [STDERR],
                flat().filter_map(|value| if let Val::U8(byte) = value { Some(*byte) } else { None }),
            );
            done
        }
        ("streams", ..) => Val::Result(Err(Some(Val::Variant("closed".to_owned(), None).into()))),
        ("wall-clock", "now", _) => datetime(state.wasi.now),
        ("wall-clock", "resolution", _) => datetime(Duration::from_millis(1)),
        ("monotonic-clock", "now", _) => Val::U64(state.wasi.monotonic_ns()),
        ("monotonic-clock", "resolution", _) => Val::U64(1_000_000),
        ("monotonic-clock", _, [Val::U64(ns)]) => {
            let from = if name == "subscribe-instant" { state.wasi.monotonic_ns() } else { 0 };
            new_handle(store, millis(ns.saturating_sub(from)))?
        }
        ("poll", "pollable.ready", _) => Val::Bool(handles == [0]),
        ("poll", ..) => {
            let ms = handles.iter().copied().min().unwrap_or(u32::MAX);
            state.sleep(ms)?;
            Val::List((0..).zip(handles).filter(|(_, due)| *due == ms).map(|(index, _)| Val::U32(index)).collect())
        }
        ("insecure-seed", ..) => Val::Tuple(vec![state.random_number()?, state.random_number()?]),
        ("random" | "insecure", _, []) => state.random_number()?,
        ("random" | "insecure", _, [Val::U64(count @ ..=RANDOM_BYTES_MAX)]) => {
            let count = usize::try_from(*count)?;
            state.count_copied(count)?;
            let mut bytes = vec![0; count];
            state.fill_random(&mut bytes)?;
            Val::List(bytes.into_iter().map(Val::U8).collect())
        }
        _ => denial(ty).ok_or_else(|| Error::msg(format!("this host does not support its call of WASI's {name}")))?,
    })
}

/// Returns the error of a function for files or sockets.
fn denial(ty: &ComponentFunc) -> Option<Val> {
    let Type::Result(result) = ty.results().next()? else { return None };
    let Type::Enum(codes) = result.err()? else { return None };
    codes
        .names()
        .find(|code| code.starts_with("access"))
        .map(|code| Val::Result(Err(Some(Val::Enum(code.to_owned()).into()))))
}

fn datetime(time: Duration) -> Val {
    Val::Record(vec![
        ("seconds".to_owned(), Val::U64(time.as_secs())),
        ("nanoseconds".to_owned(), Val::U32(time.subsec_nanos())),
    ])
}

fn new_handle(mut store: StoreContextMut<'_, HostState>, representation: u32) -> Result<Val> {
    store.data_mut().wasi.handles += 1;
    if store.data().wasi.handles > HANDLES_MAX {
        return Err(Error::msg(format!("it holds more than {HANDLES_MAX} handles of WASI")));
    }
    ResourceAny::try_from_resource(Resource::<Handle>::new_own(representation), store).map(Val::Resource)
}

impl HostState {
    fn fill_random(&mut self, bytes: &mut [u8]) -> Result<()> {
        // A target may encrypt, and must never repeat a nonce. Libraries seed their generators while it starts.
        if self.call.kind == CallKind::BackupTarget || (self.call.kind == CallKind::Setup && self.plugin.is_target) {
            return SystemRandom::new().fill(bytes).map_err(|_| Error::msg("the OS can't provide random bytes"));
        }
        for chunk in bytes.chunks_mut(size_of::<u64>()) {
            chunk.copy_from_slice(&self.wasi.random().to_le_bytes()[..chunk.len()]);
        }
        Ok(())
    }

    fn random_number(&mut self) -> Result<Val> {
        let mut bytes = [0; size_of::<u64>()];
        self.fill_random(&mut bytes).map(|()| Val::U64(u64::from_le_bytes(bytes)))
    }

    fn sleep(&mut self, ms: u32) -> Result<()> {
        let wasi = &mut self.wasi;
        let deadline_ms = self.plugin.limits.deadline_ms;
        wasi.slept_ms = wasi.slept_ms.saturating_add(ms);
        if wasi.slept_ms > deadline_ms {
            return Err(Error::msg(format!(
                "it sleeps or blocks for longer than its deadline of {deadline_ms} ms, and a plugin can't wait"
            )));
        }
        wasi.now += Duration::from_millis(ms.into());
        wasi.monotonic += Duration::from_millis(ms.into());
        Ok(())
    }

    fn print(&mut self, is_error: bool, bytes: impl Iterator<Item = u8>) {
        for byte in bytes {
            self.wasi.errors.extend((is_error && self.wasi.errors.len() < LINE_BYTES_MAX).then_some(byte));
            let partial = &mut self.wasi.partial[usize::from(is_error)];
            partial.extend((byte != b'\n').then_some(byte));
            if byte == b'\n' || partial.len() >= LINE_BYTES_MAX {
                self.end_line(is_error);
            }
        }
    }

    /// Logs what a call has printed without a final line break.
    pub(crate) fn flush_output(&mut self) {
        self.end_line(false);
        self.end_line(true);
    }

    fn end_line(&mut self, is_error: bool) {
        let line = std::mem::take(&mut self.wasi.partial[usize::from(is_error)]);
        if !line.is_empty() {
            self.wasi.lines += 1;
            self.write_line(if is_error { Level::Warn } else { Level::Info }, &String::from_utf8_lossy(&line), &[]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PluginSource;
    use crate::tests::TestHost;
    use crate::tests::guest::TestPlugin;

    #[test]
    fn only_a_target_gets_other_numbers_in_each_instance() {
        let test = TestHost::new();
        let guard = TestPlugin::new("guard");
        let component = include_bytes!("../../../../../tests/data/golden/tiny-backup-target.wasm").to_vec().into();
        let target = test.host.prepare(&PluginSource { component, config: "{}".into(), ..guard.revision() }).unwrap();
        let guard = test.prepare(&guard).unwrap();
        for (plugin, kind, differs) in [
            (&target, CallKind::Setup, true),
            (&target, CallKind::BackupTarget, true),
            (&guard, CallKind::Setup, false),
        ] {
            let first_number = || {
                let mut state = HostState::new(&plugin.0.template.plugin);
                state.call.kind = kind;
                state.random_number().unwrap()
            };
            assert_eq!(first_number() != first_number(), differs);
        }
    }
}
