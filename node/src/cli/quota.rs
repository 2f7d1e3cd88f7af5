//! `kuorum quota`: shows and sets the quota of a running cluster. It calls the plugin service, since a plugin may
//! decide on the quota.

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::anyhow;
use bytes::Bytes;
use clap::{Args, Subcommand};
use kuorum_client::access::ClusterFlags;
use kuorum_client::connection::MemberConnection;
use kuorum_client::consent::ConsentFlag;
use kuorum_client::output::{self, OutputFormat, key_text, member_label};
use kuorum_client::units::{size, size_text, time_text};
use kuorum_client::usage;
use kuorum_plugin_tools::quota_decision::{decision_json, decision_text};
use kuorum_policy_file::effects::InForce;
use kuorum_policy_file::{quota_change, rollout};
use kuorum_proto::kuorum::v1::{
    PrefixLimit, PrefixUsage, QuotaMember, QuotaSetRequest, QuotaShowRequest, QuotaShowResponse, QuotaSize,
};
use kuorum_state::policy::quota;
use serde_json::{Value, json};

#[derive(Args, Debug)]
pub(super) struct QuotaArgs {
    /// The output format.
    #[arg(long, global = true, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
    #[command(subcommand)]
    command: QuotaCommand,
}

#[derive(Subcommand, Debug)]
enum QuotaCommand {
    /// Show how full the members are, the usage by prefix, and the active alarm and limits.
    Show {
        /// Also show the usage under this prefix. Write bytes as hex:00ff. Repeatable.
        #[arg(long = "prefix", value_name = "PREFIX", value_parser = |text: &str| usage::prefix("--prefix", text))]
        prefixes: Vec<Bytes>,
        #[command(flatten)]
        cluster: ClusterFlags,
    },
    /// Set the quota of all members, without a restart. It overrides --quota-backend-bytes.
    ///
    /// A quota below the size of the store stops writes. The command warns of that, and on a terminal asks first.
    Set {
        /// Bytes, or a size such as 512MiB or 8GiB.
        #[arg(value_parser = size)]
        size: u64,
        #[command(flatten)]
        change: ChangeFlags,
    },
    /// Let each member use its own --quota-backend-bytes again.
    ///
    /// A flag below the size of the store stops writes. The command warns of that, and on a terminal asks first.
    Reset(ChangeFlags),
}

#[derive(Args, Debug)]
struct ChangeFlags {
    #[command(flatten)]
    consent: ConsentFlag,
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// Runs `kuorum quota` with these arguments.
pub fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    crate::cli::run_command("quota", arguments, std::iter::empty())
}

pub(super) fn execute(QuotaArgs { output, command }: QuotaArgs) -> anyhow::Result<()> {
    match command {
        QuotaCommand::Show { prefixes, cluster } => cluster.run(async |connection| {
            let request = |serializable| QuotaShowRequest { prefixes: prefixes.clone(), serializable };
            let shown =
                connection.read(async |client, serializable| client.show_quota(request(serializable)).await).await?;
            match output {
                OutputFormat::Json => output::json(&as_json(&shown)),
                OutputFormat::Table => show(&shown),
            }
            Ok(())
        }),
        QuotaCommand::Set { size, change } => set(&change, output, Some(size)),
        QuotaCommand::Reset(change) => set(&change, output, None),
    }
}

/// Sets the quota of all members. Without `bytes`, each member uses its own flag again.
fn set(ChangeFlags { consent, cluster }: &ChangeFlags, output: OutputFormat, bytes: Option<u64>) -> anyhow::Result<()> {
    let request = QuotaSetRequest { quota_bytes: bytes };
    let response = cluster.run(async |member| {
        let _token = member.keep_token_alive();
        let (warning, stops_writes) = foresee(member, QuotaSize { bytes }).await?;
        output::warn(warning.as_slice());
        if stops_writes {
            consent.ask().await.map_err(|error| anyhow!("{error:#}; the quota is unchanged"))?;
        }

        let response = member.call(async |client| client.set_quota(request).await).await?;
        if warning.is_none() {
            let shown = member.call(async |client| client.show_quota(QuotaShowRequest::default()).await).await;
            // The quota is set, so a failure of this read must not fail the command.
            if shown.is_ok_and(|shown| !shown.full_members.is_empty()) {
                output::warn(&[
                    "the alarm NOSPACE is still raised, so puts are refused; see `kuorum status`".to_owned()
                ]);
            }
        }
        Ok(response)
    })?;
    let value = json!({ "quota_bytes": response.quota_bytes, "is_set": bytes.is_some() });
    output::json_or_line(output, &value, &quota_text(response.quota_bytes, bytes.is_some()));
    Ok(())
}

/// Returns the warning for a new quota, and whether that quota stops writes, or may.
async fn foresee(member: &mut MemberConnection, size: QuotaSize) -> anyhow::Result<(Option<String>, bool)> {
    // The member refuses this size, and its error says why.
    if quota::check_size(size).is_err() {
        return Ok((None, false));
    }

    match rollout::read_state(member).await {
        Ok(state) => {
            let warning = quota_change::warning(&state, &InForce::of(&state), size);
            Ok((warning, quota_change::stops_writes(&state, size)))
        }
        Err(error) => {
            // Without a login or a quorum, the change would fail too. That error needs no warning before it.
            rollout::read_plugins(member).await?;
            let warning = format!(
                "writes will be refused if the store exceeds the new quota, and its size can't be read: {error:#}"
            );
            Ok((Some(warning), true))
        }
    }
}

