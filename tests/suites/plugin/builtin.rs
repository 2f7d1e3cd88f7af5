//! The plugins and the SDK that the binary carries. The binary needs nothing else. `make builtins-quick` compares
//! them with their source.

use std::path::Path;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::guide::{Shell, pin_dependencies};
use kuorum_tests::ports::free_ports;
use kuorum_tests::s3::S3;
use kuorum_tests::subject::{Subject, workspace};
use serde_json::json;

use crate::plugin::{FAR_DEADLINE, load, put};

/// A shell in an empty directory, with a copy of the binary that has no source around it.
struct Bare(Shell);

impl Bare {
    fn start(home: &Path) -> Bare {
        let mut bare = Bare(Shell::start(home, Vec::new()));
        // With the same mtime, the copy finds the plugins that other tests have compiled.
        bare.run("mkdir bin empty && cp -p target/release/kuorum bin && rm -r target Makefile node tests plugin-sdk");
        bare.run("export PATH=$PWD/bin:$PATH && cd empty");
        bare
    }

    fn run(&mut self, command: &str) -> String {
        let (printed, status) = self.0.run(command);
        assert_eq!(status, 0, "{command}\n{}", printed.join("\n"));
        printed.join("\n")
    }

    /// Makes the commands after it use a new member's ports.
    fn choose_ports(&mut self) {
        let (client, peer) = free_ports();
        let client = format!("http://127.0.0.1:{client}");
        let peer = format!("http://127.0.0.1:{peer}");
        self.run(&format!(
            "export ETCD_LISTEN_CLIENT_URLS={client} ETCD_ADVERTISE_CLIENT_URLS={client} ETCD_LISTEN_PEER_URLS={peer} \
             ETCD_INITIAL_ADVERTISE_PEER_URLS={peer} ETCD_INITIAL_CLUSTER=default={peer} ETCDCTL_ENDPOINTS={client} \
             KUORUM_ENDPOINTS={client}"
        ));
    }

    fn serve(&mut self, flags: &str) {
        self.run(&format!("kuorum {flags} >>log 2>&1 &"));
        self.0.wait_until_healthy("log");
    }
}

