//! Durations and shares, as policies write them.

use crate::Failure;

const UNITS: [(char, u64); 5] = [('s', 1_000), ('m', 60_000), ('h', 3_600_000), ('d', 86_400_000), ('w', 604_800_000)];

/// The milliseconds of a duration such as `90s`, `30m`, `12h`, `7d` or `4w`.
///
/// ```
/// assert_eq!(kuorum_plugin_sdk::ms("30m"), Ok(1_800_000));
/// assert!(kuorum_plugin_sdk::ms("30").is_err());
/// ```
pub fn ms(duration: &str) -> Result<u64, Failure> {
    let ms = UNITS.iter().find_map(|(unit, ms)| duration.strip_suffix(*unit)?.parse::<u64>().ok()?.checked_mul(*ms));
    ms.ok_or_else(|| {
        Failure::Permanent(format!("'{duration:.60}' is no duration: write it as 90s, 30m, 12h, 7d or 4w"))
    })
}

/// The bytes of a share of a quota. `None` if the quota is 0, which means none.
#[track_caller]
#[expect(clippy::cast_possible_truncation, clippy::cast_precision_loss, reason = "exact up to petabytes")]
pub(crate) fn quota_share(quota_bytes: u64, fraction: f64) -> Option<u64> {
    assert!((0.0..=1.0).contains(&fraction), "a share of the quota is a fraction from 0 to 1, such as 0.8");
    (quota_bytes > 0).then(|| (quota_bytes as f64 * fraction).round() as u64)
}
