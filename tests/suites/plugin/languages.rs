//! The same plugins in each language. KUORUM_LANGUAGES names the languages; `make languages-test` has all.

mod script_state;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::block_on;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, ask, backup, plugin, run_with};
use kuorum_tests::random::{self, Random};
use kuorum_tests::subject::{Subject, target_dir, workspace};
use serde_json::{Value, json};

use crate::plugin::{FAR_DEADLINE, load, put};

/// Python takes minutes to compile on a slow machine.
pub(crate) const LONG_TIMEOUT: &str = "--timeout=15m";

pub(super) fn languages(default: &str) -> Vec<String> {
    std::env::var("KUORUM_LANGUAGES").as_deref().unwrap_or(default).split(',').map(str::to_owned).collect()
}

pub(crate) fn fixture(name: &str) -> PathBuf {
    workspace().join("tests/suites/plugin/languages").join(name)
}

/// Makes the project `probe`, lets `edit` change it, and builds it. Returns the plugin's file.
pub(crate) fn built(home: &Path, language: &str, kind: &str, edit: impl FnOnce(&Path)) -> PathBuf {
    let project = home.join(format!("{language}-{kind}"));
    plugin(&["new", "probe", "--lang", language, "--kind", kind, "--path", project.to_str().unwrap(), "--output=json"])
        .json();
    edit(&project);
    if language == "js" {
        return project.join("probe.js");
    }
    let mut build = Command::new(Subject::kuorum().binary);
    let output = build
        .args(["plugin", "build"])
        .current_dir(&project)
        .env("CARGO_TARGET_DIR", target_dir().join("guide"))
        .output()
        .unwrap();
    assert!(output.status.success() && !String::from_utf8_lossy(&output.stderr).contains("warning: "), "{output:?}");
    project.join("probe.wasm")
}

fn tested(file: &Path, questions: &Value) -> Printed {
    let path = file.with_file_name("questions.json");
    fs::write(&path, questions.to_string()).unwrap();
    let config = fs::read_to_string(file.with_file_name("config.json")).unwrap_or_else(|_| "{}".to_owned());
    let words = [
        "test",
        file.to_str().unwrap(),
        "--questions",
        path.to_str().unwrap(),
        "--config-json",
        &config,
        "--output=json",
    ];
    plugin(&[&words[..], &FAR_DEADLINE].concat())
}

