//! Writes log lines to the member's log, each with the plugin's name and revision.
//!
//! A line is truncated at 4 KiB. Lines beyond 100 a second are counted and dropped.
//!
//! In a component that `kuorum plugin build` has made, `print!` and `println!` write lines of the level info. `eprint!`,
//! `eprintln!` and `dbg!` write lines of the level warn. One call of the plugin may print 50 lines.

#[cfg(target_arch = "wasm32")]
use crate::bindings::host::kuorum::policy::log as raw;
pub use crate::bindings::host::kuorum::policy::log::Level;
#[cfg(not(target_arch = "wasm32"))]
use crate::testing::log as raw;

/// The structured fields of a log line, as names and values.
pub type Fields<'a> = &'a [(&'a str, &'a str)];

/// Writes a line.
pub fn write(level: Level, message: &str, fields: Fields) {
    raw::write(level, message, fields);
}

/// Writes a line for people who debug the plugin.
pub fn debug(message: &str, fields: Fields) {
    write(Level::Debug, message, fields);
}

/// Writes a line that an operator may want to read later.
pub fn info(message: &str, fields: Fields) {
    write(Level::Info, message, fields);
}

/// Writes a line that needs an operator's attention.
pub fn warn(message: &str, fields: Fields) {
    write(Level::Warn, message, fields);
}

/// Writes a line about an error that keeps the plugin from working.
pub fn error(message: &str, fields: Fields) {
    write(Level::Error, message, fields);
}
