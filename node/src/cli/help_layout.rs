//! The order and the headings of the commands and options in the help texts.
//!
//! An option without a heading is *common*. `-h` and `--help` show only those, and `kuorum help COMMAND` shows all.

use clap::{Arg, Command};
use kuorum_client::help::{self, COMMON, Group};

const HELP_HEAD: &str = "{usage-heading} {usage}\n\n{about-with-newline}\n";

/// The commands that a new user needs come first.
pub(super) const COMMANDS: &[Group] = &[
    ("Monitor the cluster", &["status", "top", "console"]),
    ("Work with the data", &["keys", "backup"]),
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
    (COMMON, &["prefix", "all", "time", "revision", "since", "from"]),
    (BACKUP_SOURCE, &["cluster", "identity", "skip-hash-check", "work-dir"]),
];
const KEYS_RESTORE_OPTIONS: &[Group] = &[
    (COMMON, &["prefix", "namespace", "time", "revision", "from", "yes", "overwrite"]),
    ("Undo a range of writes", &["through", "deletes", "puts", "keep-new"]),
    ("Kubernetes", &["crd", "without-pods", "kubernetes-prefix"]),
    (BACKUP_SOURCE, &["cluster", "identity", "other-cluster", "skip-hash-check", "work-dir"]),
    (RARE, &["all", "delete-new", "limit", "to-prefix", "planned-at", "reverse", "over-quota"]),
];
const RESTORE_OPTIONS: &[Group] = &[
    (COMMON, &["restore-from", "data-dir", "restore-time", "restore-revision", "notify-clients"]),
    (COMMON, &["name", "initial-cluster", "initial-advertise-peer-urls"]),
    (BACKUP_SOURCE, &["restore-cluster", "restore-identity", "skip-hash-check", "work-dir"]),
    (RARE, &["initial-cluster-token", "wal-dir", "restore-without-policy", "bump-revision", "mark-compacted", "from"]),
];
const PLUGIN_OPTIONS: &[Group] = &[
    ("Grants", &["kv-read", "http", "credentials", "files", "credentials-file"]),
    (RARE, &["name", "signature", "wait", "expected-epoch", "allow-missing-members", "force", "accept-loss", "yes"]),
];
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

/// Returns the help of a built command with only its common options. `path` has its names, each with a leading space.
pub(super) fn short(command: Command, path: &str) -> String {
    let subcommand = if command.has_subcommands() { " COMMAND" } else { "" };
    let about = command.get_long_about().or(command.get_about()).cloned().unwrap_or_default();
    let mut command = command.about(about).mut_args(|argument| match argument.get_long() {
        _ if !is_common(&argument) => argument.hide(true),
        // clap's own text promises more from `--help` than from `-h`.
        Some("help") => argument.help("Print this help"),
        _ => argument,
    });

    let text = command.render_help().to_string();
    format!("{}\n\nAll options: kuorum help{path}{subcommand}\n", text.trim_end())
}

/// Of the options for the connection, nearly every user needs `--endpoints`.
fn is_common(argument: &Arg) -> bool {
    argument.is_positional() || argument.get_help_heading().is_none() || argument.get_long() == Some("endpoints")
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
        _ if path.starts_with("kuorum plugin ") => PLUGIN_OPTIONS,
        _ => &[],
    }
}
