//! Commands for the user to run next. Each is the present command line with some flags changed, so it reaches the same
//! cluster.

use std::ffi::OsString;
use std::fmt;

use kuorum_base::command::{Command, key_argument};

use super::arguments::Selection;

/// The flags whose value is a key.
const KEY_FLAGS: [&str; 3] = ["--prefix", "--to-prefix", "--kubernetes-prefix"];

#[derive(Clone, Debug)]
pub(super) struct CommandLine {
    subcommand: String,
    /// Each is `--name` or `--name=value`.
    flags: Vec<String>,
    key: Option<String>,
}

impl CommandLine {
    /// Reads a normalized command line: `keys SUBCOMMAND --flag=value... -- [KEY]`. Leaves out a password, so the next
    /// command asks for it.
    pub(super) fn of(words: &[OsString]) -> Self {
        let mut words = words.iter().skip(1).map(|word| word.to_string_lossy().into_owned());
        let subcommand = words.next().unwrap_or_default();
        let flag = |flag: String| match flag.split_once('=') {
            Some((name, key)) if KEY_FLAGS.contains(&name) => format!("{name}={}", printable_key(key)),
            Some(("--user", user)) => format!("--user={}", user.split(':').next().unwrap_or_default()),
            Some(("-o", format)) => format!("--output={format}"),
            Some(_) | None => flag,
        };
        let mut flags: Vec<String> = words.by_ref().take_while(|word| word != "--").map(flag).collect();
        flags.retain(|flag| name_of(flag) != "--password");
        Self { subcommand, flags, key: words.next().as_deref().map(printable_key) }
    }

    pub(super) fn without(&self, names: &[&str]) -> Self {
        let flags = self.flags.iter().filter(|flag| !names.contains(&name_of(flag))).cloned().collect();
        Self { flags, ..self.clone() }
    }

    /// Keeps only the keys, and the flags that reach the cluster.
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
        let flags = self.flags.iter().filter(|flag| KEPT.contains(&name_of(flag))).cloned().collect();
        Self { flags, ..self.clone() }
    }

    /// A restore of a namespace or a CRD from the live history, in place of `--from` and the flags that go with it.
    pub(super) fn without_source(&self) -> Self {
        const KEPT: [&str; 7] =
            ["--namespace", "--crd", "--without-pods", "--kubernetes-prefix", "--revision", "--output", "--limit"];
        let own = self.flags.iter().filter(|flag| KEPT.contains(&name_of(flag))).cloned();
        Self { flags: own.chain(self.keys_and_connection().flags).collect(), ..self.clone() }
    }

    /// Keeps only the flags that reach the cluster and the source, and the output format.
    fn source_and_connection(&self) -> Self {
        const DROPPED: [&str; 21] = [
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
        ];
        Self { key: None, ..self.without(&DROPPED).without(&["--limit"]) }
    }

    /// The words that reach the cluster and the source.
    pub(super) fn source_words(&self) -> Vec<String> {
        self.source_and_connection().without(&["--output"]).arguments()
    }

    /// Names keys, in a line that names none.
    pub(super) fn about(&self, keys: &Selection) -> Self {
        match keys {
            Selection::Key(key) => Self { key: Some(key_argument(key)), ..self.clone() },
            Selection::Prefix { prefix, .. } if prefix.is_empty() => self.with_switch("--all"),
            Selection::Prefix { prefix, .. } => self.with("--prefix", key_argument(prefix)),
        }
    }

    /// Another subcommand for the same cluster and source. `own` adds its flags, which come first.
    pub(super) fn derived(&self, subcommand: &str, own: impl FnOnce(Self) -> Self) -> Self {
        let mut line = own(Self { subcommand: subcommand.to_owned(), flags: Vec::new(), key: None });
        line.flags.extend(self.source_and_connection().flags);
        line
    }

    /// The command that lists the changes of some keys in the same source.
    pub(super) fn log_of(&self, keys: &Selection) -> Self {
        let has_source = self.flags.iter().any(|flag| name_of(flag) == "--from");
        self.without(if has_source { &[] } else { &["--work-dir"] }).derived("log", |line| line.about(keys))
    }

    /// The command that has the same member take a backup.
    pub(super) fn backup_now(&self) -> String {
        let connection = self.keys_and_connection().without(&["--prefix", "--all"]);
        let arguments = &Self { key: None, ..connection }.arguments();
        Command::Retyped { path: ["backup", "now"], arguments }.to_string()
    }

    /// Sets a flag, in place of an earlier value.
    pub(super) fn with(&self, name: &str, value: impl fmt::Display) -> Self {
        let mut line = self.without(&[name]);
        line.flags.push(format!("{name}={value}"));
        line
    }

    /// Like [`Self::with`], but a flag that has this value keeps its place.
    pub(super) fn with_value(&self, name: &str, value: impl fmt::Display) -> Self {
        if self.flags.contains(&format!("{name}={value}")) { self.clone() } else { self.with(name, value) }
    }

    pub(super) fn with_switch(&self, name: &str) -> Self {
        let mut line = self.without(&[name]);
        line.flags.push(name.to_owned());
        line
    }

    /// Appends words as a shell would pass them: flags, each followed by its value.
    pub(super) fn with_words(&self, words: &[String]) -> Self {
        let mut line = self.clone();
        for word in words {
            match line.flags.last_mut().filter(|_| !word.starts_with("--")) {
                Some(flag) => *flag = format!("{flag}={word}"),
                None => line.flags.push(word.clone()),
            }
        }
        line
    }

    /// A text that is equal for command lines that differ only in the order of their flags.
    pub(super) fn canonical(&self) -> String {
        let mut line = self.clone();
        line.flags.sort();
        line.to_string()
    }

    fn arguments(&self) -> Vec<String> {
        let words = self.flags.iter().flat_map(|flag| match flag.split_once('=') {
            // A switch takes its value only after `=`.
            Some((name, value)) if kuorum_config::boolean(value).is_none() => vec![name, value],
            Some(_) | None => vec![flag.as_str()],
        });
        self.key.as_deref().into_iter().chain(words).map(str::to_owned).collect()
    }
}

impl fmt::Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Command::Retyped { path: ["keys", &self.subcommand], arguments: &self.arguments() }.fmt(f)
    }
}

fn name_of(flag: &str) -> &str {
    flag.split_once('=').map_or(flag, |(name, _)| name)
}

/// Like [`key_argument`], for a key as the user has typed it.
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
