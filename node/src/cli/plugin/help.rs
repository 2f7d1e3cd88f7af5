//! The help of `kuorum plugin`, with its commands grouped by task. clap has only one heading for them.

use clap::{Command, Subcommand as _};

use super::arguments::PluginCommand;

const GROUPS: [(&str, &[&str]); 6] = [
    ("Write a policy", &["new", "build", "sdk", "builtins"]),
    ("Try it without a cluster", &["test", "simulate", "replay", "bench"]),
    ("Put it in force", &["load", "shadow", "activate", "configure", "apply"]),
    ("Watch it", &["list", "inspect", "tail", "record"]),
    ("Take it back", &["rollback", "off", "remove"]),
    ("Copy components and backups", &["push", "export", "fetch"]),
];

pub(in crate::cli) fn template() -> String {
    let all = PluginCommand::augment_subcommands(Command::new("plugin"));
    debug_assert_eq!(
        all.get_subcommands().count(),
        GROUPS.iter().map(|(_, names)| names.len()).sum::<usize>(),
        "each command has a group"
    );
    // Scripts read the names from the lines with two spaces, up to the first empty one.
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n\nCommands:\n".to_owned();
    for (heading, names) in GROUPS {
        text += &format!(" {heading}:\n");
        for name in names {
            let about = all.find_subcommand(name).and_then(Command::get_about).expect("it is a documented command");
            text += &format!("  {name:10} {about}\n");
        }
    }
    text + "\nOptions:\n{options}"
}
