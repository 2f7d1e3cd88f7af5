//! The values that the flags of every command accept, where clap's defaults differ.

use std::any::TypeId;
use std::path::PathBuf;

use clap::builder::{OsStringValueParser, TypedValueParser as _};
use clap::{Arg, ArgAction};
use kuorum_base::files::misplaced;

/// Lets a boolean flag take a value after `=`, and a path be empty. Refuses a secret in place of a path.
pub fn configure_argument(argument: Arg) -> Arg {
    if matches!(argument.get_action(), ArgAction::SetTrue) {
        let default = argument.get_default_values().first().cloned().unwrap_or_else(|| "false".into());
        let argument = argument.action(ArgAction::Set).num_args(0..=1).require_equals(true).value_name("BOOL");
        let argument = argument.default_missing_value("true").default_value(default).hide_default_value(true);
        argument.value_parser(|text: &str| kuorum_config::boolean(text).ok_or("expected true or false"))
    } else if argument.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
        // clap's own parser refuses an empty path, but `--cacert=` is how a script overrides KUORUM_CACERT.
        argument.value_parser(OsStringValueParser::new().map(PathBuf::from).try_map(file_name))
    } else {
        argument
    }
}

/// Refuses a key or the content of a file. The usage error hides the value.
pub fn file_name(path: PathBuf) -> Result<PathBuf, &'static str> {
    if misplaced::is_content(&path) {
        return Err("save the value in a file, and name that file");
    }
    Ok(path)
}
