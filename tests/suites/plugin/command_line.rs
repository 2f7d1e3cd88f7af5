//! The output of the command line, for people and after mistakes.

use std::net::TcpListener;
use std::process::Command;

use bytes::Bytes;
use kuorum_proto::kuorum::v1::PluginLoadRequest;
use kuorum_proto::kuorum::v1::plugins_client::PluginsClient;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, kuorum, on_terminal, plugin};
use kuorum_tests::plugin_file::{PluginFile, golden_path};
use kuorum_tests::ports::free_ports;
use kuorum_tests::subject::Subject;
use serde_json::json;

use crate::plugin::{component, inspected, load, upload, write_file};

#[test]
fn mistakes_are_told_in_a_line_each() {
    let help = plugin(&["--help"]);
    assert_eq!(help.code, 0);
    assert!(help.out.starts_with("Usage: kuorum plugin COMMAND"), "{help:?}");
    for words in [&["burn"][..], &["load"], &["inspect"], &["list", "--nope", "1"]] {
        let mistake = plugin(words);
        assert_eq!((mistake.code, mistake.out.as_str(), mistake.err.lines().count()), (2, "", 1), "{mistake:?}");
    }
    let nobody = format!("127.0.0.1:{}", free_ports().0);
    let unanswered = plugin(&["list", "--endpoints", &nobody]);
    assert!(unanswered.refusal().contains("cannot connect to"), "{unanswered:?}");
    let no_file = plugin(&["load", "/nowhere/x.wasm", "--endpoints", &nobody]);
    assert_eq!(no_file.code, 1, "{no_file:?}");
}

#[test]
#[ignore = "needs script of util-linux"]
fn the_help_of_the_server_is_short_on_a_terminal_and_complete_for_a_script() {
    let unstarted = Member::new(&Subject::kuorum(), &[]);
    let screen = on_terminal(&unstarted, "\"$KUORUM\" --help", "").out;
    assert!(
        screen.trim_end().ends_with("All options: kuorum help server") && !screen.contains("--auto-join"),
        "{screen}"
    );
    let piped = kuorum(&["--help"]).out;
    assert!(piped.contains("\n  --auto-join ") && piped == kuorum(&["help", "server"]).out, "{piped}");
}

#[test]
fn the_help_groups_the_commands_by_task() {
    let help = plugin(&["--help"]).out;
    assert!(help.contains("\n Deploy it:\n  load ") && help.contains("\n Roll it back:\n  rollback "), "{help}");
}

#[tokio::test]
async fn people_get_tables_and_refusals_in_words() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let member = &cluster.members[0];
    let endpoint = cluster.members[0].endpoint();
    let one = component(&cluster, "one", 10);
    let one = one.to_str().unwrap();
    let people = |words: &[&str]| plugin(&[words, &["--endpoints", &endpoint]].concat());

    let loaded = people(&["load", one, "--kv-read", "/a/"]);
    assert_eq!((loaded.code, loaded.out.as_str()), (0, "guard: revision 1 is ready on every member\n"), "{loaded:?}");
    let told: Vec<&str> = loaded.err.lines().collect();
    assert_eq!(
        told,
        [
            "guard asks to read prefixes that are not granted (add --kv-read): /b/",
            "uploaded 0.0 MiB",
            "revision 1 of guard",
            "  n1 is ready",
        ]
    );
    assert_eq!(people(&["activate", "guard"]).out, "guard: revision 1 enforce (policy epoch 1)\n");
    let table = people(&["list"]).out;
    let head = "NAME   CURRENT    CANDIDATE  PREVIOUS  HEALTH  LAST CHANGE\n";
    assert!(
        table.starts_with(&format!("{head}guard  1 enforce  -          -         ok      activate by 127.0.0.1, 20"))
    );
    assert!(table.ends_with("\npolicy epoch 1\n"), "{table}");
    let inspected = people(&["inspect", "guard"]).out;
    assert!(inspected.starts_with("guard (policy epoch 1)\ncurrent revision 1  enforce\n"), "{inspected}");
    assert!(inspected.contains("  configuration     {}\n"), "{inspected}");
    assert!(inspected.contains("  n1                ready\nchanges, newest first\n"), "{inspected}");
    let changes: Vec<&str> = inspected.lines().rev().take(2).collect();
    assert!(changes[1].contains("  activate revision 1  127.0.0.1:"), "{inspected}");
    assert!(changes[0].contains("  load revision 1      127.0.0.1:"), "{inspected}");

    // The second endpoint is asked when the first is not there.
    let nobody = format!("127.0.0.1:{}", free_ports().0);
    let list = plugin(&["list", "--output", "json", "--endpoints", &format!("{nobody},{endpoint}")]);
    assert_eq!(list.json()["policy_epoch"], 1);

    // The same holds if it accepts connections and answers nothing, like a process that stands still. The command
    // does not wait for that for ever.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silence = silent.local_addr().unwrap().to_string();
    let endpoints = format!("{silence},{endpoint}");
    let answered = plugin(&["list", "--output", "json", "--timeout", "120", "--endpoints", &endpoints]);
    assert_eq!(answered.json()["policy_epoch"], 1);
    let unanswered = plugin(&["load", one, "--output", "json", "--timeout", "1", "--endpoints", &silence]);
    assert!(unanswered.refusal().contains("did not answer within 1 s"), "{unanswered:?}");

    let refusals = [
        (&["rollback", "guard"][..], "kuorum plugin rollback: plugin guard has no revision to go back to"),
        (&["shadow", "q"], "kuorum plugin shadow: there is no plugin q; `kuorum plugin list` shows what is loaded"),
        (
            &["activate", "guard", "--revision", "7"],
            "kuorum plugin activate: plugin guard has no revision 7; `kuorum plugin list` shows what is loaded",
        ),
        (&["tail", "q"], "kuorum plugin tail: there is no plugin q; `kuorum plugin list` shows what is loaded"),
    ];
    for (words, refusal) in refusals {
        assert_eq!(ask(member, words).refusal(), refusal);
    }
    let bad_config = ask(member, &["load", one, "--config-json", "{"]);
    assert!(bad_config.refusal().contains("the configuration is not JSON"), "{bad_config:?}");
}

