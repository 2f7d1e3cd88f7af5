//! Commands for the user to run next. Each is the present command line with some flags changed, so it reaches the same
//! cluster.

use std::ffi::OsString;
use std::fmt;

use kuorum_base::command::{Command, key_argument};

use super::arguments::Selection;

/// The flags whose value is a key.
const KEY_FLAGS: [&str; 3] = ["--prefix", "--to-prefix", "--kubernetes-prefix"];

/// A `kuorum keys` command line. `Display` prints it quoted for a shell.
#[derive(Clone, Debug)]
pub(super) struct CommandLine {
    subcommand: String,
    /// Each flag is `--name` or `--name=value`.
    flags: Vec<String>,
    key: Option<String>,
}

impl CommandLine {
    /// Reads a normalized command line: `keys SUBCOMMAND --flag=value... -- [KEY]`. Leaves out a password, so the next
    /// command asks for it.
    pub(super) fn of(words: &[OsString]) -> Self {
        let mut words = words.iter().skip(1).map(|word| word.to_string_lossy().into_owned());
        let subcommand = words.next().unwrap_or_default();

        let mut flags = Vec::new();
        for word in words.by_ref() {
            if word == "--" {
                break;
            }
            if name_of(&word) != "--password" {
                flags.push(printable_flag(word));
            }
        }

        let key = words.next().as_deref().map(printable_key);
        Self { subcommand, flags, key }
    }

    /// Returns this command line without the named flags.
    pub(super) fn without(&self, names: &[&str]) -> Self {
        let mut line = self.clone();
        line.flags.retain(|flag| !names.contains(&name_of(flag)));
        line
    }

    /// Returns this command line with only the named flags.
    fn with_only(&self, names: &[&str]) -> Self {
        let mut line = self.clone();
        line.flags.retain(|flag| names.contains(&name_of(flag)));
        line
    }

    /// Returns this command line with only the selection of keys and the connection flags.
    fn keys_and_connection(&self) -> Self {
        const KEPT: [&str; 10] = [
            "--prefix",
            "--all",
            "--endpoints",
            "--timeout",
            "--user",
            "--cacert",
            "--cert",
            "--key",
            "--insecure-skip-tls-verify",
            "--insecure-transport",
        ];
        self.with_only(&KEPT)
    }

    /// Returns this restore of a namespace or a CRD without `--from` and its related flags, so that it reads the live
    /// history.
    pub(super) fn without_source(&self) -> Self {
        const KEPT: [&str; 7] =
            ["--namespace", "--crd", "--without-pods", "--kubernetes-prefix", "--revision", "--output", "--limit"];
        let mut line = self.with_only(&KEPT);
        line.flags.extend(self.keys_and_connection().flags);
        line
    }

    /// Returns this command line with only the connection flags, the flags of the source, and the output format.
    fn source_and_connection(&self) -> Self {
        const DROPPED: [&str; 22] = [
            "--prefix",
            "--all",
            "--namespace",
            "--crd",
            "--kubernetes-prefix",
            "--without-pods",
            "--time",
            "--since",
            "--revision",
            "--through",
            "--deletes",
            "--puts",
            "--keep-new",
            "--overwrite",
            "--delete-new",
            "--to-prefix",
            "--planned-at",
            "--reverse",
            "--other-cluster",
            "--over-quota",
            "--yes",
            "--limit",
        ];
        Self { key: None, ..self.without(&DROPPED) }
    }

    /// Returns the arguments that another command needs to reach the same cluster and the same source.
    pub(super) fn source_words(&self) -> Vec<String> {
        self.source_and_connection().without(&["--output"]).arguments()
    }

    /// Returns this command line with KEY, `--prefix` or `--all` added to select `keys`. It must not select keys yet.
    pub(super) fn about(&self, keys: &Selection) -> Self {
        match keys {
            Selection::Key(key) => Self { key: Some(key_argument(key)), ..self.clone() },
            Selection::Prefix { prefix, .. } if prefix.is_empty() => self.with_switch("--all"),
            Selection::Prefix { prefix, .. } => self.with("--prefix", key_argument(prefix)),
        }
    }

    /// Returns the command line of another subcommand, for the same cluster and source. `add_flags` adds the flags of
    /// that subcommand, which come first.
    pub(super) fn derived(&self, subcommand: &str, add_flags: impl FnOnce(Self) -> Self) -> Self {
        let bare = Self { subcommand: subcommand.to_owned(), flags: Vec::new(), key: None };
        let mut line = add_flags(bare);
        line.flags.extend(self.source_and_connection().flags);
        line
    }

    /// Returns the `kuorum keys log` command that lists the changes of `keys` in the same source.
    pub(super) fn log_of(&self, keys: &Selection) -> Self {
        // `keys log` refuses --work-dir without --from.
        let has_from = self.flags.iter().any(|flag| name_of(flag) == "--from");
        let base = if has_from { self.clone() } else { self.without(&["--work-dir"]) };
        base.derived("log", |line| line.about(keys))
    }

