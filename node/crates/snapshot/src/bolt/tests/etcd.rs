//! A real etcd reads our file, and we read its own. The test passes silently without an etcd. `make oracle` builds
//! one, and `KUORUM_ORACLE_DIR` names its directory.

use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::*;

/// A protobuf message, built field by field. Leaves out fields that are zero or empty.
#[derive(Default)]
struct Message(Vec<u8>);

impl Message {
    fn varint(&mut self, mut number: u64) {
        while number > 0x7f {
            self.0.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        self.0.push(number.to_le_bytes()[0]);
    }

    fn number(mut self, field: u64, number: u64) -> Self {
        if number != 0 {
            self.varint(field << 3);
            self.varint(number);
        }
        self
    }

    fn bytes(mut self, field: u64, bytes: &[u8]) -> Self {
        if !bytes.is_empty() {
            self.varint(field << 3 | 2);
            self.varint(bytes.len() as u64);
            self.0.extend_from_slice(bytes);
        }
        self
    }
}

/// The key of a change in the bucket `key`. `meta` has compacted revisions in the same form.
fn revision(main: u64, sub: u64) -> Vec<u8> {
    [&main.to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat()
}

/// The record of a put: the revision, and the encoded `KeyValue`.
fn put(at: (u64, u64), key: &str, value: &[u8], created: u64, version: u64, lease: u64) -> (Vec<u8>, Vec<u8>) {
    let message = Message::default().bytes(1, key.as_bytes()).number(2, created).number(3, at.0).number(4, version);
    (revision(at.0, at.1), message.bytes(5, value).number(6, lease).0)
}

const LEASE: u64 = 0x1234;
const LAST_REVISION: u64 = 3_008;
const MEMBER: u64 = 0x8e9e_05c5_2164_694d;

/// A history that was compacted at revision 3. The first version of `a` is gone.
fn keys() -> Records {
    let mut records = vec![
        put((3, 0), "a", b"second", 2, 2, 0),
        put((4, 0), "b", b"leased", 4, 1, LEASE),
        put((5, 0), "c", b"one txn", 5, 1, 0),
        put((5, 1), "d", b"one txn", 5, 1, 0),
        ([revision(6, 0), b"t".to_vec()].concat(), Message::default().bytes(1, b"a").0),
        put((7, 0), "large", &[b'x'; 20_000], 7, 1, 0),
        put((8, 0), "a", b"again", 8, 1, 0),
    ];
    // These records fill leaves of one page and of several pages.
    let many = (9..=LAST_REVISION).map(|at| {
        let value = vec![b'm'; usize::try_from(if at < 1_000 { 200 } else { at }).unwrap()];
        put((at, 0), &format!("many/{at}"), &value, at, 1, 0)
    });
    records.extend(many);
    records
}

/// All buckets of etcd 3.7.
fn buckets() -> Vec<(&'static str, Records)> {
    let record = |key: &str, value: &[u8]| (key.as_bytes().to_vec(), value.to_vec());
    let lease = Message::default().number(1, LEASE).number(2, 5_000).0;
    let alarm = Message::default().number(1, MEMBER).number(2, 1).0;
    let user = Message::default().bytes(1, b"root").bytes(2, b"hash").bytes(3, b"root").0;
    let permission = Message::default().number(1, 2).bytes(2, b"a").bytes(3, b"b").0;
    let role = Message::default().bytes(1, b"reader").bytes(2, &permission).0;
    let member = format!(r#"{{"id":{MEMBER},"peerURLs":["http://127.0.0.1:1"],"name":"old"}}"#);
    vec![
        ("key", keys()),
        (
            "meta",
            vec![
                record("confState", format!(r#"{{"voters":[{MEMBER}],"auto_leave":false}}"#).as_bytes()),
                record("consistent_index", &4_000_u64.to_be_bytes()),
                record("finishedCompactRev", &revision(3, 0)),
                record("scheduledCompactRev", &revision(3, 0)),
                record("storageVersion", b"3.7.0"),
                record("term", &5_u64.to_be_bytes()),
            ],
        ),
        ("lease", vec![(LEASE.to_be_bytes().to_vec(), lease)]),
        ("alarm", vec![(alarm, Vec::new())]),
        ("auth", vec![record("authEnabled", &[0]), record("authRevision", &7_u64.to_be_bytes())]),
        ("authUsers", vec![record("root", &user)]),
        ("authRoles", vec![record("reader", &role)]),
        ("members", vec![record(&format!("{MEMBER:x}"), member.as_bytes())]),
        ("members_removed", vec![record("1f", b"removed")]),
        (
            "cluster",
            vec![record("clusterVersion", b"3.7.0"), record("downgrade", br#"{"target-version":"","enabled":false}"#)],
        ),
    ]
}

/// The binaries of a real etcd, and their working directory.
struct Oracle {
    binaries: PathBuf,
    directory: tempfile::TempDir,
    client_url: String,
    peer_url: String,
}

impl Oracle {
    fn find() -> Self {
        let default = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../target/oracle");
        let binaries = std::env::var_os("KUORUM_ORACLE_DIR").map_or(default, PathBuf::from);
        assert!(binaries.join("etcd").exists(), "there is no etcd in {}: run `make oracle`", binaries.display());
        // Both listeners stay open until both ports are known, or the ports could be equal.
        let listeners = [(), ()].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [client_url, peer_url] = listeners.map(|listener| format!("http://{}", listener.local_addr().unwrap()));
        let directory = tempfile::tempdir().unwrap();
        Self { binaries, directory, client_url, peer_url }
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).to_str().unwrap().to_owned()
    }

    /// Runs a binary. Returns its stdout, or its stderr if it failed.
    fn run(&self, binary: &str, args: &[&str]) -> Result<String, String> {
        let mut command = Command::new(self.binaries.join(binary));
        command.args(args).env("ETCD_VERIFY", "all");
        if binary == "etcdctl" {
            command.args(["--endpoints", &self.client_url]);
        }
        let output = command.output().unwrap();
        let text = |bytes| String::from_utf8_lossy(bytes).trim_end().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    fn ctl(&self, command: &str) -> Result<String, String> {
        self.run("etcdctl", &command.split(' ').collect::<Vec<_>>())
    }

    fn restore(&self, snapshot: &str) {
        let peer_url = &self.peer_url;
        let cluster = format!("default={peer_url}");
        let data = self.path("data");
        let flags = ["--data-dir", &data, "--initial-cluster", &cluster, "--initial-advertise-peer-urls", peer_url];
        self.run("etcdutl", &[&["snapshot", "restore", snapshot][..], &flags].concat()).unwrap();
    }

    fn start(&self) -> Server {
        let log = File::create(self.path("log")).unwrap();
        let (clients, peers) = (&self.client_url, &self.peer_url);
        let server = Command::new(self.binaries.join("etcd"))
            .args(["--data-dir", &self.path("data"), "--listen-peer-urls", peers])
            .args(["--listen-client-urls", clients, "--advertise-client-urls", clients])
            .env("ETCD_VERIFY", "all")
            .stderr(Stdio::from(log))
            .spawn();
        let server = Server(server.unwrap());
        let healthy = (0..20).any(|_| self.ctl("endpoint status").is_ok());
        assert!(healthy, "{}", std::fs::read_to_string(self.path("log")).unwrap());
        server
    }
}

/// A running etcd. It is stopped when the test ends.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

fn open(path: &str) -> Result<BoltReader, BoltReadError> {
    BoltReader::open(File::open(path).unwrap())
}

#[test]
#[ignore = "needs etcd"]
fn etcd_runs_on_our_file_and_we_read_its_own() {
    let oracle = Oracle::find();
    let snapshot = oracle.path("snapshot");
    let mut file = HashingWriter::new(File::create(&snapshot).unwrap());
    file.write_all(&written(&buckets())).unwrap();
    let (mut file, hash) = file.finish();
    file.write_all(&hash).unwrap();

    let status = oracle.run("etcdutl", &["snapshot", "status", "-w", "json", &snapshot]).unwrap();
    assert!(status.contains(r#""revision":3008,"totalKey":3005,"#), "{status}");
    assert!(status.ends_with(r#""version":"3.7.0"}"#), "{status}");
    oracle.restore(&snapshot);
    let server = oracle.start();
    answers_from_the_file(&oracle);
    keeps_writing(&oracle);

    let (theirs, database) = (oracle.path("theirs"), oracle.path("data/member/snap/db"));
    oracle.ctl(&format!("snapshot save {theirs}")).unwrap();
    assert!(matches!(open(&database), Err(BoltReadError::InUse)));
    drop(server);
    for (path, has_hash) in [(theirs, true), (database, false)] {
        let reader = open(&path).unwrap();
        assert_eq!(reader.check_hash().unwrap(), has_hash);
        let names: Vec<_> = reader.root().unwrap().buckets().map(|name| name.unwrap()).collect();
        let mut expected: Vec<_> = buckets().iter().map(|(name, _)| name.as_bytes()).collect();
        expected.sort_unstable();
        assert_eq!(names, expected);
        // Untouched records are as we wrote them, and `new` is there.
        let found = records_of(&bucket(&reader, "key"));
        assert_eq!(found[..5], [&keys()[1..4], &keys()[5..7]].concat());
        assert_eq!(found[5], put((LAST_REVISION + 1, 0), "new", b"value", LAST_REVISION + 1, 1, 0));
        assert_eq!(
            bucket(&reader, "meta").get(b"finishedCompactRev").unwrap().unwrap(),
            revision(LAST_REVISION + 2, 0)
        );
    }
}

fn answers_from_the_file(oracle: &Oracle) {
    let answer = |command: &str| oracle.ctl(command).unwrap();
    assert_eq!(answer("get a"), "a\nagain");
    assert_eq!(answer("get a --rev=3"), "a\nsecond");
    assert_eq!(answer("get a --rev=6"), "");
    assert!(oracle.ctl("get a --rev=2").unwrap_err().contains("required revision has been compacted"));
    assert_eq!(answer("get large --print-value-only").len(), 20_000);
    assert_eq!(answer("get many/ --prefix --keys-only --rev=1008").split_whitespace().count(), 1_000);
    assert!(answer("lease timetolive 1234 --keys").contains("granted with TTL(5000s)"));
    assert!(answer("lease timetolive 1234 --keys").ends_with("attached keys([b])"));
    assert!(answer("alarm list").ends_with("alarm:NOSPACE"));
    assert!(answer("member list").contains("started, default"));
    assert_eq!(answer("user list"), "root");
    assert!(answer("role get reader").contains("[a, b)"));
}

/// Changes and deletes most of the file's content.
fn keeps_writing(oracle: &Oracle) {
    let answer = |command: &str| oracle.ctl(command).unwrap();
    assert!(oracle.ctl("put new value").unwrap_err().contains("space exceeded"));
    answer("alarm disarm");
    answer("put new value");
    assert_eq!(answer("del many/ --prefix"), "3000");
    answer(&format!("compaction {} --physical", LAST_REVISION + 2));
    assert_eq!(answer("get a"), "a\nagain");
}
