//! The errors of a plugin's file, of its manifest, and of the engine's start.
//!
//! Each is displayed as one line that includes its cause. So `Error::source` does not return that cause again.

use std::error::Error;
use std::time::Duration;
use std::{fmt, io};

use kuorum_base::text::one_line;
use kuorum_external::UrlError;
use wasmparser::BinaryReaderError;

/// The reason why a component, core module or script is refused.
#[derive(Debug)]
pub enum FileError {
    /// The file breaks a rule of its format or of the plugin interface. The message is only shown.
    Invalid(String),
    /// The file can't be parsed as Wasm.
    Corrupt(BinaryReaderError),
    /// The function with this number would keep the compiler busy for too long.
    ComplexFunction {
        number: usize,
        source: Box<Self>,
    },
    Manifest(ManifestError),
    /// wasmtime rejects the file.
    Compile(wasmtime::Error),
    /// The compiler process can't set its limits, or use its pipes.
    Io(io::Error),
}

/// The reason why a manifest is refused, or why grants or limits do not fit it.
#[derive(Debug)]
pub enum ManifestError {
    /// A value is missing or wrong. The message is only shown.
    Invalid(String),
    Json(serde_json::Error),
    Toml {
        line: Option<usize>,
        source: Box<toml::de::Error>,
    },
    Url(UrlError),
    /// Another error, with the part of the manifest in which it was found.
    Within {
        subject: String,
        source: Box<Self>,
    },
}

/// The reason why the plugin host does not start.
#[derive(Debug)]
pub enum EngineError {
    Start(wasmtime::Error),
    /// The self-test, which runs an endless loop, can't be set up.
    SelfTest(wasmtime::Error),
    /// The self-test's loop ran far beyond its deadline.
    LateInterrupt {
        deadline_ms: u64,
        took: Duration,
    },
    /// The self-test's loop returned, or failed with this error, before it was interrupted.
    NotInterrupted(Option<wasmtime::Error>),
    Link(wasmtime::Error),
}

impl From<ManifestError> for FileError {
    fn from(error: ManifestError) -> Self {
        Self::Manifest(error)
    }
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid(message) => f.write_str(message),
            // wasmparser's messages say what and where: "unexpected end-of-file (at offset 0x1f)".
            Self::Corrupt(source) => write!(f, "the file is corrupt or truncated: {source}"),
            Self::ComplexFunction { number, source } => write!(f, "function {number} is too complex: {source}"),
            Self::Manifest(source) => write!(f, "{source}"),
            Self::Compile(source) => write!(f, "{source:#}"),
            Self::Io(source) => write!(f, "{source}"),
        }
    }
}

impl Error for FileError {}

impl ManifestError {
    /// Describes an error in the TOML document `text`, with its line if that is known.
    pub(crate) fn of_toml(text: &str, error: toml::de::Error) -> Self {
        let line = error.span().map(|span| text.bytes().take(span.start).filter(|byte| *byte == b'\n').count() + 1);
        Self::Toml { line, source: Box::new(error) }
    }

    /// Adds the part of the manifest in which this error was found.
    pub(crate) fn within(self, subject: impl Into<String>) -> Self {
        Self::Within { subject: subject.into(), source: Box::new(self) }
    }
}

impl From<UrlError> for ManifestError {
    fn from(error: UrlError) -> Self {
        Self::Url(error)
    }
}

impl fmt::Display for ManifestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid(message) => f.write_str(message),
            Self::Json(source) => f.write_str(&one_line(&source.to_string())),
            Self::Toml { line: Some(line), source } => write!(f, "line {line}: {}", one_line(source.message())),
            Self::Toml { line: None, source } => f.write_str(&one_line(source.message())),
            Self::Url(source) => write!(f, "{source}"),
            Self::Within { subject, source } => write!(f, "{subject}: {source}"),
        }
    }
}

impl Error for ManifestError {}

impl fmt::Display for EngineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNSAFE: &str = "the plugin engine is not safe";
        match self {
            Self::Start(source) => write!(f, "the plugin engine does not start: {source:#}"),
            Self::SelfTest(source) => write!(f, "{UNSAFE}: its self-test can't run: {source:#}"),
            Self::LateInterrupt { deadline_ms, took } => write!(
                f,
                "{UNSAFE}: a test call with a deadline of {deadline_ms} ms ran for {} ms; check whether this machine \
                 is overloaded",
                took.as_millis()
            ),
            Self::NotInterrupted(Some(source)) => write!(f, "{UNSAFE}: its self-test failed: {source:#}"),
            Self::NotInterrupted(None) => write!(f, "{UNSAFE}: the endless loop of its self-test returned"),
            Self::Link(source) => write!(f, "the host functions can't be linked: {source:#}"),
        }
    }
}

impl Error for EngineError {}
