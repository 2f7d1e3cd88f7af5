//! The files that the binary carries: the built-in plugins, and the SDK for each language. `build.rs` lists them.

/// The files of a plugin that `make builtins` has compiled into `node/builtin`.
pub struct BuiltinFiles {
    pub name: &'static str,
    /// The component, in gzip.
    pub compressed: &'static [u8],
    pub readme: &'static str,
}

/// The built-in plugins, sorted by name.
pub static BUILTINS: &[BuiltinFiles] = include!(concat!(env!("OUT_DIR"), "/builtins.rs"));
/// The paths and texts of the Rust SDK. Its Cargo.toml comes first.
pub static RUST_SDK: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/sdk.rs"));
/// The paths and texts of the other languages' SDKs, with their templates.
pub static OTHER_SDKS: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/languages.rs"));
/// The Cargo.toml that the Rust SDK inherits versions from.
pub static WORKSPACE: &str = include_str!("../../../../Cargo.toml");
