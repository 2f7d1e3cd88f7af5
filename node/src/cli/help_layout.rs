//! The order and the headings of the commands and options in the help texts.

use clap::Command;
use kuorum_client::help::{self, COMMON, Group};

const HELP_HEAD: &str = "{usage-heading} {usage}\n\n{about-with-newline}\n";

/// The commands that a new user needs come first.
pub(super) const COMMANDS: &[Group] = &[
    ("Monitor the cluster", &["status", "top", "console"]),
    ("Protect the data", &["backup", "keys"]),
    ("Change the cluster", &["plugin", "member", "quota", "upgrade"]),
    ("Rarely needed", &["snapshot", "check", "version", "completions", "man", "help"]),
];
const BACKUP_COMMANDS: &[Group] =
    &[("Every day", &["now", "list", "verify", "copy"]), ("Rarely needed", &["accept-history", "restore"])];
const PLUGIN_COMMANDS: &[Group] = &[
    ("Write a policy", &["new", "build", "builtins"]),
    ("Try it without a cluster", &["test", "simulate"]),
    ("Deploy it", &["load", "shadow", "activate", "configure", "apply"]),
    ("Watch it", &["list", "inspect", "tail"]),
    ("Roll it back", &["rollback", "off", "remove"]),
    ("Rarely needed", &["record", "replay", "push", "export", "sdk"]),
];

const BACKUP_SOURCE: &str = "Backup source";
const RARE: &str = "Rarely needed";

const KEYS_READ_OPTIONS: &[Group] = &[
    (COMMON, &["prefix", "all", "time", "revision", "since"]),
    (BACKUP_SOURCE, &["from", "cluster", "identity", "skip-hash-check", "work-dir"]),
];
const KEYS_RESTORE_OPTIONS: &[Group] = &[
    (COMMON, &["prefix", "all", "time", "revision", "yes", "overwrite", "delete-new", "limit"]),
    ("Undo a range of writes", &["through", "deletes", "puts", "keep-new"]),
    ("Kubernetes", &["namespace", "crd", "without-pods", "kubernetes-prefix"]),
    (BACKUP_SOURCE, &["from", "cluster", "identity", "other-cluster", "skip-hash-check", "work-dir"]),
    (RARE, &["to-prefix", "planned-at", "reverse", "over-quota"]),
];
const RESTORE_OPTIONS: &[Group] = &[
    (COMMON, &["restore-from", "data-dir", "restore-time", "restore-revision", "notify-clients"]),
    ("New cluster", &["name", "initial-cluster", "initial-advertise-peer-urls", "initial-cluster-token", "wal-dir"]),
    (BACKUP_SOURCE, &["restore-cluster", "restore-identity", "skip-hash-check", "work-dir"]),
    (RARE, &["restore-without-policy", "bump-revision", "mark-compacted", "from"]),
];
const PLUGIN_OPTIONS: &[Group] = &[("Grants", &["kv-read", "http", "credentials", "files", "credentials-file"])];
const PLUGIN_LIMITS: &[Group] = &[("Plugin limits", &["fuel", "memory-bytes", "deadline-ms"])];

/// Sets the layout of one command's help. `path` is its full name, such as `kuorum keys restore`.
pub(super) fn apply(mut command: Command, path: &str) -> Command {
    if command.has_subcommands() {
        command = command.override_usage(format!("{path} COMMAND [ARGUMENTS]"));
    }

    let body = match command_groups(path) {
        Some(groups) => format!("{}\nOptions:\n{{options}}", help::commands(&command, groups)),
        None => "{all-args}".to_owned(),
    };
    let command = command.help_template(format!("{HELP_HEAD}{body}"));

    // `backup copy` has two plugins, and the heading of each must stay above its limits.
    let last = if path == "kuorum backup copy" { &[] } else { PLUGIN_LIMITS };
    help::arrange_options(command, option_groups(path), last)
}

/// Returns the groups of a command's subcommands, or `None` if one list is short enough.
fn command_groups(path: &str) -> Option<&'static [Group]> {
    match path {
        "kuorum" => Some(COMMANDS),
        "kuorum backup" => Some(BACKUP_COMMANDS),
        "kuorum plugin" => Some(PLUGIN_COMMANDS),
        _ => None,
    }
}

/// Returns the groups of options that come first in a command's help.
fn option_groups(path: &str) -> &'static [Group] {
    match path {
        "kuorum keys list" | "kuorum keys get" | "kuorum keys diff" | "kuorum keys log" => KEYS_READ_OPTIONS,
        "kuorum keys restore" => KEYS_RESTORE_OPTIONS,
        "kuorum snapshot restore" | "kuorum backup restore" => RESTORE_OPTIONS,
        "kuorum plugin load" | "kuorum plugin test" => PLUGIN_OPTIONS,
        _ => &[],
    }
}
