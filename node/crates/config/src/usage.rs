//! The usage texts, generated from the flag table.

use super::flags::{self, FlagEffect, FlagKind};
use super::gates;

/// The text that follows a syntax error on the command line.
pub(super) const SHORT: &str = "Usage:

  kuorum [flags]
    Start a server.

  kuorum --version
    Show the version.

  kuorum -h | --help
    Show every flag with its default.

  kuorum help
    List the commands.

  kuorum --config-file PATH
    Take the configuration from a YAML file; other flags and variables are then ignored, except the --follow ones.
";

/// The output of `--help`: every flag of the table, by group.
pub(super) fn full() -> String {
    let mut text = SHORT.to_owned();
    for group in &flags::GROUPS {
        text += &format!("\n{}:\n", group.title);
        for flag in group.flags {
            text += &format!("  --{} '{}'\n    {}", flag.name, flag.default, flag.about);
            if let FlagEffect::NoEffect(why) = flag.effect {
                text += &format!(" No effect in Kuorum: {why}.");
            }
            text.push('\n');
            if flag.kind == FlagKind::Gates {
                text.extend(gates::gate_lines().iter().map(|line| format!("    {line}\n")));
            }
        }
    }
    text + "\nEach flag can be set by a variable too: --some-flag by ETCD_SOME_FLAG. The command line wins.\n"
}
