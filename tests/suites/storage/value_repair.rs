//! Corrupt values are repaired from the other members while they serve. Where no copy is left, all that is intact stays in use.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang;
use kuorum_tests::http1::Answer;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, metrics, run_with};
use kuorum_tests::plugin_file::PluginFile;
use kuorum_tests::random::Random;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, files, kv};
use serde_json::json;

use crate::cluster::get;
use crate::storage::corrupt_members::READ;

const DONE_WITHIN: Duration = Duration::from_secs(90);
/// Large values go to value files, and so do medium ones in a cluster. Small ones stay in tables.
const LARGE: usize = 4_096;
const MEDIUM: usize = 1_024;
const SMALL: usize = 700;
const DAMAGED: &str = r#""msg":"a value is corrupt""#;
const REPAIRED: &str = "repaired a corrupt value";

/// Fails each read of a byte that the file `SECTORS` lists, as pairs of an inode and an offset.
const BAD_SECTORS: &str = "#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
ssize_t pread64(int fd, void *buffer, size_t count, long offset) {
    unsigned long bad[128][2];
    struct stat status;
    int list = open(getenv(\"SECTORS\"), O_RDONLY);
    long listed = list < 0 || fstat(fd, &status) ? 0 : read(list, bad, sizeof bad) / (long)sizeof *bad;
    if (list >= 0) close(list);
    while (listed-- > 0)
        if (bad[listed][0] == status.st_ino && bad[listed][1] - offset < count) return errno = EIO, -1;
    return syscall(SYS_pread64, fd, buffer, count, offset);
}";

/// Fails each read of the store while the directory `FAILING` has a file `reads`, and each fsync while it has `flushes`.
///
/// The flush thread's reads are spared. It reads back each table that it writes, and a failed flush ends the process.
pub(super) const FAILING_STORE: &str = r#"#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>
static int is_flush_thread(void) {
    char name[16] = {0};
    return !prctl(PR_GET_NAME, name) && !strcmp(name, "flush");
}
static int fails(int fd, const char *kind) {
    char flag[999], link[40], path[999] = {0};
    snprintf(flag, sizeof flag, "%s/%s", getenv("FAILING"), kind);
    sprintf(link, "/proc/self/fd/%d", fd);
    return !access(flag, F_OK) && readlink(link, path, 998) > 0 && strstr(path, "/member/store");
}
ssize_t pread64(int fd, void *buffer, size_t count, long offset) {
    if (fails(fd, "reads") && !is_flush_thread()) return errno = EIO, -1;
    return syscall(SYS_pread64, fd, buffer, count, offset);
}
int fsync(int fd) { return fails(fd, "flushes") ? (errno = EIO, -1) : syscall(SYS_fsync, fd); }
int fdatasync(int fd) { return fsync(fd); }"#;

fn key(number: usize) -> Bytes {
    format!("k{number:03}").into()
}

/// A value that does not compress, so that it can be found in a file.
fn value(number: usize, bytes: usize) -> Bytes {
    let mut random = Random::new(number as u64 + 1);
    random.bytes(bytes).into()
}

/// Stops the members in order, which flushes their stores. Forgets their logs.
fn stop(members: &mut [Member]) {
    members.iter().for_each(|member| member.signal("TERM"));
    for member in members {
        member.exited_within(DONE_WITHIN).expect("it stops");
        fs::remove_file(member.log_path()).unwrap();
    }
}

/// Starts the members, and waits until their scrubs have found nothing.
async fn start_intact(cluster: &mut Cluster) {
    cluster.start().await;
    eventually!(cluster.members.iter().all(|member| member.log().contains(READ)), "timeout until the scrubs end");
}

/// Writes values, and stops the members.
pub(crate) async fn fill(cluster: &mut Cluster, keys: usize, bytes: usize) {
    cluster.start().await;
    let has_value_files = |member: &Member| member.data_dir().join("member/store/values/converted").exists();
    eventually!(cluster.members.iter().all(has_value_files), "timeout until the stores have value files");
    let client = cluster.client(0);
    let put = |number| kv::put(key(number), value(number, bytes));
    futures::future::join_all((0..keys).map(|number| client.put_for_sure(put(number)))).await;
    cluster.aligned().await;
    stop(&mut cluster.members);
}

/// A byte in a file.
pub(crate) struct Place {
    path: PathBuf,
    offset: u64,
}

/// Finds a byte of this value.
pub(crate) fn place(member: &Member, number: usize) -> Place {
    let part = value(number, SMALL).slice(500..532);
    let find = |path: PathBuf| Some(Place { offset: offset_of(&fs::read(&path).ok()?, &part)?, path });
    files::below(&member.data_dir().join("member/store")).into_iter().find_map(find).expect("the store has the value")
}

fn offset_of(content: &[u8], part: &[u8]) -> Option<u64> {
    content.windows(part.len()).position(|window| window[0] == part[0] && window == part).map(|at| at as u64)
}

pub(crate) fn flip(Place { path, offset }: &Place) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, *offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], *offset).unwrap();
}

