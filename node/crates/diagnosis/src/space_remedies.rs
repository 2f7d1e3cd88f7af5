//! The advice for a store that nears its quota: what fills the store, and the mildest way to free space.

use kuorum_base::command::{Command, PluginAction};
use kuorum_base::size::{mebibytes, size_text};
use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::{MemberReport, PolicyStatus};

use crate::remedies::{MIB, Remedies, enforced_policies, has_kind};

/// The share of the quota from which a store counts as nearly full.
pub(crate) const QUOTA_PERCENT_MAX: u64 = 80;
/// A volume needs this many times the quota.
const DISK_PER_QUOTA: u64 = 3;

/// What has to go, so that a store is well below its quota again. The mildest comes first.
enum Excess {
    Garbage,
    History,
    LiveKeys,
}

impl Excess {
    /// Returns `None` if the store is well below its quota.
    fn of(report: &MemberReport) -> Option<Self> {
        let fits = |bytes| quota_percent(report, bytes) < QUOTA_PERCENT_MAX;
        if fits(report.db_bytes) {
            return None;
        }
        if fits(report.in_use_bytes) {
            return Some(Self::Garbage);
        }

        // An older build does not report its history. Then all data may be history.
        let history_bytes = report.history_bytes.unwrap_or(report.in_use_bytes);
        if fits(report.in_use_bytes.saturating_sub(history_bytes)) {
            return Some(Self::History);
        }
        Some(Self::LiveKeys)
    }
}

impl Remedies<'_> {
    fn reports(&self) -> impl Iterator<Item = &MemberReport> {
        self.status.members.iter().filter_map(|member| member.report.as_ref())
    }

    /// Returns the report of the member that has used the most of its quota, or `None` if no member has reported.
    pub(crate) fn fullest_report(&self) -> Option<&MemberReport> {
        self.reports().max_by_key(|report| (quota_percent(report, report.db_bytes), report.db_bytes))
    }

    /// Says how much of a store is live keys, garbage and history, and what compacts the history.
    pub(crate) fn describe_store_usage(&self, report: &MemberReport) -> String {
        let Some(history_bytes) = report.history_bytes else {
            return "the member's older build does not report the size of its history".to_owned();
        };

        let total = mebibytes(report.db_bytes);
        let live = mebibytes(report.in_use_bytes.saturating_sub(history_bytes));
        let garbage = mebibytes(report.db_bytes.saturating_sub(report.in_use_bytes));
        let history = mebibytes(history_bytes);
        let compaction = self.describe_compaction(report);
        format!("of {total}, {live} are live keys, {garbage} are garbage and {history} are history; {compaction}")
    }

    /// Says what compacts a member's history: a plugin, auto compaction, a client, or nothing.
    fn describe_compaction(&self, report: &MemberReport) -> String {
        let retention = &report.auto_compaction;

        if let Some(plugin) = self.compaction_plugin() {
            let mut text = format!("the plugin {} decides when the history is compacted", plugin.name);
            if !retention.is_empty() {
                text += &format!(", but near the quota auto compaction keeps {retention}");
            }
            return text;
        }

        if retention.is_empty() {
            return match report.compacted_revision {
                0 => "nothing has ever compacted it: set --auto-compaction-retention".to_owned(),
                revision => format!("auto compaction is off; a client last compacted it to revision {revision}"),
            };
        }

        if !report.history_held_for.is_empty() {
            let accept = Command::Plugin { action: PluginAction::AcceptLoss, name: &report.history_held_for };
            return format!("the history is held for a plugin that is no longer enforced, until you run `{accept}`");
        }
        format!("auto compaction keeps {retention}")
    }

    /// Says how to free the space of the history. If a plugin keeps it, a compaction by hand only lasts until the store
    /// is full again, so the plugin's retention comes first.
    pub(crate) fn history_advice(&self, report: &MemberReport) -> String {
        let compact = self.compact_advice(report);
        let Some(PolicyStatus { name, .. }) = self.compaction_plugin() else { return compact };

        let file = &format!("{name}.json");
        let export = self.command(Command::PluginExport { plugin: name, config_out: Some(file) });
        let configure = self.command(Command::PluginConfigure { name, config: file });
        format!(
            "give the plugin {name} a shorter retention, or the history grows back: run {export}, set the retention \
             in {file}, and run {configure}; to free the space at once, {compact}"
        )
    }

    /// Returns the enforced plugin that decides when the history is compacted.
    fn compaction_plugin(&self) -> Option<&PolicyStatus> {
        enforced_policies(self.status).find(|policy| has_kind(policy, PolicyKind::Compaction))
    }

    /// Advises to compact all history and to defragment. Leaves out a compaction that would fail as already done.
    fn compact_advice(&self, report: &MemberReport) -> String {
        let defragment = self.defragment_command();
        if report.compacted_revision >= report.revision {
            return format!("run {defragment}");
        }

        let compact = self.command(Command::Compact { revision: report.revision });
        format!("run {compact}, which drops all older revisions, and {defragment}")
    }

    fn defragment_command(&self) -> String {
        self.command_at(self.reachable_voters(), Command::Defragment)
    }

    /// Advises the mildest way to get the fullest store well below its quota: defragment, compact, or delete keys.
    /// Returns `None` if that store is there already, or if no member has reported.
    pub(crate) fn free_quota_advice(&self) -> Option<String> {
        let report = self.fullest_report()?;
        let top = self.command(Command::Top);
        Some(match (Excess::of(report)?, self.raise_quota_command(report)) {
            (Excess::Garbage, _) => format!("run {}", self.defragment_command()),
            (Excess::History, Some(raise)) => {
                format!("{}; or keep the history, and raise the quota with {raise}", self.history_advice(report))
            }
            (Excess::History, None) => self.history_advice(report),
            (Excess::LiveKeys, Some(raise)) => {
                format!("see with {top} which keys are large, and delete some, or raise the quota with {raise}")
            }
            (Excess::LiveKeys, None) => format!(
                "the disks are too small for a larger quota, so delete keys that {top} shows, and ask for the status \
                 again"
            ),
        })
    }

    /// Returns the next step for the fullest store, or `None` if that is well below its quota. The step loses nothing:
    /// an undo may need the history, as after a mistaken delete.
    pub(crate) fn free_quota_fix(&self) -> Option<String> {
        let report = self.fullest_report()?;
        let enlarge = "enlarge the disks, which allow no larger quota";
        Some(match (Excess::of(report)?, self.raise_quota_command(report)) {
            (Excess::Garbage, _) => format!("run {}", self.defragment_command()),
            (Excess::History, _) if report.compacted_revision >= report.revision => {
                format!("run {}", self.defragment_command())
            }
            (Excess::History | Excess::LiveKeys, Some(raise)) => format!("run {raise}"),
            (Excess::History, None) => {
                let compact = self.command(Command::Compact { revision: report.revision });
                format!("{enlarge}, or drop the history with {compact}")
            }
            (Excess::LiveKeys, None) => format!("{enlarge}, or delete keys that {} shows", self.command(Command::Top)),
        })
    }

    /// Returns how full the fullest store is, and a second fact if its history would fill any quota.
    pub(crate) fn usage_facts(&self) -> [String; 2] {
        let Some(report) = self.fullest_report() else { return Default::default() };
        let is_compacted =
            report.compacted_revision > 0 || !report.auto_compaction.is_empty() || self.compaction_plugin().is_some();
        let growth = match Excess::of(report) {
            Some(Excess::History) if !is_compacted => "nothing compacts the history: set --auto-compaction-retention",
            Some(_) | None => "",
        };
        [usage_fact(report), growth.to_owned()]
    }

    /// Returns the command that doubles the room of this store, or `None` if some member's disk is too small for that.
    fn raise_quota_command(&self, report: &MemberReport) -> Option<String> {
        let doubled_bytes = 2 * report.quota_bytes.max(report.db_bytes);
        if report.quota_bytes == 0 || !self.reports().all(|other| has_disk_for_quota(other, doubled_bytes)) {
            return None;
        }
        Some(self.command(Command::QuotaSetMib { mebibytes: doubled_bytes.div_ceil(MIB) }))
    }
}

