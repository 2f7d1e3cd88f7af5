//! Shell completions and man pages. Both cover the commands and the server's flags.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use clap::{Arg, ArgAction};
use clap_complete::Shell;

use super::{help_layout, syntax};

pub(super) fn completions(shell: Shell) -> String {
    // The generator panics on a write error, so it gets a buffer.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut syntax::tree().args(server_flags()), "kuorum", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// Adds the list of commands and the place of the manual to the server's help, after its first paragraph.
pub fn with_commands(help: &str) -> String {
    let (usage, flags) = help.split_once("\n\n").unwrap_or((help, ""));
    let commands = kuorum_client::help::commands(&syntax::tree(), help_layout::COMMANDS);
    let manual = "The manual is node/docs/README.md, in the source tree or below a package's share/doc/kuorum.";
    format!("{usage}\n{manual}\n\n{commands}\n{flags}")
}

pub(super) fn write_pages(dir: &Path) -> Result<()> {
    anyhow::ensure!(!dir.as_os_str().is_empty(), "DIR is empty: name a directory, or . for this one");
    let written =
        fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(syntax::tree().args(server_flags()), dir));
    written.with_context(|| format!("{} can't be written", dir.display()))
}

/// Returns the server's flags, read from the text of `kuorum help server`. They serve only as documentation:
/// `kuorum_config` does the parsing.
pub(super) fn server_flags() -> Vec<Arg> {
    let help = kuorum_config::all_flags_text();
    let mut flags = Vec::new();
    // A paragraph is a heading, followed by `  --name 'default'` and an indented description for each flag.
    for (heading, body) in help.split("\n\n").filter_map(|paragraph| paragraph.split_once(":\n  --")) {
        for (head, about) in body.split("\n  --").filter_map(|flag| flag.split_once('\n')) {
            let (name, default) = head.split_once(' ').unwrap_or((head, "''"));
            let about: Vec<&str> = about.lines().map(str::trim).collect();
            let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
            let variable = if name == "version" { "none" } else { &variable };
            let flag = Arg::new(name.to_owned()).long(name.to_owned()).help_heading(format!("Server flags: {heading}"));
            let flag = flag.help(about[0].to_owned());
            let flag = flag.long_help(format!("{}\n\nDefault: {default}. Variable: {variable}.", about.join("\n\n")));
            let is_switch = matches!(default, "'true'" | "'false'");
            flags.push(if is_switch { flag.action(ArgAction::SetTrue) } else { flag.value_name("VALUE") });
        }
    }
    flags
}
