//! The flags of `kuorum keys restore`.

use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use kuorum_base::command::WriteKinds;
use kuorum_client::output;
use kuorum_client::usage::{self, UsageError};

use crate::arguments::{self, KeyFlags, PastFlags, PointInTime, Selection};
use crate::changes::Span;
use crate::kubernetes::{self, PodChoice, Scope, ScopeKind};
use crate::plan::Mode;

#[derive(Args, Debug)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    keys: KeyFlags,
    /// A Kubernetes namespace, with its objects and the definitions of its custom resources.
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// A Kubernetes CustomResourceDefinition, such as widgets.example.com, with its objects in all namespaces.
    #[arg(long, value_name = "NAME")]
    crd: Option<String>,
    /// Leave out the Pods that have a controller, which then makes new ones.
    #[arg(long)]
    without_pods: bool,
    /// The API server's --etcd-prefix (default: /registry).
    #[arg(long, value_name = "PREFIX", value_parser = |text: &str| usage::prefix("--kubernetes-prefix", text))]
    kubernetes_prefix: Option<Bytes>,
    /// Undo only the writes after --revision, up to this revision, as in a row of `kuorum keys log`. The keys get their
    /// values from just before. Those that were created are deleted, unless --keep-new is given. A key that is not as
    /// these writes left it is a conflict.
    #[arg(long, value_name = "N", value_parser = arguments::revision)]
    through: Option<i64>,
    /// With --through: undo only the deletes.
    #[arg(long)]
    deletes: bool,
    /// With --through: undo only the puts.
    #[arg(long)]
    puts: bool,
    /// With --through: keep the keys that these writes have created. The commands of `kuorum keys log` have it.
    #[arg(long)]
    keep_new: bool,
    /// Also overwrite the keys that have another value now. With --through: those that have changed again.
    #[arg(long)]
    overwrite: bool,
    /// Also delete the keys that did not exist then. It overrides --keep-new.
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
    /// Write although the keys may not fit into the quota. A full quota stops the writes of all clients.
    #[arg(long)]
    pub(super) over_quota: bool,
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
    Objects(Scope),
}

impl RestoreArgs {
    /// The flags as they are given.
    pub(super) fn mode(&self) -> Mode {
        Mode { overwrites: self.overwrite, deletes_new: self.delete_new }
    }

    /// The writes that the restore may make.
    pub(super) fn writes(&self) -> Mode {
        if self.through.is_some() && !self.deletes {
            return Mode { overwrites: true, deletes_new: !self.keeps_new() };
        }
        self.mode()
    }

    /// The writes that a reverse without a journal looks for. The undo of a delete may have replaced a kept key.
    pub(super) fn reversed_writes(&self) -> Mode {
        Mode { overwrites: self.overwrite || self.through.is_some(), ..self.writes() }
    }

    /// Whether the keys that a span has created stay.
    pub(super) fn keeps_new(&self) -> bool {
        self.keep_new && !self.delete_new
    }

    /// A text that tells a restore of these keys from other restores of the same revision.
    pub(super) fn identity(&self, subject: &Subject, mode: Mode) -> String {
        let span = self.span().map(|span| format!(", {span:?}")).unwrap_or_default();
        match subject {
            Subject::Keys { .. } => format!("{subject:?}, {mode:?}{span}"),
            Subject::Objects(scope) => format!("{:?}({scope:?}), {mode:?}", scope.kind),
        }
    }

    /// Call it after [`Self::subject`], which checks the flags.
    pub(super) fn span(&self) -> Option<Span> {
        let Ok(PointInTime::Revision(after)) = self.past.point_in_time() else { return None };
        let kinds = match (self.deletes, self.puts) {
            (true, false) => WriteKinds::Deletes,
            (false, true) => WriteKinds::Puts,
            (true, true) | (false, false) => WriteKinds::Both,
        };
        self.through.map(|through| Span { after, through, kinds })
    }

    pub(super) fn pods(&self) -> PodChoice {
        if self.without_pods { PodChoice::LeftToControllers } else { PodChoice::Restored }
    }

    /// The API server's `--etcd-prefix`, with a final slash.
    pub(super) fn kubernetes_root(&self) -> Bytes {
        let prefix = self.kubernetes_prefix.clone().unwrap_or_else(|| kubernetes::DEFAULT_ROOT.into());
        [prefix.strip_suffix(b"/").unwrap_or(&prefix), b"/"].concat().into()
    }

    /// The directory for scratch directories.
    pub(super) fn work_dir(&self) -> PathBuf {
        self.past.work_dir.clone().unwrap_or_else(std::env::temp_dir)
    }

    pub(super) fn subject(&self) -> Result<Subject, UsageError> {
        let refused = |text: &str| Err(UsageError(text.to_owned()));
        if self.reverse
            && (self.planned_at.is_none() || !matches!(self.past.point_in_time()?, PointInTime::Revision(_)))
        {
            return refused(
                "--reverse needs --revision and --planned-at: use the command that the restore has printed",
            );
        }
        if self.other_cluster && self.past.archive.from.is_none() {
            return refused("--other-cluster needs --from");
        }
        self.check_span()?;
        let (kind, name) = match (self.namespace.clone(), self.crd.clone()) {
            (None, None) => return self.keys_subject(),
            (Some(name), None) => (ScopeKind::Namespace, name),
            (None, Some(name)) if name.contains('.') && !name.contains('/') => (ScopeKind::Definition, name),
            (None, Some(_)) => return refused("--crd takes the full name, such as widgets.example.com"),
            (Some(_), Some(_)) => return refused("--namespace and --crd each name all their objects: leave one out"),
        };
        if !self.keys.is_empty()
            || self.overwrite
            || self.delete_new
            || self.to_prefix.is_some()
            || self.through.is_some()
        {
            return refused(&format!(
                "{} creates the missing objects: it takes no KEY, --prefix, --all, --through, --overwrite, \
                 --delete-new or --to-prefix",
                kind.flag()
            ));
        }
        Ok(Subject::Objects(Scope { kind, name, root: self.kubernetes_root() }))
    }

    fn check_span(&self) -> Result<(), UsageError> {
        let problem = match (self.through, self.past.point_in_time()?) {
            (None, _) if self.deletes || self.puts || self.keep_new => {
                "--deletes, --puts and --keep-new need --through"
            }
            (None, _) => return Ok(()),
            (Some(_), PointInTime::Newest | PointInTime::Time(_)) => {
                "--through needs --revision: `kuorum keys log` prints both"
            }
            (Some(through), PointInTime::Revision(after)) if through <= after => {
                "--through must be later than --revision, which is the last revision to keep"
            }
            (_, _) if self.to_prefix.is_some() => "--through undoes writes in their place: it takes no --to-prefix",
            (_, _) if self.deletes && self.puts => "for both --deletes and --puts, leave both out",
            (_, _) => return Ok(()),
        };
        Err(UsageError(problem.to_owned()))
    }

    fn keys_subject(&self) -> Result<Subject, UsageError> {
        let refused = |text: &str| Err(UsageError(text.to_owned()));
        if self.to_prefix.is_some() && (self.without_pods || self.kubernetes_prefix.is_some()) {
            return refused("--to-prefix copies keys as they are: it takes no --without-pods or --kubernetes-prefix");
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
