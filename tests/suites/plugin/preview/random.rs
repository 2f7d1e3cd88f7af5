//! Random sequences of the eight commands. No history or backup goes that a dry run has not named.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::plugin_command::{ask, backup};
use kuorum_tests::random::{self, Random};
use kuorum_tests::subject::Subject;
use serde_json::Value;

use super::{is_compacted, policies};
use crate::plugin::put;
use crate::plugin::simulate::ShortenedClock;

const STEPS: u64 = 40;
/// Longer than the minute of history that no plugin compacts.
const STEP_S: u64 = 150;
/// The first of two compaction plugins decides alone, so switching it off lets the other begin.
const NAMES: [&str; 3] = ["compact-a", "compact-b", "schedule"];
const VERBS: [&str; 10] =
    ["load", "activate", "activate", "configure", "apply", "shadow", "off", "off", "rollback", "remove"];

/// Each plugin gives up everything up to the revision in its configuration.
fn script(name: &str) -> String {
    let (kind, function) = match name {
        "schedule" => (
            "backup-schedule",
            "planBackup({ existing }, { to }) {
              return { action: 'none', delete: existing.filter((it) => it.revision <= to).map((it) => it.id) }; }",
        ),
        _ => ("compaction", "planCompaction(_, { to }) { return { compactTo: to }; }"),
    };
    format!("/* kuorum\nname = '{name}'\nkind = '{kind}'\n*/\nexport function {function}")
}

/// The history and the backups that previews have named.
#[derive(Default)]
struct Named {
    history_to: i64,
    backups: BTreeSet<String>,
    flags_compact: bool,
    flags_delete_new_backups: bool,
}

impl Named {
    fn follow(&mut self, preview: &Value, enforced: &[&str]) {
        for plan in preview["first_plans"].as_array().unwrap() {
            let to = plan["text"].as_str().unwrap().strip_prefix("compact to revision ");
            self.history_to =
                self.history_to.max(to.map_or(0, |rest| rest.split(' ').next().unwrap().parse().unwrap()));
            self.backups.extend(plan["delete"].as_array().unwrap().iter().map(|id| id.as_str().unwrap().to_owned()));
        }
        let warnings = preview["warnings"].to_string();
        self.flags_compact |= warnings.contains("has kept may be compacted by --auto-compaction-retention");
        self.flags_compact &= !enforced.iter().any(|name| name.starts_with("compact"));
        self.flags_delete_new_backups |= warnings.contains("members delete new backups");
        self.flags_delete_new_backups &= !enforced.contains(&"schedule");
    }
}

fn backups_in(directory: &Path) -> BTreeSet<String> {
    let names = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.ends_with("-full") || name.ends_with("-increment")).collect()
}

