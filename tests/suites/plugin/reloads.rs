//! Plugins replaced again and again under load leave nothing behind.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::kv;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::ask;
use kuorum_tests::plugin_file::golden_path;
use kuorum_tests::subject::Subject;

use crate::plugin::load;

/// The number of reloads. A release runs 1000, which take some two minutes.
const RELOADS_VARIABLE: &str = "KUORUM_PLUGIN_RELOADS";
const RELOADS: usize = 60;
const WRITERS: usize = 8;
/// The pause of a writer between two puts. A store under full load grows for some minutes, plugins or not.
const PAUSE: Duration = Duration::from_millis(10);
/// Memory by which a process may grow between a tenth of the reloads and all of them. The store grows under load, and
/// so do the entries of the reloads. An instance that stayed would take several hundred KiB.
const GROWTH_BYTES_MAX: u64 = 16 << 20;
const GROWTH_BYTES_PER_RELOAD_MAX: u64 = 32 << 10;
const SETTLED_WITHIN: Duration = Duration::from_secs(30);

/// The memory, threads and files of a process.
#[derive(Clone, Copy, Debug)]
struct Held {
    resident_bytes: u64,
    threads: usize,
    /// Without the files of the store, which opens another table with each flush.
    files: usize,
}

impl Held {
    fn by(member: &Member) -> Held {
        let id = member.id();
        let entries = |of: &str| std::fs::read_dir(format!("/proc/{id}/{of}")).unwrap().map(Result::unwrap);
        let store = member.data_dir().canonicalize().unwrap().join("member/store");
        // A file may be closed before its link is read.
        let files = entries("fd").filter_map(|entry| entry.path().read_link().ok());
        Held {
            resident_bytes: member.resident_bytes(),
            threads: entries("task").count(),
            files: files.filter(|file| !file.starts_with(&store)).count(),
        }
    }
}

async fn write(client: Client, number: usize, stop: Arc<AtomicBool>, written: Arc<AtomicU64>) {
    let mut client = client;
    while !stop.load(Ordering::Acquire) {
        let request = kv::put(format!("/guarded/{number}"), "v");
        client.kv.put(request).await.expect("no write fails while plugins change");
        written.fetch_add(1, Ordering::AcqRel);
        tokio::time::sleep(PAUSE).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn plugins_replaced_under_load_leave_nothing_behind() {
    let reloads = kuorum_tests::random::count(RELOADS_VARIABLE, RELOADS);
    let cluster = Arc::new(Cluster::started(&Subject::kuorum(), 1, &[]).await);
    let stop = Arc::new(AtomicBool::new(false));
    let puts = Arc::new(AtomicU64::new(0));
    let writers: Vec<_> =
        (0..WRITERS).map(|number| tokio::spawn(write(cluster.client(0), number, stop.clone(), puts.clone()))).collect();
    let mut early = None;
    for reload in 1..=reloads {
        let held = Arc::clone(&cluster);
        let reloaded = tokio::task::spawn_blocking(move || {
            let config = format!("{{\"value_bytes_max\":{}}}", 100 + reload);
            load(&held, 0, &golden_path("probe"), &["--config-json", &config]).json();
            ask(&held.members[0], &["activate", "probe"]).json()["policy_epoch"].as_u64()
        });
        assert_eq!(reloaded.await.unwrap(), Some(u64::try_from(reload).unwrap()));
        if reload % reloads.div_ceil(10) == 0 {
            let held = Held::by(&cluster.members[0]);
            println!("after {reload}: {held:?}, {} puts", puts.load(Ordering::Acquire));
            early.get_or_insert(held);
        }
    }
    let early = early.unwrap();
    let grown_max = GROWTH_BYTES_MAX + GROWTH_BYTES_PER_RELOAD_MAX * u64::try_from(reloads).unwrap();
    // What is about to end may need a moment. The writers go on, as they did before.
    let deadline = HangDeadline::after(SETTLED_WITHIN);
    loop {
        let late = Held::by(&cluster.members[0]);
        let grown = late.resident_bytes.saturating_sub(early.resident_bytes);
        if late.threads <= early.threads && late.files <= early.files + 2 && grown < grown_max {
            println!("after {reloads}: {late:?}, {} puts", puts.load(Ordering::Acquire));
            break;
        }
        assert!(!deadline.has_passed(), "{early:?}, then {late:?}");
        tokio::time::sleep(PAUSE).await;
    }
    stop.store(true, Ordering::Release);
    for writer in writers {
        writer.await.unwrap();
    }
}
