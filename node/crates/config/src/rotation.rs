//! `--log-rotation-config-json`: when the log file is rotated, and which old files are kept.

use kuorum_base::logging::Rotation;
use serde::Deserialize;

use super::error::{Result, refused};
use super::settings::Settings;

/// etcd's default file size, used for 0.
const DEFAULT_MIB: u64 = 100;
const DAY_MS: u64 = 86_400_000;

/// The JSON object, with etcd's field names.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RotationJson {
    maxsize: u64,
    maxage: u64,
    maxbackups: usize,
    localtime: bool,
    compress: bool,
}

/// `None` if the file is not to be rotated.
pub(super) fn rotation(settings: &mut Settings) -> Result<Option<Rotation>> {
    if !settings.bool("enable-log-rotation") {
        return Ok(None);
    }
    // etcd matches the field names case-insensitively.
    let json: RotationJson = serde_json::from_str(&settings.text("log-rotation-config-json").to_ascii_lowercase())
        .map_err(|error| refused(format!("invalid log rotation config in --log-rotation-config-json: {error}")))?;
    if json.localtime {
        settings.warn("localtime is ignored: the names of rotated log files are always in UTC", Vec::new());
    }
    Ok(Some(Rotation {
        bytes_max: if json.maxsize == 0 { DEFAULT_MIB } else { json.maxsize }.saturating_mul(1 << 20),
        age_ms_max: (json.maxage > 0).then(|| json.maxage.saturating_mul(DAY_MS)),
        files_max: (json.maxbackups > 0).then_some(json.maxbackups),
        compresses: json.compress,
    }))
}
