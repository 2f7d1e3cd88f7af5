//! Makes the backtrace of a trap readable, by demangling the names of Rust functions.
//!
//! wasmtime's feature `demangle` sets no useful bound on a name's length. A plugin chooses its own names, and a short
//! mangled name can stand for a megabyte of text.

use std::io::Write as _;

use wasmtime::{FrameInfo, WasmBacktrace};

/// A backtrace is cut at 1 KiB, so one generic function must leave room for its callers.
const NAME_BYTES_MAX: usize = 160;

/// Demangles the names of the frames in `text`, which is the message of `error`.
pub(super) fn demangle(text: &str, error: &wasmtime::Error) -> String {
    let frames = error.downcast_ref::<WasmBacktrace>().map(WasmBacktrace::frames).unwrap_or_default();
    let mut text = text.to_owned();
    for mangled in frames.iter().filter_map(FrameInfo::func_name) {
        if let Some(name) = rust_name(mangled) {
            text = text.replacen(mangled, &name, 1);
        }
    }
    text
}

/// Returns the path of a Rust function, without its hashes. `None` for a name of another language.
fn rust_name(mangled: &str) -> Option<String> {
    let name = rustc_demangle::try_demangle(mangled).ok()?;
    let mut buffer = [0; NAME_BYTES_MAX];
    let mut free = &mut buffer[..];
    // A full buffer stops the demangler.
    let ellipsis = if write!(free, "{name:#}").is_ok() { "" } else { "..." };
    let length = NAME_BYTES_MAX - free.len();
    Some(format!("{}{ellipsis}", String::from_utf8_lossy(&buffer[..length])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_manglings_of_rust_are_read_and_other_names_are_not() {
        assert_eq!(rust_name("_ZN5guard5check17h0123456789abcdefE").as_deref(), Some("guard::check"));
        assert_eq!(rust_name("_RNvCs1234_5guard5check").as_deref(), Some("guard::check"));
        assert_eq!(rust_name("main.check"), None);
    }

    #[test]
    fn a_long_name_is_cut() {
        let mangled = format!("_ZN{}E", "5guard".repeat(100));
        let name = rust_name(&mangled).unwrap();
        assert!(name.starts_with("guard::guard::") && name.ends_with("..."), "{name}");
        assert_eq!(name.len(), NAME_BYTES_MAX + "...".len());
    }
}