async fn read(client: &mut Client, number: usize) -> Result<Bytes, tonic::Status> {
    Ok(client.kv.range(kv::get(key(number))).await?.into_inner().kvs.remove(0).value)
}

/// Compares the value of the key with this number.
fn value_is(number: usize, result: CompareResult, operand: Bytes) -> pb::Compare {
    let target = CompareTarget::Value.into();
    let target_union = Some(TargetUnion::Value(operand));
    pb::Compare { key: key(number), result: result.into(), target, target_union, ..Default::default() }
}

/// Puts the key `marker` if the compare holds. Returns whether it did.
async fn compare(client: &mut Client, compare: pb::Compare, marker: &str) -> Result<bool, tonic::Status> {
    let success = vec![kv::op(pb::request_op::Request::RequestPut(kv::put(marker.to_owned(), "set")))];
    let txn = pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() };
    Ok(client.kv.txn(txn).await?.into_inner().succeeded)
}

fn is_not_empty(number: usize) -> pb::Compare {
    value_is(number, CompareResult::Greater, Bytes::new())
}

fn keeping(number: usize) -> pb::PutRequest {
    pb::PutRequest { key: key(number), ignore_value: true, ..Default::default() }
}

/// Watches all keys with `prev_kv`. The sender keeps the stream open.
async fn watch(client: &mut Client) -> tonic::Streaming<pb::WatchResponse> {
    let mut responses = client.open_watch(pb::WatchCreateRequest { prev_kv: true, ..kv::watch("k", "l") }).await;
    assert!(responses.message().await.unwrap().unwrap().created);
    responses
}

async fn next(responses: &mut tonic::Streaming<pb::WatchResponse>) -> pb::WatchResponse {
    hang::timeout(DONE_WITHIN, responses.message()).await.expect("a response comes").unwrap().unwrap()
}

fn is_ok(member: &Member, path: &str) -> bool {
    Answer::ask(member.client_port, "GET", path, "", b"").status == 200
}

async fn compact(client: &mut Client) {
    let revision = client.put("last", "").await.unwrap();
    client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
}

/// Has all members read the list of bad sectors from this file.
fn preload_bad_sectors(cluster: &mut Cluster, list: &Path) {
    let library = files::compile_library(list.parent().unwrap(), BAD_SECTORS);
    cluster.members.iter_mut().for_each(|member| member.preload(&library, "SECTORS", list));
}