#[tokio::test]
async fn output_that_can_not_be_written_is_told() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    let words = ["plugin", "list", "--output", "json", "--endpoints", &cluster.members[0].endpoint()];
    let output = Command::new(Subject::kuorum().binary).args(words).stdout(full).output().unwrap();
    let told = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{told}");
    assert!(told.contains("standard output can't be written: No space left on device"), "{told}");
}

/// An instance that trapped is dropped, in `plugin test` as in a member. So its next answer does not matter.
#[test]
fn a_trial_of_a_plugin_that_traps_says_that_it_traps() {
    let path = golden_path("probe");
    let trial = plugin(&["test", path.to_str().unwrap(), "--config-json", r#"{"trigger":"","act":"trap"}"#]);
    let printed = format!("{}{}", trial.out, trial.err);
    assert!(printed.contains("no answer: it trapped"), "{printed}");
    assert!(!printed.contains("the answer depends on earlier calls"), "{printed}");
}

#[tokio::test]
async fn files_that_are_no_plugins_are_refused_before_they_are_uploaded() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let golden = PluginFile::golden("tiny-admission");
    let bytes = golden.bytes();
    let asks = json!({"name": "guard", "version": "1", "limits": {"fuel": 0}, "admission": {"match": [{"ops": ["put"], "prefix": ""}]}});
    let unknown = json!({"name": "guard", "version": "1", "colour": "red"});
    let files: [(&str, Vec<u8>, &[&str], &str); 9] = [
        ("text", b"a plugin".to_vec(), &[], "not a wasm component"),
        ("empty", Vec::new(), &[], "is empty"),
        ("head", bytes[..5].to_vec(), &[], "not a wasm component"),
        ("cut", bytes[..bytes.len() / 2].to_vec(), &[], "corrupt or truncated"),
        ("module", b"\0asm\x01\0\0\0".to_vec(), &[], "no section \"kuorum-manifest\""),
        ("unknown", golden.clone().with_manifest(&unknown).bytes().to_vec(), &[], "unknown field `colour`"),
        ("fuel", golden.clone().with_manifest(&asks).bytes().to_vec(), &[], "limits.fuel is 0"),
        ("named", bytes.to_vec(), &["--name", "guard"], "the manifest names the plugin tiny-admission"),
        ("grant", bytes.to_vec(), &["--kv-read", "/a/"], "the grant \"/a/\" is not among what kv_read asks for"),
    ];
    for (name, bytes, words, why) in files {
        let path = cluster.members[0].home().join(name);
        std::fs::write(&path, bytes).unwrap();
        let refused = ask(&cluster.members[0], &[&["load", path.to_str().unwrap()], words].concat());
        assert!(refused.refusal().contains(why), "{name}: {refused:?}");
        assert!(refused.out.is_empty(), "{refused:?}");
    }
    assert!(!cluster.members[0].log().contains("plugin"), "something was brought to the member");
}

/// A client that does not use the command line gets the same refusals.
#[tokio::test]
async fn a_member_looks_at_what_it_is_to_load() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let mut plugins = PluginsClient::new(cluster.client(0).channel);
    let module = Bytes::from_static(b"\0asm\x01\0\0\0");
    let guard = Bytes::copy_from_slice(PluginFile::golden("c-guard").bytes());
    for (file, name, kv_read, why) in [
        (&module, "guard", "", "kuorum: the file has no section"),
        (&guard, "c-guard", "/a/", "kuorum: the grant \"/a/\" is not among what kv_read asks for"),
    ] {
        let sha256 = upload(&mut plugins, file).await.unwrap();
        let kv_read = if kv_read.is_empty() { Vec::new() } else { vec![Bytes::from(kv_read)] };
        let request = PluginLoadRequest { name: name.to_owned(), sha256, kv_read, ..PluginLoadRequest::default() };
        let refused = plugins.load(request).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{refused:?}");
        assert!(refused.message().starts_with(why), "{refused:?}");
    }
    let none = PluginLoadRequest { name: "n".to_owned(), sha256: vec![0; 32].into(), ..PluginLoadRequest::default() };
    assert_eq!(plugins.load(none).await.unwrap_err().code(), tonic::Code::FailedPrecondition);
}

