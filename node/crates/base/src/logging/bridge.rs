//! Forwards lines of crates that use the `log` facade, at `warn` and above.
//!
//! Lower levels describe those crates' internals, which operators don't need. rustls warns of every bad handshake of a
//! remote host. Its lines are dropped, since the listeners log such failures themselves, with a rate limit.

use log::{LevelFilter, Log, Metadata, Record};

use super::{Caller, Field, Level};
use crate::error_text::LibraryWarning;

struct Bridge;

/// Installs the bridge. A logger that is already installed stays, since tests may install their own.
pub(super) fn install(level: Level) {
    let filter = match level {
        Level::Debug | Level::Info | Level::Warn => LevelFilter::Warn,
        Level::Error => LevelFilter::Error,
        Level::Panic | Level::Fatal => LevelFilter::Off,
    };
    if log::set_logger(&Bridge).is_ok() {
        log::set_max_level(filter);
    }
}

impl Log for Bridge {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.level() <= log::max_level() && !metadata.target().starts_with("rustls")
    }

    fn log(&self, record: &Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }
        let level = match record.level() {
            log::Level::Error => Level::Error,
            log::Level::Warn => Level::Warn,
            log::Level::Info | log::Level::Debug | log::Level::Trace => return,
        };
        let caller = Caller { file: record.file_static().unwrap_or("?"), line: record.line().unwrap_or(0) };
        let message = record.args().to_string();
        // The advice is meant for large Bloom filters in the block cache. Kuorum's filters are partitioned or pinned.
        if LibraryWarning::classify(&message) == LibraryWarning::SmallCacheShards {
            return;
        }
        super::write(level, caller, &message, &[Field::new("logger", &record.target())]);
    }

    fn flush(&self) {}
}
