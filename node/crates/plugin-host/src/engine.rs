//! The wasmtime engine: its configuration, the thread of its epoch ticker, and a self-test of that ticker.
//!
//! A process has one engine, with fuel metering and epoch interruption: compiled code checks both at every loop and
//! call.
//!
//! Instances are allocated on demand, so a plugin commits only the memory that its instances have. wasmtime's pooling
//! allocator would map all its table slots writable at the start. With `vm.overcommit_memory=2` the kernel charges
//! those gigabytes against its commit limit, whether they are used or not.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};
use wasmtime::{
    Config, Engine, InstanceAllocationStrategy, Linker, Module, OptLevel, PoolingAllocationConfig, Store, StoreLimits,
    Trap,
};

use super::error::EngineError;
use super::limits::{CORE_INSTANCES_MAX, MEMORIES_MAX, MEMORY_BYTES_MAX, TABLE_ELEMENTS_MAX, TABLES_MAX};
use super::ticker::EpochTicker;

/// How much of the caller's stack a plugin may use. All of the node's threads have far more.
const STACK_BYTES: usize = 512 * 1024;

/// The limit on wasmtime's own state of an instance, such as its globals. The memory limit does not count that state.
const INSTANCE_BYTES_MAX: usize = 4 << 20;

/// An endless loop under the name "run", for the self-test: `(module (func (export "run") (loop (br 0))))`.
const ENDLESS_LOOP: &[u8] = b"\0asm\x01\0\0\0\x01\x04\x01\x60\0\0\x03\x02\x01\0\x07\x07\x01\x03run\0\0\
      \x0a\x09\x01\x07\0\x03\x40\x0c\0\x0b\x0b";
const SELF_TEST_DEADLINE_MS: u64 = 10;
/// The loop must be interrupted within this time. A busy machine may delay the ticker, but not by a second.
const SELF_TEST_MAX: Duration = Duration::from_secs(1);
const SELF_TESTS: usize = 3;
/// Fuel that ends the loop within some seconds if the ticker does not.
const SELF_TEST_FUEL: u64 = 5_000_000_000;

pub(super) struct WasmRuntime {
    engine: Engine,
    ticker: Arc<EpochTicker>,
    thread: Option<JoinHandle<()>>,
}

impl WasmRuntime {
    pub(super) fn start() -> wasmtime::Result<Self> {
        // This engine compiles only the self-test, which must not start a thread for each core.
        let engine = Engine::new(configuration().parallel_compilation(false))?;
        let ticker = Arc::new(EpochTicker::default());
        let thread = std::thread::Builder::new().name("plugin-clock".into()).spawn({
            let (ticker, engine) = (Arc::clone(&ticker), engine.clone());
            move || ticker.run(|| engine.increment_epoch())
        })?;
        ticker.set_thread(thread.thread());
        Ok(Self { engine, ticker, thread: Some(thread) })
    }

    pub(super) fn engine(&self) -> &Engine {
        &self.engine
    }

    pub(super) fn ticker(&self) -> Arc<EpochTicker> {
        Arc::clone(&self.ticker)
    }

    /// Checks that an endless loop is interrupted at its deadline. Retries, since a busy machine may be late.
    pub(super) fn self_test(&self) -> Result<Duration, EngineError> {
        let mut tested = self.test();
        for _ in 1..SELF_TESTS {
            tested = tested.or_else(|_| self.test());
        }
        tested
    }

    fn test(&self) -> Result<Duration, EngineError> {
        let module = Module::new(&self.engine, ENDLESS_LOOP).map_err(EngineError::SelfTest)?;
        let mut store = Store::new(&self.engine, StoreLimits::default());
        let run = store
            .set_fuel(SELF_TEST_FUEL)
            .and_then(|()| {
                store.set_epoch_deadline(SELF_TEST_DEADLINE_MS);
                Linker::new(&self.engine).instantiate(&mut store, &module)
            })
            .and_then(|instance| instance.get_typed_func::<(), ()>(&mut store, "run"))
            .map_err(EngineError::SelfTest)?;
        let _hold = self.ticker.hold();
        let started = now();
        let outcome = run.call(&mut store, ());
        let took = started.elapsed();
        let error = outcome.err();
        match error.as_ref().and_then(|error| error.downcast_ref::<Trap>()) {
            Some(Trap::Interrupt) if took <= SELF_TEST_MAX => Ok(took),
            Some(Trap::Interrupt | Trap::OutOfFuel) => {
                Err(EngineError::LateInterrupt { deadline_ms: SELF_TEST_DEADLINE_MS, took })
            }
            _ => Err(EngineError::NotInterrupted(error)),
        }
    }
}

impl Drop for WasmRuntime {
    fn drop(&mut self) {
        self.ticker.stop();
        if let Some(thread) = self.thread.take() {
            // The thread can only have panicked, and the panic hook has reported that.
            drop(thread.join());
        }
    }
}

