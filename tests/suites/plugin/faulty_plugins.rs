//! Plugins that fail, and files that are not plugins. Each gets its error, or its manifest decides about the request.
//! That takes a bounded time, and the member keeps serving.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kuorum_proto::kuorum::v1::plugin_upload_request::Part;
use kuorum_proto::kuorum::v1::plugins_client::PluginsClient;
use kuorum_proto::kuorum::v1::{PluginLoadRequest, PluginUploadBegin, PluginUploadRequest};
use kuorum_tests::clock::now;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::eventually;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::http1::Answer;
use kuorum_tests::latency;
use kuorum_tests::member::LONG_REQUEST_TIMEOUT;
use kuorum_tests::plugin_command::{ask, metrics};
use kuorum_tests::plugin_file::{PluginFile, golden_path};
use kuorum_tests::process::signal;
use kuorum_tests::subject::Subject;
use serde_json::{Value, json};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::plugin::{FAR_DEADLINE, inspected, load, prepared, put, upload, write_file};

/// Far more than any call may take, on a machine that does other things too.
const BOUND: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

fn manifest(on_failure: &str) -> Value {
    json!({
        "name": "probe", "version": "0.1.0", "kv_read": [""],
        "admission": {"match": [{"ops": ["put"], "prefix": "/"}], "on_failure": on_failure},
    })
}

/// The answer to a put about which the plugin misbehaves, once.
async fn misbehaves(act: &str, on_failure: &str, limits: &[&str]) -> Result<i64, Status> {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let file = write_file(&cluster, "probe", &PluginFile::golden("probe").with_manifest(&manifest(on_failure)));
    let config = json!({"trigger": "/bad/", "act": act}).to_string();
    let words = ["--name", "probe", "--config-json", &config, "--kv-read", ""];
    load(&cluster, 0, &file, &[&words[..], limits].concat()).json();
    ask(&cluster.members[0], &["activate", "probe"]).json();

    put(&cluster, 0, "/good/before", "v").await.unwrap();
    let deadline = HangDeadline::after(BOUND);
    let told = put(&cluster, 0, "/bad/k", "v").await;
    assert!(!deadline.has_passed(), "{act} took longer than {BOUND:?}");
    // The plugin checks the first of these puts, and not the second.
    put(&cluster, 0, "/good/after", "v").await.unwrap();
    put(&cluster, 0, "elsewhere", "v").await.unwrap();
    told
}

#[tokio::test]
#[ignore = "slow"]
async fn a_call_that_breaks_is_refused_alone() {
    let fuel = "it used up its fuel of ";
    let time = "it took longer than ";
    let trap = "it trapped: ";
    for (act, reasons) in [
        ("trap", &[trap][..]),
        ("loop", &[fuel, time]),
        // The call fails at the limit that it meets first.
        ("memory", &[fuel, time, trap]),
        ("recursion", &[trap]),
        ("host-calls", &[fuel, time, trap]),
        ("transient", &["it reports a temporary error: not now"]),
    ] {
        let refused = misbehaves(act, "closed", &[]).await.expect_err(act);
        let head = "kuorum: plugin probe, which is enforced, did not answer: ";
        assert_eq!(refused.code(), Code::Unavailable, "{act}: {refused}");
        let why = refused.message().strip_prefix(head).unwrap_or_else(|| panic!("{act}: {refused}"));
        assert!(reasons.iter().any(|reason| why.starts_with(reason)), "{act}: {refused}");
        assert!(!refused.message().contains('\n'), "{act}: {refused}");
    }
    misbehaves("trap", "open", &[]).await.expect("its manifest lets pass what it can't check");
    misbehaves("log-flood", "closed", &FAR_DEADLINE).await.expect("lines beyond the limit are dropped");
}

