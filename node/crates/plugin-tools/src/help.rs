//! The help of `kuorum plugin`, with its commands grouped by task. clap has only one heading for them.

use clap::Command;

const GROUPS: [(&str, &[&str]); 6] = [
    ("Write a policy", &["new", "build", "sdk", "builtins"]),
    ("Try it without a cluster", &["test", "simulate", "replay"]),
    ("Put it in force", &["load", "shadow", "activate", "configure", "apply"]),
    ("Watch it", &["list", "inspect", "tail", "record"]),
    ("Take it back", &["rollback", "off", "remove"]),
    ("Copy components", &["push", "export"]),
];

/// The part of clap's template with the commands and the options.
pub fn body(plugin: &Command) -> String {
    debug_assert_eq!(
        plugin.get_subcommands().filter(|command| !command.is_hide_set()).count(),
        GROUPS.iter().map(|(_, names)| names.len()).sum::<usize>(),
        "each command has a group"
    );
    // Scripts read the names from the lines with two spaces, up to the first empty one.
    let mut text = "Commands:\n".to_owned();
    for (heading, names) in GROUPS {
        text += &format!(" {heading}:\n");
        for name in names {
            let about = plugin.find_subcommand(name).and_then(Command::get_about).expect("it is a documented command");
            text += &format!("  {name:10} {about}\n");
        }
    }
    text + "\nOptions:\n{options}"
}
