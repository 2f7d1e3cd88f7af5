//! Logging: one line per event, in the format of etcd's zap logger.
//!
//! Lines are JSON by default (`{"level":"info","ts":...,"caller":...,"msg":...,fields}`), and tab separated with
//! `--log-format console`. [`info!`](crate::info) and the other macros check the level first, so a disabled line costs
//! one relaxed load. An enabled line is built in one buffer and written with one `write` per output, so lines of
//! different threads never interleave.
//!
//! Crates that use the `log` facade, such as the storage engine, write to the same outputs at `warn` and above. A line
//! that can't be written is dropped, since there is nowhere to report that.

mod bridge;
mod escape;
mod journal;
mod line;
mod rotation;
mod writer;

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use anyhow::Context as _;

pub use escape::{escaped, escaped_lines};
pub use line::{Field, FieldValue, Shown, time};
use rotation::RotatingFile;
pub use rotation::Rotation;
use writer::LogLineWriter;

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
    /// Parses a level as zap does. An empty string means info.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "debug" | "DEBUG" => Some(Self::Debug),
            "info" | "INFO" | "" => Some(Self::Info),
            "warn" | "WARN" | "warning" | "WARNING" => Some(Self::Warn),
            "error" | "ERROR" => Some(Self::Error),
            "dpanic" | "DPANIC" | "panic" | "PANIC" => Some(Self::Panic),
            "fatal" | "FATAL" => Some(Self::Fatal),
            _ => None,
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Debug => "debug",
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Error => "error",
            Self::Panic => "panic",
            Self::Fatal => "fatal",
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
    /// A file that is rotated when it is full.
    Rotated(PathBuf, Rotation),
    /// The journal of systemd.
    Journal,
}

/// The logging configuration. Without outputs nothing is logged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    pub level: Level,
    pub format: LogFormat,
    pub outputs: Vec<LogOutput>,
}

/// Info until [`init`] sets it, as in etcd.
static LEVEL: AtomicU8 = AtomicU8::new(Level::Info as u8);
static LOGGER: OnceLock<Logger> = OnceLock::new();
static IS_PLAIN: AtomicBool = AtomicBool::new(false);

struct Logger {
    format: LogFormat,
    writer: Arc<LogLineWriter>,
}

enum Sink {
    Stderr,
    Stdout,
    File(File),
    Rotated(RotatingFile),
    Journal(UnixDatagram),
}

impl Sink {
    fn open(output: &LogOutput) -> anyhow::Result<Self> {
        let (path, opened) = match output {
            LogOutput::Stderr => return Ok(Self::Stderr),
            LogOutput::Stdout => return Ok(Self::Stdout),
            LogOutput::File(path) => {
                (path.as_path(), OpenOptions::new().create(true).append(true).open(path).map(Sink::File))
            }
            LogOutput::Rotated(path, rules) => (path.as_path(), RotatingFile::open(path, *rules).map(Sink::Rotated)),
            LogOutput::Journal => (Path::new(journal::SOCKET), journal::open().map(Sink::Journal)),
        };
        opened.with_context(|| format!("{} cannot be opened for --log-outputs", path.display()))
    }

    fn write(&mut self, level: Level, line: &[u8]) -> io::Result<()> {
        match self {
            Self::Stderr => io::stderr().write_all(line),
            Self::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(line)?;
                stdout.flush()
            }
            Self::File(file) => file.write_all(line),
            Self::Rotated(file) => file.write(line),
            Self::Journal(socket) => journal::write(socket, level, line).or_else(|_| io::stderr().write_all(line)),
        }
    }
}

/// Opens the outputs and installs the bridge for the `log` facade. Only the first call counts. Earlier lines go to
/// stderr.
pub fn init(config: &LogConfig) -> anyhow::Result<()> {
    let mut sinks = config.outputs.iter().map(Sink::open).collect::<anyhow::Result<Vec<Sink>>>()?;
    // A write error is ignored on purpose, since it could only be reported to these same outputs.
    let mut write = move |level, line: &[u8]| sinks.iter_mut().for_each(|sink| drop(sink.write(level, line)));
    let writer = LogLineWriter::start(move |dropped, level, line| {
        if dropped > 0 {
            let caller = Caller { file: file!(), line: line!() };
            let message = "log lines are missing here, because one of --log-outputs was too slow";
            write(Level::Warn, &build(Level::Warn, caller, message, &[Field::new("lines", &dropped)]));
        }
        write(level, line);
    });
    let writer = writer.context("cannot start the logging thread")?;
    LOGGER.get_or_init(|| Logger { format: config.format, writer });
    set_level(config.level);
    bridge::install(config.level);
    Ok(())
}

/// From now on, writes only warnings and errors, as plain lines on stderr. For a command that runs a server's code.
pub fn use_plain_lines() {
    IS_PLAIN.store(true, Ordering::Relaxed);
    set_level(Level::Warn);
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
    if IS_PLAIN.load(Ordering::Relaxed) {
        return drop(io::stderr().write_all(&line::plain(message, fields)));
    }
    let line = build(level, caller, message, fields);
    match LOGGER.get() {
        Some(logger) => logger.writer.add(level, line),
        None => drop(io::stderr().write_all(&line)),
    }
}

/// Waits up to two seconds for queued lines to be written. Call it before the process exits.
pub fn flush() {
    if let Some(logger) = LOGGER.get() {
        logger.writer.flush();
    }
}

fn build(level: Level, caller: Caller, message: &str, fields: &[Field<'_>]) -> Vec<u8> {
    let format = LOGGER.get().map_or(LogFormat::Json, |logger| logger.format);
    let mut buffer = Vec::with_capacity(256);
    line::build(&mut buffer, format, &line::LogEvent { level, at: now(), caller, message, fields });
    buffer
}

#[expect(clippy::disallowed_methods, reason = "the logger's own clock: only the text of a line depends on it")]
fn now() -> SystemTime {
    SystemTime::now()
}

/// The source location of a log line: `file!()` and `line!()`.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub file: &'static str,
    pub line: u32,
}

/// Logs a line at a level: `log_at!(level, "message", "key" = value, name = value)`. The quotes of a key are optional.
/// Each `_` in a key is written as `-`, as etcd spells its fields.
#[macro_export]
macro_rules! log_at {
    ($level:expr, $message:expr $(, $key:tt = $value:expr)* $(,)?) => {
        if $crate::logging::is_enabled($level) {
            $crate::logging::write(
                $level,
                $crate::logging::Caller { file: file!(), line: line!() },
                ::std::convert::AsRef::<str>::as_ref(&$message),
                &[$($crate::logging::Field::new(stringify!($key), &$value)),*],
            );
        }
    };
}

#[macro_export]
macro_rules! debug {
    ($($line:tt)+) => { $crate::log_at!($crate::logging::Level::Debug, $($line)+) };
}

#[macro_export]
macro_rules! info {
    ($($line:tt)+) => { $crate::log_at!($crate::logging::Level::Info, $($line)+) };
}

#[macro_export]
macro_rules! warn {
    ($($line:tt)+) => { $crate::log_at!($crate::logging::Level::Warn, $($line)+) };
}

#[macro_export]
macro_rules! error {
    ($($line:tt)+) => { $crate::log_at!($crate::logging::Level::Error, $($line)+) };
}

/// Logs why the process cannot continue, and exits with code 1 as zap's `Fatal` does.
#[macro_export]
macro_rules! fatal {
    ($($line:tt)+) => {{
        $crate::log_at!($crate::logging::Level::Fatal, $($line)+);
        $crate::logging::flush();
        ::std::process::exit(1)
    }};
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_disabled_line_evaluates_nothing() {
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
