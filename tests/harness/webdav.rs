//! A WebDAV server for backup target plugins: rclone, with Basic authentication. It keeps its files in a directory.

use std::path::PathBuf;
use std::process::Stdio;

use crate::ports::free_ports;
use crate::process::KillOnDrop;
use crate::s3::write_private;
use crate::socket::wait_for_listener;
use crate::subject::isolated;

const PASSWORD: &str = "s3cret-of-the-tests";
/// The variables that give a member the login.
pub const VARIABLES: [(&str, &str); 2] = [("WEBDAV_USER", "tester"), ("WEBDAV_PASSWORD", PASSWORD)];

/// A running server. It ends when dropped.
pub struct WebDav {
    _child: KillOnDrop,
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
        wait_for_listener(port);
        WebDav { _child: KillOnDrop(child), home, port }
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
