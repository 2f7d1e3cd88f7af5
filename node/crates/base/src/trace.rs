//! The log: one line an event, in the form etcd's zap logger writes.
//!
//! Lines are JSON by default (`{"level":"info","ts":...,"caller":...,"msg":...,fields}`), and tab separated with
//! `--log-format console`. The macros [`info!`](crate::info) and its kin compare the level first. So a line that is not
//! wanted costs one relaxed load. A line that is wanted is built in one buffer and written with one `write` an output,
//! so lines of several threads never mix.
//!
//! Crates that use the `log` facade, such as the storage engine, write to the same stream from `warn` up. A line that
//! can't be written is dropped, since there is no better place to say so.

mod bridge;
mod escape;
mod journal;
mod line;
mod outlet;
mod rotation;

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use anyhow::Context as _;

pub use escape::{escaped, escaped_lines};
pub use line::time;
pub use line::{Field, FieldValue, Shown};
use outlet::Outlet;
use rotation::Rotated;
pub use rotation::Rotation;

/// The level of a line, in zap's order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Level {
    Debug,
    Info,
    Warn,
    Error,
    Panic,
    Fatal,
}

impl Level {
    /// Reads a level as zap does. An empty text means info.
    pub fn parse(text: &str) -> Option<Level> {
        match text {
            "debug" | "DEBUG" => Some(Level::Debug),
            "info" | "INFO" | "" => Some(Level::Info),
            "warn" | "WARN" | "warning" | "WARNING" => Some(Level::Warn),
            "error" | "ERROR" => Some(Level::Error),
            "dpanic" | "DPANIC" | "panic" | "PANIC" => Some(Level::Panic),
            "fatal" | "FATAL" => Some(Level::Fatal),
            _ => None,
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Level::Debug => "debug",
            Level::Info => "info",
            Level::Warn => "warn",
            Level::Error => "error",
            Level::Panic => "panic",
            Level::Fatal => "fatal",
        }
    }
}

/// `--log-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Json,
    Console,
}

/// One of `--log-outputs`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    Stderr,
    Stdout,
    /// A file that lines are appended to.
    File(PathBuf),
    /// A file that gives way to a new one when it is full.
    Rotated(PathBuf, Rotation),
    /// The journal of systemd.
    Journal,
}

/// The settings of the log. Without outputs nothing is logged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    pub level: Level,
    pub format: LogFormat,
    pub outputs: Vec<LogOutput>,
}

/// Info until [`init`] says otherwise, as in etcd.
static LEVEL: AtomicU8 = AtomicU8::new(Level::Info as u8);
static LOG: OnceLock<Log> = OnceLock::new();

struct Log {
    format: LogFormat,
    outlet: Arc<Outlet>,
}

enum Sink {
    Stderr,
    Stdout,
    File(File),
    Rotated(Rotated),
    Journal(UnixDatagram),
}

impl Sink {
    fn open(output: &LogOutput) -> anyhow::Result<Sink> {
        let (path, opened) = match output {
            LogOutput::Stderr => return Ok(Sink::Stderr),
            LogOutput::Stdout => return Ok(Sink::Stdout),
            LogOutput::File(path) => {
                (path.as_path(), OpenOptions::new().create(true).append(true).open(path).map(Sink::File))
            }
            LogOutput::Rotated(path, rotation) => (path.as_path(), Rotated::open(path, *rotation).map(Sink::Rotated)),
            LogOutput::Journal => (Path::new(journal::SOCKET), journal::open().map(Sink::Journal)),
        };
        opened.with_context(|| format!("{} cannot be opened for --log-outputs", path.display()))
    }

    fn write(&mut self, level: Level, line: &[u8]) -> io::Result<()> {
        match self {
            Sink::Stderr => io::stderr().write_all(line),
            Sink::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(line)?;
                stdout.flush()
            }
            Sink::File(file) => file.write_all(line),
            Sink::Rotated(file) => file.write(line),
            Sink::Journal(socket) => journal::write(socket, level, line).or_else(|_| io::stderr().write_all(line)),
        }
    }
}