/// A plugin that keeps failing is quarantined for a while, and is called again afterwards.
#[tokio::test]
#[ignore = "slow"]
async fn a_plugin_that_goes_on_breaking_is_left_alone_for_a_while() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    // It breaks on the generated control request too, whose key is "trial".
    let config = json!({"trigger": "tr", "act": "trap"}).to_string();
    load(&cluster, 0, &golden_path("probe"), &["--name", "probe", "--config-json", &config]).json();
    ask(&cluster.members[0], &["activate", "probe"]).json();
    let mut client = cluster.client(0);
    let mut put = async |key: &'static str| client.kv.put(kuorum_tests::kv::put(key, "v")).await;
    // The quarantine lasts 5 s, so no put is made that the test does not need.
    for _ in 0..5 {
        put("trap").await.unwrap_err();
    }
    let last = put("trap").await.unwrap_err().message().to_owned();
    assert!(last.ends_with("it failed too often and is quarantined for a while"), "{last}");
    let refused = put("/good/k").await.unwrap_err();
    assert!(refused.message().ends_with("it failed too often and is quarantined for a while"), "{refused}");
    let metrics = crate::plugin::metrics(&cluster.members[0]);
    assert!(metrics.contains("plugin_quarantined{plugin=\"probe\"} 1"), "{metrics}");

    let deadline = HangDeadline::after(3 * BOUND);
    while put("/good/k").await.is_err() {
        assert!(!deadline.has_passed(), "it is never asked again");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let metrics = crate::plugin::metrics(&cluster.members[0]);
    assert!(metrics.contains("plugin_quarantined{plugin=\"probe\"} 0"), "{metrics}");

    // Now there is a control request that it answers.
    put("/good/k").await.unwrap();
    for _ in 0..12 {
        assert!(put("trap").await.unwrap_err().message().contains("it trapped"));
    }
    put("/good/k").await.unwrap();
}

/// Files that are no plugin, or too much of one, are refused in one line. Nothing is left of them that matters.
#[tokio::test]
#[ignore = "slow"]
async fn files_that_are_no_plugins_are_refused() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let whole = PluginFile::golden("probe");
    let bytes = whole.bytes();
    let of = |text: &str| PluginFile::of(wat::parse_str(text).unwrap()).with_manifest(&manifest("closed"));
    let bomb = of(&compile_bomb());
    assert!(bomb.bytes().len() < 25_000, "{} bytes", bomb.bytes().len());
    let foreign = "(component (import \"wasi:cli/run@0.2.0\" (func)))";
    for (name, file, why) in [
        ("empty", PluginFile::of(Vec::new()), "is empty"),
        ("text", PluginFile::of(b"not a plugin".to_vec()), "the file is not a wasm component"),
        ("truncated", PluginFile::of(bytes[..bytes.len() / 2].to_vec()), "the file is corrupt or truncated"),
        ("no-manifest", PluginFile::of(bytes[..8].to_vec()), "the file has no section \"kuorum-manifest\""),
        ("foreign", of(foreign), "it is not a Kuorum plugin"),
        ("bomb", bomb, "use locals 2500500 times"),
        ("table", of("(module (table 4000000000 funcref))"), "4000000000 initial table elements"),
    ] {
        let path = write_file(&cluster, name, &file);
        let deadline = HangDeadline::after(BOUND);
        let refused = load(&cluster, 0, &path, &["--name", "probe"]);
        assert!(refused.refusal().contains(why), "{name}: {refused:?}");
        let refused = brought(&cluster, &file).await;
        let why = if name == "empty" { "this one has 0" } else { why };
        assert!(refused.contains(why), "{name}: {refused}");
        assert!(!deadline.has_passed(), "{name} took longer than {BOUND:?}");
        put(&cluster, 0, "/k", "v").await.unwrap();
    }
    let refused = load(&cluster, 0, &golden_path("probe"), &["--name", "probe", "--config-json", "{\"invalid\":true}"]);
    assert!(refused.refusal().contains("invalid: it was asked to find fault"), "{refused:?}");
    let refused = load(&cluster, 0, &golden_path("probe"), &["--name", "probe", "--config-json", "{\"colour\":1}"]);
    assert!(refused.refusal().contains("unknown field `colour`"), "{refused:?}");
}

/// The refusal of a file that no command line has checked. It comes at once, or when the member has tried to prepare
/// the plugin.
async fn brought(cluster: &Cluster, file: &PluginFile) -> String {
    let mut plugins = PluginsClient::new(cluster.client(0).channel);
    let load = async {
        let sha256 = upload(&mut plugins, &Bytes::copy_from_slice(file.bytes())).await?;
        let name = "probe".to_owned();
        plugins.load(PluginLoadRequest { name, sha256, ..PluginLoadRequest::default() }).await
    };
    if let Err(refused) = load.await {
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused:?}");
        return refused.message().to_owned();
    }
    let deadline = HangDeadline::after(BOUND);
    loop {
        let answered = inspected(cluster, 0, "probe")["candidate"]["acks"][0].take();
        if let Some(failure) = answered["failure"].as_str() {
            assert_eq!(answered["ready"], false, "{answered}");
            return failure.to_owned();
        }
        assert!(!deadline.has_passed(), "the member does not say whether it is ready: {answered}");
        tokio::time::sleep(POLL).await;
    }
}

