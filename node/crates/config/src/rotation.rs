//! `--log-rotation-config-json`: when the log file is rotated, and which old files are kept.

use kuorum_base::trace::Rotation;
use serde::Deserialize;

use super::ConfigError;
use super::settings::Settings;
use super::validate::refused;

/// etcd's default file size, used for 0.
const MEBIBYTES: u64 = 100;
const DAY_MS: u64 = 86_400_000;

/// The JSON object, with etcd's field names.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Written {
    maxsize: u64,
    maxage: u64,
    maxbackups: usize,
    localtime: bool,
    compress: bool,
}

/// `None` if the file is not to be rotated.
pub(super) fn rotation(settings: &mut Settings) -> Result<Option<Rotation>, ConfigError> {
    if !settings.bool("enable-log-rotation") {
        return Ok(None);
    }
    // etcd matches the field names case-insensitively.
    let written: Written = serde_json::from_str(&settings.text("log-rotation-config-json").to_ascii_lowercase())
        .map_err(|error| refused(format!("invalid log rotation config in --log-rotation-config-json: {error}")))?;
    if written.localtime {
        settings.warn("localtime is ignored: the names of rotated log files are always in UTC", Vec::new());
    }
    Ok(Some(Rotation {
        bytes_max: if written.maxsize == 0 { MEBIBYTES } else { written.maxsize }.saturating_mul(1 << 20),
        age_ms_max: (written.maxage > 0).then(|| written.maxage.saturating_mul(DAY_MS)),
        files_max: (written.maxbackups > 0).then_some(written.maxbackups),
        compresses: written.compress,
    }))
}
