//! `--log-rotation-config-json`: when the log's file is full, and which old files are kept.

use kuorum_base::trace::Rotation;
use serde::Deserialize;

use super::ConfigError;
use super::settings::Settings;
use super::validate::refused;

/// etcd's size of a file, which 0 stands for.
const MEBIBYTES: u64 = 100;
const DAY_MS: u64 = 86_400_000;

/// The rules with etcd's names.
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
    // etcd takes the names in any case.
    let written: Written = serde_json::from_str(&settings.text("log-rotation-config-json").to_ascii_lowercase())
        .map_err(|error| refused(format!("invalid log rotation config in --log-rotation-config-json: {error}")))?;
    if written.localtime {
        settings.warn("the names of old log files have the time in UTC, whatever localtime says", Vec::new());
    }
    Ok(Some(Rotation {
        bytes_max: if written.maxsize == 0 { MEBIBYTES } else { written.maxsize }.saturating_mul(1 << 20),
        age_ms_max: (written.maxage > 0).then(|| written.maxage.saturating_mul(DAY_MS)),
        files_max: (written.maxbackups > 0).then_some(written.maxbackups),
        compresses: written.compress,
    }))
}