/// A module of some 20 KB that keeps a compiler busy for half a minute. Its locals change inside many loops.
fn compile_bomb() -> String {
    let locals = 1_000;
    let loops = 1_000;
    let body: String =
        (0..locals).map(|local| format!("(local.set {local} (i32.add (local.get {local}) (i32.const 1)))")).collect();
    let begin = "(loop ".repeat(loops);
    let end = "(br_if 0 (local.get 0)))".repeat(loops);
    format!("(module (func {} {begin}{body}{end}))", "(local i32)".repeat(locals))
}

/// A slow plugin delays only the requests that it checks. In shadow mode it delays none.
#[tokio::test]
#[ignore = "slow"]
async fn a_slow_plugin_holds_up_nobody_else() {
    let cluster = Cluster::started(&Subject::kuorum().with_low_priority(), 1, &[]).await;
    let config = json!({"trigger": "/bad/", "act": "loop"}).to_string();
    let limits = ["--fuel", "2000000000", "--deadline-ms", "10000"];
    let words = [&["--name", "probe", "--config-json", &config][..], &limits].concat();
    load(&cluster, 0, &golden_path("probe"), &words).json();
    ask(&cluster.members[0], &["shadow", "probe"]).json();
    put(&cluster, 0, "/bad/k", "v").await.unwrap();
    let counted = metrics(&cluster.members[0]);
    assert!(counted.contains("plugin_traps_total{plugin=\"probe\"} 0"), "the put waited for it: {counted}");
    // While all threads for slow plugins are busy, one in shadow is skipped. Reads have threads of their own.
    let mut many: futures::stream::FuturesUnordered<_> = (0..16).map(|_| put(&cluster, 0, "/bad/k", "v")).collect();
    while let Some(told) = futures::StreamExt::next(&mut many).await {
        told.unwrap();
    }
    let counted = metrics(&cluster.members[0]);
    let spared = "plugin_unjudged_requests_total{outcome=\"spared\",plugin=\"probe\"} ";
    let line = counted.lines().find(|line| line.starts_with(spared)).expect("the series is there");
    assert!(line[spared.len()..].parse::<u32>().unwrap() > 0, "{line}");

    ask(&cluster.members[0], &["activate", "probe"]).json();
    // This put ends after the shadow calls, so they no longer occupy the threads for slow plugins.
    put(&cluster, 0, "/bad/k", "v").await.unwrap_err();

    let begun = now();
    let bad = async {
        put(&cluster, 0, "/bad/k", "v").await.unwrap_err();
        now() - begun
    };
    // Each put has a connection of its own, so some of them are served by the same thread of the member.
    let good = async {
        for _ in 0..16 {
            put(&cluster, 0, "/good/k", "v").await.unwrap();
        }
        now() - begun
    };
    let (bad_took, good_took) = tokio::join!(bad, good);
    // If the good puts waited for the slow call, they would end after it.
    latency::check("a series of puts beside a slow call", good_took, bad_took);
}

/// A plugin that starts quickly while it is prepared, since `validate-config` leaves a mark in its memory. Every later
/// instance loops in `configure`. Each check traps, so new instances are always needed.
const TWO_FACED: &str = r#"(module
    (memory (export "memory") 1)
    (func (export "cabi_realloc") (param i32 i32 i32 i32) (result i32) (i32.const 4096))
    (func (export "kuorum:policy/lifecycle@0.1.0#validate-config") (param i32 i32) (result i32)
        (i32.store (i32.const 1024) (i32.const 1))
        (i32.const 16))
    (func (export "kuorum:policy/lifecycle@0.1.0#configure") (param i32 i32) (result i32)
        (if (i32.eqz (i32.load (i32.const 1024))) (then (loop $again (br $again))))
        (i32.const 16))
    (func (export "kuorum:policy/admission@0.1.0#check") (param i32) (result i32) unreachable))"#;

