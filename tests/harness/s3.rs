//! An S3-compatible server for backup target plugins. It keeps its buckets in a directory.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::ports::free_ports;
use crate::process::KillOnDrop;
use crate::socket::wait_for_listener;
use crate::subject::oracle;

/// The variables that give a member the key.
pub const VARIABLES: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET)];
const KEY_ID: &str = "tester";
const SECRET: &str = "s3cret-of-the-tests";

/// A running server. It ends when dropped.
pub struct S3 {
    _child: KillOnDrop,
    home: tempfile::TempDir,
    port: u16,
}

impl S3 {
    pub fn started() -> S3 {
        let home = tempfile::tempdir().expect("a directory can be made");
        let dirs = ["buckets", "sidecar", "versions"].map(|name| home.path().join(name));
        dirs.iter().for_each(|dir| std::fs::create_dir(dir).expect("the directory is new"));
        let [buckets, sidecar, versions] = dirs;
        let (port, _) = free_ports();
        let child = Command::new(oracle("versitygw"))
            .args(["--access", KEY_ID, "--secret", SECRET, "--port", &format!("127.0.0.1:{port}"), "--quiet", "posix"])
            .arg("--sidecar")
            .arg(sidecar)
            .arg("--versioning-dir")
            .arg(versions)
            .arg(buckets)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("the program runs");
        wait_for_listener(port);
        S3 { _child: KillOnDrop(child), home, port }
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Sends a signed request with curl. Returns what it prints.
    pub fn curl(&self, path: &str, words: &[&str]) -> String {
        let user = format!("{KEY_ID}:{SECRET}");
        let output = Command::new("curl")
            .args([
                "--silent",
                "--show-error",
                "--fail-with-body",
                "--aws-sigv4",
                "aws:amz:us-east-1:s3",
                "--user",
                &user,
            ])
            .args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"])
            .args(words)
            .arg(format!("{}{path}", self.url()))
            .output()
            .expect("curl runs");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{path}: {text} {}", String::from_utf8_lossy(&output.stderr));
        text
    }

    /// Makes a bucket whose objects can be locked.
    pub fn make_bucket(&self, name: &str) {
        self.curl(&format!("/{name}"), &["-X", "PUT", "-H", "x-amz-bucket-object-lock-enabled: true"]);
    }

    /// Writes the credentials for this server, as members read them, under the name `s3`.
    pub fn credentials(&self) -> PathBuf {
        self.credentials_with(SECRET)
    }

    /// Writes credentials with a secret that may be wrong.
    pub fn credentials_with(&self, secret: &str) -> PathBuf {
        let path = self.home.path().join(format!("{}.toml", secret.len()));
        let aws =
            format!("{{ access_key_id = \"{KEY_ID}\", secret_access_key = \"{secret}\", region = \"us-east-1\" }}");
        write_private(&path, &format!("[s3]\nserver = \"{}\"\naws = {aws}\n", self.url()));
        path
    }
}

/// Writes a file that only its owner may read.
pub fn write_private(path: &Path, text: &str) {
    std::fs::write(path, text).expect("the file can be written");
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).expect("the file is the test's own");
}
