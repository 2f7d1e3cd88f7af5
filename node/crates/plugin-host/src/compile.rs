//! Compiles plugins in a child process. The node runs its own binary as `kuorum plugin-compile`, pipes the plugin's
//! file to it, and reads the compiled code back.
//!
//! The compiler handles untrusted input, and some files cost it far more than their size suggests (see `inspect`). So
//! the child first sets rlimits on address space, CPU time and file size. It dies with the node. It has no wall-clock
//! limit, so a busy machine only delays it. An error in the plugin comes back as one line.
//!
//! In a container the OOM killer may end all processes together. So the node kills the child before the memory limit is
//! reached.
//!
//! The child runs under SCHED_IDLE, because even a niced process delays requests by some milliseconds. On a machine
//! without idle time it would never finish, so a child that starves is restarted with only a higher nice value. Code
//! that requests are waiting for is compiled at the node's own priority.

use std::ffi::{OsStr, OsString};
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command, ExitCode, ExitStatus};
use std::thread::ScopedJoinHandle;
use std::time::Duration;

use kuorum_base::child::{self, limit};
use kuorum_base::machine::{self, Machine, memory_bytes};
use kuorum_base::metrics;
use kuorum_base::text::one_line;
use rustix::process::{Resource, Signal};
use wasmtime::component::Component;
use wit_component::ComponentEncoder;

use super::advice;
use super::engine;
use super::inspect::{self, FILE_BYTES_MAX, WasmFormat};
use crate::error::FileError;

/// The hidden first argument that makes the binary run as the plugin compiler.
pub const COMPILE_ARGUMENT: &str = "plugin-compile";
/// The hidden second argument for SCHED_IDLE.
const WHEN_IDLE: &str = "when-idle";
/// The hidden second argument for a higher nice value.
const NICER: &str = "nicer";
/// How often the node polls for the child's exit. A pidfd would need Linux 5.3, and some seccomp profiles deny it.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The child's address space limit. An 18 MB Python component needs about 1.5 GiB, on small machines too. If memory
/// runs out, the OOM killer picks the child first.
const ADDRESS_SPACE_BYTES_MAX: u64 = 3 << 30;
const ADDRESS_SPACE_BYTES_MIN: u64 = 2 << 30;
const MEMORY_DIVISOR: u64 = 2;
/// The compiler's threads. Each compiles a function of its own, and glibc reserves 64 MiB of address space for it.
const THREADS_MAX: usize = 4;
const MEMORY_BYTES_PER_THREAD: u64 = 256 << 20;
/// wasmtime compiles on rayon's thread pool, which has a thread for each core unless this variable is set.
const THREADS_VARIABLE: &str = "RAYON_NUM_THREADS";
/// The memory that must stay free. It covers the growth of the child and the node between two polls.
const HEADROOM_DIVISOR: u64 = 8;
const HEADROOM_BYTES_MAX: u64 = 256 << 20;
/// The CPU time limit: a base, plus an amount per MiB of the file. An interpreter or a program in Go takes up to 5 s
/// per MiB.
const CPU_SECONDS_BASE: u64 = 10;
const CPU_SECONDS_PER_MIB: u64 = 12;
/// Unoptimized, Cranelift needs this much longer.
const CPU_FACTOR: u64 = if cfg!(slow_compiler) { 10 } else { 1 };
/// The SCHED_IDLE attempt may wait for a CPU for the CPU time limit divided by this. That is three seconds for a small
/// component.
const IDLE_DIVISOR: u64 = 3;
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);
/// The size limit of compiled code, which is about five times the size of its source.
pub(super) const COMPILED_BYTES_MAX: usize = 512 << 20;
const ERROR_BYTES_MAX: u64 = 2 * 1024;
/// The nice increment. Next to one CPU-bound process, the child then gets a quarter of a core.
const NICE_INCREMENT: i32 = 5;

#[derive(Debug)]
pub(super) enum CompileError {
    /// The compiler rejected the file, with this message.
    Refused(String),
    /// The compiler exceeded a limit. The text says which.
    OverLimit(String),
    /// The compiler did not finish, for a reason that may be transient.
    Transient(String),
    /// The compiler could not be run.
    Io(io::Error),
}

/// How soon code is needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Urgency {
    /// In the background, at lower priority than client requests.
    Background,
    /// Requests wait for the code, or the plugin's author does.
    Now,
}

/// Where plugins are compiled.
#[derive(Clone, Debug)]
pub enum Compiler {
    /// In a child process. Without a `program` it runs the node's own binary.
    Process { program: Option<PathBuf>, arguments: Vec<String> },
    /// On the calling thread, without limits. Unit test binaries have no `plugin-compile` subcommand.
    #[cfg(any(test, feature = "testing"))]
    InProcess,
}

