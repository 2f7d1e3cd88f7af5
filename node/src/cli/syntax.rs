//! The rules of Kuorum's command lines that clap's defaults lack. Scripts rely on all of them.
//!
//! A flag takes the next argument as its value, whatever that looks like. A boolean flag takes a value only after `=`.
//! Flags may precede the subcommand. `snapshot` and `backup` follow etcd's tools: they have short flags, and the last
//! of a repeated flag wins. `plugin`, `quota` and `upgrade` refuse a repeated flag, and read `-x` and `--` as
//! positional arguments, unless the subcommand has that short flag. `keys` has short flags and `--`, and refuses a flag
//! with two different values. It also takes etcdctl's `KEY --prefix` for `--prefix KEY`.

use std::ffi::OsString;

use clap::{Arg, ArgAction, Command, CommandFactory as _};
use kuorum_client::flag_values::configure_argument;
use kuorum_client::usage::UsageError;

use super::{Cli, help_layout};

/// Builds the tree of all commands.
pub(super) fn tree() -> Command {
    configure(Cli::command(), "kuorum")
}

/// Applies Kuorum's rules to a command and its subcommands. `path` is its full name, such as `kuorum keys`.
fn configure(command: Command, path: &str) -> Command {
    let command = help_layout::apply(command, path).arg_required_else_help(false).mut_args(configure_argument);
    command.mut_subcommands(|subcommand| {
        let path = format!("{path} {}", subcommand.get_name());
        configure(subcommand, &path)
    })
}

/// Rewrites the arguments of the command `name` as `NAME SUBCOMMAND --flag=value... -- POSITIONAL...`, for clap.
pub(super) fn normalize(tree: &Command, name: &str, arguments: Vec<OsString>) -> Result<Vec<OsString>, UsageError> {
    let Some(group) = tree.find_subcommand(name).filter(|group| group.has_subcommands()) else {
        return Ok([vec![name.into()], arguments].concat());
    };
    let is_etcd_style = matches!(name, "snapshot" | "backup" | "keys");
    let is_plugin_style = matches!(name, "plugin" | "quota" | "upgrade");
    let is_help = |argument: &OsString| ["-h", "--help", "help"].iter().any(|help| argument == help);
    let has_server_flags =
        name == "member" && arguments.first().is_some_and(|first| first == "rebuild" || first == "force-new-cluster");
    let (flags, mut positionals) =
        if has_server_flags { (Vec::new(), arguments.clone()) } else { split(group, &arguments, is_etcd_style) };
    // These commands print their arguments, as JSON or in further commands. Only the value of a put may be binary.
    let put_value = positionals.get(2).filter(|_| name == "keys" && positionals[0] == "put");
    if (is_plugin_style || name == "keys")
        && let Some(index) = arguments.iter().position(|word| word.to_str().is_none() && Some(word) != put_value)
    {
        let advice = if name == "keys" { ": write the bytes of a key as hex:00ff" } else { "" };
        return Err(UsageError(format!("argument {} is not UTF-8{advice}", index + 1)));
    }
    let wants_help = if is_etcd_style {
        flags.iter().any(is_help) || positionals.first().is_some_and(is_help)
    } else {
        arguments.iter().any(is_help) || (is_plugin_style && arguments.is_empty())
    };
    if wants_help {
        let subcommand = arguments.into_iter().find(|argument| group.find_subcommand(argument).is_some());
        return Ok([name.into()].into_iter().chain(subcommand).chain(["--help".into()]).collect());
    }
    // Only `simulate` has this format, and a subcommand can't add a value to a global flag.
    let is_simulate = positionals.first().is_some_and(|first| first == "simulate");
    let flags = flags
        .into_iter()
        .map(|flag| if is_simulate && flag == "--output=svg" { "--svg=-".into() } else { flag })
        .collect();
    let subcommand = positionals.drain(..positionals.len().min(1)).collect();
    Ok([vec![name.into()], subcommand, flags, vec!["--".into()], positionals].concat())
}

/// Separates the flags, each joined with its value, from the positional arguments.
fn split(group: &Command, arguments: &[OsString], is_etcd_style: bool) -> (Vec<OsString>, Vec<OsString>) {
    let mut flags = Vec::<(Option<&Arg>, OsString)>::new();
    let mut positionals = Vec::<OsString>::new();
    let dashes = if is_etcd_style { "-" } else { "--" };
    let mut arguments = arguments.iter().peekable();
    while let Some(argument) = arguments.next() {
        let subcommand = positionals.first().and_then(|name| group.find_subcommand(name));
        let is_flag = |text: &&str| (text.starts_with(dashes) && *text != dashes) || has_short_flag(subcommand, text);
        if is_etcd_style && argument == "--" {
            positionals.extend(arguments.by_ref().cloned());
        } else if let Some(text) = argument.to_str().filter(is_flag) {
            let name = text.split_once('=').map_or(text, |(name, _)| name);
            let known = find_flag(group, name);
            let is_help = known.is_some_and(|flag| !flag.get_action().takes_values());
            // Only `backup` ignores a value after `--help`. Elsewhere `--help=false` must not succeed without doing the
            // work.
            let mut flag = OsString::from(if is_help && group.get_name() == "backup" { name } else { text });
            let has_no_value = arguments.peek().is_none_or(|next| next.as_encoded_bytes().starts_with(b"-"));
            if group.get_name() == "keys" && text == "--prefix" && has_no_value && positionals.len() == 2 {
                // This is etcdctl's `KEY --prefix`.
                flag.push("=");
                flag.push(positionals.remove(1));
            } else if name == text
                && !(is_help || known.is_some_and(Arg::is_require_equals_set))
                && let Some(value) = arguments.next_if(|next| known.is_some() || group.find_subcommand(next).is_none())
            {
                // An unknown flag takes its value along too, so that no error shows the value of `--password`.
                flag.push("=");
                flag.push(value);
            }
            if group.get_name() == "keys" {
                flags.retain(|(_, earlier)| *earlier != flag);
            } else if is_etcd_style && known.is_some_and(|flag| matches!(flag.get_action(), ArgAction::Set)) {
                flags.retain(|(earlier, _)| earlier.map(Arg::get_id) != known.map(Arg::get_id));
            }
            flags.push((known, flag));
        } else {
            positionals.push(argument.clone());
        }
    }
    if positionals.is_empty() {
        // The error to report is the missing subcommand.
        flags.retain(|(known, _)| known.is_none_or(|flag| !flag.get_action().takes_values()));
    }
    (flags.into_iter().map(|(_, flag)| flag).collect(), positionals)
}

/// Returns the flag of any subcommand of `group` that has this name, such as `--output` or `-o`.
fn find_flag<'a>(group: &'a Command, name: &str) -> Option<&'a Arg> {
    group.get_subcommands().flat_map(Command::get_arguments).find(|flag| {
        let mut longs = flag.get_long().into_iter().chain(flag.get_all_aliases().unwrap_or_default());
        let is_long = longs.any(|long| name.strip_prefix("--") == Some(long));
        is_long || flag.get_short().is_some_and(|short| name == format!("-{short}"))
    })
}

/// Returns true if an argument is `-x` or `-x=VALUE`, and the subcommand has that flag.
fn has_short_flag(subcommand: Option<&Command>, argument: &str) -> bool {
    let name = argument.split_once('=').map_or(argument, |(name, _)| name);
    let mut shorts = subcommand.into_iter().flat_map(Command::get_arguments).filter_map(Arg::get_short);
    shorts.any(|short| name == format!("-{short}"))
}