#[test]
#[ignore = "slow"]
fn all_languages_give_the_same_answers() {
    let table: Value = serde_json::from_slice(&fs::read(fixture("questions.json")).unwrap()).unwrap();
    let home = tempfile::tempdir().unwrap();
    for language in languages("js") {
        for (kind, questions) in table.as_object().unwrap() {
            let file = built(home.path(), &language, &kind.replace('_', "-"), |_| ());
            let answers = &tested(&file, &json!({ kind: questions })).json()["questions"];
            let column =
                |rows: &Value, name| Vec::from_iter(rows.as_array().unwrap().iter().map(|row| row[name].to_string()));
            assert_eq!(column(answers, "answer"), column(questions, "expect"), "{language}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn the_helpers_answer_alike_in_all_languages() {
    let table: Value = serde_json::from_slice(&fs::read(fixture("probe-questions.json")).unwrap()).unwrap();
    let home = tempfile::tempdir().unwrap();
    let probes = [
        ("js", "probe.js", ["probe.js", "schedule.js"]),
        ("go", "main.go", ["go/main.go", "go/schedule/main.go"]),
        ("python", "app.py", ["python/app.py", "python/schedule/app.py"]),
    ];
    for (language, name, sources) in
        probes.into_iter().filter(|(language, ..)| languages("js").iter().any(|wanted| wanted == language))
    {
        for (kind, source) in ["admission", "backup_schedule"].into_iter().zip(sources) {
            let file = built(home.path(), language, &kind.replace('_', "-"), |project| {
                fs::copy(fixture(source), project.join(name)).unwrap();
                if kind == "admission"
                    && let Ok(manifest) = fs::read_to_string(project.join("plugin.toml"))
                {
                    let manifest =
                        manifest.replace("# kv_read", "kv_read").replace(r#"["put"]"#, r#"["put", "plain-delete"]"#);
                    fs::write(project.join("plugin.toml"), manifest).unwrap();
                    fs::remove_file(project.join("config.json")).unwrap();
                }
            });
            let printed = tested(&file, &json!({ kind: table[kind] }));
            assert_eq!(printed.code, 0, "{language}: {printed:?}");
        }
    }
}

#[test]
#[ignore = "needs Go"]
fn a_runaway_call_ends_with_its_cause_and_other_writes_go_on() {
    let sources =
        [("js", "probe.js", "probe.js"), ("go", "go/main.go", "main.go"), ("python", "python/app.py", "app.py")];
    for (language, source, name) in
        sources.into_iter().filter(|(language, ..)| languages("js,go").iter().any(|wanted| wanted == language))
    {
        let home = tempfile::tempdir().unwrap();
        let file = built(home.path(), language, "admission", |project| {
            fs::copy(fixture(source), project.join(name)).unwrap();
            if let Ok(manifest) = fs::read_to_string(project.join("plugin.toml")) {
                let manifest = manifest.replace("# kv_read", "kv_read").replace(r#"prefix = """#, r#"prefix = "/""#);
                fs::write(project.join("plugin.toml"), manifest).unwrap();
            }
        });
        block_on(async {
            let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
            let member = &cluster.members[0];
            put(&cluster, 0, "/limits/a", "12").await.unwrap();
            // A new revision has its own circuit breaker and its own limit on log lines.
            let renew = |deadline_ms: u32| {
                load(
                    &cluster,
                    0,
                    &file,
                    &["--kv-read=/limits/", LONG_TIMEOUT, &format!("--deadline-ms={deadline_ms}")],
                )
                .json();
                ask(member, &["activate", "probe"]).json();
            };
            renew(10_000);
            put(&cluster, 0, "/host", "v".repeat(70_000)).await.unwrap();
            put(&cluster, 0, "/wasi", "v").await.unwrap();
            for (deadline_ms, (key, causes)) in (9_000..).zip([
                ("/panic", &["boom", name][..]),
                ("/loop", &["fuel", "loops without end"]),
                ("/memory", &["memory"]),
                ("/recursion", &[if language == "python" { "recursion" } else { "stack" }]),
                ("/flood", &["printed"]),
                ("/block", &["can't wait"]),
            ]) {
                renew(deadline_ms);
                let (refused, other) = tokio::join!(put(&cluster, 0, key, "v"), put(&cluster, 0, "other", "v"));
                let refusal = refused.unwrap_err().message().to_lowercase();
                assert!(
                    causes.iter().all(|cause| refusal.contains(cause)) && !refusal.contains("rust"),
                    "{language} {key}: {refusal}"
                );
                other.and(put(&cluster, 0, "/fine", "v").await).unwrap();
            }
            for words in ["hello from the plugin", "12 70000", " true"] {
                assert!(member.log().contains(words), "{language}: no {words:?}");
            }
        });
    }
}

#[tokio::test]
#[ignore = "needs Go"]
async fn a_target_in_go_takes_a_backup_and_a_cluster_is_restored_from_it() {
    let [home, archive] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let file = built(home.path(), "go", "backup-target", |_| ());
    let archive = archive.path().display();
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &[&format!("--plugin-dirs=archive={archive}")]).await;
    let mut random = Random::new(1);
    for number in 0..random::count("KUORUM_TARGET_MIB", 5) {
        let value = random.bytes(1 << 20);
        put(&cluster, 0, &number.to_string(), value).await.unwrap();
    }
    load(&cluster, 0, &file, &["--files=backups=archive", LONG_TIMEOUT]).json();
    ask(&cluster.members[0], &["activate", "probe"]).json();
    backup(&["now", "--endpoints", &cluster.members[0].endpoint(), "--output=json"]).json();

    let mut restored = Member::new(&Subject::kuorum(), &[]);
    let flags = [format!("--files=backups={archive}"), format!("--data-dir={}", restored.data_dir().display())];
    let printed = run_with(&[], &["snapshot", "restore", "--from", file.to_str().unwrap(), &flags[0], &flags[1]]);
    assert_eq!(printed.code, 0, "{printed:?}");
    let hash =
        restored.start_ready().await.maintenance.hash_kv(pb::HashKvRequest::default()).await.unwrap().into_inner();
    assert_eq!((hash.header.unwrap().revision, hash.hash), cluster.aligned().await);
}