impl Compiler {
    /// Compiles with the node's own binary.
    pub fn own_binary() -> Self {
        Self::Process { program: None, arguments: vec![COMPILE_ARGUMENT.to_owned()] }
    }

    /// Compiles a file. Takes bounded CPU time.
    pub(super) fn compile(&self, file: &[u8], urgency: Urgency) -> Result<Vec<u8>, CompileError> {
        match self {
            Self::Process { program, arguments } => {
                let idle_timeout = Duration::from_secs(cpu_seconds(file.len()) / IDLE_DIVISOR).min(IDLE_TIME_MAX);
                let compiled_within = |timeout, args: &[&str]| {
                    let mut command = program.as_deref().map_or_else(child::command, child::command_of);
                    let machine = Machine::measure();
                    command.args(arguments).args(args).env(THREADS_VARIABLE, threads_on(&machine).to_string());
                    run(command, file, timeout, machine.memory_bytes)
                };
                let code = match urgency {
                    Urgency::Now => compiled_within(Duration::MAX, &[])?,
                    Urgency::Background => match compiled_within(idle_timeout, &[WHEN_IDLE])? {
                        None => compiled_within(Duration::MAX, &[NICER])?,
                        code => code,
                    },
                };
                Ok(code.expect("the last attempt has no timeout"))
            }
            #[cfg(any(test, feature = "testing"))]
            Self::InProcess => compile_file(file).map_err(|error| CompileError::Refused(error.to_string())),
        }
    }
}

fn threads_on(machine: &Machine) -> usize {
    let affordable = usize::try_from(machine.memory_bytes / MEMORY_BYTES_PER_THREAD).unwrap_or(usize::MAX);
    machine.cores.min(affordable).clamp(1, THREADS_MAX)
}

fn cpu_seconds(file_bytes: usize) -> u64 {
    CPU_SECONDS_BASE + ((CPU_SECONDS_PER_MIB * file_bytes as u64) >> 20)
}

/// Runs the child on the file. Returns `None` if it was killed after `timeout` without a CPU.
fn run(
    mut command: Command,
    file: &[u8],
    timeout: Duration,
    memory_bytes: u64,
) -> Result<Option<Vec<u8>>, CompileError> {
    let mut child = command.spawn().map_err(CompileError::Io)?;
    let stdin = child.stdin.take();
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    // Three pipes can fill at once, so each has a thread. All threads end when the child is gone.
    std::thread::scope(|scope| {
        let input = scope.spawn(move || stdin.map(|mut pipe| pipe.write_all(file)));
        let output = scope.spawn(move || drain(stdout, COMPILED_BYTES_MAX as u64));
        let errors = scope.spawn(move || drain(stderr, ERROR_BYTES_MAX));
        let ended = wait(&mut child, timeout, memory_bytes);
        // A write error adds nothing: the child has reported its own error, or was killed.
        drop(input.join());
        let output = join_reader(output).map_err(CompileError::Io)?;
        let errors = join_reader(errors).map_err(CompileError::Io)?;
        ended?.map(|status| code_or_error(status, output, &errors)).transpose()
    })
}

/// Joins a thread that reads a pipe. It only reads, so it does not panic.
fn join_reader(thread: ScopedJoinHandle<'_, io::Result<Vec<u8>>>) -> io::Result<Vec<u8>> {
    thread.join().unwrap_or_else(|_| Err(io::Error::other("a thread that reads from the compiler ended")))
}

