//! Help texts whose commands are grouped by task. clap has only one heading for them.

use clap::Command;

/// A heading, and the names of the commands below it.
pub type Group = (&'static str, &'static [&'static str]);

/// Lists the subcommands of `parent`. Each one that is not hidden must be in a group.
pub fn commands(parent: &Command, groups: &[Group]) -> String {
    let names = || groups.iter().flat_map(|(_, names)| *names);
    debug_assert_eq!(
        parent.get_subcommands().filter(|command| !command.is_hide_set()).count(),
        names().count(),
        "each command has a group"
    );
    let width = names().map(|name| name.len() + 1).max().unwrap_or(0);
    // Scripts read the names from the lines with two spaces, up to the first empty one.
    let mut text = "Commands:\n".to_owned();
    for (heading, names) in groups {
        text += &format!(" {heading}:\n");
        for name in *names {
            let about = parent.find_subcommand(name).and_then(Command::get_about).expect("it is a documented command");
            text += &format!("  {name:width$} {about}\n");
        }
    }
    text
}
