//! A WebDAV server for backup target plugins: rclone, with Basic authentication. It keeps its files in a directory.

use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use crate::clock::Deadline;
use crate::ports::free_ports;
use crate::s3::write_private;
use crate::subject::isolated;

const PASSWORD: &str = "s3cret-of-the-tests";
const STARTED_WITHIN: Duration = Duration::from_secs(30);

/// A running server. It ends when dropped.
pub struct WebDav {
    child: Child,
    home: tempfile::TempDir,
    port: u16,
}

impl WebDav {
    pub fn started() -> WebDav {
        let home = tempfile::tempdir().expect("a directory can be made");
        let files = home.path().join("files");
        std::fs::create_dir(&files).expect("the directory is new");
        let (port, _) = free_ports();
        let child = isolated("rclone")
            .args([
                "serve",
                "webdav",
                "--config=",
                "--quiet",
                "--dir-cache-time=0s",
                "--user=tester",
                "--pass",
                PASSWORD,
            ])
            .arg(format!("--addr=127.0.0.1:{port}"))
            .arg(files)
            .stdin(Stdio::null())
            .spawn()
            .expect("rclone runs: `make setup` installs it");
        let deadline = Deadline::after(STARTED_WITHIN);
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            assert!(!deadline.has_passed(), "the server does not listen");
            std::thread::sleep(Duration::from_millis(50));
        }
        WebDav { child, home, port }
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// The directory that it serves.
    pub fn files(&self) -> PathBuf {
        self.home.path().join("files")
    }

    /// Writes the credentials for this server, as members read them, under the name `dav`.
    pub fn credentials(&self) -> PathBuf {
        let path = self.home.path().join("credentials.toml");
        let basic = format!("{{ user = \"tester\", password = \"{PASSWORD}\" }}");
        write_private(&path, &format!("[dav]\nserver = \"{}\"\nbasic = {basic}\n", self.url()));
        path
    }
}

impl Drop for WebDav {
    fn drop(&mut self) {
        // It may have ended by itself.
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
