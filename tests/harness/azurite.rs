//! Azurite, Microsoft's emulator of Azure Blob Storage, with telemetry off. It keeps its blobs in a directory.

use std::process::Stdio;

use crate::ports::free_ports;
use crate::process::KillOnDrop;
use crate::socket::wait_for_listener;
use crate::subject::{isolated, target_dir};

const ACCOUNT: &str = "tester";
/// The account's key, in base64.
pub const KEY: &str = "a2V5LW9mLXRoZS10ZXN0cw==";
const VERSION: &str = "2021-12-02";
const CONTAINER: &str = "backups";
/// An expiry that no test reaches.
pub const FAR_EXPIRY: &str = "2200-01-01T00:00:00Z";

/// A running server with one container. It ends when dropped.
pub struct Azurite {
    _child: KillOnDrop,
    _home: tempfile::TempDir,
    port: u16,
}

impl Azurite {
    pub fn started() -> Azurite {
        let program = target_dir().join("tools/azurite/node_modules/.bin/azurite-blob");
        let home = tempfile::tempdir().expect("a directory can be made");
        let (port, _) = free_ports();
        let child = isolated(program)
            .args(["--disableTelemetry", "--silent", "--blobHost", "127.0.0.1", "--blobPort", &port.to_string()])
            .arg("--location")
            .arg(home.path())
            .env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{KEY}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("Azurite runs: `make setup` installs it");
        let server = Azurite { _child: KillOnDrop(child), _home: home, port };
        wait_for_listener(port);
        let signature = signature(&format!("{ACCOUNT}\ncw\nb\nc\n\n{FAR_EXPIRY}\n\n\n{VERSION}\n\n"));
        let query = format!("restype=container&sv={VERSION}&ss=b&srt=c&sp=cw&se={FAR_EXPIRY}&sig={signature}");
        let mut create = isolated("curl");
        create.args(["--silent", "--show-error", "--fail-with-body", "-X", "PUT"]);
        let created = create.arg(format!("{}?{query}", server.container_url())).output().expect("curl runs");
        assert!(created.status.success(), "{created:?}");
        server
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// The URL of a prefix in the container, as `--backup-to` takes it.
    pub fn backup_url(&self, prefix: &str) -> String {
        format!("azure://{ACCOUNT}/{CONTAINER}/{prefix}?endpoint={}/{ACCOUNT}", self.url())
    }

    pub fn container_url(&self) -> String {
        format!("{}/{ACCOUNT}/{CONTAINER}", self.url())
    }
}

/// A SAS token for the container. It ends with its signature.
pub fn sas(permissions: &str, expiry: &str) -> String {
    let signed = format!("{permissions}\n\n{expiry}\n/blob/{ACCOUNT}/{CONTAINER}\n\n\n\n{VERSION}\nc\n\n\n\n\n\n\n");
    format!("sv={VERSION}&sr=c&sp={permissions}&se={expiry}&sig={}", signature(&signed))
}

/// Signs a text with the account's key, for a URL.
fn signature(text: &str) -> String {
    let script = "const [, key, text] = process.argv;
        const hmac = require('crypto').createHmac('sha256', Buffer.from(key, 'base64')).update(text);
        process.stdout.write(encodeURIComponent(hmac.digest('base64')))";
    let signed = isolated("node").args(["-e", script, KEY, text]).output().expect("Node.js runs");
    assert!(signed.status.success(), "{signed:?}");
    String::from_utf8(signed.stdout).expect("it is percent-encoded")
}
