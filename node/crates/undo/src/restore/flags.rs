//! The flags of `kuorum keys restore`.

use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use kuorum_base::command::WriteKinds;
use kuorum_client::output;
use kuorum_client::usage::{self, UsageError};

use crate::arguments::{self, KeyFlags, PastFlags, PointInTime, Selection, usage_error};
use crate::changes::Span;
use crate::kubernetes::{self, PodChoice, Scope, ScopeKind};
use crate::plan::Mode;

#[derive(Args, Debug)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    keys: KeyFlags,
    /// Restore a Kubernetes namespace, with its objects and the definitions of its custom resources.
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// Restore a Kubernetes CustomResourceDefinition, such as widgets.example.com, with its objects in all namespaces.
    #[arg(long, value_name = "NAME")]
    crd: Option<String>,
    /// Do not restore Pods that have a controller. The controller then creates new Pods.
    #[arg(long)]
    without_pods: bool,
    /// The Kubernetes API server's --etcd-prefix (default: /registry).
    #[arg(long, value_name = "PREFIX", value_parser = |text: &str| usage::prefix("--kubernetes-prefix", text))]
    kubernetes_prefix: Option<Bytes>,
    /// Undo only the writes after --revision, up to and including this revision, as in a row of `kuorum keys log`. Each
    /// key gets its value from before these writes. Keys that they created are deleted, unless --keep-new is given. A
    /// key that has changed again since is a conflict.
    #[arg(long, value_name = "N", value_parser = arguments::revision)]
    through: Option<i64>,
    /// With --through: undo only the deletes.
    #[arg(long)]
    deletes: bool,
    /// With --through: undo only the puts.
    #[arg(long)]
    puts: bool,
    /// With --through: keep the keys that the undone writes created. `kuorum keys log` prints its commands with this
    /// flag.
    #[arg(long)]
    keep_new: bool,
    /// Also overwrite the keys that have another value now. With --through: the keys that have changed again since.
    #[arg(long)]
    overwrite: bool,
    /// Also delete the keys that did not exist at --time or --revision. This overrides --keep-new.
    #[arg(long)]
    pub(super) delete_new: bool,
    /// Restore the keys under this prefix, which replaces --prefix in their names.
    #[arg(long, value_name = "PREFIX", value_parser = |text: &str| usage::prefix("--to-prefix", text))]
    pub(super) to_prefix: Option<Bytes>,
    /// The revision at which an earlier plan was made. A key that was written or deleted after it is a conflict
    /// (default: now).
    #[arg(long, value_name = "N", value_parser = arguments::revision)]
    pub(super) planned_at: Option<i64>,
    /// Undo the writes of an earlier restore. Give the flags of that restore and its --planned-at, as in the command
    /// that it printed.
    #[arg(long)]
    pub(super) reverse: bool,
    /// Confirm that the backups or the snapshot in --from come from another cluster.
    #[arg(long)]
    pub(super) other_cluster: bool,
    /// Write even if the keys may not fit into the quota. A full quota stops the writes of all clients.
    #[arg(long)]
    pub(super) over_quota: bool,
    /// List at most this many keys of the plan. 0 lists all.
    #[arg(long, value_name = "N", default_value = "20")]
    pub(super) limit: usize,
    /// Carry out the plan. Without --yes, nothing is written.
    #[arg(long)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) past: PastFlags,
}

/// The keys to restore.
///
/// The `Debug` text of this type identifies journals and kept copies on disk, so it must not change.
#[derive(Debug)]
pub(super) enum Subject {
    /// Plain keys. `to` differs from `from` only with `--to-prefix`.
    Keys { from: Selection, to: Selection },
    /// The objects of a Kubernetes namespace or CRD.
    Objects(Scope),
}

impl RestoreArgs {
    /// Returns `--overwrite` and `--delete-new` as the user gave them.
    pub(super) fn mode(&self) -> Mode {
        Mode { overwrites: self.overwrite, deletes_new: self.delete_new }
    }

    /// Returns the writes that the restore may make. The undo of puts overwrites and deletes keys without being asked.
    pub(super) fn writes(&self) -> Mode {
        let undoes_puts = self.through.is_some() && !self.deletes;
        if undoes_puts {
            return Mode { overwrites: true, deletes_new: !self.keeps_new() };
        }
        self.mode()
    }

    /// Returns the writes that a reverse without a journal looks for. With `--through` they always include overwrites,
    /// since even the undo of a delete may have replaced a kept key.
    pub(super) fn reversed_writes(&self) -> Mode {
        Mode { overwrites: self.overwrite || self.through.is_some(), ..self.writes() }
    }

    /// Returns true if the undo of a span keeps the keys that the span has created.
    pub(super) fn keeps_new(&self) -> bool {
        self.keep_new && !self.delete_new
    }

    /// Returns a text that distinguishes this restore from other restores of the same revision. Files on disk are found
    /// by it, so it must not change.
    pub(super) fn identity(&self, subject: &Subject, mode: Mode) -> String {
        let span = match self.span() {
            Some(span) => format!(", {span:?}"),
            None => String::new(),
        };
        match subject {
            Subject::Keys { .. } => format!("{subject:?}, {mode:?}{span}"),
            Subject::Objects(scope) => format!("{:?}({scope:?}), {mode:?}", scope.kind),
        }
    }

    /// Returns the span to undo, or `None` without `--through`. Call it after [`Self::subject`], which checks the
    /// flags.
    pub(super) fn span(&self) -> Option<Span> {
        let Ok(PointInTime::Revision(after)) = self.past.point_in_time() else { return None };
        let through = self.through?;
        let kinds = match (self.deletes, self.puts) {
            (true, false) => WriteKinds::Deletes,
            (false, true) => WriteKinds::Puts,
            (true, true) | (false, false) => WriteKinds::Both,
        };
        Some(Span { after, through, kinds })
    }

