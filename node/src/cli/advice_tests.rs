//! Gives each command that Kuorum prints to the parser of the program that it names.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{self, Output};

use kuorum_base::command::Command;

use super::parse;

/// Nothing listens at this socket, so a command that has passed etcdctl's parser fails to connect.
const NOWHERE: &str = "unix://nowhere:0";

/// The words that a shell makes of a line. `None` if that calls another program.
fn words_of(program: &str, line: &str) -> Option<Vec<String>> {
    let arguments = line.strip_prefix(program)?.strip_prefix(' ')?;
    let output = process::Command::new("sh").arg("-c").arg(format!(r"printf '%s\0' {arguments}")).output().unwrap();
    assert!(output.status.success(), "{line}");
    Some(String::from_utf8(output.stdout).unwrap().split_terminator('\0').map(str::to_owned).collect())
}

fn parse_kuorum(words: &[String]) -> Result<(), String> {
    let arguments = Vec::from_iter(words.iter().map(OsString::from));
    let server_flags = match (words[0].as_str(), words.get(1).map(String::as_str)) {
        ("member", Some("rebuild")) => &arguments[2..],
        (first, _) if first.starts_with('-') => &arguments[..],
        (first, _) => {
            return match parse(first, arguments[1..].to_vec()).1 {
                Err(error) if !error.is::<clap::Error>() => Err(error.to_string()),
                Ok(_) | Err(_) => Ok(()),
            };
        }
    };
    let parsed = kuorum_config::parse_with_options(server_flags.iter().cloned(), std::iter::empty());
    parsed.map(drop).map_err(|error| error.to_string())
}

fn run_etcdctl(flags: &[&str], words: &[String]) -> Output {
    let oracle = std::env::var_os("KUORUM_ORACLE_DIR").expect("`make test-all` names the directory of etcdctl");
    let home = tempfile::tempdir().unwrap();
    let mut etcdctl = process::Command::new(Path::new(&oracle).join("etcdctl"));
    etcdctl.env_clear().current_dir(home.path()).args(words).args(flags).output().unwrap()
}

fn sources_below(dir: &Path, sources: &mut Vec<PathBuf>) {
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() && name != "tests" {
            sources_below(&path, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") && !name.ends_with("tests.rs") {
            sources.push(path);
        }
    }
}

/// The commands of a program that the texts of the node mention in backticks, each as its words.
fn mentions(program: &str) -> Vec<Vec<String>> {
    let mut sources = Vec::new();
    for dir in ["src", "crates"] {
        sources_below(&Path::new(env!("CARGO_MANIFEST_DIR")).join(dir), &mut sources);
    }
    let mut found = Vec::new();
    for path in sources {
        let source = fs::read_to_string(&path).unwrap();
        let lines = source.split("#[cfg(test)]\nmod tests {").next().unwrap().lines().map(str::trim);
        let code = Vec::from_iter(lines.filter(|line| !line.starts_with("//"))).join("\n").replace("\\\n", "");
        for rest in code.split(&format!("`{program} ")).skip(1) {
            let mention = rest.split('`').next().unwrap();
            assert!(!mention.contains('{'), "{}: make `{program} {mention}` with `Command`", path.display());
            found.push(Vec::from_iter(mention.split(' ').map(str::to_owned)));
        }
    }
    found.sort();
    found.dedup();
    found
}

#[test]
fn kuorum_parses_the_commands_that_it_prints() {
    let built = Vec::from_iter(Command::examples(NOWHERE).iter().filter_map(|line| words_of("kuorum", line)));
    let mentioned = mentions("kuorum");
    assert!(built.len() > 20 && mentioned.len() > 20, "{built:?} {mentioned:?}");
    let refusal = |words: &Vec<String>| Some(format!("{words:?}: {}", parse_kuorum(words).err()?));
    // A mention leaves the arguments to the reader.
    let is_incomplete = |refusal: &String| refusal.contains("required") || refusal.contains("is missing");
    let mut refusals = Vec::from_iter(built.iter().filter_map(refusal));
    refusals.extend(mentioned.iter().filter_map(refusal).filter(|refusal| !is_incomplete(refusal)));
    assert!(refusals.is_empty(), "{refusals:#?}");
    assert!(parse_kuorum(&["status".to_owned(), "--endpoint=e".to_owned()]).is_err());
}

#[test]
#[ignore = "needs etcd"]
fn etcdctl_parses_the_commands_that_kuorum_prints() {
    let built = Vec::from_iter(Command::examples(NOWHERE).iter().filter_map(|line| words_of("etcdctl", line)));
    let mentioned = mentions("etcdctl");
    assert!(built.len() > 5 && mentioned.len() > 5, "{built:?} {mentioned:?}");
    for words in built {
        // The commands for users and roles ignore --command-timeout, but the login before them has a timeout.
        let output = run_etcdctl(&["--dial-timeout=10ms", "--command-timeout=10ms", "--user=a:b"], &words);
        assert!(String::from_utf8_lossy(&output.stderr).contains("deadline exceeded"), "{words:?}: {output:?}");
    }
    for words in mentioned {
        let path = Vec::from_iter(words.iter().take_while(|word| !word.starts_with('-')).map(String::as_str)).join(" ");
        let output = run_etcdctl(&["--help"], &words);
        assert!(String::from_utf8_lossy(&output.stdout).contains(&format!("etcdctl {path} ")), "{words:?}: {output:?}");
    }
}

#[test]
fn no_text_puts_a_value_into_the_command_of_another_program() {
    let programs = ["kubectl", "helm", "cargo", "rustup", "cp", "mv"];
    assert!(programs.into_iter().flat_map(mentions).count() > 0);
}