/// Uses a key in one of the ways that read its value. The last two write it.
async fn use_key(mut client: Client, number: usize) {
    let expected = value(number, LARGE);
    match number % 5 {
        0 => assert_eq!(read(&mut client, number).await.unwrap(), expected),
        1 => assert!(compare(&mut client, is_not_empty(number), "compared").await.unwrap()),
        2 => {
            let range = kv::range(key(number), key(number + 1));
            let put = pb::request_op::Request::RequestPut(kv::put("a", ""));
            let success = [put, pb::request_op::Request::RequestRange(range)];
            let success = success.map(kv::op).into();
            let response = client.kv.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap().into_inner();
            let found = response.responses[1].response.clone();
            assert!(matches!(found, Some(pb::response_op::Response::ResponseRange(it)) if it.kvs[0].value == expected));
        }
        3 => drop(client.kv.put(keeping(number)).await.unwrap()),
        _ => {
            let put = pb::PutRequest { key: key(number), prev_kv: true, ..Default::default() };
            assert_eq!(client.kv.put(put).await.unwrap().into_inner().prev_kv.unwrap().value, expected);
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn medium_values_are_in_value_files_from_their_level_on_and_are_repaired() {
    let is_in_value_file = |member: &Member| place(member, 1).path.parent().unwrap().ends_with("values");
    let mut older = Cluster::new(&Subject::kuorum(), 3, &["--max-feature-level=10"]);
    fill(&mut older, 3, MEDIUM).await;
    assert!(!older.members.iter().any(is_in_value_file));

    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    fill(&mut cluster, 3, MEDIUM).await;
    assert!(cluster.members.iter().all(is_in_value_file));
    flip(&place(&cluster.members[0], 1));
    cluster.start().await;
    assert_eq!(read(&mut cluster.client(0), 1).await.unwrap(), value(1, MEDIUM));
    cluster.members[0].wait_for_log(REPAIRED);
}

#[tokio::test]
#[ignore = "slow"]
async fn clients_do_not_notice_flipped_bits_and_bad_sectors() {
    const KEYS: usize = 50;
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    let home = tempfile::tempdir().unwrap();
    let list = home.path().join("sectors");
    preload_bad_sectors(&mut cluster, &list);
    fill(&mut cluster, KEYS, LARGE).await;
    start_intact(&mut cluster).await;
    let mut watchers = Vec::new();
    for number in 0..3 {
        watchers.push(watch(&mut cluster.client(number)).await);
    }
    // Each value keeps one good copy, and its client asks a member without one.
    let places = (0..2 * KEYS).map(|fault| place(&cluster.members[(fault / 2 + fault % 2) % 3], fault / 2));
    let mut sectors = Vec::new();
    for (fault, place) in places.collect::<Vec<_>>().iter().enumerate() {
        if fault % 4 < 3 {
            flip(place);
            continue;
        }
        // The link keeps a new file from getting the inode.
        fs::hard_link(&place.path, home.path().join(fault.to_string())).unwrap();
        sectors.extend([place.path.metadata().unwrap().ino(), place.offset].map(u64::to_ne_bytes).concat());
    }
    fs::write(&list, sectors).unwrap();
    futures::future::join_all((0..KEYS).map(|number| use_key(cluster.client(number % 3), number))).await;
    for responses in &mut watchers {
        let mut events = Vec::new();
        while events.len() < 2 * KEYS / 5 {
            let response = next(responses).await;
            assert!(!response.canceled, "{response:?}");
            events.extend(response.events);
        }
        for previous in events.into_iter().map(|event| event.prev_kv.unwrap()) {
            assert_eq!(previous.value, value(str::from_utf8(&previous.key[1..]).unwrap().parse().unwrap(), LARGE));
        }
    }
    let repairs = |member: &Member| member.log().matches(REPAIRED).count();
    eventually!(cluster.members.iter().map(repairs).sum::<usize>() >= 2 * KEYS, "timeout until all is repaired");
    let counted = format!("kuorum_disk_repaired_values_total {}\n", repairs(&cluster.members[0]));
    assert!(metrics(&cluster.members[0]).contains(&counted));
    assert!(cluster.members.iter_mut().all(Member::is_running));
    stop(&mut cluster.members);
    start_intact(&mut cluster).await;
    assert!(cluster.members.iter().all(|member| repairs(member) == 0));
    cluster.aligned().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_plugin_reads_the_copy_of_a_learner() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    fill(&mut cluster, 1, LARGE).await;
    start_intact(&mut cluster).await;
    let rules = json!({"match": [{"ops": ["put"], "prefix": "guarded"}]});
    let manifest = json!({"name": "probe", "version": "0.1.0", "kv_read": ["k"], "admission": rules});
    let file = cluster.members[0].home().join("probe.wasm");
    let config = r#"{"while_absent": [["", "k000"]]}"#;
    fs::write(&file, PluginFile::golden("probe").with_manifest(&manifest).bytes()).unwrap();
    ask(&cluster.members[0], &["load", file.to_str().unwrap(), "--kv-read", "k", "--config-json", config]).json();
    ask(&cluster.members[0], &["activate", "probe"]).json();
    let learner = cluster.joining(&Subject::kuorum(), &[]);
    let mut client = cluster.client(0);
    let add = pb::MemberAddRequest { peer_ur_ls: vec![cluster.members[learner].peer_url()], is_learner: true };
    client.cluster.member_add(add).await.unwrap();
    cluster.members[learner].start_ready().await;
    flip(&place(&cluster.members[0], 0));
    assert_eq!(client.put("guarded", "").await.unwrap_err().message(), "k000 is there");
    eventually!(cluster.members[0].log().contains(REPAIRED), "timeout until it is repaired");
}

#[tokio::test]
#[ignore = "slow"]
async fn damage_that_a_read_meets_is_reported_before_the_scrub_that_it_causes() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    fill(&mut cluster, 3, LARGE).await;
    start_intact(&mut cluster).await;
    let member = &cluster.members[0];
    (0..3).for_each(|number| flip(&place(member, number)));
    assert!(read(&mut cluster.client(0), 1).await.is_err());
    let reports = || Vec::from_iter(member.log().lines().filter(|line| line.contains(DAMAGED)).map(str::to_owned));
    eventually!(reports().len() == 3, "the scrub does not find the others: {}", member.log_tail());
    assert!(reports()[0].contains("k001"), "{:?}", reports());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_deleted_value_file_is_fetched_again() {
    const KEYS: usize = 20;
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    fill(&mut cluster, KEYS, LARGE).await;
    for member in &cluster.members[..2] {
        fs::remove_file(place(member, 0).path).unwrap();
    }
    cluster.start().await;
    let kvs = cluster.client(0).kv.range(kv::range("k", "l")).await.unwrap().into_inner().kvs;
    assert!(kvs.into_iter().map(|kv| kv.value).eq((0..KEYS).map(|number| value(number, LARGE))));
    eventually!(cluster.members.iter().all(|member| member.log().contains(READ)), "timeout until the scrubs are clean");
    eventually!(cluster.members[..2].iter().all(|member| member.log().contains(REPAIRED)), "a repair is not logged");
    cluster.aligned().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn members_with_corrupt_tables_take_turns() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &["--rebuild-if-damaged"]);
    fill(&mut cluster, 100, SMALL).await;
    for number in [0, 1] {
        flip(&place(&cluster.members[number], 50 * number));
    }
    cluster.members.iter_mut().for_each(Member::start);
    for _ in 0..2 {
        let has_exited = |member: &mut Member| !member.is_running();
        eventually!(cluster.members.iter_mut().any(has_exited), "timeout until a member exits");
        let gone = cluster.members.iter_mut().position(has_exited).unwrap();
        cluster.members[2].ready().await.put_for_sure(keeping(99)).await;
        assert_eq!(cluster.members.iter_mut().map(has_exited).filter(|is_gone| *is_gone).count(), 1);
        cluster.members[gone].restart().await;
    }
    cluster.aligned_by_status().await;
    cluster.aligned().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn apply_waits_for_a_copy_and_refuses_only_if_there_is_none() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    fill(&mut cluster, 2, LARGE).await;
    start_intact(&mut cluster).await;
    assert!(compare(&mut cluster.client(0), is_not_empty(0), "acknowledged").await.unwrap());
    let before = cluster.aligned().await;
    cluster.kill();
    for member in &mut cluster.members[..2] {
        flip(&place(member, 0));
        member.start();
    }
    let waits = |member: &Member| member.log().contains("writes wait for corrupt data");
    eventually!(cluster.members[..2].iter().all(waits), "timeout until both replays wait");
    cluster.members[2].start();
    for member in &mut cluster.members {
        member.ready().await;
    }
    assert_eq!(cluster.aligned().await, before);
    eventually!(cluster.members[..2].iter().all(|member| member.log().contains(REPAIRED)), "timeout until both repair");

    stop(&mut cluster.members);
    start_intact(&mut cluster).await;
    cluster.members.iter().for_each(|member| flip(&place(member, 1)));
    let refused = cluster.client(0).kv.put(keeping(1)).await.unwrap_err();
    assert!(refused.message().contains("needs corrupt data") && refused.message().contains("k001"), "{refused}");
    cluster.client(1).put("k001", "new").await.unwrap();
    compact(&mut cluster.client(2)).await;
    assert_eq!(cluster.aligned().await.0, before.0 + 2);
    assert!(cluster.members.iter().all(|member| !member.data_dir().join("member/given-up").exists()));
}

/// The disks of the first `failing` members fail to read a value for some seconds, while an entry needs it.
async fn outlasts_read_errors(members: usize, failing: usize, bytes: usize) {
    let mut cluster = Cluster::with_only(&Subject::kuorum(), members, &[], None);
    let home = tempfile::tempdir().unwrap();
    let library = files::compile_library(home.path(), FAILING_STORE);
    let reads = home.path().join("reads");
    cluster.members[..failing].iter_mut().for_each(|member| member.preload(&library, "FAILING", home.path()));
    fill(&mut cluster, 100, bytes).await;
    start_intact(&mut cluster).await;
    fs::write(&reads, "").unwrap();
    let mut client = cluster.client(0);
    // Its answer may be a timeout.
    tokio::spawn(async move { compare(&mut client, is_not_empty(50), "compared").await });
    let waits = |member: &Member| member.log().contains("writes wait for corrupt data");
    eventually!(cluster.members[..failing].iter().all(waits), "timeout until apply waits");
    // Longer than a member takes to give up, or to exit, for a checksum.
    tokio::time::sleep(Duration::from_secs(5)).await;
    fs::remove_file(&reads).unwrap();
    for member in &cluster.members {
        let is_applied = async || get(&mut member.client(), "compared", false).await.is_ok_and(|value| value == "set");
        eventually!(is_applied().await, "the entry is not applied:\n{}", member.log_tail());
    }
    cluster.client(0).put_for_sure(kv::put("after", "")).await;
    cluster.aligned().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn read_errors_that_pass_cost_no_entry_and_no_member() {
    tokio::join!(
        outlasts_read_errors(3, 3, SMALL),
        outlasts_read_errors(3, 1, SMALL),
        outlasts_read_errors(1, 1, LARGE)
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn a_client_that_waits_for_a_compaction_learns_of_its_failure() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    fill(&mut cluster, 100, SMALL).await;
    start_intact(&mut cluster).await;
    let mut client = cluster.client(0);
    let revision = client.put("last", "").await.unwrap();

    // The compaction of a small store reads all values for its hash.
    flip(&place(&cluster.members[0], 50));
    // The second request finds the revision compacted, and waits for the same work.
    for _ in 0..2 {
        let compaction = client.kv.compact(pb::CompactionRequest { revision, physical: true });
        let failure = hang::timeout(DONE_WITHIN, compaction).await.expect("a response comes").unwrap_err();
        assert!(failure.message().contains("could not free its space"), "{failure}");
        assert!(failure.message().contains("a record can't be read"), "{failure}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_failed_flush_before_giving_up_ends_the_process() {
    let mut cluster = Cluster::with_only(&Subject::kuorum(), 2, &[], None);
    let home = tempfile::tempdir().unwrap();
    let library = files::compile_library(home.path(), FAILING_STORE);
    let failing = home.path().join("flushes");
    cluster.members[0].preload(&library, "FAILING", home.path());
    fill(&mut cluster, 1, LARGE).await;
    start_intact(&mut cluster).await;
    cluster.members.iter().for_each(|member| flip(&place(member, 0)));
    fs::write(&failing, "").unwrap();
    cluster.client(0).kv.put(keeping(0)).await.unwrap_err();
    assert!(!cluster.members[0].exited_within(DONE_WITHIN).expect("it exits").success());
    assert!(cluster.members[0].log().contains("the store failed"), "{}", cluster.members[0].log_tail());
    fs::remove_file(&failing).unwrap();
    cluster.members[0].start_ready().await.put_for_sure(kv::put("after", "")).await;
    cluster.aligned().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_lone_member_keeps_all_that_is_intact() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    fill(&mut cluster, 4, LARGE).await;
    (0..3).for_each(|number| flip(&place(&cluster.members[0], number)));
    cluster.start().await;
    let member = &cluster.members[0];
    let mut client = cluster.client(0);
    eventually!(!is_ok(member, "/readyz/data_corruption"), "timeout until it is not ready");
    assert!(is_ok(member, "/health") && is_ok(member, "/livez"));
    eventually!(metrics(member).contains("kuorum_disk_damaged_values 3\n"), "a corrupt value is not counted");
    let status = || run_with(&[], &["status", "--verbose", "--endpoints", &member.endpoint()]).out;
    eventually!(
        ["k000", "k001", "k002"].iter().all(|key| status().contains(key) && member.log().contains(key)),
        "a corrupt key is not named"
    );
    assert_eq!(read(&mut client, 3).await.unwrap(), value(3, LARGE));
    assert!(read(&mut client, 0).await.unwrap_err().message().contains("k000"));

    // An operand that equals a corrupt value becomes its spare copy.
    assert!(compare(&mut client, value_is(2, CompareResult::Equal, value(2, LARGE)), "equal").await.unwrap());
    assert_eq!(read(&mut client, 2).await.unwrap(), value(2, LARGE));
    assert!(!compare(&mut client, value_is(0, CompareResult::Equal, value(1, LARGE)), "other").await.unwrap());
    let delete = pb::DeleteRangeRequest { key: key(1), ..Default::default() };
    for refused in [
        compare(&mut client, is_not_empty(0), "ordered").await.unwrap_err(),
        client.kv.put(keeping(0)).await.unwrap_err(),
        client.kv.put(pb::PutRequest { key: key(0), prev_kv: true, ..Default::default() }).await.unwrap_err(),
        client.kv.delete_range(pb::DeleteRangeRequest { prev_kv: true, ..delete.clone() }).await.unwrap_err(),
    ] {
        assert!(refused.message().contains("the write is refused"), "{refused}");
    }
    assert!(!member.log().contains("Raft entry"), "they were proposed");

    let mut responses = watch(&mut client).await;
    client.put("k000", "new").await.unwrap();
    let canceled = next(&mut responses).await;
    assert!(canceled.events.is_empty() && canceled.cancel_reason.contains("can't be read"), "{canceled:?}");
    assert_eq!(client.kv.delete_range(delete).await.unwrap().into_inner().deleted, 1);
    eventually!(member.log().contains("repaired a corrupt value"), "the spare copy does not repair its value");
    compact(&mut client).await;
    eventually!(is_ok(member, "/readyz"), "timeout until it is ready");
    eventually!(status().contains(": healthy\n"), "timeout until it is healthy");
    assert_eq!(read(&mut client, 2).await.unwrap(), value(2, LARGE));
}

/// Kills the first member, flips a bit or flips it back, and starts the member again.
async fn crash_and_flip(cluster: &mut Cluster, corruption: &Place) -> Client {
    cluster.members[0].kill();
    flip(corruption);
    cluster.members[0].start_ready().await
}

#[tokio::test]
async fn a_replay_on_a_lone_member_keeps_a_value_that_a_put_has_kept() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    fill(&mut cluster, 1, LARGE).await;
    start_intact(&mut cluster).await;
    let corruption = place(&cluster.members[0], 0);
    cluster.client(0).kv.put(keeping(0)).await.unwrap();
    let mut client = crash_and_flip(&mut cluster, &corruption).await;
    assert_eq!(read(&mut client, 0).await.unwrap(), value(0, LARGE));
}

#[tokio::test]
async fn a_replay_on_a_lone_member_keeps_the_outcomes_of_compares() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    fill(&mut cluster, 1, LARGE).await;
    start_intact(&mut cluster).await;
    let mut client = cluster.client(0);
    let corruption = place(&cluster.members[0], 0);
    assert!(compare(&mut client, is_not_empty(0), "ordered").await.unwrap());
    assert!(cluster.members[0].data_dir().join("member/store/spare-values").exists());
    assert!(compare(&mut client, value_is(0, CompareResult::Equal, value(0, LARGE)), "equal").await.unwrap());
    assert!(!compare(&mut client, value_is(0, CompareResult::NotEqual, value(0, LARGE)), "differs").await.unwrap());
    // With a whole sector gone, what is left of the value proves nothing.
    File::options().write(true).open(&corruption.path).unwrap().write_all_at(&[0; 512], corruption.offset).unwrap();
    client = crash_and_flip(&mut cluster, &corruption).await;
    for (marker, expected) in [("ordered", "set"), ("equal", "set"), ("differs", "")] {
        assert_eq!(get(&mut client, marker, false).await.unwrap(), expected, "{marker}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_refusal_for_a_corrupt_value_is_final() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    fill(&mut cluster, 1, LARGE).await;
    start_intact(&mut cluster).await;
    let corruption = place(&cluster.members[0], 0);
    flip(&corruption);
    compare(&mut cluster.client(0), is_not_empty(0), "refused").await.unwrap_err();
    // The disk reads the value again, and a new member could apply the entry too.
    let mut client = crash_and_flip(&mut cluster, &corruption).await;
    let joining = cluster.joining(&Subject::kuorum(), &[]);
    let add = pb::MemberAddRequest { peer_ur_ls: vec![cluster.members[joining].peer_url()], is_learner: false };
    client.cluster.member_add(add).await.unwrap();
    cluster.members[joining].start();
    assert_eq!(get(&mut cluster.members[joining].ready().await, "refused", false).await.unwrap(), "");
    let (revision, _) = cluster.aligned().await;

    // The only good copy is lost for good, and the WAL has an entry that needs it.
    assert!(compare(&mut client, is_not_empty(0), "replayed").await.unwrap());
    cluster.members[joining].kill();
    cluster.members[0].flags.push("--force-new-cluster".to_owned());
    client = crash_and_flip(&mut cluster, &corruption).await;
    assert_eq!(client.put("next", "").await.unwrap(), revision + 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_store_with_an_older_keyspace_is_refused() {
    for keyspace in ["1", "2"] {
        let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
        fill(&mut cluster, 2, SMALL).await;
        let member = &cluster.members[0];
        let dir = member.data_dir().join("member/store/keyspaces").join(keyspace);
        let older = member.home().join("older");
        files::copy(&dir, &older);
        fill(&mut cluster, 4, SMALL).await;
        fs::remove_dir_all(&dir).unwrap();
        fs::rename(older, dir).unwrap();
        cluster.members[0].start();
        eventually!(cluster.members[0].log().contains("older than the others"), "timeout until the start is refused");
    }
}

#[tokio::test]
async fn a_value_file_that_is_deleted_under_a_lone_member_outlives_a_stop() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    fill(&mut cluster, 2, LARGE).await;
    start_intact(&mut cluster).await;
    fs::remove_file(place(&cluster.members[0], 0).path).unwrap();
    cluster.members[0].stop();
    cluster.start().await;
    assert_eq!(read(&mut cluster.client(0), 0).await.unwrap(), value(0, LARGE));
}