/// Reads a pipe to its end, or to one byte beyond the bound.
fn drain(pipe: Option<impl Read>, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(bytes_max + 1).read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

/// Waits for the child, kills it if it starves or memory runs out, and reaps it in any case. Returns `None` if it
/// starved.
fn wait(child: &mut Child, timeout: Duration, memory_bytes: u64) -> Result<Option<ExitStatus>, CompileError> {
    let ended = wait_for_end(child, timeout, memory_bytes);
    if !matches!(ended, Ok(Some(_))) {
        // It may have just exited.
        child.kill().ok();
    }
    child.wait().map_err(CompileError::Io)?;
    ended
}

fn wait_for_end(child: &mut Child, timeout: Duration, memory_bytes: u64) -> Result<Option<ExitStatus>, CompileError> {
    let began = engine::now();
    let used_bytes_max = memory_bytes - HEADROOM_BYTES_MAX.min(memory_bytes / HEADROOM_DIVISOR);
    loop {
        if let Some(status) = child.try_wait().map_err(CompileError::Io)? {
            return Ok(Some(status));
        }
        if machine::anonymous_bytes(child.id()) > used_bytes_max {
            let mib = memory_bytes >> 20;
            return Err(CompileError::Transient(format!(
                "the compiler needs more memory than is left below the limit of {mib} MiB: raise the limit, or use a \
                 smaller plugin"
            )));
        }
        if began.elapsed() >= timeout && is_starved(began.elapsed(), metrics::cpu_time_of(child.id()), timeout) {
            return Ok(None);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns whether a child has spent `timeout` without a CPU. Time in which it computes does not count, since a restart
/// loses its work.
fn is_starved(age: Duration, cpu_time: Option<Duration>, timeout: Duration) -> bool {
    age.saturating_sub(cpu_time.unwrap_or_default()) >= timeout
}

fn code_or_error(status: ExitStatus, output: Vec<u8>, errors: &[u8]) -> Result<Vec<u8>, CompileError> {
    use std::os::unix::process::ExitStatusExt as _;
    if output.len() > COMPILED_BYTES_MAX {
        return Err(CompileError::OverLimit(format!("its compiled code has more than {COMPILED_BYTES_MAX} bytes")));
    }
    if status.success() {
        return Ok(output);
    }
    let stderr_line = one_line(&String::from_utf8_lossy(errors));
    match status.signal().and_then(Signal::from_named_raw) {
        Some(Signal::XCPU) => Err(CompileError::OverLimit(
            "compiling it took more processor time than is allowed for a file of its size".to_owned(),
        )),
        Some(Signal::KILL) => Err(CompileError::Transient(
            "the compiler was killed, probably because the machine is out of memory".to_owned(),
        )),
        // Rust aborts when an allocation fails.
        Some(Signal::ABORT) => {
            let bytes_max = address_space_bytes_max();
            let text = format!(
                "the compiler was aborted, probably because it needs more than {bytes_max} bytes of memory: \
                 {stderr_line}"
            );
            // Transient if this member's limit is reduced: members with more memory may succeed.
            let is_reduced = bytes_max < ADDRESS_SPACE_BYTES_MAX;
            Err(if is_reduced { CompileError::Transient(text) } else { CompileError::OverLimit(text) })
        }
        Some(signal) => Err(CompileError::OverLimit(format!("the compiler was ended by signal {}", signal.as_raw()))),
        None => Err(CompileError::Refused(stderr_line)),
    }
}

/// Runs the child process. It sets its limits, reads the file from stdin, compiles it and writes the
/// code to stdout. `args` are the arguments after the first.
pub fn compile_child(mut args: impl Iterator<Item = OsString>) -> ExitCode {
    let lowered = lower_priority(args.next().as_deref().and_then(OsStr::to_str));
    let outcome = lowered.and_then(|()| set_rlimits()).map_err(FileError::Io).and_then(|()| {
        let mut file = Vec::new();
        let read = io::stdin().lock().take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut file);
        read.map_err(FileError::Io)?;
        limit(Resource::Cpu, CPU_FACTOR * cpu_seconds(file.len())).map_err(FileError::Io)?;
        let code = compile_file(&file)?;
        io::stdout().lock().write_all(&code).map_err(FileError::Io)
    });
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            eprintln!("{}", one_line(&problem.to_string()));
            ExitCode::FAILURE
        }
    }
}

fn lower_priority(arg: Option<&str>) -> io::Result<()> {
    if matches!(arg, Some(WHEN_IDLE | NICER)) {
        rustix::process::nice(NICE_INCREMENT)?;
    }
    if arg == Some(WHEN_IDLE) {
        // If SCHED_IDLE is not permitted, the nice value has to do.
        run_when_idle().ok();
    }
    Ok(())
}

fn address_space_bytes_max() -> u64 {
    (memory_bytes() / MEMORY_DIVISOR).clamp(ADDRESS_SPACE_BYTES_MIN, ADDRESS_SPACE_BYTES_MAX)
}

fn set_rlimits() -> io::Result<()> {
    child::attach()?;
    limit(Resource::As, address_space_bytes_max())?;
    // The process writes only to its pipe, and leaves no core dump. The instrumented binary that trains a release must
    // also write its profile.
    #[cfg(not(instrumented))]
    limit(Resource::Fsize, 0)?;
    limit(Resource::Core, 0)?;
    limit(Resource::Cpu, CPU_SECONDS_BASE)
}

#[expect(unsafe_code, reason = "the scheduling policy is set by a system call that no safe library here has")]
fn run_when_idle() -> io::Result<()> {
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: the call reads one struct, which lives until it returns.
    match unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &raw const parameters) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Compiles a component. A core module is made a component first.
fn compile_file(file: &[u8]) -> Result<Vec<u8>, FileError> {
    let encoded;
    let component = match inspect::inspect(file)?.format {
        WasmFormat::Component => file,
        WasmFormat::Script => return Err(FileError::Invalid("a script is not compiled".to_owned())),
        WasmFormat::CoreModule => {
            encoded = encode_component(file)?;
            &encoded
        }
    };
    let engine = engine::compiler().map_err(FileError::Compile)?;
    let compiled = Component::new(&engine, component).and_then(|component| component.serialize());
    compiled.map_err(FileError::Compile)
}

/// Makes a component from a core module with the interface embedded.
pub(super) fn encode_component(module: &[u8]) -> Result<Vec<u8>, FileError> {
    let mut encoder = ComponentEncoder::default();
    encoder.validate(true).module(module).and_then(|encoder| encoder.encode()).map_err(|error| {
        FileError::Invalid(advice::for_module(module).unwrap_or_else(|| {
            format!("the file is a core module that can't be made a component of kuorum:policy: {error:#}")
        }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Result<Vec<u8>, CompileError> {
        shell_by(Urgency::Background, script)
    }

    fn shell_by(urgency: Urgency, script: &str) -> Result<Vec<u8>, CompileError> {
        let arguments = vec!["-c".to_owned(), script.to_owned()];
        let compiler = Compiler::Process { program: Some("/bin/sh".into()), arguments };
        compiler.compile(&vec![7; 1 << 20], urgency)
    }

    #[test]
    fn stdout_is_the_code() {
        assert_eq!(shell("cat").unwrap(), vec![7; 1 << 20]);
    }

    #[test]
    fn it_has_few_threads_on_any_machine() {
        let check =
            |cores, memory_mib: u64| threads_on(&Machine { cores, memory_bytes: memory_mib << 20, open_files: None });
        assert_eq!([check(1, 65_536), check(2, 65_536), check(256, 65_536)], [1, 2, 4]);
        assert_eq!([check(256, 128), check(256, 512)], [1, 2]);
        let threads = threads_on(&Machine::measure()).to_string();
        assert_eq!(shell("printf %s $RAYON_NUM_THREADS").unwrap(), threads.as_bytes());
    }

    #[test]
    fn stderr_becomes_a_one_line_error() {
        let error = shell("echo 'no such' >&2; echo '  code' >&2; exit 1").unwrap_err();
        assert!(matches!(&error, CompileError::Refused(text) if text == "no such code"), "{error:?}");
    }

    #[test]
    fn it_restarts_when_no_cpu_becomes_idle() {
        let code = shell(r#"case $0 in when-idle) exec sleep 3600 ;; *) cat ;; esac"#).unwrap();
        assert_eq!(code, vec![7; 1 << 20]);
    }

    #[test]
    fn it_is_not_restarted_while_it_gets_a_cpu() {
        let seconds = Duration::from_secs;
        assert!(!is_starved(seconds(20), Some(seconds(19)), seconds(7)));
        assert!(!is_starved(seconds(20), Some(seconds(40)), seconds(7)));
        assert!(is_starved(seconds(20), Some(seconds(13)), seconds(7)));
        assert!(is_starved(seconds(7), None, seconds(7)));
        assert!(metrics::cpu_time_of(std::process::id()).is_some());
    }

    #[test]
    fn it_does_not_wait_for_idle_processors_when_it_is_needed_now() {
        // Without a further argument, `$0` is the process name.
        let code = shell_by(Urgency::Now, r#"case $0 in kuorum) cat ;; *) exec sleep 3600 ;; esac"#).unwrap();
        assert_eq!(code, vec![7; 1 << 20]);
    }

    #[test]
    fn a_limit_that_ends_it_is_named() {
        let error = shell("kill -XCPU $$").unwrap_err();
        assert!(matches!(&error, CompileError::OverLimit(text) if text.contains("processor time")), "{error:?}");
        let error = shell("kill -KILL $$").unwrap_err();
        assert!(matches!(&error, CompileError::Transient(text) if text.contains("was killed")), "{error:?}");
        let error = shell("kill -ABRT $$").unwrap_err();
        let (CompileError::OverLimit(text) | CompileError::Transient(text)) = &error else { panic!("{error:?}") };
        assert!(text.contains("bytes of memory"), "{text}");
    }

    #[test]
    fn a_program_that_is_not_there_is_an_error_of_this_member() {
        let compiler = Compiler::Process { program: Some("/nonexistent".into()), arguments: Vec::new() };
        assert!(matches!(compiler.compile(b"", Urgency::Now), Err(CompileError::Io(_))));
    }

    #[test]
    fn it_is_killed_before_the_memory_limit() {
        let mut command = child::command_of("/bin/sleep".as_ref());
        command.arg("3600");
        let error = run(command, b"", Duration::MAX, 4_096).unwrap_err();
        assert!(matches!(&error, CompileError::Transient(text) if text.contains("raise the limit")), "{error:?}");
    }
}
