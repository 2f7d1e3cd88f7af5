//! Files of a member that are deleted, emptied, cut, flipped, unreadable, or overwritten by an archive (cases 234, 264, 265, 267).
//!
//! The matrix has each file with each kind of corruption. `KUORUM_DAMAGES` says how many of these pairs are tried; 1000 tries all.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{self as pb, request_op::Request};
use kuorum_tests::client::Client;
use kuorum_tests::clock::POLL;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::{HANG_TIMEOUT, HangDeadline};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::run_with;
use kuorum_tests::random::{Random, count, seed};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, files, kv};

use super::value_repair::FAILING_STORE;

const SCRUBBED: &str = "all tables of the store are intact";
const CORRUPT: &str = "has corrupt data";
const HEALED_WITHIN: Duration = Duration::from_secs(120);

type Values = BTreeMap<Bytes, Bytes>;

#[derive(Clone, Copy, Debug)]
enum Corruption {
    Deleted,
    Emptied,
    Cut,
    Flipped,
}

impl Corruption {
    const ALL: [Self; 4] = [Self::Deleted, Self::Emptied, Self::Cut, Self::Flipped];

    /// Cuts and flips hit the bytes in use, and not preallocated zeros.
    fn apply(self, path: &Path, random: &mut Random) {
        let bytes = fs::read(path).unwrap();
        let blocks = bytes.chunks(4_096).rposition(|block| block != [0; 4_096]).map_or(0, |last| last + 1);
        let used = bytes[..bytes.len().min(blocks * 4_096)].iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let file = File::options().write(true).open(path).unwrap();
        let at = random.below(used as u64 + 1);
        match (self, bytes.get(usize::try_from(at).unwrap())) {
            (Self::Deleted, _) => fs::remove_file(path),
            (Self::Emptied, _) | (_, None) => file.set_len(0),
            (Self::Cut, _) => file.set_len(at),
            (Self::Flipped, Some(byte)) => file.write_all_at(&[byte ^ (1 << random.below(8))], at),
        }
        .unwrap();
    }
}

/// A random choice among the pairs of a file and a kind of corruption. The paths are relative.
fn sample(dir: &Path, pairs: usize, random: &mut Random) -> Vec<(PathBuf, Corruption)> {
    let names = files::below(dir).into_iter().map(|path| path.strip_prefix(dir).unwrap().to_owned());
    let mut all: Vec<_> = names.flat_map(|name| Corruption::ALL.map(|corruption| (name.clone(), corruption))).collect();
    all.sort_by_cached_key(|_| random.number());
    all.truncate(pairs);
    all
}

/// Puts these keys. Every second value is large enough for a value file. Returns the last revision.
async fn put(client: &Client, values: &mut Values, keys: impl Iterator<Item = usize>, random: &mut Random) -> i64 {
    let mut revision = 0;
    for keys in keys.collect::<Vec<_>>().chunks(5) {
        let pair = |key: &usize| (Bytes::from(format!("k{key:03}")), Bytes::from(random.bytes([300, 5_000][key % 2])));
        let pairs: Vec<_> = keys.iter().map(pair).collect();
        revision =
            client.commit(pairs.iter().cloned().map(|(key, value)| Request::RequestPut(kv::put(key, value)))).await;
        values.extend(pairs);
    }
    revision
}

/// Overwrites most keys, and has the garbage collected.
async fn churn(member: &Member, values: &mut Values, random: &mut Random) {
    let mut client = member.client();
    let revision = put(&client, values, (0..100).filter(|key| key % 5 != 0), random).await;
    client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    client.maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
}

/// Gives a running member tables, value files and a compaction.
async fn fill(member: &Member, random: &mut Random) -> Values {
    eventually!(member.data_dir().join("member/store/values/converted").exists(), "values are never stored apart");
    let mut values = Values::new();
    put(&member.client(), &mut values, 0..100, random).await;
    churn(member, &mut values, random).await;
    put(&member.client(), &mut values, 100..120, random).await;
    values
}

async fn read(member: &Member) -> Result<Values, tonic::Status> {
    let kvs = member.client().kv.range(kv::range("k", "l")).await?.into_inner().kvs;
    Ok(kvs.into_iter().map(|kv| (kv.key, kv.value)).collect())
}

fn start_with_new_log(member: &mut Member) {
    member.kill();
    fs::remove_file(member.log_path()).unwrap();
    member.start();
}

