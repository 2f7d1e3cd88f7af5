//! `builtins`: shows the plugins that this binary carries.

use anyhow::Result;
use clap::Args;
use kuorum_client::output::{self, OutputFormat};
use kuorum_policy_file::builtin::{self, find};
use serde_json::json;

#[derive(Args, Debug)]
pub(super) struct BuiltinsArgs {
    /// The plugin whose documentation to print.
    pub(super) name: Option<String>,
}

/// Lists the plugins, or prints the documentation of one.
pub(super) fn show(output: OutputFormat, name: Option<&str>) -> Result<()> {
    let described = || builtin::all().map(|builtin| builtin.describe()).collect::<Result<Vec<_>>>();
    match (name.map(find).transpose()?, output) {
        (Some(builtin), OutputFormat::Table) => builtin.readme().lines().for_each(output::line),
        (Some(builtin), OutputFormat::Json) => {
            let mut value = builtin.describe()?.1;
            value["readme"] = builtin.readme().into();
            output::json(&value);
        }
        (None, OutputFormat::Table) => {
            output::headed_table(&["COMPONENT", "KIND", "DESCRIPTION"], described()?.into_iter().map(|(row, _)| row));
            output::line("`kuorum plugin builtins NAME` prints a plugin's documentation");
        }
        (None, OutputFormat::Json) => {
            output::json(&json!({ "builtins": described()?.into_iter().map(|(_, value)| value).collect::<Vec<_>>() }));
        }
    }
    Ok(())
}