/// Every command refuses an invalid plugin name, and escapes it so that it harms no terminal.
#[tokio::test]
#[ignore = "slow"]
async fn words_that_are_no_name_are_refused_in_one_line() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let long = "n".repeat(100_000);
    for name in ["a\nb", "\u{1b}[2J", "..", "", "Upper", long.as_str()] {
        for command in ["off", "activate", "shadow", "rollback", "remove", "inspect", "tail"] {
            let refused = ask(&cluster.members[0], &[command, name]);
            let said = refused.refusal();
            assert!(said.contains("is not a valid plugin name"), "{command}: {said}");
            assert!(said.len() < 400 && !said.contains(char::is_control), "{command}: {said:?}");
        }
    }
    assert!(cluster.members[0].log().len() < 50_000, "names are written out");
}

/// The error names a member that goes away while it is tailed.
#[tokio::test]
async fn a_connection_that_breaks_is_told_as_one() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    load(&cluster, 0, &component(&cluster, "one", 10), &[]).json();
    let endpoint = cluster.members[0].endpoint();
    let tail = std::process::Command::new(Subject::kuorum().binary)
        .args(["plugin", "tail", "guard", "--endpoints", &endpoint])
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    // If the command has not connected yet, it says that it cannot connect, which is as true.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    cluster.members[0].kill();
    let output = tail.wait_with_output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert_eq!((output.status.code(), said.lines().count()), (Some(1), 1), "{said}");
    assert!(said.contains(&endpoint), "{said}");
}

/// A plugin's text about itself stays on its line for people, and is unchanged in JSON.
#[tokio::test]
async fn texts_of_plugins_break_no_table_and_are_whole_in_json() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let description = "one\ntwo\u{1b}[31m \u{7f}\u{85} three\u{202e}";
    let manifest = json!({
        "name": "guard", "version": "1", "description": description,
        "admission": {"match": [{"ops": ["put"], "prefix": "/"}]},
    });
    let file = write_file(&cluster, "texts", &PluginFile::golden("c-guard").with_manifest(&manifest));
    load(&cluster, 0, &file, &["--config-json", "{\n  \"a\":\n 1}"]).json();
    assert_eq!(inspected(&cluster, 0, "guard")["candidate"]["here"]["description"], description);
    let as_json = ask(&cluster.members[0], &["inspect", "guard"]).out;
    assert!(as_json.contains(r"\u001b[31m \u007f\u0085 three\u202e"), "{as_json}");
    let shown = plugin(&["inspect", "guard", "--endpoints", &cluster.members[0].endpoint()]);
    assert_eq!((shown.code, shown.out.replace('\n', "").contains(char::is_control)), (0, false), "{shown:?}");
    assert!(shown.out.lines().any(|line| line.ends_with(" one two [31m    three\\u202e")), "{shown:?}");
    assert!(shown.out.lines().any(|line| line.ends_with(" {\"a\":1}")), "{shown:?}");
}

#[test]
fn a_file_size_limit_only_keeps_compiled_code_out_of_the_cache() {
    let cache = tempfile::tempdir().unwrap();
    let mut command = Command::new("prlimit");
    command.arg("--fsize=16384").arg(Subject::kuorum().binary).args(["plugin", "test"]).arg(golden_path("c-guard"));
    let printed =
        kuorum_tests::etcdctl::run(command.args(crate::plugin::FAR_DEADLINE).env("XDG_CACHE_HOME", cache.path()));
    assert!(printed.success && printed.stderr.contains("file too large"), "{printed:?}");
}
