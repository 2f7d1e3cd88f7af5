//! Tests of the whole command tree: spellings, usage errors, and the generated documents.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;

use clap::{Command, ValueEnum as _};
use clap_complete::Shell;
use kuorum_client::usage::UsageError;

use super::snapshot::SnapshotCommand;
use super::{Cli, execute, manual, mistyped, parse, server_flag_hint, short_help, syntax};

/// The most options that `--help` may show, besides itself.
const COMMON_OPTIONS_MAX: usize = 10;

fn parsed(line: &str) -> anyhow::Result<Cli> {
    let mut arguments = line.split(' ');
    parse(arguments.next().unwrap(), arguments.map(OsString::from).collect()).1
}

#[test]
fn an_older_name_of_a_flag_takes_the_same_words_as_its_present_one() {
    let tree = syntax::tree();
    let mut count = 0;
    for group in tree.get_subcommands() {
        for command in group.get_subcommands() {
            let normalized = |name: &str| {
                let flag = format!("--{name}");
                let arguments = [command.get_name(), &flag, "word", "other"].map(Into::into).to_vec();
                format!("{:?}", syntax::normalize(&tree, group.get_name(), arguments).ok()).replace(&flag, "FLAG")
            };
            for flag in command.get_arguments() {
                for alias in flag.get_all_aliases().unwrap_or_default() {
                    assert_eq!(normalized(alias), normalized(flag.get_long().unwrap()), "--{alias}");
                    count += 1;
                }
            }
        }
    }
    assert!(count > 0);
}

#[test]
fn the_help_of_the_server_lists_every_command_and_a_few_flags() {
    let help = manual::with_commands(&kuorum_config::common_flags_text());
    let (commands, flags) = help.split_once("Flags to start with").unwrap();
    for command in syntax::tree().get_subcommands() {
        assert_eq!(commands.matches(&format!("\n  {} ", command.get_name())).count(), 1, "{help}");
    }
    assert!(commands.find("\n  keys ") < commands.find("\n  snapshot "), "{help}");
    assert!(commands.contains("node/docs/README.md"), "{help}");
    assert!(flags.contains("--backup-to") && option_lines(flags).len() <= COMMON_OPTIONS_MAX, "{help}");
    assert!(help.ends_with("\nAll options: kuorum help server\n") && help.lines().count() <= 40, "{help}");
}

/// Returns what `kuorum help` prints for a command, such as `keys restore`.
fn full_help_of(command: &str) -> String {
    syntax::tree().try_get_matches_from(command.split_whitespace().chain(["--help"])).unwrap_err().to_string()
}

/// Returns the help that a command line asks for.
fn requested_help(line: &str) -> String {
    let mut arguments = line.split_whitespace();
    let (path, parsed) = parse(arguments.next().unwrap(), arguments.map(OsString::from).collect());
    assert!(parsed.unwrap_err().is::<clap::Error>(), "{line}");
    short_help(&path)
}

/// Returns the lines of a help text that begin an option, other than `--help`.
fn option_lines(help: &str) -> Vec<&str> {
    let is_option = |line: &&str| ["  -", "    --", "      --"].iter().any(|start| line.starts_with(start));
    help.lines().filter(is_option).filter(|line| !line.contains("--help")).collect()
}

#[test]
fn the_common_options_come_before_the_headed_groups() {
    for (command, parts) in [
        (
            "keys restore",
            "Options:|--prefix|--time|--from|--yes|Kubernetes:|--crd|Backup source:|--identity|Connection:|--endpoints|\
             Backup-target plugin|--config|Plugin limits:|--fuel",
        ),
        ("keys log", "Options:|--prefix|--since|--from|--deletes|Backup source:|Connection:|Plugin limits:"),
        ("backup restore", "Options:|--restore-from|--data-dir|--name|Rarely needed:|--bump-revision"),
        ("plugin load", "Options:|--dry-run|--output|Grants:|--http|Rarely needed:|Connection:|Plugin limits:|--fuel"),
    ] {
        let help = full_help_of(command);
        let mut lines = help.lines().map(str::trim);
        for part in parts.split('|') {
            assert!(lines.any(|line| line.starts_with(part)), "{part} is out of order in {help}");
        }
    }
}

