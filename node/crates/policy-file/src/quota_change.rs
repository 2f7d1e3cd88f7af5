//! Predicts whether a new quota stops the cluster's writes. Nothing here does I/O.
//!
//! One member over its quota raises the alarm NOSPACE for all, unless it is a standby.

use kuorum_client::output::member_label;
use kuorum_client::units::size_text;
use kuorum_proto::kuorum::v1::{QuotaMember, QuotaSize};

use super::effects::{self, InForce};
use super::plan::ClusterState;

/// A member that does not answer has the same data as the others, but its garbage may count for one part in this many.
const SIZE_SPREAD_DIVISOR: u64 = 16;

/// Returns the one warning for a new quota, with the plugins of `after` in force. Without bytes, `size` stands for each
/// member's flag.
pub fn warning(state: &ClusterState, after: &InForce, size: QuotaSize) -> Option<String> {
    let flags = state.spaces.iter().filter_map(|member| member.flag_quota_bytes);
    let lowest_bytes = size.bytes.or(flags.filter(|bytes| *bytes > 0 && state.quota.bytes.is_some()).min());
    let of_history = lowest_bytes.and_then(|bytes| effects::of_quota(state, after, bytes));

    match (write_stop_warning(state, size), of_history) {
        (Some(of_writes), Some(of_history)) => Some(format!("{of_writes}; also, {of_history}")),
        (of_writes, of_history) => of_writes.or(of_history),
    }
}

/// Returns whether a new quota stops writes that work now, or may.
pub fn stops_writes(state: &ClusterState, size: QuotaSize) -> bool {
    !state.is_full && write_stop_warning(state, size).is_some()
}

/// Returns the warning for a quota under which writes are refused, or may be.
fn write_stop_warning(state: &ClusterState, size: QuotaSize) -> Option<String> {
    if size.bytes.is_none() && state.quota.bytes.is_none() {
        return None;
    }

    let members = Vec::from_iter(state.spaces.iter().filter(|member| !member.is_standby));
    let quota_of = |member: &QuotaMember| size.bytes.or(member.flag_quota_bytes);
    let origin = if size.bytes.is_some() { "the new quota" } else { "its --quota-backend-bytes" };

    let mut exceeded = Vec::new();
    for &member in members.iter().filter(|member| member.has_answered) {
        if let Some(quota_bytes) = quota_of(member).filter(|bytes| (1..=used_bytes(member)).contains(bytes)) {
            exceeded.push((member, quota_bytes));
        }
    }
    if let Some((member, quota_bytes)) = exceeded.into_iter().max_by_key(|(member, _)| used_bytes(member)) {
        return Some(format!(
            "writes will be refused: member {} uses {}, and {origin} is {}",
            label(member),
            size_text(used_bytes(member)),
            size_text(quota_bytes)
        ));
    }

    let largest_bytes = members.iter().map(|member| used_bytes(member)).max()?;
    let largest = size_text(largest_bytes);
    match size.bytes {
        Some(quota_bytes) if quota_bytes > largest_bytes + largest_bytes / SIZE_SPREAD_DIVISOR => None,
        Some(quota_bytes) => Some(format!(
            "writes may be refused: member {} does not answer, the others use {largest}, and {origin} is {}",
            label(members.iter().find(|member| !member.has_answered)?),
            size_text(quota_bytes)
        )),
        None => {
            let unknown = members.iter().find(|member| member.flag_quota_bytes.is_none())?;
            let reason = if unknown.has_answered { "runs an older build" } else { "does not answer" };
            Some(format!(
                "writes will be refused if the --quota-backend-bytes of member {} is below the {largest} in use; that \
                 member {reason}, so its flag is unknown",
                label(unknown)
            ))
        }
    }
}

/// Returns the size that the quota limits. An older build reports only the database size, which is an upper bound.
fn used_bytes(member: &QuotaMember) -> u64 {
    member.counted_bytes.unwrap_or(member.db_bytes)
}

fn label(member: &QuotaMember) -> String {
    member_label(member.id, &member.name, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sizes are in MiB. The database has much garbage, which does not count.
    fn member(name: &str, used: u64, flag: u64) -> QuotaMember {
        QuotaMember {
            name: name.to_owned(),
            has_answered: true,
            db_bytes: 1 << 40,
            counted_bytes: Some(used << 20),
            flag_quota_bytes: Some(flag << 20),
            ..QuotaMember::default()
        }
    }

    fn check(spaces: &[QuotaMember], quota: Option<u64>) -> String {
        let state = ClusterState {
            spaces: spaces.to_vec(),
            quota: QuotaSize { bytes: Some(1 << 50) },
            ..ClusterState::default()
        };
        write_stop_warning(&state, QuotaSize { bytes: quota.map(|mib| mib << 20) }).unwrap_or_default()
    }

    #[test]
    fn the_largest_member_decides_unless_it_is_a_standby() {
        let standby = QuotaMember { is_standby: true, ..member("s", 900, 1) };
        let members = [member("a", 40, 0), member("b", 64, 100), member("c", 50, 100), standby];
        assert_eq!(
            check(&members, Some(2)),
            "writes will be refused: member b uses 64.0 MiB, and the new quota is 2.0 MiB"
        );
        assert!(check(&members, Some(64)).contains("member b"));
        assert_eq!([check(&members, Some(65)), check(&members, None)], ["", ""]);
    }

    #[test]
    fn a_reset_compares_each_member_with_its_own_flag() {
        let members = [member("a", 64, 100), member("b", 50, 8)];
        let expected = "writes will be refused: member b uses 50.0 MiB, and its --quota-backend-bytes is 8.0 MiB";
        assert_eq!(check(&members, None), expected);

        let unset = ClusterState { spaces: members.to_vec(), ..ClusterState::default() };
        assert_eq!(write_stop_warning(&unset, QuotaSize::default()), None, "the flags apply already");
    }

    #[test]
    fn what_a_member_does_not_report_is_not_taken_for_safe() {
        let silent = [member("a", 64, 100), QuotaMember { name: "b".to_owned(), ..QuotaMember::default() }];
        assert!(check(&silent, Some(66)).starts_with("writes may be refused: member b does not answer"));
        assert_eq!(check(&silent, Some(70)), "");
        assert!(check(&silent, None).contains("of member b is below the 64.0 MiB in use; that member does not answer"));

        let older =
            [QuotaMember { db_bytes: 9 << 20, counted_bytes: None, flag_quota_bytes: None, ..member("a", 0, 0) }];
        assert!(check(&older, Some(8)).contains("member a uses 9.0 MiB"));
        assert!(check(&older, None).contains("runs an older build"));
    }
}