/// Returns the engine of the compiler process. It refuses a component whose instances would exceed the limits.
///
/// wasmtime makes that check only for a pooling allocator. The compiler instantiates nothing, so its pool has no slot
/// for a memory, and only as many slots for tables as the check demands.
pub(super) fn compiler() -> wasmtime::Result<Engine> {
    let mut pool = PoolingAllocationConfig::new();
    pool.total_memories(0)
        .total_tables(TABLES_MAX)
        .max_core_instances_per_component(CORE_INSTANCES_MAX)
        .max_memories_per_component(MEMORIES_MAX)
        .max_tables_per_component(TABLES_MAX)
        .max_tables_per_module(TABLES_MAX)
        .max_memories_per_module(MEMORIES_MAX)
        .max_component_instance_size(INSTANCE_BYTES_MAX)
        .max_core_instance_size(INSTANCE_BYTES_MAX)
        .max_memory_size(usize::try_from(MEMORY_BYTES_MAX).expect("an address has 64 bits"))
        .table_elements(TABLE_ELEMENTS_MAX);
    Engine::new(configuration().allocation_strategy(InstanceAllocationStrategy::Pooling(pool)))
}

/// Returns a hash of everything that compiled code and engine must agree on, such as the wasmtime version and CPU
/// features.
pub(super) fn fingerprint(engine: &Engine) -> [u8; 32] {
    struct Sink(Sha256);
    impl std::hash::Hasher for Sink {
        fn write(&mut self, bytes: &[u8]) {
            self.0.update(bytes);
        }
        fn finish(&self) -> u64 {
            0
        }
    }
    let mut sink = Sink(Sha256::new());
    std::hash::Hash::hash(&engine.precompile_compatibility_hash(), &mut sink);
    sink.0.finalize().into()
}

fn configuration() -> Config {
    let mut config = Config::new();
    config.wasm_component_model(true).consume_fuel(true).epoch_interruption(true).max_wasm_stack(STACK_BYTES);
    // A plugin must be deterministic. So NaNs are canonicalized, and relaxed SIMD, whose results depend on the CPU, is
    // off.
    config.cranelift_nan_canonicalization(true).wasm_relaxed_simd(false);
    // No plugin language needs these features, and turning them off reduces the attack surface.
    config.wasm_memory64(false).wasm_gc(false);
    // Members of earlier releases lack these, and could not run a plugin that this member has accepted.
    config.wasm_wide_arithmetic(false).wasm_component_model_map(false);
    if cfg!(slow_compiler) {
        // The first script then loads a fifth sooner. Results and fuel are the same.
        config.cranelift_opt_level(OptLevel::None);
    }
    config
}

#[expect(clippy::disallowed_methods, reason = "the clock seam of plugins: how long a call took, and nothing else")]
#[inline]
pub(super) fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_loop_is_interrupted_at_its_deadline() {
        let runtime = WasmRuntime::start().unwrap();
        let took = runtime.self_test().unwrap();
        assert!(took >= Duration::from_millis(SELF_TEST_DEADLINE_MS - 1), "{took:?}");
    }

    #[test]
    fn features_that_earlier_releases_lack_are_refused() {
        let wide = "(core module (func (result i64 i64) i64.const 1 i64.const 2 i64.mul_wide_u))";
        for (item, feature) in [(wide, "wide arithmetic"), ("(type (map u32 u32))", "map")] {
            let bytes = wat::parse_str(format!("(component {item})")).unwrap();
            let error = wasmtime::component::Component::new(&compiler().unwrap(), bytes).expect_err(feature);
            assert!(format!("{error:?}").to_lowercase().contains(feature), "{error:?}");
        }
    }

    #[test]
    fn the_compiler_refuses_a_component_whose_instances_have_too_much_state() {
        let compile = |instances: usize| {
            // A global takes 16 bytes in each instance.
            let globals = "(global (mut i32) (i32.const 0))".repeat(INSTANCE_BYTES_MAX / 16 / 32);
            let instances = "(core instance (instantiate $module))".repeat(instances);
            let bytes = wat::parse_str(format!("(component (core module $module {globals}) {instances})")).unwrap();
            wasmtime::component::Component::new(&compiler().unwrap(), bytes).map(drop)
        };
        compile(30).unwrap();
        let error = compile(34).unwrap_err();
        assert!(format!("{error:?}").contains(&INSTANCE_BYTES_MAX.to_string()), "{error:?}");
    }

    #[test]
    fn the_compiler_and_the_engine_that_runs_agree() {
        let runtime = WasmRuntime::start().unwrap();
        assert_eq!(fingerprint(runtime.engine()), fingerprint(&compiler().unwrap()));
    }
}
