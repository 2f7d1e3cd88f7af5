//! The usage texts, generated from the flag table.

use super::flags::{self, Flag, FlagEffect, FlagKind};
use super::gates;

/// The text that follows a syntax error on the command line.
pub(super) const SHORT: &str = "Usage:

  kuorum [flags]
    Start a server.

  kuorum --version
    Show the version.

  kuorum -h | --help
    Show the commands and the common flags.

  kuorum help server
    Show every flag with its default.

  kuorum --config-file PATH
    Take the configuration from a YAML file; other flags and variables are then ignored, except the --follow ones.
";

const INTRO: &str = "Kuorum is a replicated key-value store that speaks the etcd v3.7 API.
Usage: kuorum [FLAGS]              Start a member. Without flags, it is a cluster of one at localhost:2379.
       kuorum COMMAND [ARGUMENTS]  Work with a cluster. `kuorum help COMMAND` explains a command.
";

/// A flag that a newcomer needs, with an example of its value.
struct FirstFlag {
    name: &'static str,
    value: &'static str,
    about: &'static str,
}

#[rustfmt::skip]
const FIRST_FLAGS: [FirstFlag; 10] = [
    FirstFlag { name: "data-dir", value: "DIR", about: "Where the member keeps its data" },
    FirstFlag { name: "name", value: "NAME", about: "The member's name in its cluster" },
    FirstFlag { name: "listen-client-urls", value: "URLS", about: "Where it listens for clients" },
    FirstFlag { name: "advertise-client-urls", value: "URLS", about: "Where clients reach it" },
    FirstFlag { name: "listen-peer-urls", value: "URLS", about: "Where it listens for the other members" },
    FirstFlag { name: "initial-advertise-peer-urls", value: "URLS", about: "Where the other members reach it" },
    FirstFlag { name: "initial-cluster", value: "NAME=URL,...", about: "The members of a new cluster" },
    FirstFlag { name: "backup-to", value: "URL", about: "Back up to s3://BUCKET/PREFIX or a directory" },
    FirstFlag { name: "restore-from", value: "URL", about: "Bootstrap the cluster from those backups" },
    FirstFlag { name: "auto-compaction-retention", value: "1h", about: "How much history to keep; by default, all" },
];

/// Flags that keep working, although the manual teaches another.
const OTHER_FORMS: [&str; 4] = ["backup-dir", "restore-settings", "bump-revision", "mark-compacted"];

/// The output of `--help` on a terminal: a few flags to start with.
pub(super) fn common() -> String {
    opening() + "\nAll options: kuorum help server\n"
}

fn opening() -> String {
    let mut text = format!("{INTRO}\nFlags to start with:\n");
    for FirstFlag { name, value, about } in FIRST_FLAGS {
        text += &format!("    {:35} {about}\n", format!("--{name} {value}"));
    }
    text
}

/// The output of `kuorum help server`: a few flags to start with, and then every flag of the table, by group.
pub(super) fn full() -> String {
    let mut text = opening();
    text += "\nEach flag can be set by a variable too: --some-flag by ETCD_SOME_FLAG. The command line wins.\n";
    let is_other_form = |flag: &&Flag| OTHER_FORMS.contains(&flag.name);
    let has_no_effect = |flag: &&Flag| flag.effect != FlagEffect::Works;
    for group in &flags::GROUPS {
        text += &section(group.title, group.flags.iter().filter(|flag| !is_other_form(flag) && !has_no_effect(flag)));
    }
    text += &section("Other forms", flags::all().filter(is_other_form));
    text + &section("Flags of etcd without effect", flags::all().filter(has_no_effect))
}

/// A heading and its flags. Empty if there are none.
fn section(title: &str, flags: impl Iterator<Item = &'static Flag>) -> String {
    let mut text = String::new();
    for flag in flags {
        text += &format!("  --{} '{}'\n    {}", flag.name, flag.default, flag.about);
        if let FlagEffect::NoEffect(why) = flag.effect {
            text += &format!(" No effect in Kuorum: {why}.");
        }
        text.push('\n');
        if flag.kind == FlagKind::Gates {
            text.extend(gates::gate_lines().iter().map(|line| format!("    {line}\n")));
        }
    }
    if text.is_empty() { text } else { format!("\n{title}:\n{text}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_flags_exist_and_the_other_forms_stand_last() {
        let text = full();
        let place =
            |name: &str| text.find(&format!("\n  --{name} '")).unwrap_or_else(|| panic!("--{name} is not a flag"));
        let last = FIRST_FLAGS.map(|flag| place(flag.name)).into_iter().fold(place("plugin-dirs"), usize::max);
        assert!(OTHER_FORMS.into_iter().all(|name| (last..place("max-wals")).contains(&place(name))), "{text}");
    }
}
