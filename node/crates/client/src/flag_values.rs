//! The values that the flags of every command accept, where clap's defaults differ.

use std::any::TypeId;
use std::path::PathBuf;

use clap::builder::{OsStringValueParser, TypedValueParser as _};
use clap::{Arg, ArgAction};
use kuorum_base::files::misplaced;

/// The flags that name a file with a key or with settings, which the command only reads.
const INPUT_FLAGS: [&str; 6] = ["cacert", "cert", "config", "file", "identity", "key"];

/// Lets a boolean flag take a value after `=`, and a path be empty. Refuses a secret in place of a path.
pub fn configure_argument(argument: Arg) -> Arg {
    if matches!(argument.get_action(), ArgAction::SetTrue) {
        let default = argument.get_default_values().first().cloned().unwrap_or_else(|| "false".into());
        let argument = argument.action(ArgAction::Set).num_args(0..=1).require_equals(true).value_name("BOOL");
        let argument = argument.default_missing_value("true").default_value(default).hide_default_value(true);
        argument.value_parser(|text: &str| kuorum_config::boolean(text).ok_or("expected true or false"))
    } else if argument.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
        // clap's own parser refuses an empty path, but `--cacert=` is how a script overrides KUORUM_CACERT.
        let check = if INPUT_FLAGS.contains(&argument.get_long().unwrap_or_default()) { input_name } else { file_name };
        argument.value_parser(OsStringValueParser::new().map(PathBuf::from).try_map(check))
    } else {
        argument
    }
}

/// Like [`input_name`], for a file that may be new, and so may be named after a hash.
pub fn file_name(path: PathBuf) -> Result<PathBuf, &'static str> {
    if misplaced::is_hexadecimal(&path) { Ok(path) } else { input_name(path) }
}

/// Refuses a key or the content of a file. The usage error hides the value.
fn input_name(path: PathBuf) -> Result<PathBuf, &'static str> {
    if misplaced::is_content(&path) {
        return Err("save the value in a file, and name that file");
    }
    Ok(path)
}