#[test]
fn each_help_shows_few_options_and_names_the_command_that_shows_all() {
    let mut tree = syntax::tree();
    tree.build();
    let mut commands = Vec::from_iter(tree.get_subcommands());
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands());
        let name = command.get_bin_name().unwrap().trim_start_matches("kuorum ");
        let short = requested_help(&format!("{name} --help"));
        assert_eq!(short, requested_help(&format!("{name} -h")));
        let shown = option_lines(&short);
        assert!(shown.len() <= COMMON_OPTIONS_MAX, "{name} needs groups in help_layout.rs:\n{short}");
        assert!(!short.contains("--fuel"), "{short}");

        let named = short.lines().last().unwrap().strip_prefix("All options: kuorum help ").unwrap();
        let full = full_help_of(named.trim_end_matches(" COMMAND"));
        for option in command.get_arguments().filter(|option| !option.is_hide_set() && option.get_id() != "help") {
            let Some(long) = option.get_long() else { continue };
            let is_among = |lines: &[&str]| lines.iter().any(|line| line.contains(&format!("--{long}")));
            assert!(is_among(&option_lines(&full)), "--{long} is missing in {full}");
            let is_needed = option.is_required_set() || long == "endpoints";
            assert!(!is_needed || is_among(&shown), "--{long} is missing in {short}");
        }
    }
}

#[test]
fn spellings_mean_the_same() {
    for (one, other) in [
        (
            "plugin activate n --revision 2 --allow-missing-members",
            "plugin --allow-missing-members activate --revision=2 n",
        ),
        ("plugin list --output=json", "plugin --output json list"),
        ("plugin record --out r", "plugin record --redact=false --for 60m --max-bytes 1073741824 --out=r"),
        ("plugin record --out=--x --prefix=-- --prefix=-1", "plugin record --out --x --prefix -- --prefix -1"),
        ("quota set 1024 --timeout 1m", "quota --timeout 60 set 1KiB"),
        ("snapshot status a --write-out json", "snapshot status -w yaml -w=table -w json -- a"),
        ("snapshot verify a --skip-hash-check", "snapshot verify --skip-hash-check=0 --skip-hash-check=T a"),
        ("snapshot restore a --name=-h --time=-5m", "snapshot restore --name -h --time -5m a"),
        ("backup now --output=json --full", "backup now --full=1 --accept-loss=false -o json"),
    ] {
        assert_eq!(format!("{:?}", parsed(one).unwrap()), format!("{:?}", parsed(other).unwrap()));
    }
}

/// clap checks this only with debug assertions, which dependencies are built without.
#[test]
fn no_command_has_two_arguments_of_one_name() {
    let tree = syntax::tree();
    let mut commands = vec![&tree];
    while let Some(command) = commands.pop() {
        let mut names = std::collections::BTreeSet::new();
        assert!(command.get_arguments().all(|argument| names.insert(argument.get_id())), "{command}");
        commands.extend(command.get_subcommands());
    }
}

#[test]
fn no_command_succeeds_without_doing_its_work() {
    for line in ["snapshot save out --help=false", "plugin remove x --help=false", "quota reset --help=false"] {
        assert!(parsed(line).unwrap_err().is::<UsageError>(), "{line}");
    }
    assert!(manual::write_pages(Path::new("")).is_err());
}

