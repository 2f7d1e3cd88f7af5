//! The commands in advice, with this cluster's endpoints, IDs and revision. Whatever stands in backticks runs as it is.

use kuorum_base::command::{Command, PluginAction};
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, MemberReport, MemberStatus, PluginMode};

use crate::state_json::state_of;

/// A member with that flag ignores all others.
pub(crate) const IN_FILE: &str = " (with --config-file, put them into that file)";

/// The share of the quota from which a store counts as nearly full.
pub(crate) const QUOTA_PERCENT_MAX: u64 = 80;
/// A volume needs this many times the quota.
const DISK_PER_QUOTA: u64 = 3;

pub(crate) struct Remedies<'a> {
    pub(crate) status: &'a ClusterStatusResponse,
    /// The URL at which the operator reaches the serving member. May be empty.
    pub(crate) endpoint: &'a str,
    /// Whether writes commit, which most commands need.
    pub(crate) commits: bool,
}

pub(crate) use kuorum_base::size::mebibytes;

impl Remedies<'_> {
    /// A command for these members.
    pub(crate) fn at<'m>(&self, members: impl IntoIterator<Item = &'m MemberStatus>, command: Command<'_>) -> String {
        let url = |member: &MemberStatus| match member.id == self.status.member_id && !self.endpoint.is_empty() {
            true => Some(self.endpoint.to_owned()),
            false => member.client_urls.first().cloned(),
        };
        // A member that has never served has published no URL.
        format!("`{}`", command.at(&Vec::from_iter(members.into_iter().filter_map(url))))
    }

    /// A command for the cluster, through a voter that serves.
    pub(crate) fn command(&self, command: Command<'_>) -> String {
        let serves = |member: &MemberStatus| member.report.as_ref().is_some_and(|report| report.serves_reads);
        self.at(self.voters().max_by_key(|member| (serves(member), member.id == self.status.member_id)), command)
    }

    /// Replaces advice that needs a quorum while there is none.
    pub(crate) fn with_quorum(&self, advice: String) -> String {
        if self.commits {
            advice
        } else {
            "first get the cluster to commit writes again; the remedy needs that".to_owned()
        }
    }

    fn voters(&self) -> impl Iterator<Item = &MemberStatus> {
        self.status.members.iter().filter(|member| member.is_reachable && !member.is_learner)
    }

    pub(crate) fn check_disk(member: &MemberStatus) -> String {
        let flag = |name| member.report.as_ref()?.rebuild_flags.iter().find_map(|flag| flag.strip_prefix(name));
        let Some(dir) = flag("--wal-dir=").or_else(|| flag("--data-dir=")) else { return "check its disk".to_owned() };
        match state_of(member).and_then(|state| state.pod) {
            Some(pod) => format!("run `{}`", pod.named(&member.name).exec(Command::CheckDisk { dir })),
            None => format!("run `{}` on its machine", Command::CheckDisk { dir }),
        }
    }

    /// `None` unless the others can commit the change without this member.
    pub(crate) fn rebuild(&self, member: &MemberStatus) -> Option<String> {
        let all = self.status.members.iter().filter(|member| !member.is_learner).count();
        let flags = &member.report.as_ref()?.rebuild_flags;
        if !self.commits || flags.is_empty() || self.voters().filter(|other| other.id != member.id).count() <= all / 2 {
            return None;
        }
        let peers =
            self.status.members.iter().flat_map(|peer| peer.peer_urls.iter().map(|url| format!("{}={url}", peer.name)));
        let cluster = format!("--initial-cluster={}", peers.collect::<Vec<_>>().join(","));
        let flags = &[&flags[..], &[cluster]].concat();
        // Only the builds that tell their state set data aside.
        let keeping = match member.state_json.is_empty() {
            true => "copy its data directory, which may have the only copy of some writes",
            false => "delete nothing, since a rebuild sets its data aside",
        };
        Some(format!(
            "unless --auto-join rebuilds it: stop it, {keeping}, run `{}` on its machine, and start it",
            Command::MemberRebuild { flags }
        ))
    }

    pub(crate) fn replace(&self, member: &MemberStatus) -> String {
        let peer_url = member.peer_urls.first().map_or("", String::as_str);
        self.command(match member.is_learner {
            true => Command::MemberRemove { id: member.id },
            false => Command::MemberReplace { old: member.id, name: &member.name, peer_url },
        })
    }

    /// The report of the member that has used the most of its quota.
    pub(crate) fn fullest(&self) -> Option<&MemberReport> {
        let reports = self.status.members.iter().flat_map(|member| &member.report);
        reports.max_by_key(|report| (quota_percent(report, report.db_bytes), report.db_bytes))
    }

    /// Says how much of a store is history, and what compacts it.
    pub(crate) fn history(&self, report: &MemberReport) -> String {
        let Some(history) = report.history_bytes else { return "its build does not report its history".to_owned() };
        let mut policies = self.status.policies.iter().filter(|policy| policy.mode() == PluginMode::Enforce);
        let plugin = policies.find(|policy| policy.kinds.iter().any(|kind| kind == "compaction"));
        let compactor = match (plugin, report.auto_compaction.as_str(), report.compacted_revision) {
            (Some(plugin), "", _) => format!("the plugin {} decides when it is compacted", plugin.name),
            (Some(plugin), retention, _) => format!(
                "the plugin {} decides when it is compacted, but near the quota auto compaction keeps {retention}",
                plugin.name
            ),
            (None, "", 0) => "nothing has ever compacted it: set --auto-compaction-retention".to_owned(),
            (None, "", revision) => {
                format!("auto compaction is off; a client last compacted it to revision {revision}")
            }
            (None, ..) if !report.history_held_for.is_empty() => {
                let accept = Command::Plugin { action: PluginAction::AcceptLoss, name: &report.history_held_for };
                format!("it is held for a plugin that is no longer enforced, until `{accept}`")
            }
            (None, retention, _) => format!("auto compaction keeps {retention}"),
        };
        let live = report.in_use_bytes.saturating_sub(history);
        let garbage = report.db_bytes.saturating_sub(report.in_use_bytes);
        let [all, live, garbage, history] = [report.db_bytes, live, garbage, history].map(mebibytes);
        format!("of {all}, {live} are live keys, {garbage} are garbage and {history} are history; {compactor}")
    }

    /// Compacts all history, and defragments. Leaves out a compaction that would fail.
    pub(crate) fn compact(&self, report: &MemberReport) -> String {
        let compact = self.command(Command::Compact { revision: report.revision });
        match report.compacted_revision < report.revision {
            true => format!("run {compact}, which drops all older revisions, and {}", self.defragment()),
            false => format!("run {}", self.defragment()),
        }
    }

    fn defragment(&self) -> String {
        self.at(self.voters(), Command::Defragment)
    }

    /// The mildest way to get the fullest store well below its quota. `None` if it is there.
    pub(crate) fn free_quota(&self) -> Option<String> {
        let report = self.fullest()?;
        let fits = |bytes| quota_percent(report, bytes) < QUOTA_PERCENT_MAX;
        let quota = 2 * report.quota_bytes.max(report.db_bytes);
        let has_disk =
            |other: &MemberReport| other.disk_free_bytes.saturating_add(other.db_bytes) / DISK_PER_QUOTA >= quota;
        let top = self.command(Command::Top);
        Some(match report.in_use_bytes {
            _ if fits(report.db_bytes) => return None,
            in_use if fits(in_use) => format!("run {}", self.defragment()),
            in_use if fits(in_use.saturating_sub(report.history_bytes.unwrap_or(in_use))) => self.compact(report),
            _ if self.status.members.iter().flat_map(|member| &member.report).all(has_disk) => {
                let raise = self.command(Command::QuotaSetMib { mebibytes: quota.div_ceil(1 << 20) });
                format!("see with {top} which keys are large, and delete some, or raise the quota with {raise}")
            }
            _ => format!(
                "the disks are too small for a larger quota, so delete keys that {top} shows, and ask for the status \
                 again"
            ),
        })
    }
}

/// 0 without a quota.
pub(crate) fn quota_percent(report: &MemberReport, bytes: u64) -> u64 {
    bytes.saturating_mul(100).checked_div(report.quota_bytes).unwrap_or(0)
}
