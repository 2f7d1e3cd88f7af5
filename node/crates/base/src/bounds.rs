//! Bounds that both the replicated state and the plugin host enforce.

/// The longest key that the store takes, in bytes. The engine's limit for a row's key is 64 KiB. That key holds the
/// escaped key and a revision, and escaping doubles a zero byte.
pub const KEY_BYTES_MAX: usize = 30 << 10;
/// Servers that one revision may be granted to reach, and directories.
pub const OUTSIDE_GRANTS_MAX: usize = 16;
/// Prefixes that may have a limit.
pub(crate) const LIMITS_MAX: usize = 256;
/// Bytes of a prefix that has a limit.
pub const PREFIX_BYTES_MAX: usize = 1_024;

/// Checks that limits are within their bounds. The error is a sentence.
pub fn check_prefix_limits<'a>(prefixes: impl ExactSizeIterator<Item = &'a [u8]>) -> Result<(), String> {
    if prefixes.len() > LIMITS_MAX {
        return Err(format!("{} prefixes have limits, and {LIMITS_MAX} may", prefixes.len()));
    }
    match prefixes.map(<[u8]>::len).find(|bytes| *bytes > PREFIX_BYTES_MAX) {
        Some(bytes) => Err(format!("a prefix with a limit has {bytes} bytes, and may have {PREFIX_BYTES_MAX}")),
        None => Ok(()),
    }
}