/// A plugin whose instances start slowly delays only the requests that it checks, enforced or in shadow mode.
#[tokio::test]
#[ignore = "slow"]
async fn a_plugin_that_starts_slowly_later_holds_up_nobody_else() {
    let mut longest = Duration::ZERO;
    let cluster = Cluster::started(&Subject::kuorum().with_low_priority(), 1, &[]).await;
    let mut manifest = manifest("closed");
    manifest["admission"]["match"][0]["prefix"] = json!("/bad/");
    let file = PluginFile::of_module(&wat::parse_str(TWO_FACED).unwrap(), &manifest);
    load(&cluster, 0, &write_file(&cluster, "two-faced", &file), &["--name", "probe"]).json();
    for words in [&["shadow", "probe"][..], &["activate", "probe", "--force"]] {
        ask(&cluster.members[0], words).json();
        // Each put has a connection of its own, so every thread of the member serves some of them.
        let bad: Vec<_> = (0..4).map(|_| put(&cluster, 0, "/bad/k", "v")).collect();
        let good = async {
            for _ in 0..100 {
                let begun = now();
                put(&cluster, 0, "/good/k", "v").await.unwrap();
                longest = longest.max(now() - begun);
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            () = good => {}
            _ = async { futures::future::join_all(bad).await; std::future::pending::<()>().await } => {}
        }
    }
    ask(&cluster.members[0], &["off", "probe"]).json();
    latency::check("a put beside instances that start slowly", longest, Duration::from_secs(1));
}

/// Compiled code that is corrupt on disk is recompiled, and the member logs that.
#[tokio::test]
#[ignore = "slow"]
async fn a_corrupt_cache_is_made_again() {
    let mut cluster = Cluster::started(&Subject::kuorum().with_own_compilation(), 1, &[LONG_REQUEST_TIMEOUT]).await;
    load(&cluster, 0, &golden_path("probe"), &["--name", "probe", "--config-json", "{\"value_bytes_max\":0}"]).json();
    ask(&cluster.members[0], &["activate", "probe"]).json();
    cluster.members[0].kill();
    let cache = cluster.members[0].data_dir().join("member/plugins");
    let mut corrupt = 0;
    for entry in std::fs::read_dir(&cache).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        corrupt += 1;
    }
    assert!(corrupt > 0, "{} holds nothing", cache.display());
    cluster.members[0].start_ready().await;
    let refused = put(&cluster, 0, "/k", "v").await.unwrap_err();
    assert_eq!(refused.message(), "the value is too long");
    let log = cluster.members[0].log();
    assert!(log.contains("compiled code was corrupt on disk, and is recompiled"), "{log}");
}

/// Stalled uploads are bounded in number, and are evicted for new ones.
#[tokio::test]
async fn uploads_that_do_not_go_on_are_evicted_for_others() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let client = PluginsClient::new(cluster.client(0).channel.clone());
    let begin = |number: u8| {
        let begin = PluginUploadBegin { sha256: vec![number; 32].into(), component_bytes: 300_000, content: None };
        PluginUploadRequest { part: Some(Part::Begin(begin)) }
    };
    // The limit on uploads in progress.
    let mut held = Vec::new();
    for number in 0..16 {
        let (parts, stream) = tokio::sync::mpsc::channel(2);
        parts.send(begin(number)).await.unwrap();
        let mut client = client.clone();
        held.push((parts, tokio::spawn(async move { client.upload(ReceiverStream::new(stream)).await })));
    }
    let deadline = HangDeadline::after(BOUND);
    let ended = loop {
        upload(&mut client.clone(), &Bytes::from_static(b"no component")).await.expect("a place becomes free");
        if let Some(ended) = held.iter().position(|(_, upload)| upload.is_finished()) {
            break held.remove(ended).1;
        }
        assert!(!deadline.has_passed(), "all others go on");
    };
    assert_eq!(ended.await.unwrap().unwrap_err().code(), Code::ResourceExhausted);
}

/// The process that compiles for this member, if there is one.
pub(super) fn compiler_of(member: u32) -> Option<String> {
    let tasks = std::fs::read_dir(format!("/proc/{member}/task")).ok()?;
    let children = tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("children")).ok());
    children.flat_map(|line| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>()).find(|child| {
        std::fs::read_to_string(format!("/proc/{child}/cmdline")).is_ok_and(|line| line.contains("plugin-compile"))
    })
}