/// Says how full a store is, and what takes the largest share of it.
fn usage_fact(report: &MemberReport) -> String {
    let used = size_text(report.db_bytes);
    let mut fact = match report.quota_bytes {
        0 => format!("{used} used"),
        quota_bytes => format!("{used} used of a {} quota", size_text(quota_bytes)),
    };

    if let Some(history_bytes) = report.history_bytes {
        let shares = [
            (report.in_use_bytes.saturating_sub(history_bytes), "live keys"),
            (history_bytes, "history"),
            (report.db_bytes.saturating_sub(report.in_use_bytes), "garbage"),
        ];
        if let Some((bytes, kind)) = shares.into_iter().max()
            && let Some(percent) = bytes.saturating_mul(100).checked_div(report.db_bytes)
        {
            fact += &format!("; {percent}% of it is {kind}");
        }
    }
    fact
}

/// Returns true if a member's volume is large enough for a quota of this size.
fn has_disk_for_quota(report: &MemberReport, quota_bytes: u64) -> bool {
    let usable_bytes = report.disk_free_bytes.saturating_add(report.db_bytes);
    usable_bytes / DISK_PER_QUOTA >= quota_bytes
}

/// Returns `bytes` in percent of the member's quota, or 0 if it has no quota.
pub(crate) fn quota_percent(report: &MemberReport, bytes: u64) -> u64 {
    bytes.saturating_mul(100).checked_div(report.quota_bytes).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::{ClusterStatusResponse, MemberStatus};

    use super::*;

    /// Returns the fix and the second fact for a full store of 10 MiB.
    fn check(history_mib: u64, disk_free_mib: u64) -> (String, String) {
        let report = MemberReport {
            quota_bytes: 10 * MIB,
            db_bytes: 10 * MIB,
            in_use_bytes: 10 * MIB,
            history_bytes: Some(history_mib * MIB),
            disk_free_bytes: disk_free_mib * MIB,
            revision: 8,
            ..MemberReport::default()
        };
        let members = vec![MemberStatus { report: Some(report), ..MemberStatus::default() }];
        let status = ClusterStatusResponse { members, ..ClusterStatusResponse::default() };
        let remedies = Remedies { status: &status, endpoint: "", commits_writes: true };
        let [_, growth] = remedies.usage_facts();
        (remedies.free_quota_fix().unwrap(), growth)
    }

    #[test]
    fn the_first_step_for_a_full_store_loses_nothing() {
        for history_mib in [0, 9] {
            let (fix, growth) = check(history_mib, 1_000);
            assert!(fix.starts_with("run `kuorum quota set 20MiB"), "{fix}");
            assert_eq!(growth.contains("--auto-compaction-retention"), history_mib > 0);
            assert!(check(history_mib, 1).0.starts_with("enlarge the disks"));
        }
        assert!(check(9, 1).0.contains("`etcdctl compact 8 "));
    }
}
