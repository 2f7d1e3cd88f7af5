//! An S3-compatible server for backup target plugins. It keeps its buckets in a directory.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use crate::ports::free_ports;
use crate::process::KillOnDrop;
use crate::socket::wait_for_listener;
use crate::subject::{isolated, oracle};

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
        let child = isolated(oracle("versitygw"))
            .arg("--iam-dir")
            .arg(home.path())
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

    /// Starts a relay to this server, and returns its URL. It lasts as long as the process. `delay` gets the first line
    /// of each request, which waits until that call returns. With false, its connection is closed.
    pub fn relay(&self, delay: impl Fn(&str) -> bool + Send + Sync + 'static) -> String {
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("loopback has a free port");
        let url = format!("http://{}", listener.local_addr().expect("a bound listener has an address"));
        let (port, delay) = (self.port, Arc::new(delay));
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let delay = Arc::clone(&delay);
                // Either side may close a connection.
                std::thread::spawn(move || relay(&client, port, &*delay).ok());
            }
        });
        url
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

    /// Adds an access key with all rights.
    pub fn add_key(&self, id: &str, secret: &str) {
        let account = format!("<Account><Access>{id}</Access><Secret>{secret}</Secret><Role>admin</Role></Account>");
        self.curl("/create-user", &["-X", "PATCH", "--data", &account]);
    }

    pub fn revoke_key(&self, id: &str) {
        self.curl(&format!("/delete-user?access={id}"), &["-X", "PATCH"]);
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

fn relay(mut client: &TcpStream, port: u16, delay: &(dyn Fn(&str) -> bool + Sync)) -> io::Result<()> {
    let server = &TcpStream::connect(("127.0.0.1", port))?;
    [client, server].iter().try_for_each(|stream| stream.set_nodelay(true))?;
    std::thread::scope(|scope| {
        scope.spawn(move || io::copy(&mut &*server, &mut &*client).and(client.shutdown(Shutdown::Both)).ok());
        let mut piece = vec![0; 256 << 10];
        while let Ok(count @ 1..) = client.read(&mut piece) {
            // A client sends its next request only after the answer, so a request begins a piece.
            let line = String::from_utf8_lossy(&piece[..count.min(1_024)]);
            let passes = line.lines().next().filter(|line| line.ends_with(" HTTP/1.1")).is_none_or(delay);
            if !passes || (&*server).write_all(&piece[..count]).is_err() {
                break;
            }
        }
        server.shutdown(Shutdown::Both)
    })
}

/// Writes a file that only its owner may read.
pub fn write_private(path: &Path, text: &str) {
    std::fs::write(path, text).expect("the file can be written");
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).expect("the file is the test's own");
}