fn command(random: &mut Random, home: &Path, name: &str, to: i64) -> Vec<String> {
    let (file, config) =
        (home.join(format!("{name}.js")).display().to_string(), format!(r#"--config-json={{"to": {to}}}"#));
    let words = match *random.pick(&VERBS) {
        "load" => vec!["load", &file, &config],
        "configure" => vec!["configure", name, &config],
        "apply" => {
            let mode = random.pick(&["enforce", "enforce", "shadow", "off"]);
            let policy = format!("[plugins.{name}]\ncomponent = '{file}'\nmode = '{mode}'\nconfig = {{ to = {to} }}\n");
            let path = home.join("policies.toml");
            std::fs::write(&path, policy).unwrap();
            let prune = random.one_in(4).then(|| "--prune".to_owned());
            return ["apply".to_owned(), format!("--file={}", path.display())].into_iter().chain(prune).collect();
        }
        "off" if random.one_in(4) => vec!["off", name, "--accept-loss"],
        verb => vec![verb, name],
    };
    words.into_iter().map(str::to_owned).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn nothing_goes_that_no_preview_has_named() {
    let mut random = Random::new(random::seed("nothing_goes_that_no_preview_has_named"));
    let [home, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let directory = format!("--backup-dir={}", target.path().display());
    let flags = ["--auto-compaction-retention=1s", "--backup-keep=1m", "--backup-interval=24h", &directory];
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &flags);
    let clock = ShortenedClock::of(&mut cluster.members[0]);
    cluster.start().await;
    let member = &cluster.members[0];
    for name in NAMES {
        let file = home.path().join(format!("{name}.js"));
        std::fs::write(&file, script(name)).unwrap();
        ask(member, &["load", file.to_str().unwrap(), r#"--config-json={"to": 0}"#, "--wait=600"]).json();
        ask(member, &["activate", name]).json();
    }
    // The flags have taken the first backup.
    let (mut named, mut seen) = (Named { backups: backups_in(target.path()), ..Named::default() }, BTreeSet::new());
    let (mut backed_up, mut story) = (vec![0], String::new());
    named.history_to = put(&cluster, 0, "k", "v").await.unwrap() - 1;
    for step in 1..=STEPS {
        let revision = put(&cluster, 0, "k", "v").await.unwrap();
        if step % 4 == 1 {
            let taken = backup(&["now", "--full", "--endpoints", &member.endpoint(), "--output=json"]).json();
            let is_verified =
                |line: &str| line.contains("verified backup") && line.contains(taken["id"].as_str().unwrap());
            eventually!(member.log().lines().any(is_verified), "{taken} is not verified");
            backed_up.push(revision);
        }
        let new = Vec::from_iter(backups_in(target.path()).into_iter().filter(|id| seen.insert(id.clone())));
        named.backups.extend(new.into_iter().filter(|_| named.flags_delete_new_backups));

        let name = *random.pick(&NAMES);
        // The host spares the newest verified backup, and a trial names only what it does not spare now.
        let to_max = if name == "schedule" { backed_up[backed_up.len() - 2] } else { revision };
        let to = random.below(to_max.unsigned_abs() + 1).cast_signed();
        let words = command(&mut random, home.path(), name, to);
        let words = Vec::from_iter(words.iter().map(String::as_str));
        let (before, dry) = (policies(member), ask(member, &[&words[..], &["--dry-run"]].concat()));
        story += &format!("{step} at {revision}: {words:?} to {to}: {}{}\n", dry.out.replace(['\n', ' '], ""), dry.err);
        assert_eq!(policies(member), before, "{story}");
        let real = ask(member, &words);
        assert_eq!(real.code, dry.code, "{story}{real:?}");
        if real.code == 0 && words[0] != "load" {
            let after = policies(member);
            let enforced =
                after["plugins"].as_array().unwrap().iter().filter(|plugin| plugin["current"]["mode"] == "enforce");
            if named.flags_compact {
                named.history_to = revision;
            }
            named.follow(&dry.json(), &Vec::from_iter(enforced.map(|plugin| plugin["name"].as_str().unwrap())));
        }

        clock.jump_to(step * STEP_S);
        // A slow machine can only put a finding off to a later step.
        tokio::time::sleep(Duration::from_millis(1_200)).await;
        if named.flags_compact {
            named.history_to = revision;
        }
        assert!(
            !is_compacted(&cluster, named.history_to.max(1)).await,
            "history went past {}:\n{story}",
            named.history_to
        );
        let left = backups_in(target.path());
        let lost = Vec::from_iter(seen.difference(&left).filter(|id| !named.backups.contains(*id)));
        assert!(lost.is_empty(), "{lost:?} went:\n{story}");
    }
    // The flags were ready to compact all along.
    let last = put(&cluster, 0, "k", "v").await.unwrap();
    for name in NAMES.into_iter().rev() {
        ask(member, &["off", name, "--accept-loss"]);
    }
    ask(member, &["off", "compact-b", "--accept-loss"]);
    eventually!(is_compacted(&cluster, last - 1).await, "the flags never compact:\n{story}");
}
