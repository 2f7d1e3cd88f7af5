//! The layout of help texts: commands are grouped by task, and the common options of a command come first.

use clap::{Arg, Command};

/// A heading, and the names of the commands or options below it.
pub type Group = (&'static str, &'static [&'static str]);

/// The heading of the options that say how a command reaches a member.
pub const CONNECTION: &str = "Connection";
/// The heading of a command's common options. clap shows it first.
pub const COMMON: &str = "Options";
/// A global option, such as `--output`, follows the command's own options. clap puts `--help` at 999.
const GLOBAL_DISPLAY_ORDER: usize = 900;

/// Lists the subcommands of `parent` by group, since clap has only one heading for them.
/// Each one that is not hidden must be in a group.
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

/// Sorts the options of a command for its help, and sets their headings. The order is:
///
/// 1. the groups of `first`, where [`COMMON`] also gets all options that have no heading;
/// 2. [`CONNECTION`];
/// 3. the other headings that the options have declared;
/// 4. the groups of `last`.
///
/// A group may name options that the command does not have.
pub fn arrange_options(mut command: Command, first: &[Group], last: &[Group]) -> Command {
    let mut options = Vec::new();
    for option in command.get_arguments().filter(|argument| !argument.is_positional()) {
        let (section, heading) = match (find(option, first), find(option, last)) {
            (Some((position, heading)), _) => (Section::First(position), Some(heading)),
            (None, Some((position, heading))) => (Section::Last(position), Some(heading)),
            (None, None) => match option.get_help_heading() {
                None => (Section::NoHeading, None),
                Some(CONNECTION) => (Section::Connection, None),
                Some(_) => (Section::Declared, None),
            },
        };
        options.push((section, heading, option.get_id().clone()));
    }
    // The sort is stable, so the options of a section keep their declared order.
    options.sort_by_key(|(section, ..)| *section);

    // clap shows headings in the order of their first options, and `mut_arg` moves an option to the end.
    for (index, (_, heading, id)) in options.into_iter().enumerate() {
        command = command.mut_arg(id, |option| {
            let order = if option.is_global_set() { GLOBAL_DISPLAY_ORDER } else { index };
            let option = option.display_order(order);
            match heading {
                Some(COMMON) => option.help_heading(None),
                Some(heading) => option.help_heading(heading),
                None => option,
            }
        });
    }
    command
}

/// The place of an option in the help. A number is its position among the options that the groups name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Section {
    First(usize),
    NoHeading,
    Connection,
    Declared,
    Last(usize),
}

/// Returns the position of an option among all that the groups name, and the heading of its group.
fn find(option: &Arg, groups: &[Group]) -> Option<(usize, &'static str)> {
    let long = option.get_long()?;
    let names = groups.iter().flat_map(|(heading, names)| names.iter().map(move |name| (*heading, *name)));
    let (position, (heading, _)) = names.enumerate().find(|(_, (_, name))| *name == long)?;
    Some((position, heading))
}