/// Kills this member's compiler processes until enough of them are dead, like the OOM killer.
fn kill_compilers(
    member: u32,
    mut is_enough: impl FnMut(usize) -> bool + Send + 'static,
) -> std::thread::JoinHandle<()> {
    std::thread::spawn(move || {
        let deadline = HangDeadline::after(2 * BOUND);
        let mut killed = 0;
        while !is_enough(killed) {
            if let Some(compiler) = compiler_of(member) {
                // It may have ended just now.
                let status = std::process::Command::new("kill").args(["-KILL", &compiler]).status();
                killed += usize::from(status.is_ok_and(|status| status.success()));
            }
            assert!(!deadline.has_passed(), "{killed} compilers were seen");
            std::thread::sleep(Duration::from_millis(1));
        }
    })
}

/// A preparation that failed for a reason local to the member is retried. Nobody has to reload the plugin.
#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_could_not_prepare_a_plugin_tries_again() {
    let mut cluster = Cluster::started(&Subject::kuorum().with_own_compilation(), 1, &[LONG_REQUEST_TIMEOUT]).await;
    // The plugin fails open. A member that mistook its own failure for the plugin's would let everything pass.
    let file = write_file(&cluster, "probe", &PluginFile::golden("probe").with_manifest(&manifest("open")));
    let killing = kill_compilers(cluster.members[0].id(), |killed| killed > 0);
    let failure = crate::plugin::load_by_api(&cluster, &file, "probe", "{\"value_bytes_max\":0}").await;
    killing.join().unwrap();
    assert!(failure.contains("the compiler was killed"), "{failure}");
    prepared(&cluster, 0, "probe", "candidate", 1).await;
    ask(&cluster.members[0], &["activate", "probe"]).json();

    restart_uncompiled(&mut cluster);
    let killing = kill_compilers(cluster.members[0].id(), |killed| killed > 0);
    cluster.members[0].ready().await;
    let refused = put(&cluster, 0, "/k", "v").await.unwrap_err();
    killing.join().unwrap();
    assert_eq!(refused.message(), "the value is too long");

    // The fault outlasts the request timeout. A request that a fail-open plugin cannot check then passes,
    // and the operator sees it.
    cluster.members[0].flags.push("--election-timeout=500".to_owned());
    restart_uncompiled(&mut cluster);
    let done = Arc::new(AtomicBool::new(false));
    let is_done = Arc::clone(&done);
    let killing = kill_compilers(cluster.members[0].id(), move |_| is_done.load(Ordering::Relaxed));
    cluster.members[0].ready().await;
    put(&cluster, 0, "/k", "v").await.unwrap();
    let health = inspected(&cluster, 0, "probe")["current"]["here"]["health"].clone();
    assert!(health == "preparing" || health == "failed", "{health}");
    done.store(true, Ordering::Relaxed);
    killing.join().unwrap();
    let deadline = HangDeadline::after(3 * BOUND);
    while put(&cluster, 0, "/k", "v").await.is_ok() {
        assert!(!deadline.has_passed(), "it is not asked again");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_is_not_ready_while_it_compiles_an_enforced_guard() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    crate::plugin::load_script(&cluster, 0, crate::plugin::scripts::front_page_script(), &[]).json();
    ask(&cluster.members[0], &["activate", "replicas"]).json();
    cluster.members[0].subject = Subject::kuorum().with_own_compilation();
    restart_uncompiled(&mut cluster);
    let id = cluster.members[0].id();
    let port = cluster.members[0].client_port;
    eventually!(compiler_of(id).is_some(), "nothing is compiled");
    let compiler = compiler_of(id).unwrap().parse().unwrap();
    signal(compiler, "STOP");
    cluster.members[0].ready().await;
    let probe = |path| Answer::ask(port, "GET", path, "Connection: close\r\n", b"");
    let live = probe("/livez").status;
    let ready = probe("/readyz").text();
    signal(compiler, "CONT");
    assert!(live == 200 && ready.contains("[-]admission_plugins"), "{ready}");
    eventually!(probe("/readyz").status == 200, "it never becomes ready");
    put(&cluster, 0, "/apps/web", "3").await.unwrap();
}

/// Starts the only member again, without the code that it had compiled.
fn restart_uncompiled(cluster: &mut Cluster) {
    cluster.members[0].kill();
    std::fs::remove_dir_all(cluster.members[0].data_dir().join("member/plugins")).unwrap();
    cluster.members[0].start();
}