fn status(member: &Member) -> String {
    run_with(&[], &["status", "--verbose", "--endpoints", &member.endpoint()]).out
}

/// Whether the log complains of this file. A missing value file or manifest is known only by its directory.
fn names_corruption(member: &Member, name: &Path) -> bool {
    let is_known_by_dir = name.starts_with("member/store/values") || name.ends_with("current");
    let named = match name.extension().is_some_and(|extension| extension == "wal") {
        true => Path::new("member/wal"),
        false => name.parent().filter(|_| is_known_by_dir).unwrap_or(name),
    };
    let complains = |line: &&str| !line.contains(r#""level":"info""#);
    let log = member.log();
    let file = name.file_name().unwrap().to_str().unwrap();
    let is_wal = named.ends_with("wal");
    log.lines().filter(complains).any(|line| line.contains(named.to_str().unwrap()) || (is_wal && line.contains(file)))
}

/// Starts a lone member with a corrupt file. Returns what it does about that, or what is wrong.
async fn outcome(member: &mut Member, name: &Path, values: &Values) -> Result<&'static str, String> {
    start_with_new_log(member);
    if let Err(problem) = member.ready_within(HANG_TIMEOUT).await {
        let is_refusal = member.exit_status().is_some_and(|status| status.code() == Some(1));
        return if is_refusal && names_corruption(member, name) { Ok("refused") } else { Err(problem) };
    }
    match read(member).await {
        Ok(read) if read == *values => Ok("served"),
        // The last write may be taken for a torn one.
        Ok(_) if member.log().contains("may have been acknowledged") && names_corruption(member, name) => Ok("torn"),
        Ok(read) => Err(format!("{} of {} keys are served, or wrong values", read.len(), values.len())),
        Err(error) => {
            let deadline = HangDeadline::after(HANG_TIMEOUT);
            while !names_corruption(member, name) && !deadline.has_passed() {
                tokio::time::sleep(POLL).await;
            }
            if names_corruption(member, name) {
                Ok("reported")
            } else {
                Err(format!("the log does not explain {error}"))
            }
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_lone_member_serves_every_write_or_names_the_corrupt_file() {
    let mut random = Random::new(seed("a_lone_member_serves_every_write_or_names_the_corrupt_file"));
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    let mut values = fill(&member, &mut random).await;
    member.stop();
    put(&member.start_ready().await, &mut values, 110..150, &mut random).await;
    member.kill();
    let data = member.data_dir().to_owned();
    let intact = member.home().join("intact");
    fs::rename(&data, &intact).unwrap();
    let mut trials = sample(&intact, count("KUORUM_DAMAGES", 8), &mut random);
    let segment = files::segments(&intact.join("member/wal")).remove(0);
    trials.push((segment.strip_prefix(&intact).unwrap().to_owned(), Corruption::Cut));
    let mut failures = Vec::new();
    for (name, corruption) in trials {
        files::copy(&intact, &data);
        corruption.apply(&data.join(&name), &mut random);
        match outcome(&mut member, &name, &values).await {
            Ok(outcome) => eprintln!("{} {corruption:?}: {outcome}", name.display()),
            Err(problem) => {
                failures.push(format!("{} {corruption:?}: {problem}\n{}", name.display(), member.log_tail()))
            }
        }
        member.kill();
        fs::remove_dir_all(&data).unwrap();
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Restarts a member whenever it exits, until it has verified its store, and has the values and the hash.
async fn supervise(member: &mut Member, values: &Values, hash: u32) -> bool {
    let deadline = HangDeadline::after(HEALED_WITHIN);
    start_with_new_log(member);
    while !deadline.has_passed() {
        if !member.is_running() {
            eprintln!("{}", member.log().lines().last().unwrap_or_default());
            start_with_new_log(member);
        }
        if member.log().contains(SCRUBBED)
            && read(member).await.is_ok_and(|read| read == *values)
            && let Ok(hashed) = member.client().maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await
        {
            return hashed.into_inner().hash == hash;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    false
}

#[tokio::test]
#[ignore = "slow"]
async fn one_of_three_members_heals_a_corrupt_file() {
    let mut random = Random::new(seed("one_of_three_members_heals_a_corrupt_file"));
    let mut cluster = Cluster::with_only(&Subject::kuorum(), 3, &["--auto-join"], None);
    cluster.start().await;
    let mut values = fill(&cluster.members[2], &mut random).await;
    let data = cluster.members[2].data_dir().to_owned();
    let order = random.clone();
    for trial in 0..count("KUORUM_DAMAGES", 2) {
        // A rebuild changes the files, so each trial takes its pair from the present ones.
        let tail = kv::put("k999", random.bytes(5_000));
        values.insert(tail.key.clone(), tail.value.clone());
        cluster.client(2).put_for_sure(tail).await;
        let (_, hash) = cluster.aligned().await;
        cluster.members[2].kill();
        let pairs = sample(&data, usize::MAX, &mut order.clone());
        let Some((name, corruption)) = pairs.get(trial) else { break };
        eprintln!("{} {corruption:?}", name.display());
        corruption.apply(&data.join(name), &mut random);
        assert!(supervise(&mut cluster.members[2], &values, hash).await, "{} {corruption:?}", name.display());
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn an_archive_that_is_unpacked_over_a_used_directory_is_served_whole() {
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    let mut random = Random::new(1);
    let packed = fill(&member, &mut random).await;
    member.stop();
    let home = member.home().to_owned();
    let tar = |action| {
        assert!(Command::new("tar").args([action, "a.tar", "data"]).current_dir(&home).status().unwrap().success())
    };
    tar("cf");
    member.start_ready().await;
    churn(&member, &mut packed.clone(), &mut random).await;
    member.stop();
    tar("xf");
    for _ in 0..2 {
        member.restart().await;
        assert!(read(&member).await.unwrap() == packed);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn an_archive_from_before_a_raft_snapshot_is_refused_and_keeps_its_files() {
    let short_log = ["--snapshot-count=10", "--snapshot-catchup-entries=1"];
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &short_log).await;
    let mut random = Random::new(4);
    let data = cluster.members[2].data_dir().to_owned();
    let archive = cluster.members[2].home().join("archive");
    cluster.members[2].stop();
    files::copy(&data, &archive);
    let leader = cluster.forget(2).await;
    put(&cluster.client(leader), &mut Values::new(), 0..300, &mut random).await;
    cluster.members[2].start_ready().await;
    eventually!(data.join("member/current").exists(), "no Raft snapshot is installed");
    put(&cluster.client(leader), &mut Values::new(), 0..5, &mut random).await;
    cluster.aligned().await;
    let member = &mut cluster.members[2];
    member.stop();
    files::copy(&archive.join("."), &data);
    start_with_new_log(member);
    assert!(member.exited_within(HANG_TIMEOUT).is_some() && member.log().contains("unpacked over a used directory"));
    for dir in ["member/wal", "member/store"] {
        assert!(files::contents(&data.join(dir)) == files::contents(&archive.join(dir)), "{dir} was changed");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_running_member_restores_deleted_segments_and_tables_and_reports_a_cut_one() {
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    let mut random = Random::new(2);
    let mut values = fill(&member, &mut random).await;
    member.stop();
    start_with_new_log(&mut member);
    member.wait_for_log(SCRUBBED);
    let segment = files::segments(&member.data_dir().join("member/wal")).remove(0);
    let table = files::below(&member.data_dir().join("member/store/keyspaces/1/tables")).remove(0);
    [&segment, &table].into_iter().for_each(|path| fs::remove_file(path).unwrap());
    eventually!(segment.exists() && table.exists(), "the files are not restored");
    put(&member.client(), &mut values, 0..10, &mut random).await;
    member.restart().await;
    assert!(read(&member).await.unwrap() == values);

    File::options().write(true).open(&segment).unwrap().set_len(1_000).unwrap();
    eventually!(status(&member).contains(CORRUPT), "status does not tell of the cut");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_read_error_that_passes_needs_no_operator() {
    let mut member = Member::started(&Subject::kuorum(), &[]).await;
    let values = fill(&member, &mut Random::new(3)).await;
    member.stop();
    let library = files::compile_library(member.home(), FAILING_STORE);
    let home = member.home().to_owned();
    let failing = home.join("reads");
    member.preload(&library, "FAILING", &home);
    start_with_new_log(&mut member);
    member.wait_for_log(SCRUBBED);
    fs::write(&failing, "").unwrap();
    read(&member).await.unwrap_err();
    eventually!(status(&member).contains("/tables/"), "status does not tell of the read error");
    fs::remove_file(&failing).unwrap();
    eventually!(!status(&member).contains(CORRUPT), "the finding outlasts the read error");
    assert!(read(&member).await.unwrap() == values);
}