    /// Returns whether Pods that have a controller are restored.
    pub(super) fn pods(&self) -> PodChoice {
        if self.without_pods { PodChoice::LeftToControllers } else { PodChoice::Restored }
    }

    /// Returns the API server's `--etcd-prefix`, with a final slash.
    pub(super) fn kubernetes_root(&self) -> Bytes {
        let prefix = self.kubernetes_prefix.clone().unwrap_or_else(|| kubernetes::DEFAULT_ROOT.into());
        let without_slash = prefix.strip_suffix(b"/").unwrap_or(&prefix);
        [without_slash, b"/"].concat().into()
    }

    /// Returns the directory in which scratch directories are created.
    pub(super) fn work_dir(&self) -> PathBuf {
        self.past.work_dir.clone().unwrap_or_else(std::env::temp_dir)
    }

    /// Checks that the flags fit together, and returns the keys or Kubernetes objects to restore.
    pub(super) fn subject(&self) -> Result<Subject, UsageError> {
        self.check_reverse()?;
        if self.other_cluster && self.past.archive.from.is_none() {
            return Err(usage_error("--other-cluster needs --from"));
        }
        self.check_span()?;

        match (&self.namespace, &self.crd) {
            (None, None) => self.keys_subject(),
            (Some(name), None) => self.objects_subject(ScopeKind::Namespace, name),
            (None, Some(name)) => {
                let is_full_name = name.contains('.') && !name.contains('/');
                if !is_full_name {
                    return Err(usage_error("--crd takes the full name, such as widgets.example.com"));
                }
                self.objects_subject(ScopeKind::Definition, name)
            }
            (Some(_), Some(_)) => Err(usage_error("--namespace and --crd can't be used together: leave one out")),
        }
    }

    /// Fails if `--reverse` is given without the two revisions that identify the restore to reverse.
    fn check_reverse(&self) -> Result<(), UsageError> {
        if !self.reverse {
            return Ok(());
        }
        if self.planned_at.is_some() && matches!(self.past.point_in_time()?, PointInTime::Revision(_)) {
            return Ok(());
        }
        Err(usage_error("--reverse needs --revision and --planned-at: use the command that the restore printed"))
    }

    /// Fails if `--through` and its related flags do not describe a valid span.
    fn check_span(&self) -> Result<(), UsageError> {
        let point_in_time = self.past.point_in_time()?;
        let Some(through) = self.through else {
            if self.deletes || self.puts || self.keep_new {
                return Err(usage_error("--deletes, --puts and --keep-new need --through"));
            }
            return Ok(());
        };

        let PointInTime::Revision(after) = point_in_time else {
            return Err(usage_error("--through needs --revision: `kuorum keys log` prints both"));
        };
        if through <= after {
            return Err(usage_error("--through must be later than --revision, which is the last revision to keep"));
        }
        if self.to_prefix.is_some() {
            return Err(usage_error("--through changes the original keys, so it takes no --to-prefix: leave one out"));
        }
        if self.deletes && self.puts {
            return Err(usage_error("--deletes and --puts can't be used together: to undo both kinds, leave both out"));
        }
        Ok(())
    }

    /// Returns the subject for `--namespace` or `--crd`. Fails if a flag for plain keys is given too.
    fn objects_subject(&self, kind: ScopeKind, name: &str) -> Result<Subject, UsageError> {
        let has_flag_for_keys = !self.keys.is_empty()
            || self.overwrite
            || self.delete_new
            || self.to_prefix.is_some()
            || self.through.is_some();
        if has_flag_for_keys {
            return Err(UsageError(format!(
                "{} creates the missing objects: it takes no KEY, --prefix, --all, --through, --overwrite, \
                 --delete-new or --to-prefix",
                kind.flag()
            )));
        }

        Ok(Subject::Objects(Scope { kind, name: name.to_owned(), root: self.kubernetes_root() }))
    }

    /// Returns the subject for a restore of plain keys: the keys to read, and the keys to write. Warns of a
    /// `--to-prefix` that looks like a mistake.
    fn keys_subject(&self) -> Result<Subject, UsageError> {
        if self.to_prefix.is_some() && (self.without_pods || self.kubernetes_prefix.is_some()) {
            return Err(usage_error(
                "--to-prefix copies keys as they are: it takes no --without-pods or --kubernetes-prefix",
            ));
        }

        let from = self.keys.resolve()?;
        let Some(to_prefix) = &self.to_prefix else {
            return Ok(Subject::Keys { to: from.clone(), from });
        };
        if to_prefix.is_empty() {
            return Err(usage_error("--to-prefix is empty: name a prefix"));
        }
        let Selection::Prefix { prefix, .. } = &from else {
            return Err(usage_error("--to-prefix needs --prefix or --all"));
        };

        if prefix.ends_with(b"/") && !to_prefix.ends_with(b"/") {
            let warning = "--prefix ends with a slash, and --to-prefix does not, so the new keys lose that slash";
            output::warn_later(warning.to_owned());
        }
        let is_below_destination = prefix.starts_with(to_prefix) && prefix != to_prefix;
        if self.delete_new && is_below_destination {
            let warning = "--prefix is below --to-prefix, so --delete-new deletes the keys under --prefix too";
            output::warn_later(warning.to_owned());
        }
        Ok(Subject::Keys { from, to: Selection::prefix(to_prefix.clone()) })
    }
}
