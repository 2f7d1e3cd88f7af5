//! The flags of `kuorum keys restore`.

use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use kuorum_client::output;
use kuorum_client::usage::{self, UsageError};

use crate::arguments::{self, KeyFlags, Moment, PastFlags, Selection};
use crate::kubernetes::{self, Namespace};
use crate::plan::Mode;

#[derive(Args, Debug)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    keys: KeyFlags,
    /// A Kubernetes namespace, with its objects and the definitions of its custom resources.
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// The API server's --etcd-prefix (default: /registry).
    #[arg(long, value_name = "PREFIX", value_parser = |text: &str| usage::prefix("--kubernetes-prefix", text))]
    kubernetes_prefix: Option<Bytes>,
    /// Also overwrite the keys that have another value now.
    #[arg(long)]
    overwrite: bool,
    /// Also delete the keys that did not exist then.
    #[arg(long)]
    pub(super) delete_new: bool,
    /// Write the keys with this prefix in place of --prefix.
    #[arg(long, value_name = "PREFIX", value_parser = |text: &str| usage::prefix("--to-prefix", text))]
    pub(super) to_prefix: Option<Bytes>,
    /// The revision of an earlier plan. A key that was written or deleted after it is a conflict (default: now).
    #[arg(long, value_name = "N", value_parser = arguments::revision)]
    pub(super) planned_at: Option<i64>,
    /// Undo the writes of an earlier restore. Give the flags of that restore and its --planned-at, as in the command
    /// that it printed.
    #[arg(long)]
    pub(super) reverse: bool,
    /// Confirm that the backups or the snapshot in --from come from another cluster.
    #[arg(long)]
    pub(super) other_cluster: bool,
    /// The most keys of the plan to list. 0 lists all.
    #[arg(long, value_name = "N", default_value = "20")]
    pub(super) limit: usize,
    /// Carry out the plan.
    #[arg(long)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) past: PastFlags,
}

/// The keys to restore.
#[derive(Debug)]
pub(super) enum Subject {
    Keys { from: Selection, to: Selection },
    Namespace(Namespace),
}

impl Subject {
    /// A text that tells a restore of these keys from other restores of the same revision.
    pub(super) fn identity(&self, mode: Mode) -> String {
        format!("{self:?}, {mode:?}")
    }
}

impl RestoreArgs {
    pub(super) fn mode(&self) -> Mode {
        Mode { overwrites: self.overwrite, deletes_new: self.delete_new }
    }

    /// The directory for scratch directories.
    pub(super) fn work_dir(&self) -> PathBuf {
        self.past.work_dir.clone().unwrap_or_else(std::env::temp_dir)
    }

    pub(super) fn subject(&self) -> Result<Subject, UsageError> {
        let refused = |text: &str| Err(UsageError(text.to_owned()));
        if self.reverse && (self.planned_at.is_none() || !matches!(self.past.moment()?, Moment::Revision(_))) {
            return refused(
                "--reverse needs --revision and --planned-at: use the command that the restore has printed",
            );
        }
        if self.other_cluster && self.past.archive.from.is_none() {
            return refused("--other-cluster needs --from");
        }
        let Some(name) = self.namespace.clone() else { return self.keys_subject() };
        if !self.keys.is_empty() || self.overwrite || self.delete_new || self.to_prefix.is_some() {
            return refused(
                "--namespace creates the missing objects of a namespace: \
                 it takes no KEY, --prefix, --all, --overwrite, --delete-new or --to-prefix",
            );
        }
        let prefix = self.kubernetes_prefix.clone().unwrap_or_else(|| kubernetes::DEFAULT_ROOT.into());
        let root = [prefix.strip_suffix(b"/").unwrap_or(&prefix), b"/"].concat().into();
        Ok(Subject::Namespace(Namespace { name, root }))
    }

    fn keys_subject(&self) -> Result<Subject, UsageError> {
        let refused = |text: &str| Err(UsageError(text.to_owned()));
        if self.kubernetes_prefix.is_some() {
            return refused("--kubernetes-prefix needs --namespace");
        }
        let from = self.keys.resolve()?;
        let to = match (&from, &self.to_prefix) {
            (_, None) => from.clone(),
            (_, Some(to)) if to.is_empty() => return refused("--to-prefix is empty: name a prefix"),
            (Selection::Key(_), Some(_)) => return refused("--to-prefix needs --prefix or --all"),
            (Selection::Prefix { prefix, .. }, Some(to)) => {
                if prefix.ends_with(b"/") && !to.ends_with(b"/") {
                    output::warn(&["--prefix ends with a slash, and --to-prefix does not".to_owned()]);
                }
                if self.delete_new && prefix.starts_with(to) && prefix != to {
                    output::warn(&["--prefix is below --to-prefix, so --delete-new deletes its keys too".to_owned()]);
                }
                Selection::prefix(to.clone())
            }
        };
        Ok(Subject::Keys { from, to })
    }
}
