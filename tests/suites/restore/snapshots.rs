//! Snapshots go from a real etcd to Kuorum and back, with each one's own tools. Nothing may be lost on the way.

use std::path::Path;
use std::process::Command;

use kuorum_proto::etcdserverpb::PutRequest;
use kuorum_tests::etcdctl::{Printed, etcdctl, etcdutl, save};
use kuorum_tests::kv;
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;

/// The revision of the last compaction. It is the revision of a deletion.
const COMPACTED: i64 = 7;
/// The newest revision.
const NEWEST: i64 = 16;

pub(crate) fn done(printed: Printed) -> String {
    assert!(printed.success, "{printed:?}");
    printed.stdout
}

/// Runs the binary under test.
pub(crate) fn kuorum(arguments: &[&str]) -> Printed {
    kuorum_tests::etcdctl::run(Command::new(Subject::kuorum().binary).args(arguments))
}

/// Makes every kind of change. Returns the leases.
fn fill(endpoint: &str) -> Vec<String> {
    let run = |line: &str| done(etcdctl(endpoint, &line.split(' ').collect::<Vec<_>>()));
    let grant = |ttl: &str| run(&format!("lease grant {ttl}")).split(' ').nth(1).unwrap().to_owned();
    let leases = vec![grant("5000"), grant("6000")];
    for line in ["put a 1", "put b 1", "put c 1", "del b", "put b again", "del c", "put d 1", "put a 2"] {
        run(line);
    }
    run(&format!("put leased 1 --lease={}", leases[0]));
    run(&format!("compact {COMPACTED} --physical"));
    run(&format!("put leased 2 --lease={}", leases[1]));
    let large = "v".repeat(20_000);
    done(etcdctl(endpoint, &["put", "large", &large]));
    for line in ["del a", "put a 3", "del d", "put e 1"] {
        run(line);
    }
    leases
}

/// Reads everything that must be the same on either side.
fn told(endpoint: &str, leases: &[String]) -> Vec<String> {
    let read = |revision: i64| etcdctl(endpoint, &["get", "", "--prefix", &format!("--rev={revision}")]);
    assert!(read(COMPACTED - 1).stderr.contains("compacted"));
    let mut told = vec![done(read(COMPACTED))];
    // Only the process that compacted remembers the hash of the compacted revision itself.
    for revision in COMPACTED + 1..=NEWEST {
        told.push(done(read(revision)));
        let revision = format!("--rev={revision}");
        let hash = done(etcdctl(endpoint, &["endpoint", "hashkv", &revision]));
        told.push(format!("{revision}: {}", hash.split_once(',').unwrap().1));
    }
    for lease in leases {
        let shown = done(etcdctl(endpoint, &["lease", "timetolive", lease, "--keys"]));
        let granted = shown.split("remaining").next().unwrap();
        let keys = shown.split("keys").last().unwrap();
        told.push(format!("{granted}{keys}"));
    }
    told
}

/// The flags of a restore that fit this unstarted member.
pub(crate) fn restore_flags(member: &Member, file: &Path) -> Vec<String> {
    let dir = member.data_dir().display();
    let url = member.advertised_peer_url();
    let cluster = format!("--initial-cluster={}={url}", member.name);
    let flags = [format!("--data-dir={dir}"), format!("--name={}", member.name), cluster];
    let words = ["snapshot", "restore", file.to_str().unwrap()].map(str::to_owned);
    words.into_iter().chain(flags).chain([format!("--initial-advertise-peer-urls={url}")]).collect()
}