    /// Returns the `kuorum backup now` command with the connection flags of this command line.
    pub(super) fn backup_now(&self) -> String {
        let mut connection = self.keys_and_connection().without(&["--prefix", "--all"]);
        connection.key = None;
        Command::Retyped { path: ["backup", "now"], arguments: &connection.arguments() }.to_string()
    }

    /// Returns this command line with `name=value` at the end, in place of any earlier value of that flag.
    pub(super) fn with(&self, name: &str, value: impl fmt::Display) -> Self {
        let mut line = self.without(&[name]);
        line.flags.push(format!("{name}={value}"));
        line
    }

    /// Returns this command line with `name=value`. If the flag already has this value, it keeps its position.
    pub(super) fn with_value(&self, name: &str, value: impl fmt::Display) -> Self {
        if self.flags.contains(&format!("{name}={value}")) {
            return self.clone();
        }
        self.with(name, value)
    }

    /// Returns this command line with a flag at the end that takes no value, such as `--yes`.
    pub(super) fn with_switch(&self, name: &str) -> Self {
        let mut line = self.without(&[name]);
        line.flags.push(name.to_owned());
        line
    }

    /// Returns this command line with `words` appended. They are as a shell passes them: each value follows its flag.
    pub(super) fn with_words(&self, words: &[String]) -> Self {
        let mut line = self.clone();
        for word in words {
            let is_value = !word.starts_with("--");
            if is_value && let Some(flag) = line.flags.last_mut() {
                *flag = format!("{flag}={word}");
            } else {
                line.flags.push(word.clone());
            }
        }
        line
    }

    /// Returns a text that is equal for command lines that differ only in the order of their flags.
    pub(super) fn canonical(&self) -> String {
        let mut line = self.clone();
        line.flags.sort();
        line.to_string()
    }

    /// Returns the arguments after the subcommand, as a user would type them: the key, and then each flag and value.
    fn arguments(&self) -> Vec<String> {
        let mut arguments = Vec::new();
        if let Some(key) = &self.key {
            arguments.push(key.clone());
        }

        for flag in &self.flags {
            match flag.split_once('=') {
                Some((name, value)) if kuorum_config::boolean(value).is_none() => {
                    arguments.push(name.to_owned());
                    arguments.push(value.to_owned());
                }
                // A switch takes its boolean value only after `=`.
                Some(_) | None => arguments.push(flag.clone()),
            }
        }
        arguments
    }
}

impl fmt::Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Command::Retyped { path: ["keys", &self.subcommand], arguments: &self.arguments() }.fmt(f)
    }
}

/// Returns the `--name` part of a flag.
fn name_of(flag: &str) -> &str {
    flag.split_once('=').map_or(flag, |(name, _)| name)
}

/// Returns a flag in the form in which it is printed: a key without control characters, a user without the password,
/// and `-o` under its long name.
fn printable_flag(flag: String) -> String {
    match flag.split_once('=') {
        Some((name, key)) if KEY_FLAGS.contains(&name) => format!("{name}={}", printable_key(key)),
        Some(("--user", login)) => {
            let user = login.split(':').next().unwrap_or_default();
            format!("--user={user}")
        }
        Some(("-o", format)) => format!("--output={format}"),
        Some(_) | None => flag,
    }
}

/// Returns a key that the user has typed in a form that is safe to print: as it is, or as `hex:00ff`.
fn printable_key(argument: &str) -> String {
    if argument.starts_with("hex:") { argument.to_owned() } else { key_argument(argument.as_bytes()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(words: &[&str]) -> CommandLine {
        CommandLine::of(&words.iter().map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn a_derived_command_is_quoted_and_printable() {
        let typed = line(&["keys", "restore", "--prefix=/it's a/", "--time=5m ago", "--overwrite=false", "--"]);
        let next = typed.without(&["--time"]).with("--revision", 70).with_switch("--yes");
        assert_eq!(
            next.to_string(),
            r"kuorum keys restore --prefix '/it'\''s a/' --overwrite=false --revision 70 --yes"
        );
        let typed = line(&["keys", "get", "--to-prefix=\u{1b}[", "--", "-a"]);
        let next = typed.with_words(&["--from".to_owned(), "/my backups".to_owned()]);
        assert_eq!(next.to_string(), "kuorum keys get hex:2d61 --to-prefix hex:1b5b --from '/my backups'");
    }

    #[test]
    fn a_derived_command_has_the_user_and_no_password() {
        for login in [&["--user=root:secret"][..], &["--user=root", "--password=secret"]] {
            let typed = line(&[&["keys", "log"], login, &["--"]].concat());
            assert_eq!(typed.to_string(), "kuorum keys log --user root");
            assert_eq!(typed.backup_now(), "kuorum backup now --user root");
        }
    }
}