fn quota_text(bytes: u64, is_set: bool) -> String {
    let size = if bytes == 0 { "off".to_owned() } else { size_text(bytes) };
    let origin = if is_set { "set for all members" } else { "from --quota-backend-bytes of the member that answered" };
    format!("the quota is {size}, {origin}")
}

fn show(shown: &QuotaShowResponse) {
    let QuotaShowResponse { quota_bytes, is_set, members, prefixes, decision, .. } = shown;
    output::line(&quota_text(*quota_bytes, *is_set));
    if shown.is_inherited {
        output::line(
            "the quota was raised for data from etcd, which takes more space in Kuorum; `kuorum quota reset` undoes \
             that",
        );
    }
    output::headed_table(&["MEMBER", "DATABASE", "IN USE", "DISK FREE"], members.iter().map(row_of_member));
    // Members of an earlier release make no estimate.
    if shown.etcd_bytes > 0 {
        output::line(&format!("in etcd the data would take about {}", size_text(shown.etcd_bytes)));
    }
    if !prefixes.is_empty() {
        let limits = decision.as_ref().map_or(&[][..], |decision| &decision.limits);
        let rows = prefixes.iter().map(|usage| row_of_prefix(usage, limits));
        output::headed_table(&["PREFIX", "KEYS", "BYTES", "LIMIT"], rows);
    }
    if let Some(decision) = decision {
        output::line(&decision_text(decision));
    }
    if !shown.plugin_failure.is_empty() {
        output::line(&shown.plugin_failure);
    }
    for member in &shown.full_members {
        if *member == kuorum_state::alarm::LOW_DISKS {
            output::line(
                "the alarm NOSPACE is raised for low disk space: all writes are refused until the disks have free \
                 space",
            );
            continue;
        }
        let label = members.iter().find(|known| known.id == *member);
        let label = label.map_or_else(|| "the cluster".to_owned(), |known| member_label(known.id, &known.name, false));
        output::line(&format!("the alarm NOSPACE is raised for {label}: all writes are refused"));
    }
    output::line(&match (shown.growth_bytes_per_s, shown.full_in_s) {
        (growth, Some(seconds)) => {
            let growth = size_text(growth.unsigned_abs());
            format!("the data grows by {growth} a second; at this rate the quota is full in {}", time_text(seconds))
        }
        _ => "the data is not growing towards the quota".to_owned(),
    });
}

fn row_of_member(member: &QuotaMember) -> Vec<String> {
    let size = |bytes| if member.has_answered { size_text(bytes) } else { "-".to_owned() };
    let QuotaMember { id, name, db_bytes, in_use_bytes, disk_free_bytes, .. } = member;
    vec![member_label(*id, name, false), size(*db_bytes), size(*in_use_bytes), size(*disk_free_bytes)]
}

fn row_of_prefix(usage: &PrefixUsage, limits: &[PrefixLimit]) -> Vec<String> {
    let PrefixUsage { prefix, keys, bytes } = usage;
    let limits = limits.iter().filter(|limit| limit.prefix == *prefix).flat_map(|limit| {
        let keys = limit.max_keys.map(|max| format!("{max} keys"));
        keys.into_iter().chain(limit.max_bytes.map(|max| format!("{max} bytes")))
    });
    let limits = limits.collect::<Vec<_>>().join(", ");
    let prefix = if prefix.is_empty() { "all keys".to_owned() } else { key_text(prefix) };
    vec![prefix, keys.to_string(), bytes.to_string(), if limits.is_empty() { "-".to_owned() } else { limits }]
}

fn as_json(shown: &QuotaShowResponse) -> Value {
    let id = |id: u64| format!("{id:x}");
    let member = |member: &QuotaMember| {
        json!({
            "id": id(member.id),
            "name": member.name,
            "has_answered": member.has_answered,
            "db_bytes": member.db_bytes,
            "in_use_bytes": member.in_use_bytes,
            "disk_free_bytes": member.disk_free_bytes,
        })
    };
    let usage = |PrefixUsage { prefix, keys, bytes }: &PrefixUsage| {
        json!({
            "prefix": key_text(prefix),
            "keys": keys,
            "bytes": bytes
        })
    };
    json!({
        "quota_bytes": shown.quota_bytes,
        "is_set": shown.is_set,
        "plugin_failure": shown.plugin_failure,
        "is_inherited": shown.is_inherited,
        "etcd_bytes": Some(shown.etcd_bytes).filter(|bytes| *bytes > 0),
        "members": shown.members.iter().map(member).collect::<Vec<_>>(),
        "prefixes": shown.prefixes.iter().map(usage).collect::<Vec<_>>(),
        "decision": shown.decision.as_ref().map(decision_json),
        "full_members": shown.full_members.iter().map(|member| id(*member)).collect::<Vec<_>>(),
        "growth_bytes_per_s": shown.growth_bytes_per_s,
        "full_in_s": shown.full_in_s,
    })
}
