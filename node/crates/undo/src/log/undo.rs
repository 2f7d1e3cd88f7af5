//! The commands below the log, and what each of them may miss.

use anyhow::Result;
use kuorum_api::service::keys::bursts;
use kuorum_client::output::{self, key_text};
use kuorum_proto::etcdserverpb::RangeRequest;
use kuorum_proto::etcdserverpb::kv_client::KvClient;
use kuorum_proto::kuorum::v1::LogEntry;
use kuorum_proto::kuorum::v1::keys_client::KeysClient;
use kuorum_store::mvcc::key_range::prefix_end;
use tonic::Code;

use super::revisions_text;
use crate::arguments::Selection;
use crate::cluster::{self, Cluster};
use crate::command::CommandLine;
use crate::printer::keys_text;

pub(super) struct Undo {
    heading: String,
    pub(super) command: CommandLine,
    pub(super) warnings: Vec<String>,
}

impl Undo {
    pub(super) fn print(&self) {
        output::warn(&self.warnings);
        output::line(&self.heading);
        output::line(&format!("  {}", self.command));
    }
}

/// For the largest and the newest burst of deletes, and last for the likely mistake.
pub(super) fn of(
    cluster: &Cluster,
    selection: &Selection,
    entries: &[LogEntry],
    restore: &CommandLine,
) -> Result<Vec<Undo>> {
    let Some(likely) = bursts::likely_mistake(entries) else { return Ok(Vec::new()) };
    let deletes = || entries.iter().filter(|entry| entry.deleted > 0);
    let newest = deletes().next();
    let largest = deletes().rev().max_by_key(|entry| entry.deleted);
    let mut chosen = Vec::from_iter([largest, newest].into_iter().flatten().filter(|burst| *burst != likely));
    chosen.dedup();
    chosen.push(likely);
    let is_readable = match selection {
        Selection::Key(_) => true,
        Selection::Prefix { prefix, .. } => may_read(cluster, prefix)?,
    };
    let undo = |burst: &LogEntry| {
        let name = match Some(burst) {
            it if it == newest => "newest",
            it if it == largest => "largest",
            _ => "newest large",
        };
        let keys = keys_text(burst.deleted);
        let revisions = revisions_text(burst);
        let mut undo = Undo {
            heading: format!("To undo the {name} burst of deletes ({keys}, at {revisions}), see the plan of:"),
            command: restore.with("--revision", burst.first_revision - 1),
            warnings: Vec::from_iter(puts_warning(cluster, burst)?),
        };
        undo.warnings.extend(bursts::earlier_part(entries, burst).as_ref().map(split_warning));
        if is_readable {
            return Ok(undo);
        }
        if !burst.common_prefix.is_empty() && may_read(cluster, &burst.common_prefix)? {
            undo.command = undo.command.without(&["--all"]).with("--prefix", key_text(&burst.common_prefix));
        } else {
            let text = "you may read only a part of these keys, so the next command will be refused. \
                        Run it for each key or --prefix that you may read.";
            undo.warnings.push(text.to_owned());
        }
        Ok(undo)
    };
    chosen.into_iter().map(undo).collect()
}

fn puts_warning(cluster: &Cluster, burst: &LogEntry) -> Result<Option<String>> {
    let Some(mut request) = bursts::inside(burst) else { return Ok(None) };
    while request.revision > 0 {
        let page = cluster.call(async |service| KeysClient::new(service).log(request.clone()).await)?;
        if let Some(put) = bursts::last_put(&page.entries) {
            return Ok(Some(format!(
                "keys were put amid the deletes at {}. If those deleted them too, revision {} lacks them or has older \
                 values. Run the next command with --revision {put} first, and then as it is. \
                 `kuorum keys log KEY` finds the last value of one key.",
                revisions_text(burst),
                burst.first_revision - 1
            )));
        }
        request.revision = page.next_revision;
    }
    Ok(None)
}

fn split_warning(earlier: &LogEntry) -> String {
    format!(
        "the next command leaves out {} deleted just before, at {}. For those too, run it again with --revision {}.",
        keys_text(earlier.deleted),
        revisions_text(earlier),
        earlier.first_revision - 1
    )
}

/// Whether the user may read the whole prefix, as `restore` must.
fn may_read(cluster: &Cluster, prefix: &[u8]) -> Result<bool> {
    let request = RangeRequest {
        key: prefix.max(&[0]).to_vec().into(),
        range_end: prefix_end(prefix).into(),
        count_only: true,
        ..RangeRequest::default()
    };
    match cluster.call(async |service| KvClient::new(service).range(request.clone()).await) {
        Err(error) if cluster::refusal(&error).is_some_and(|status| status.code() == Code::PermissionDenied) => {
            Ok(false)
        }
        answer => answer.map(|_| true),
    }
}