#[test]
#[ignore = "needs an S3 server"]
fn the_binary_alone_enforces_a_policy_and_restores_from_a_bucket() {
    let home = tempfile::tempdir().unwrap();
    let s3 = S3::started();
    s3.make_bucket("backups");
    let credentials = s3.credentials().display().to_string();
    let mut shell = Bare::start(home.path());
    assert!(shell.run("kuorum plugin builtins").contains("builtin:backup-s3"));
    assert!(shell.run("kuorum plugin builtins backup-s3").contains("## IAM permissions"));

    shell.choose_ports();
    shell.serve(&format!("--plugin-credentials {credentials}"));
    shell.run(r#"kuorum plugin load builtin:admission-guard --config-json '{"value_bytes_max": [{"prefix": "", "bytes": 3}]}'"#);
    shell.run("kuorum plugin activate admission-guard");
    assert!(shell.run("etcdctl put k old && ! etcdctl put k long").contains("InvalidArgument"));

    let bucket = format!(r#"--config-json '{{"bucket": "backups"}}' --http store={} --credentials store=s3"#, s3.url());
    shell.run(&format!("kuorum plugin load builtin:backup-s3 {bucket} && kuorum plugin activate backup-s3"));
    shell.run("etcdctl put k new && kuorum backup now");
    shell.run("kill -KILL $!; wait; rm -r default.etcd");

    shell.choose_ports();
    let refused = shell.run("! kuorum --restore-from builtin:backup-s3 --data-dir refused.etcd");
    assert!(refused.contains("by --restore-settings or --initial-policies"), "{refused}");
    shell.run(&format!(
        "kuorum snapshot restore --from builtin:backup-s3 {bucket} --credentials-file {credentials} --data-dir new.etcd \
         --initial-cluster $ETCD_INITIAL_CLUSTER --initial-advertise-peer-urls $ETCD_LISTEN_PEER_URLS"
    ));
    shell.serve("--data-dir new.etcd");
    assert_eq!(shell.run("etcdctl get k --print-value-only").trim(), "new");
}

#[test]
#[ignore = "needs Rust's Wasm target"]
fn a_new_project_builds_after_a_move_into_another_workspace() {
    let home = tempfile::tempdir().unwrap();
    let mut shell = Bare::start(home.path());
    shell.run("kuorum plugin new moved");
    pin_dependencies(&home.path().join("empty/moved"));
    shell.run("kuorum plugin build --path moved && mv moved/moved.wasm before.wasm");
    shell.run(&format!("! grep -rF -e {} -e {} moved", home.path().display(), workspace().display()));
    shell.run(
        "mkdir other && printf '[workspace]\\nmembers = []\\n' > other/Cargo.toml && mv moved other && cd other/moved",
    );
    shell.run("kuorum plugin build && cmp moved.wasm ../../before.wasm");
    let earlier = workspace().join("plugin-sdk/tests");
    shell.run(&format!("kuorum plugin sdk && cp -r {} sdk", earlier.display()));
    let tested = shell.run("cargo test --quiet --package kuorum-plugin-sdk --features any-error --test 'release_*'");
    assert!(tested.contains("2 passed"), "{tested}");
}

/// Prints in a module, without a newline, and more than a call may. Overflows on a large store.
const TALKER: &str = r#"
use kuorum_plugin_sdk::compaction::{Compaction, Input, Plan};
use kuorum_plugin_sdk::{Failure, NoConfig, Plugin};

mod space {
    #[inline(never)]
    pub fn free_bytes(input: &super::Input) -> u64 {
        print!("the store has ");
        println!("{} bytes", input.db_bytes);
        std::dbg!(input.quota_bytes) - input.db_bytes
    }
}

struct Talker;

impl Plugin for Talker {
    type Config = NoConfig;
    fn new(_: NoConfig) -> Result<Self, Failure> {
        Ok(Self)
    }
}

impl Compaction for Talker {
    fn plan_compaction(&mut self, input: &Input) -> Result<Plan, Failure> {
        let free_bytes = space::free_bytes(input);
        if input.db_bytes == 7 {
            (0..11_000).for_each(|_| println!("x"));
        }
        eprint!("done");
        Ok(Plan::wait_for(std::time::Duration::from_mins(1), format!("{free_bytes} bytes are free")))
    }
}

kuorum_plugin_sdk::export!(Talker: compaction);
"#;

#[test]
#[ignore = "needs Rust's Wasm target"]
fn a_plugin_of_the_packaged_sdk_prints_to_its_log_and_fails_on_an_overflow() {
    let home = tempfile::tempdir().unwrap();
    let project = home.path().join("empty/talker");
    let mut shell = Bare::start(home.path());
    // The plugin's build compiles both packages, so cargo need not verify them.
    shell.run(&format!(
        "cargo package --quiet --no-verify --allow-dirty --manifest-path {}/Cargo.toml --target-dir packed \
         --package kuorum-plugin-support --package kuorum-plugin-sdk",
        workspace().display()
    ));
    let files = shell.run("for crate in packed/package/*.crate; do tar -xvf $crate; done");
    let is_expected = |file: &&str| {
        [".rs", ".wit", ".md", ".toml", ".toml.orig", ".lock", "/LICENSE", "/.cargo_vcs_info.json"]
            .iter()
            .any(|ending| file.ends_with(ending))
    };
    assert_eq!(Vec::from_iter(files.lines().filter(|file| !is_expected(file))), [""; 0]);
    assert_eq!(files.matches("/LICENSE").count(), 2, "{files}");

    shell.run("mv kuorum-plugin-sdk-* sdk && mv kuorum-plugin-support-* support");
    shell.run("kuorum plugin new talker --kind compaction --sdk sdk && cd talker");
    shell.run(r#"printf '[patch.crates-io]\nkuorum-plugin-support.path = "../support"\n' >> Cargo.toml"#);
    pin_dependencies(&project);
    std::fs::write(project.join("src/lib.rs"), TALKER).unwrap();
    shell.run("kuorum plugin build");

    let plugin = format!("talker.wasm {}", FAR_DEADLINE.join(" "));
    let test = |db_bytes: u64| {
        let questions = json!({ "compaction": [{ "quota_bytes": 10, "db_bytes": db_bytes }] });
        format!("echo '{questions}' > questions.json; kuorum plugin test {plugin} --questions questions.json")
    };
    let tested = shell.run(&test(4));
    for text in ["the store has 4 bytes", "[src/lib.rs:10:9] input.quota_bytes = 10", "done", "6 bytes are free"] {
        assert!(tested.contains(text), "{text}: {tested}");
    }
    let flooded = shell.run(&test(7));
    assert!(flooded.contains("too many lines") && flooded.contains("3 bytes are free"), "{flooded}");
    let (overflowed, status) = shell.0.run(&format!("{} --output json", test(11)));
    let overflowed = overflowed.join("\n");
    assert!(status != 0 && overflowed.contains("attempt to subtract with overflow"), "{overflowed}");
    assert!(overflowed.contains("talker::space::free_bytes"), "{overflowed}");

    // Without a quota, the preflight check overflows. It writes nothing to the log, so the refusal has the message.
    let refused = kuorum_tests::block_on(async {
        let cluster = Cluster::started(&Subject::kuorum(), 1, &["--quota-backend-bytes=-1"]).await;
        put(&cluster, 0, "key", "value").await.unwrap();
        load(&cluster, 0, &project.join("talker.wasm"), &FAR_DEADLINE)
    });
    assert!(refused.refusal().contains("attempt to subtract with overflow"), "{refused:?}");

    let simulated = shell.run(&format!("kuorum plugin simulate {plugin} --for 1h"));
    assert!(simulated.contains("talker logs: the store has"), "{simulated}");
    assert_eq!(simulated.matches("talker logs: ").count(), 50, "{simulated}");

    // Glob imports and a plugin's own macro are compatible with the macros that print.
    std::fs::copy(home.path().join("empty/sdk/tests/release_1f2b27b0.rs"), project.join("src/lib.rs")).unwrap();
    shell.run("echo 'admission.match = [{ ops = [\"put\"], prefix = \"\" }]' >> plugin.toml && kuorum plugin build");
}
