//! Bounds that both the replicated state and the plugin host enforce.

/// The longest key that the store accepts, in bytes. The engine limits a record's key to 64 KiB. That key holds the
/// escaped key and a revision, and escaping doubles each zero byte.
pub const KEY_BYTES_MAX: usize = 30 << 10;
/// The most servers, and the most directories, that one plugin revision may be granted.
pub const EXTERNAL_GRANTS_MAX: usize = 16;
/// The longest state of a periodic plugin, in bytes of JSON.
pub const PLUGIN_STATE_BYTES_MAX: usize = 16 << 10;
const PLUGIN_NAME_CHARS_MAX: usize = 63;
/// The most prefixes that may have a limit.
pub(crate) const PREFIX_LIMITS_MAX: usize = 256;
/// The longest prefix that may have a limit, in bytes.
pub(crate) const PREFIX_BYTES_MAX: usize = 1_024;

/// Checks the number and the length of the prefixes that have limits. The error is a message for the operator.
pub fn check_prefix_limits<'a>(prefixes: impl ExactSizeIterator<Item = &'a [u8]>) -> Result<(), String> {
    if prefixes.len() > PREFIX_LIMITS_MAX {
        return Err(format!("{} prefixes have limits, but at most {PREFIX_LIMITS_MAX} are allowed", prefixes.len()));
    }
    match prefixes.map(<[u8]>::len).find(|bytes| *bytes > PREFIX_BYTES_MAX) {
        Some(bytes) => {
            Err(format!("a prefix with a limit has {bytes} bytes, but at most {PREFIX_BYTES_MAX} are allowed"))
        }
        None => Ok(()),
    }
}

/// Checks that a plugin can have this name. The error is one sentence.
pub fn check_plugin_name(text: &str) -> Result<(), String> {
    let is_part = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_name = text.len() <= PLUGIN_NAME_CHARS_MAX
        && text.bytes().next().is_some_and(|first| first.is_ascii_lowercase())
        && text.bytes().all(is_part);
    if is_name {
        return Ok(());
    }
    let rest_max = PLUGIN_NAME_CHARS_MAX - 1;
    Err(format!(
        "name {text:?} must be a lower-case letter followed by up to {rest_max} lower-case letters, digits or dashes"
    ))
}
