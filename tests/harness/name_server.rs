//! A DNS server for one domain, and the processes that query it.
//!
//! It answers for `kuorum.test`: SRV records name members at `mPORT.kuorum.test`, and every host there is this machine. A
//! process queries it through a replaced `/etc/resolv.conf`, which needs a private mount.

use std::ffi::OsString;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};

/// The types of records, and the code for a name that is not there.
const ADDRESS: u16 = 1;
const SERVICE: u16 = 33;
const NO_SUCH_NAME: u8 = 3;
/// The name that was asked for, in an answer.
const ASKED_NAME: [u8; 2] = [0xc0, 12];

pub struct NameServer {
    address: Ipv4Addr,
    /// The peer ports of the members.
    // A lock, because the test sets them and the server's thread reads them.
    members: Arc<Mutex<Vec<u16>>>,
}

impl NameServer {
    /// Starts the server. It ends with the test's process.
    ///
    /// # Panics
    /// Panics without the rights to mount and to listen on port 53.
    pub fn start() -> NameServer {
        let mounts = Command::new("unshare").args(["--mount", "true"]).status();
        assert!(mounts.is_ok_and(|status| status.success()), "this test needs the right to mount: run `make test-all`");
        // Other tests may run at the same time.
        let [_, _, high, low] = std::process::id().to_be_bytes();
        let address = Ipv4Addr::new(127, 53, high, low.max(1));
        let socket = UdpSocket::bind((address, 53)).expect("this test may listen on port 53 of a loopback address");
        let members = Arc::<Mutex<Vec<u16>>>::default();
        let known = Arc::clone(&members);
        std::thread::spawn(move || {
            let mut question = [0; 1_500];
            while let Ok((length, from)) = socket.recv_from(&mut question) {
                let ports = known.lock().expect("no thread panics with it").clone();
                if let Some(answer) = answer(&question[..length], &ports) {
                    // Whoever asked may be gone.
                    socket.send_to(&answer, from).ok();
                }
            }
        });
        NameServer { address, members }
    }

    pub fn set_members(&self, ports: &[u16]) {
        ports.clone_into(&mut self.members.lock().expect("no thread panics with it"));
    }

    /// The URL of a member, as the records have it.
    pub fn url_of(port: u16) -> String {
        format!("http://m{port}.kuorum.test:{port}")
    }

    /// The wrapper command for a process that is to query this server. It writes a file to `home`.
    pub fn wrapper(&self, home: &Path) -> Vec<OsString> {
        let settings = home.join("resolv.conf");
        std::fs::write(&settings, format!("nameserver {}\n", self.address)).expect("a test's directory is writable");
        let script = format!("mount --bind {} /etc/resolv.conf && exec \"$@\"", settings.display());
        ["unshare", "--mount", "sh", "-c", &script, "sh"].map(OsString::from).to_vec()
    }
}

/// Answers a question. `None` if it is none.
fn answer(question: &[u8], ports: &[u16]) -> Option<Vec<u8>> {
    let mut name = Vec::new();
    let mut at = 12;
    loop {
        let length = usize::from(*question.get(at)?);
        at += 1;
        if length == 0 {
            break;
        }
        name.push(String::from_utf8_lossy(question.get(at..at + length)?).to_lowercase());
        at += length;
    }
    let kind = u16::from_be_bytes([*question.get(at)?, *question.get(at + 1)?]);
    let records: Vec<Vec<u8>> = match (kind, name.join(".").as_str()) {
        (SERVICE, "_etcd-server._tcp.kuorum.test") => ports.iter().map(|port| service(*port)).collect(),
        (ADDRESS, _) => vec![Ipv4Addr::LOCALHOST.octets().to_vec()],
        _ => Vec::new(),
    };
    let code = if kind == SERVICE && records.is_empty() { NO_SUCH_NAME } else { 0 };
    let count = u8::try_from(records.len()).ok()?;
    let mut answer =
        [&question[..2], &[0x85, 0x80 | code, 0, 1, 0, count, 0, 0, 0, 0], question.get(12..at + 4)?].concat();
    for record in records {
        answer.extend(ASKED_NAME);
        answer.extend([kind.to_be_bytes(), [0, 1], [0, 0], [0, 60]].concat());
        answer.extend(u16::try_from(record.len()).ok()?.to_be_bytes());
        answer.extend(record);
    }
    Some(answer)
}

/// Priority, weight, port and host of a member.
fn service(port: u16) -> Vec<u8> {
    let mut record = vec![0, 0, 0, 1];
    record.extend(port.to_be_bytes());
    for part in [format!("m{port}").as_str(), "kuorum", "test", ""] {
        record.push(u8::try_from(part.len()).expect("these are short"));
        record.extend(part.as_bytes());
    }
    record
}