pub(crate) fn words(flags: &[String]) -> Vec<&str> {
    flags.iter().map(String::as_str).collect()
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_store_goes_from_etcd_to_kuorum_and_back() {
    let source = Member::started(&Subject::etcd(), &[]).await;
    let leases = fill(&source.endpoint());
    let expected = told(&source.endpoint(), &leases);
    let first = save(&source.endpoint(), source.home(), "etcd.db");
    let bytes = std::fs::read(&first).unwrap();
    let status = |file: &Path, format: &str| {
        let arguments = ["snapshot", "status", file.to_str().unwrap(), "-w", format];
        (done(kuorum(&arguments)), done(etcdutl(source.home(), &arguments)))
    };
    for format in ["simple", "table", "json", "fields"] {
        let (ours, etcds) = status(&first, format);
        assert_eq!(ours, etcds);
    }

    let mut kuorum_member = Member::new(&Subject::kuorum(), &[]);
    done(kuorum(&words(&restore_flags(&kuorum_member, &first))));
    assert_eq!(std::fs::read(&first).unwrap(), bytes, "the source has changed");
    kuorum_member.start_ready().await;
    assert_eq!(told(&kuorum_member.endpoint(), &leases), expected);
    let again = kuorum(&words(&restore_flags(&kuorum_member, &first)));
    assert!(!again.success && again.stderr.contains("not empty"), "{again:?}");

    let second = save(&kuorum_member.endpoint(), source.home(), "kuorum.db");
    let (ours, etcds) = status(&second, "json");
    assert_eq!(ours, etcds);
    let mut etcd = Member::new(&Subject::etcd(), &[]);
    done(etcdutl(source.home(), &words(&restore_flags(&etcd, &second))));
    etcd.start_ready().await;
    assert_eq!(told(&etcd.endpoint(), &leases), expected);
    // Both members go on from there.
    for member in [&etcd, &kuorum_member] {
        done(etcdctl(&member.endpoint(), &["put", "a", "later"]));
        done(etcdctl(&member.endpoint(), &["compact", "12", "--physical"]));
        done(etcdctl(&member.endpoint(), &["lease", "revoke", &leases[1]]));
    }
    let hash = |member: &Member| {
        let hash = done(etcdctl(&member.endpoint(), &["endpoint", "hashkv"]));
        hash.split_once(',').unwrap().1.to_owned()
    };
    assert_eq!(hash(&etcd), hash(&kuorum_member));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_killed_etcds_directory_is_taken_with_the_end_of_its_log() {
    let mut source = Member::started(&Subject::etcd(), &[]).await;
    let leases = fill(&source.endpoint());
    // etcd writes its database ten times a second, so the last of these puts are only in the WAL.
    let mut client = source.ready().await;
    for number in 0..200 {
        let key = format!("late{number}").into();
        let value = "1".into();
        client.kv.put(PutRequest { key, value, ..PutRequest::default() }).await.unwrap();
    }
    let expected = told(&source.endpoint(), &leases);
    client.kv.put(kv::put("last", "")).await.unwrap();
    source.kill();
    let from = format!("--restore-from={}", source.data_dir().display());
    let mut member = Member::new(&Subject::kuorum(), &[&from]);
    member.start_ready().await;
    assert_eq!(told(&member.endpoint(), &leases), expected);
    assert!(done(etcdctl(&member.endpoint(), &["get", "last"])).starts_with("last"));
    // The import must not change the directory, so the old etcd can go on.
    source.start_ready().await;
    assert_eq!(told(&source.endpoint(), &leases), expected);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_member_begins_with_a_snapshot_and_keeps_what_comes_later() {
    let source = Member::started(&Subject::kuorum(), &[]).await;
    done(etcdctl(&source.endpoint(), &["put", "a", "1"]));
    let file = source.home().join("saved.db");
    let saved = kuorum(&["snapshot", "save", file.to_str().unwrap(), "--endpoints", &source.endpoint()]);
    assert!(done(saved).starts_with("Snapshot saved at "));
    let from = format!("--restore-from={}", file.display());
    let mut member = Member::new(&Subject::kuorum(), &[&from, "--bump-revision=1000", "--mark-compacted"]);
    for (round, revision) in [(1, "1003"), (2, "1004")] {
        member.start_ready().await;
        let put = done(etcdctl(&member.endpoint(), &["put", "b", "1", "-w", "json"]));
        assert!(put.contains(&format!("\"revision\":{revision}")), "start {round}: {put}");
        assert_eq!(done(etcdctl(&member.endpoint(), &["get", "a", "--print-value-only"])), "1\n");
        let old = etcdctl(&member.endpoint(), &["get", "a", "--rev=2"]);
        assert!(old.stderr.contains("compacted"), "{old:?}");
        member.kill();
        let warns = |line: &str| line.contains(r#""level":"warn""#) && line.contains("--restore-from is ignored");
        assert_eq!(member.log().lines().any(warns), round == 2, "{}", member.log_tail());
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_file_that_is_no_whole_snapshot_changes_nothing() {
    let source = Member::started(&Subject::kuorum(), &[]).await;
    done(etcdctl(&source.endpoint(), &["put", "a", "1"]));
    let file = save(&source.endpoint(), source.home(), "whole.db");
    let whole = std::fs::read(&file).unwrap();
    let mut flipped = whole.clone();
    flipped[9_000] ^= 1;
    let files: [(&str, &[u8], &str); 4] = [
        ("flipped", &flipped, "SHA-256"),
        ("short", &whole[..9_000], "truncated"),
        ("no-hash", &whole[..whole.len() - 32], "--skip-hash-check"),
        ("foreign", b"hello", "not an etcd snapshot"),
    ];
    for (name, bytes, says) in files {
        let path = source.home().join(name);
        let dir = source.home().join(format!("{name}.dir"));
        std::fs::write(&path, bytes).unwrap();
        let data_dir = format!("--data-dir={}", dir.display());
        let refused = kuorum(&["snapshot", "restore", path.to_str().unwrap(), &data_dir]);
        let lines = refused.stderr.lines().count();
        assert!(!refused.success && refused.stderr.contains(says) && lines == 1, "{name}: {refused:?}");
        assert!(!dir.exists(), "{name}");
    }
    let path = source.home().join("no-hash");
    let data_dir = format!("--data-dir={}", source.home().join("taken").display());
    done(kuorum(&["snapshot", "restore", path.to_str().unwrap(), &data_dir, "--skip-hash-check"]));
    done(kuorum(&["snapshot", "verify", file.to_str().unwrap()]));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn users_go_from_etcd_to_kuorum_and_back() {
    let mut source = Member::started(&Subject::etcd(), &["--bcrypt-cost=4"]).await;
    let endpoint = source.endpoint();
    let run = |endpoint: &str, line: &str| etcdctl(endpoint, &line.split(' ').collect::<Vec<_>>());
    for line in [
        "put a 1",
        "put b 1",
        "user add root:secret",
        "user grant-role root root",
        "user add ann:hers",
        "role add reader",
        "role grant-permission reader read a",
        "user grant-role ann reader",
        "auth enable",
    ] {
        done(run(&endpoint, line));
    }
    let told = |endpoint: &str| {
        let answers = [
            "get a",
            "--user ann:hers get a",
            "--user ann:hers get b",
            "--user ann:his get a",
            "--user root:secret get b",
        ];
        let answers = answers.map(|line| run(endpoint, line));
        let said = |printed: Printed| {
            let error = printed
                .stderr
                .lines()
                .last()
                .unwrap_or_default()
                .split("\"error\":")
                .last()
                .unwrap_or_default()
                .to_owned();
            (printed.success, printed.stdout, error)
        };
        answers.map(said)
    };
    let expected = told(&endpoint);
    assert_eq!(expected.each_ref().map(|answer| answer.0), [false, true, false, false, true], "{expected:?}");
    let first = source.home().join("etcd.db");
    done(etcdctl(&endpoint, &["--user", "root:secret", "snapshot", "save", first.to_str().unwrap()]));

    let mut kuorum_member = Member::new(&Subject::kuorum(), &["--bcrypt-cost=4"]);
    done(kuorum(&words(&restore_flags(&kuorum_member, &first))));
    kuorum_member.start_ready().await;
    assert_eq!(told(&kuorum_member.endpoint()), expected);

    let second = source.home().join("kuorum.db");
    let save = ["--user", "root:secret", "snapshot", "save", second.to_str().unwrap()];
    done(etcdctl(&kuorum_member.endpoint(), &save));
    let mut etcd = Member::new(&Subject::etcd(), &["--bcrypt-cost=4"]);
    done(etcdutl(source.home(), &words(&restore_flags(&etcd, &second))));
    etcd.start_ready().await;
    assert_eq!(told(&etcd.endpoint()), expected);

    // The WAL tail that the database lacks is authorized against those users too.
    source.kill();
    let from = format!("--restore-from={}", source.data_dir().display());
    let mut heir = Member::new(&Subject::kuorum(), &["--bcrypt-cost=4", &from]);
    heir.start_ready().await;
    assert_eq!(told(&heir.endpoint()), expected);
}