/// Opens the outputs and catches the `log` facade. Only the first call counts. Lines before it go to stderr.
pub fn init(config: &LogConfig) -> anyhow::Result<()> {
    let mut sinks = config.outputs.iter().map(Sink::open).collect::<anyhow::Result<Vec<Sink>>>()?;
    // A failed write is dropped on purpose, since the log is the place where it would be reported.
    let mut write = move |level, line: &[u8]| sinks.iter_mut().for_each(|sink| drop(sink.write(level, line)));
    let outlet = Outlet::start(move |dropped, level, line| {
        if dropped > 0 {
            let caller = Caller { file: file!(), line: line!() };
            let message = "lines are missing here, because one of --log-outputs did not take them in time";
            write(Level::Warn, &build(Level::Warn, caller, message, &[Field::new("lines", &dropped)]));
        }
        write(level, line);
    });
    let outlet = outlet.context("the system gives no thread for the log")?;
    LOG.get_or_init(|| Log { format: config.format, outlet });
    set_level(config.level);
    bridge::install(config.level);
    Ok(())
}

/// Sets the lowest level that is written.
pub fn set_level(level: Level) {
    LEVEL.store(level as u8, Ordering::Relaxed);
}

/// Whether lines of this level are written.
#[inline]
pub fn is_enabled(level: Level) -> bool {
    level as u8 >= LEVEL.load(Ordering::Relaxed)
}

/// Writes one line. The macros call it after [`is_enabled`].
#[cold]
pub fn write(level: Level, caller: Caller, message: &str, fields: &[Field<'_>]) {
    let line = build(level, caller, message, fields);
    match LOG.get() {
        Some(log) => log.outlet.add(level, line),
        None => drop(io::stderr().write_all(&line)),
    }
}

/// Waits for the last lines of a process that ends.
pub fn flush() {
    if let Some(log) = LOG.get() {
        log.outlet.flush();
    }
}

fn build(level: Level, caller: Caller, message: &str, fields: &[Field<'_>]) -> Vec<u8> {
    let format = LOG.get().map_or(LogFormat::Json, |log| log.format);
    let mut buffer = Vec::with_capacity(256);
    line::build(&mut buffer, format, &line::Event { level, at: now(), caller, message, fields });
    buffer
}

#[expect(clippy::disallowed_methods, reason = "the log's own clock: nothing but the text of a line depends on it")]
fn now() -> SystemTime {
    SystemTime::now()
}

/// The place in the source that logs a line: `file!()` and `line!()`.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub file: &'static str,
    pub line: u32,
}

/// Logs a line at a level: `log_at!(level, "message", "key" = value, name = value)`. A key may stand without quotes.
/// Each `_` in it is written as `-`, as etcd spells its fields.
#[macro_export]
macro_rules! log_at {
    ($level:expr, $message:expr $(, $key:tt = $value:expr)* $(,)?) => {
        if $crate::trace::is_enabled($level) {
            $crate::trace::write(
                $level,
                $crate::trace::Caller { file: file!(), line: line!() },
                ::std::convert::AsRef::<str>::as_ref(&$message),
                &[$($crate::trace::Field::new(stringify!($key), &$value)),*],
            );
        }
    };
}

#[macro_export]
macro_rules! debug {
    ($($line:tt)+) => { $crate::log_at!($crate::trace::Level::Debug, $($line)+) };
}

#[macro_export]
macro_rules! info {
    ($($line:tt)+) => { $crate::log_at!($crate::trace::Level::Info, $($line)+) };
}

#[macro_export]
macro_rules! warn {
    ($($line:tt)+) => { $crate::log_at!($crate::trace::Level::Warn, $($line)+) };
}

#[macro_export]
macro_rules! error {
    ($($line:tt)+) => { $crate::log_at!($crate::trace::Level::Error, $($line)+) };
}

/// Says why the process cannot go on, and ends it with exit code 1 as zap's `Fatal` does.
#[macro_export]
macro_rules! fatal {
    ($($line:tt)+) => {{
        $crate::log_at!($crate::trace::Level::Fatal, $($line)+);
        $crate::trace::flush();
        ::std::process::exit(1)
    }};
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_line_that_is_not_wanted_evaluates_nothing() {
        let mut evaluated = 0_u64;
        crate::debug!(
            "not wanted",
            count = {
                evaluated += 1;
                evaluated
            }
        );
        assert_eq!(evaluated, 0);
        crate::info!(
            "wanted",
            count = {
                evaluated += 1;
                evaluated
            },
            "quoted-name" = "text"
        );
        assert_eq!(evaluated, 1);
    }

    #[test]
    fn levels_are_read_as_zap_reads_them() {
        assert_eq!(super::Level::parse(""), Some(super::Level::Info));
        assert_eq!(super::Level::parse("WARN"), Some(super::Level::Warn));
        assert_eq!(super::Level::parse("foo"), None);
    }
}
