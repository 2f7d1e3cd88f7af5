//! The plugins and the SDK that the binary carries. The binary needs nothing else. `make builtins-quick` compares
//! them with their source.

use std::path::Path;

use kuorum_tests::guide::{Shell, pin_dependencies};
use kuorum_tests::ports::free_ports;
use kuorum_tests::s3::S3;
use kuorum_tests::subject::workspace;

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
