//! The usage texts, generated from the flag table.

use std::fmt::Write;

use super::flags::{self, Flag, FlagEffect, FlagKind};
use super::gates;

/// The text that follows a syntax error on the command line.
pub(super) fn short() -> &'static str {
    "Usage:

  kuorum [flags]
    Start a server.

  kuorum --version
    Show the version.

  kuorum -h | --help
    Show every flag with its default.

  kuorum help
    List the commands, among them version, completions and man.

  kuorum --config-file PATH
    Take the configuration from a YAML file; all other flags and variables are then ignored.

  kuorum plugin ...
    Manage the plugins of a running cluster; `kuorum plugin --help` says how.

  kuorum quota ...
    Show the space usage of a running cluster, and set its quota; `kuorum quota --help` says how.

  kuorum snapshot ...
    Save, check and restore snapshots; `kuorum snapshot --help` says how.

  kuorum backup ...
    Take, list, check and restore backups; `kuorum backup --help` says how.

  kuorum member rebuild [flags]
    Rebuild a member with corrupt data from the other members; `kuorum member --help` says how.
"
}

/// The output of `--help`: every flag of the table, by group.
pub(super) fn full() -> String {
    let mut text = short().to_owned();
    for group in &flags::GROUPS {
        push_line(&mut text, format_args!("\n{}:", group.title));
        for flag in group.flags {
            push_flag(&mut text, flag);
        }
    }
    push_line(
        &mut text,
        format_args!("\nEach flag can be set by a variable too: --some-flag by ETCD_SOME_FLAG. The command line wins."),
    );
    text
}

fn push_flag(text: &mut String, flag: &Flag) {
    push_line(text, format_args!("  --{} '{}'", flag.name, flag.default));
    match flag.effect {
        FlagEffect::Works => push_line(text, format_args!("    {}", flag.about)),
        FlagEffect::NoEffect(why) => push_line(text, format_args!("    {} No effect in Kuorum: {why}.", flag.about)),
    }
    if flag.kind == FlagKind::Gates {
        for line in gates::gate_lines() {
            push_line(text, format_args!("    {line}"));
        }
    }
}

fn push_line(text: &mut String, line: std::fmt::Arguments<'_>) {
    writeln!(text, "{line}").expect("writing to a String does not fail");
}