#[test]
fn unusual_arguments_reach_their_command() {
    for (line, part) in [
        ("plugin test -x.wasm", r#"component: File("-x.wasm")"#),
        ("plugin build --path=", r#"path: """#),
        ("snapshot save f --timeout 3s -w json", "timeout: 3s"),
        ("snapshot status help --timeout 3s", r#"file: "help""#),
        ("backup list p --files a=b --files c=d", r#"[("a", "b"), ("c", "d")]"#),
        ("backup verify --output=json --for-member id --work-dir w d", r#"for_member: Some("id")"#),
        ("member rebuild -name n --force-new-cluster --", r#"["-name", "n", "--force-new-cluster", "--"]"#),
    ] {
        let cli = format!("{:?}", parsed(line).unwrap());
        assert!(cli.contains(part), "{line}: {cli}");
    }
    let path = OsString::from_vec(b"a\xff".to_vec());
    let cli = parse("snapshot", vec!["verify".into(), path.clone(), "--work-dir".into(), path.clone()]).1.unwrap();
    assert_eq!(format!("{cli:?}").matches(r#""a\xFF""#).count(), 2, "{cli:?}");
    assert!(parse("plugin", vec!["test".into(), path]).1.unwrap_err().is::<UsageError>());
}

#[test]
fn keys_takes_the_spellings_of_etcdctl() {
    let command_of = |line: &str| format!("{:?}", parsed(line).unwrap()).split(", words:").next().unwrap().to_owned();
    for (one, other) in [
        ("keys del /a/ --prefix", "keys delete --prefix /a/"),
        ("keys get /a/ --prefix --endpoints a:1", "keys get --prefix=/a/ --endpoints a:1"),
    ] {
        assert_eq!(command_of(one), command_of(other));
    }
    assert!(command_of("keys put k -- -1").contains(r#"value: Some("-1")"#));

    let binary = OsString::from_vec(b"a\xff".to_vec());
    assert!(parse("keys", vec!["put".into(), "k".into(), binary.clone()]).1.is_ok());
    assert!(parse("keys", vec!["put".into(), binary, "v".into()]).1.unwrap_err().is::<UsageError>());
}

#[test]
fn restore_passes_its_flags_to_the_server() {
    let line = "snapshot restore --from d --revision 7 --wal-dir= --mark-compacted --timeout 3s -w json --http a=b";
    let Ok(Cli::Snapshot(command)) = parsed(line) else { panic!("refused") };
    let SnapshotCommand::Restore(restore) = *command else { panic!("not a restore") };
    let expected = ["--restore-from", "d", "--restore-revision", "7", "--wal-dir", "", "--mark-compacted"];
    assert_eq!(restore.server_flags().unwrap(), expected);
}

#[test]
fn help_wins_over_mistakes() {
    for (line, usage) in [
        ("plugin", "plugin COMMAND"),
        ("plugin burn -h", "plugin COMMAND"),
        ("plugin help load", "plugin load"),
        ("quota set x help", "quota set"),
        ("snapshot help", "snapshot COMMAND"),
        ("snapshot status a b -w yaml --help", "snapshot status"),
        ("backup -h", "backup COMMAND"),
        ("member rebuild --name n -h", "member rebuild"),
    ] {
        let help = requested_help(line);
        assert!(help.starts_with(&format!("Usage: kuorum {usage}")), "{line}: {help}");
    }
}

#[test]
fn a_usage_error_is_one_line_with_a_hint_and_no_password() {
    for (line, part) in [
        ("snapshto", "did you mean 'snapshot'?"),
        ("help snapshot sav", "did you mean 'save'?"),
        ("snapshot", "requires a subcommand"),
        ("plugin --output json", "requires a subcommand"),
        ("plugin lst", "did you mean 'list'?"),
        ("plugin --endpoint a:1 list", "did you mean '--endpoints'?"),
        ("plugin list --output jsn", "did you mean 'json'?"),
        ("member rebuild --data-dri d", "did you mean '--data-dir'?"),
        ("member list --endpoints a:1", "'member list' is a command of etcdctl"),
        ("member replace c", "--with <NAME=PEER_URL>"),
        ("member replace c --with d=http://root:secret@h:1", "must be one URL"),
        ("plugin inspect n --output", "a value is required for '--output"),
        ("plugin inspect", "<NAME>"),
        ("plugin list --timeout 1 --timeout 2", "multiple times"),
        ("plugin off n --allow-missing-members", "unexpected argument"),
        ("plugin shadow n --allow-missing-members=maybe", "true or false"),
        ("plugin load x --fuel 0", "at least 1"),
        ("plugin load x --wait 601", "at most 600"),
        ("plugin load x --config c --config-json {}", "cannot be used with"),
        ("plugin load x --credentials a=b", "--credentials names the server 'a'"),
        ("plugin record --out r --for 5", "such as 90s"),
        ("plugin list --cert c.pem", "--cert and --key go together"),
        ("snapshot restore a --from d", "exactly one source"),
        ("backup now --endpoints a:1,b", "'b' is not host:port"),
        ("backup list d --cacert c", "cannot be used with"),
        ("backup list --fuel 1", "need its file"),
        ("backup now a\n\n\u{1b}[2J", r"a\u000a\u000a\u001b[2J"),
        ("snapshot status f --user=root:secret", "unexpected argument '--user'"),
        ("plugin --password secret list", "--user <NAME[:PASSWORD]>"),
        ("backup list d --user root:secret", "cannot be used with"),
        ("snapshot save f root:secret", "'root:...'"),
        ("plugin list --endpoints https://root:secret@h", "is not host:port"),
        ("plugin push x oci://root:secret@h/x", "expected oci://REGISTRY/NAME:TAG"),
    ] {
        let error = parsed(line).and_then(|cli| execute(cli, std::iter::empty())).unwrap_err();
        let UsageError(text) = error.downcast().unwrap();
        assert!(text.contains(part) && text.len() < 200, "{line}: {text}");
        assert!(!text.contains("secret") && !text.contains(char::is_control), "{line}: {text}");
    }
}

#[test]
fn other_arguments_are_left_to_the_server() {
    for argument in ["foo", "", "gateway", "grpc-proxy", "true"] {
        assert!(!mistyped::resembles_command(argument), "{argument}");
    }
    let hint = |flag: &str| {
        server_flag_hint(&kuorum_config::parse([flag.into()].into_iter(), std::iter::empty()).err().unwrap())
    };
    assert_eq!((hint("-nmae"), hint("--zzz")), (Some("did you mean '--name'?".to_owned()), None));
    let advice = "--enable-v2 was removed in etcd 3.6: there is no v2 API, so leave it out";
    assert_eq!(hint("--enable-v2=false").as_deref(), Some(advice));
    for (argument, part) in [
        ("watch", "'watch' is a command of etcdctl"),
        ("put", "did you mean 'kuorum keys put'?"),
        ("status", "the command comes first"),
        ("--endpoints=a:1", "the command comes first"),
        ("--quota-backend-bytes=8GB", "a whole number of bytes"),
        ("--backup-interval=10", "a duration with a unit"),
        ("--initial-cluster-state=old", "one of: new, existing"),
    ] {
        assert!(hint(argument).is_some_and(|text| text.contains(part)), "{argument}");
    }
}

#[test]
fn completions_and_man_pages_cover_commands_and_server_flags() {
    for shell in Shell::value_variants() {
        let script = manual::completions(*shell);
        assert!(script.contains("accept-loss") && script.contains("listen-client-urls"), "{shell}");
    }
    let dir = tempfile::tempdir().unwrap();
    manual::write_pages(&dir.path().join("man1")).unwrap();
    let page = |name: &str| std::fs::read_to_string(dir.path().join("man1").join(name)).unwrap().replace("\\-", "-");
    assert!(page("kuorum-snapshot-restore.1").contains("--bump-revision"));
    assert!(page("kuorum.1").contains("ETCD_DATA_DIR") && page("kuorum.1").contains("kuorum-backup(1)"));
}

#[test]
fn the_reference_page_is_current() {
    let mut page = "# Command-line reference\n\n\
        <!-- Generated from the help texts: UPDATE_GOLDENFILES=1 cargo test -p kuorum --lib cli::tests -->\n\n\
        Results go to standard output, progress and errors to standard error. The exit code is 0 on success, 1 on \
        failure,\n\
        and 2 after a usage error. Write a value as `--flag value` or `--flag=value`, and switch a boolean off with \
        `--flag=false`.\n"
        .to_owned();
    let mut tree = syntax::tree();
    tree.build();
    describe(&mut tree, &mut page, &mut BTreeMap::new());
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/cli.md");
    if std::env::var_os("UPDATE_GOLDENFILES").is_some_and(|value| value == "1") {
        std::fs::write(&path, &page).unwrap();
    }
    assert!(std::fs::read_to_string(path).unwrap() == page, "cli.md is stale: rerun with UPDATE_GOLDENFILES=1");
}

/// Appends a command and its subcommands as Markdown. `shown` has the first command with each group of flags.
fn describe(command: &mut Command, page: &mut String, shown: &mut BTreeMap<String, String>) {
    let usage = command.render_usage().to_string().replace("Usage: ", "");
    let name = command.get_bin_name().unwrap_or("kuorum").to_owned();
    let level = "#".repeat(name.split(' ').count().max(2));
    let about = command.get_long_about().or(command.get_about()).unwrap();
    write!(page, "\n{level} {name}\n\n```text\n{usage}\n```\n\n{about}\n").unwrap();
    let mut tables = vec![("Command", String::new())];
    for subcommand in command.get_subcommands() {
        let child = subcommand.get_name();
        let about = subcommand.get_about().unwrap();
        writeln!(tables[0].1, "| [`{child}`](#{}-{child}) | {about} |", name.replace(' ', "-")).unwrap();
    }
    for argument in command.get_arguments().filter(|argument| !argument.is_hide_set() && argument.get_id() != "help") {
        let heading = argument.get_help_heading().unwrap_or("Argument");
        let index = tables.iter().position(|(known, _)| *known == heading).unwrap_or_else(|| {
            tables.push((heading, String::new()));
            tables.len() - 1
        });
        let short = argument.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
        let mut text = format!("{}.", argument.get_help().unwrap());
        let values: Vec<_> = argument.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect();
        if !values.is_empty() {
            write!(text, " One of `{}`.", values.join("`, `")).unwrap();
        }
        if let Some(default) = argument.get_default_values().first().filter(|_| !argument.is_hide_default_value_set()) {
            write!(text, " Default: `{}`.", default.display()).unwrap();
        }
        writeln!(tables[index].1, "| {short}`{argument}` | {text} |").unwrap();
    }
    for (heading, rows) in tables.into_iter().filter(|(_, rows)| !rows.is_empty()) {
        let first = shown.entry(rows.clone()).or_insert_with(|| name.clone());
        if *first == name || heading == "Argument" {
            write!(page, "\n| {heading} | Description |\n|---|---|\n{rows}").unwrap();
        } else {
            let group = heading.split(" (").next().unwrap();
            writeln!(page, "\n{group}: as for [`{first}`](#{}).", first.replace(' ', "-")).unwrap();
        }
    }
    command.get_subcommands_mut().for_each(|subcommand| describe(subcommand, page, shown));
}
