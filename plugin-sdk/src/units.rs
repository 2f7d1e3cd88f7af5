//! Shares of the quota, as policies write them.

/// The bytes of a share of a quota. `None` if the quota is 0, which means none.
#[track_caller]
#[expect(clippy::cast_possible_truncation, clippy::cast_precision_loss, reason = "exact up to petabytes")]
pub(crate) fn quota_share(quota_bytes: u64, fraction: f64) -> Option<u64> {
    assert!((0.0..=1.0).contains(&fraction), "a share of the quota is a fraction from 0 to 1, such as 0.8");
    (quota_bytes > 0).then(|| (quota_bytes as f64 * fraction).round() as u64)
}
