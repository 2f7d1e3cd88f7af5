//! Generates `docs/reference/flags.md` from the tables that the parsers use.

use crate::bootstrap::TAIL_INTERVAL_DEFAULT;
use crate::flags::{self, Flag, FlagEffect};
use crate::{FeatureGates, environment, file, gates, legacy};

const HEAD: &str = r#"# Server flags reference

<!-- Generated from node/crates/config/src. To update: UPDATE_GOLDENFILES=1 cargo test -p kuorum-config reference -->

The server accepts the flags of etcd 3.7 and some of its own. `kuorum help server` prints the same list.

- Flags have Go's syntax: `--name=value` or `--name value`. A boolean takes its value only after `=`.
- The last of a repeated flag wins, [with two exceptions](../configuration.md#repeated-flags).
- A flag on the command line wins over its environment variable. A `--config-file` replaces all flags and variables.
- The YAML key is the flag's name unless the table gives another. `a.b` is the key `b` in the section `a`.
- Lists are comma separated. In YAML they are sequences, except for `--host-whitelist`, `--cors`, `--backup-recipients`,
  `--feature-gates`, `--initial-cluster` and the `-urls` flags, which are one string.
- A flag marked **No effect** is accepted with a warning, so that a configuration written for etcd still starts.
"#;

/// Command lines that ask for something that Kuorum does not have. The page quotes the error of each.
const REFUSED: [&str; 4] = ["--discovery-fallback=proxy", "--logger=capnslog", "gateway", "grpc-proxy"];

fn code(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("`{text}`") }
}

fn section<const N: usize>(
    title: &str,
    intro: &str,
    head: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows: String =
        rows.map(|row| format!("| {} |\n", row.map(|cell| cell.replace('|', "\\|")).join(" | "))).collect();
    let intro = if intro.is_empty() { String::new() } else { format!("{intro}\n\n") };
    format!("\n## {title}\n\n{intro}| {} |\n{}|\n{rows}", head.join(" | "), "|---".repeat(N))
}

fn flag_row(flag: &Flag) -> [String; 5] {
    let variable =
        if flag.name == "version" { "none".to_owned() } else { code(&environment::variable_name(flag.name)) };
    let nested = file::SECTIONS.iter().find_map(|(section, keys)| {
        keys.iter().find(|(_, name)| *name == flag.name).map(|(key, _)| format!("`{section}.{key}`"))
    });
    let key = if file::FLAGS_WITHOUT_KEY.contains(&flag.name) { "none".to_owned() } else { nested.unwrap_or_default() };
    let meaning = match flag.effect {
        FlagEffect::Works => flag.about.to_owned(),
        FlagEffect::NoEffect(why) => format!("{} **No effect**: {why}.", flag.about),
    };
    let default = match flag.name {
        "backup-tail-interval" => format!("`{TAIL_INTERVAL_DEFAULT:?}` with `--backup-to`, else `{}`", flag.default),
        _ => code(flag.default),
    };
    [format!("`--{}`", flag.name), variable, key, default, meaning]
}

fn page() -> String {
    let mut page = HEAD.to_owned();
    for group in &flags::GROUPS {
        let head = ["Flag", "Environment variable", "YAML key", "Default", "Meaning"];
        page += &section(group.title, "", head, group.flags.iter().map(flag_row));
    }
    let rows = FeatureGates::default().list().zip(&gates::GATES).map(|((name, stage, is_on), gate)| {
        let legacy = legacy::GATES.iter().find(|(_, gate)| *gate == name).map(|(flag, _)| format!("`--{flag}`"));
        [code(name), stage.to_lowercase(), code(&is_on.to_string()), gate.about.to_owned(), legacy.unwrap_or_default()]
    });
    let intro = "Set gates with `--feature-gates=Name=true,Other=false`. `AllAlpha` and `AllBeta` set all gates of a \
                 stage, and a\n\
                 named gate wins over them.";
    page += &section("Feature gates", intro, ["Gate", "Stage", "Default", "Meaning", "Legacy flag"], rows);
    let rows = REFUSED.iter().map(|argument| [code(argument), super::refused(&[argument], &[]).1]);
    page += &section("Refused", "The server does not start with these arguments.", ["Argument", "Error"], rows);
    let rows = legacy::DROPPED.iter().map(|(names, release, advice)| {
        let names: Vec<String> = names.iter().map(|name| format!("`--{name}`")).collect();
        [names.join(", "), (*release).to_owned(), (*advice).to_owned()]
    });
    let intro = "Like etcd 3.7, the server refuses these flags. As variables or YAML keys they do not stop the start.";
    page += &section("Flags that etcd has removed", intro, ["Flag", "Removed in etcd", "Advice"], rows);
    let removed = flags::REMOVED.map(|name| format!("`--{name}`")).join(", ");
    page + &format!(
        "\n## Legacy flags\n\nFor the flags of etcd 3.4 to 3.6, `--{}NAME` is an alias of `--NAME`, also as a variable \
         and as a YAML key.\n\
         The legacy flags that became [feature gates](#feature-gates) set their gate.\n\n\
         Like etcd, Kuorum ignores these removed flags with a warning: {removed}.\n",
        legacy::EXPERIMENTAL
    )
}

#[test]
fn the_flags_page_is_up_to_date() {
    let (path, page) = (concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/flags.md"), page());
    if std::env::var_os("UPDATE_GOLDENFILES").is_some_and(|value| value == "1") {
        std::fs::write(path, &page).unwrap();
    }
    assert!(std::fs::read_to_string(path).unwrap() == page, "{path} is stale: run this test with UPDATE_GOLDENFILES=1");
}
