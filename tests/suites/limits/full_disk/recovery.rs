//! The ways out of a full disk: what still works there, which alarm clears itself, and the steps of the manual.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use kuorum_proto::etcdserverpb::alarm_request::AlarmAction;
use kuorum_proto::etcdserverpb::request_op::Request;
use kuorum_proto::etcdserverpb::{self as pb, PutRequest};
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::guide::{self, Shell};
use kuorum_tests::hang;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::metric_sum;
use kuorum_tests::random::{self, Random};
use kuorum_tests::small_disk::SmallDisk;
use kuorum_tests::subject::Subject;
use kuorum_tests::{block_on, kv};
use tonic::Code;

use super::{ENDED_WITHIN, Noise, Small, db_bytes, prefix_end, range, until};

const MANUAL: &str = include_str!("../../../../node/docs/quota-and-limits.md");
/// The prefix that the manual deletes, and one that stays.
const DELETED: &str = "/registry/events/";
const KEPT: &str = "/registry/pods/";
/// The member id of the alarm for low disks.
const LOW_DISKS: u64 = 0xd15c;
/// A disk with a reserve of 32 MiB, of which the ballast holds half.
const DISK_MIB: u64 = 96;
const BALLAST_BYTES: u64 = 16 << 20;
/// The bytes to delete that do not compress. They free space on such a disk, even if it has no free byte.
const DELETED_BYTES: u64 = 36 << 20;
/// Rounds that run at once. Each spends half of its time waiting for the alarm to clear.
const LANES: usize = 3;

#[test]
#[ignore = "needs etcd and the right to mount"]
fn the_steps_of_the_manual_free_space_on_any_full_disk() {
    let seed = random::seed("full_disk");
    let rounds = random::count("KUORUM_DISK_ROUNDS", 10);
    let next = AtomicU64::new(0);
    let lane = || {
        while let Some(round) = Some(next.fetch_add(1, Ordering::Relaxed)).filter(|round| *round < rounds) {
            let seed = seed.wrapping_add(round);
            if let Err(panic) = std::panic::catch_unwind(|| block_on(recover_by_the_manual(seed))) {
                eprintln!("round {round} failed; replay it with KUORUM_SEED={seed} KUORUM_DISK_ROUNDS=1");
                next.store(rounds, Ordering::Relaxed);
                std::panic::resume_unwind(panic);
            }
        }
    };
    std::thread::scope(|scope| (0..LANES).for_each(|_| drop(scope.spawn(lane))));
}

async fn recover_by_the_manual(seed: u64) {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let mut random = Random::new(seed);
    // With the WAL elsewhere, the store alone has to free space.
    let (small, mebibytes) = *random.pick(&[(Small::DataDirectory, 256), (Small::StoreAlone, DISK_MIB)]);
    let disk = small.mount(&mut member, mebibytes);
    member.start();
    // Values from before this would be converted, which takes their space twice.
    until(&mut member, "it has value files", async |member| member.data_dir().join("member/store/values").exists())
        .await;
    let puts = mixed_puts(&mut random);
    // Only what is on the disk can free space. Without the WAL there, a compaction flushes that, and the rest may stay in the write buffer.
    let (flushed, rest) = puts.split_at(puts.len() * usize::try_from(random.between(85, 100)).unwrap() / 100);
    write(&mut member, flushed).await;
    if matches!(small, Small::StoreAlone) {
        compact(&member.client()).await;
    }
    write(&mut member, rest).await;
    let levels = [0, random.below(1 << 20), random.below((mebibytes << 20) / 8)];
    let free_bytes = *random.pick(&levels);
    let restart = *random.pick(&[None, None, Some("TERM"), Some("KILL")]);
    eprintln!("seed {seed}: {} keys, {small:?}, {free_bytes} bytes free, restart by {restart:?}", puts.len());
    fill_until_refused(&mut member, &disk, free_bytes).await;
    if let Some(signal) = restart {
        member.signal(signal);
        member.exited_within(ENDED_WITHIN).expect("it stops");
        member.start();
    }
    let mut client = member.ready().await;
    follow_the_manual(&member);
    writes_work_again(&mut member).await;

    let kept = puts.into_iter().filter(|put| put.key.starts_with(KEPT.as_bytes()));
    let kept: BTreeMap<Bytes, Bytes> = kept.map(|put| (put.key, put.value)).collect();
    let found = client.kv.range(range(KEPT)).await.unwrap().into_inner().kvs;
    assert!(found.iter().map(|kv| (&kv.key, &kv.value)).eq(&kept), "the kept keys have changed");
    assert_eq!(client.count(range(DELETED)).await, 0);
    let kept_bytes: u64 = kept.iter().map(|(key, value)| (2 * key.len() + value.len() + 100) as u64).sum();
    let left_bytes = db_bytes(&client).await;
    assert!(left_bytes < kept_bytes + DELETED_BYTES / 8, "{left_bytes} bytes are left for {kept_bytes}");
}

/// Puts in random order, of which some are kept. Their sizes are on both sides of the limit for value files.
fn mixed_puts(random: &mut Random) -> Vec<PutRequest> {
    let mut noise = Noise::new(random.number());
    let mut puts = Vec::new();
    let kept_one_in = *random.pick(&[5, 20, 200]);
    let compressible_one_in = *random.pick(&[4, 10, 1_000]);
    let mut add = |random: &mut Random, (low, high)| {
        let is_kept = random.one_in(kept_one_in);
        let length = random.between(low, high);
        let key = format!("{}{:016x}", if is_kept { KEPT } else { DELETED }, random.number());
        let mut put = noise.put(key, length);
        let compresses = random.one_in(compressible_one_in);
        if compresses {
            put.value = put.value[..put.value.len().min(16)].repeat(put.value.len() / 16).into();
        }
        puts.push(put);
        if is_kept || compresses { 0 } else { length }
    };
    for _ in 0..*random.pick(&[0, 1_000, 10_000]) {
        add(random, (0, 100));
    }
    let sizes = [(1_000, 2_047), (2_048, 16 << 10), (16 << 10, 300 << 10)];
    let mut weights = sizes.map(|_| random.below(3));
    weights[usize::try_from(random.below(3)).unwrap()] += 1;
    for (sizes, weight) in sizes.into_iter().zip(weights) {
        let mut bytes = 0;
        while bytes < DELETED_BYTES * weight / weights.iter().sum::<u64>() {
            bytes += add(random, sizes);
        }
    }
    puts.sort_by_cached_key(|_| random.number());
    puts
}

fn follow_the_manual(member: &Member) {
    let section = guide::section(MANUAL, "## Recover from a full disk");
    let steps = guide::blocks(&section.lines().map(str::trim).collect::<Vec<_>>().join("\n"));
    assert!(steps.iter().any(|step| step.command.ends_with(DELETED)), "{steps:?}");
    // A command that hangs fails sooner here.
    let timeout = ("--command-timeout 10m".to_owned(), format!("--command-timeout {}s", ENDED_WITHIN.as_secs()));
    let mut shell = Shell::start(&member.home().join("clone"), vec![timeout]);
    shell.run(&format!("unset ETCDCTL_COMMAND_TIMEOUT; export ETCDCTL_ENDPOINTS={}", member.endpoint()));
    shell.follow("quota-and-limits.md", &steps);
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn a_delete_whose_tombstones_do_not_fit_is_refused_and_works_in_parts() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let disk = Small::StoreAlone.mount(&mut member, DISK_MIB);
    member.start();
    // Long keys that do not compress: their tombstones take more than the ballast.
    let mut noise = Noise::new(1);
    let parts = 9;
    let puts: Vec<_> = (0..parts * 200)
        .map(|number| {
            let key = [format!("{DELETED}{}/", number % parts).as_bytes(), &noise.put("", 2_000).value].concat();
            kv::put(key, "")
        })
        .collect();
    write(&mut member, &puts).await;
    fill_until_refused(&mut member, &disk, 0).await;
    // Writes are refused from the reserve on, and the last measurement may be from then.
    until(&mut member, "it has measured the full disk", async |member| {
        disk.fill(0);
        metric_sum(member, "kuorum_disk_free_bytes") < 1e6
    })
    .await;
    // A flush may have released the ballast meanwhile. Then the filler took that space, which the parts need.
    if !member.data_dir().join("member/ballast").exists() {
        disk.fill(BALLAST_BYTES);
    }
    let mut client = member.ready().await;
    let delete = |prefix: &str| pb::DeleteRangeRequest {
        key: prefix.to_owned().into(),
        range_end: prefix_end(prefix),
        prev_kv: false,
    };
    let refusal = client.kv.delete_range(delete(DELETED)).await.unwrap_err();
    assert!(refusal.code() == Code::ResourceExhausted && refusal.message().contains("of 1800 keys"), "{refusal}");
    for part in 0..parts {
        let request = delete(&format!("{DELETED}{part}/"));
        let mut revision = 0;
        // The member measures its disk ten times a second.
        until(&mut member, "a part is deleted", async |_| {
            let deleted = client.kv.delete_range(request.clone()).await;
            deleted.map(|deleted| revision = deleted.into_inner().header.unwrap().revision).is_ok()
        })
        .await;
        client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
        client.maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
    }
    assert_eq!(client.count(range(DELETED)).await, 0);
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn the_alarm_for_a_low_disk_clears_itself_after_a_restart_and_the_others_stay() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let disk = Small::DataDirectory.mount(&mut member, DISK_MIB);
    let mut client = member.start_ready().await;
    let id = client.kv.put(Noise::new(1).put("a", 1 << 20)).await.unwrap().into_inner().header.unwrap().member_id;
    fill_until_refused(&mut member, &disk, 0).await;
    assert_eq!(alarms(&client).await, [LOW_DISKS]);

    // Now the store is over its quota too, and an operator raises an alarm.
    member.kill();
    member.flags.push("--quota-backend-bytes=500000".to_owned());
    let client = member.start_ready().await;
    until(&mut member, "the quota has its alarm", async |_| {
        is_refused(&client).await && alarms(&client).await.contains(&id)
    })
    .await;
    alarm(&client, AlarmAction::Activate, 7).await;
    member.kill();
    disk.clear();
    let client = member.start_ready().await;
    until(&mut member, "the alarm is cleared", async |_| !alarms(&client).await.contains(&LOW_DISKS)).await;
    assert_eq!((alarms(&client).await, is_refused(&client).await), (vec![7, id], true));

    member.flags.pop();
    let client = member.restart().await;
    assert_eq!(alarms(&client).await, [7], "the higher quota ends only its own alarm");
    alarm(&client, AlarmAction::Deactivate, 7).await;
    assert!(!is_refused(&client).await);
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn a_follower_outlasts_its_full_disk_and_the_alarm_needs_only_a_quorum_to_clear() {
    let (mut cluster, disks) = overfill_a_follower(Small::DataDirectory).await;
    super::said(&mut cluster.members[2], "the WAL takes no entries").await;
    cluster.client(2).kv.range(pb::RangeRequest { serializable: true, limit: 1, ..range(KEPT) }).await.unwrap();
    disks[2].resize(4 * DISK_MIB);
    cluster.aligned_by_status().await;

    // Whichever of the two has raised the alarm, a quorum without the first one clears it.
    let client = cluster.client(2);
    until(&mut cluster.members[2], "the alarm is raised", async |_| {
        disks[..2].iter().for_each(|disk| disk.fill(0));
        try_alarms(&client).await == Some(vec![LOW_DISKS])
    })
    .await;
    cluster.members[0].kill();
    disks[1].clear();
    writes_work_again(&mut cluster.members[2]).await;
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn a_follower_whose_store_waits_for_space_stops_when_asked_and_catches_up_later() {
    let (mut cluster, disks) = overfill_a_follower(Small::StoreAlone).await;
    assert!(cluster.members[2].stop().success());
    cluster.members[2].start();
    disks[2].resize(4 * DISK_MIB);
    let client = cluster.members[2].ready().await;
    cluster.aligned_by_status().await;
    assert_eq!(client.count(range(KEPT)).await, 50);
}

/// Starts three members, and fills the disk of the last. The others then take more than its ballast, its WAL and its write buffer
/// have space for.
async fn overfill_a_follower(small: Small) -> (Cluster, Vec<SmallDisk>) {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    let disks = cluster.members.iter_mut().zip([4 * DISK_MIB, 4 * DISK_MIB, DISK_MIB]);
    let disks = disks.map(|(member, mebibytes)| small.mount(member, mebibytes)).collect::<Vec<_>>();
    cluster.start().await;
    disks[2].fill(0);
    until(&mut cluster.members[2], "it follows", async |member| {
        let status = member.client().status().await;
        status.leader != status.header.unwrap().member_id
    })
    .await;
    let mut noise = Noise::new(1);
    let client = cluster.client(0);
    for number in 0..50 {
        client.put_for_sure(noise.put(format!("{KEPT}{number}"), 1 << 20)).await;
    }
    (cluster, disks)
}

#[test]
#[ignore = "needs the right to mount"]
fn every_kind_of_delete_works_without_a_free_byte_and_frees_space() {
    for (small, mebibytes) in [(Small::DataDirectory, 2 * DISK_MIB), (Small::LogAlone, DISK_MIB)] {
        block_on(async {
            let mut member = Member::new(&Subject::kuorum(), &[]);
            let mut noise = Noise::new(1);
            let disk = small.mount(&mut member, mebibytes);
            let mut client = member.start_ready().await;
            client.lease.lease_grant(pb::LeaseGrantRequest { id: 5, ttl: 3_600 }).await.unwrap();
            let put = |number: usize| PutRequest {
                lease: if number % 4 == 1 { 5 } else { 0 },
                ..noise.put(format!("{}/{number}", ["kept", "leased", "txn", "plain"][number % 4]), 16 << 10)
            };
            write(&mut member, &(0..2_560).map(put).collect::<Vec<_>>()).await;
            fill_until_refused(&mut member, &disk, 0).await;

            let delete = |key: Bytes, range_end| pb::DeleteRangeRequest { key, range_end, prev_kv: false };
            // These take more than the WAL has preallocated.
            for _ in 0..10 {
                let absent = (0..40).map(|_| Request::RequestDeleteRange(delete(noise.bytes(25_000), Bytes::new())));
                client.kv.txn(kv::txn(absent)).await.unwrap();
            }
            client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 5 }).await.unwrap();
            client
                .kv
                .txn(kv::txn([Request::RequestDeleteRange(delete("txn".into(), prefix_end("txn")))]))
                .await
                .unwrap();
            client.kv.delete_range(delete("plain".into(), prefix_end("plain"))).await.unwrap();
            compact(&client).await;
            writes_work_again(&mut member).await;
            assert_eq!(client.count(range("kept")).await, 640);
            let dir = if matches!(small, Small::LogAlone) { "wal" } else { "data/member" };
            until(&mut member, "the ballast is back", async |_| disk.path().join(dir).join("ballast").exists()).await;
        });
    }
}

#[tokio::test]
#[ignore = "needs etcd and the right to mount"]
async fn a_disk_that_tables_have_filled_takes_deletes_after_a_restart() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let mut noise = Noise::new(1);
    let _disk = Small::StoreAlone.mount(&mut member, DISK_MIB);
    let mut client = member.start_ready().await;
    // Keys in random order, so that each merge rewrites all tables.
    while alarms(&client).await.is_empty() {
        let keys: Vec<_> = (0..128).map(|_| format!("{DELETED}{:016x}", noise.random.number())).collect();
        let puts = keys.into_iter().map(|key| Request::RequestPut(noise.put(key, 1_900)));
        if let Err(status) = client.kv.txn(kv::txn(puts)).await {
            assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
        }
    }
    let written = client.count(range(DELETED)).await;
    member.kill();
    member.start();
    assert_eq!(member.ready().await.count(range(DELETED)).await, written);
    follow_the_manual(&member);
    writes_work_again(&mut member).await;
}

#[tokio::test]
#[ignore = "needs the right to mount"]
async fn the_status_of_an_upgrade_shows_a_conversion_that_waits_for_space() {
    let mut member = Member::new(&Subject::kuorum(), &["--max-feature-level=2"]);
    let mut noise = Noise::new(1);
    let disk = Small::StoreAlone.mount(&mut member, DISK_MIB);
    member.start();
    write(&mut member, &[noise.put("large", 100_000)]).await;
    member.kill();
    member.flags.remove(0);
    member.start_ready().await;
    disk.fill(0);
    let upgrade = |member: &Member, command| {
        let mut program = std::process::Command::new(&member.subject.binary);
        let output = program.args(["upgrade", command, "--endpoints", &member.endpoint()]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    // Marking the data directory needs the ballast.
    upgrade(&member, "finalize");
    until(&mut member, "the status shows it", async |member| {
        let status = upgrade(member, "status");
        status.contains(": waiting for space") && status.contains("next: free disk space on member n1")
    })
    .await;
}

/// Writes in transactions. A merge may take the free space for a moment, so a refused one is repeated.
async fn write(member: &mut Member, mut puts: &[PutRequest]) {
    let mut client = member.ready().await;
    while !puts.is_empty() {
        let mut bytes = 0;
        let fits = |put: &&PutRequest| {
            bytes += put.value.len();
            bytes < 1 << 20
        };
        let batch;
        (batch, puts) = puts.split_at(puts.iter().take(128).take_while(fits).count());
        let request = kv::txn(batch.iter().cloned().map(Request::RequestPut));
        until(member, "the data is written", async |_| client.kv.txn(request.clone()).await.is_ok()).await;
    }
}

async fn compact(client: &Client) {
    let status = client.status().await;
    let request = pb::CompactionRequest { revision: status.header.unwrap().revision, physical: true };
    let compacted = hang::timeout(ENDED_WITHIN, client.kv.clone().compact(request)).await;
    compacted.expect("the compaction ends").unwrap();
}

/// Fills the disk as another program would, until the alarm is raised. A running merge may free space meanwhile, which
/// is filled too. The space of a released ballast stays with the member.
async fn fill_until_refused(member: &mut Member, disk: &SmallDisk, free_bytes: u64) {
    let client = member.client();
    let whole_ballast = ballast_bytes(disk);
    until(member, "writes are refused", async |_| {
        let ballast = ballast_bytes(disk);
        disk.fill(free_bytes + whole_ballast.saturating_sub(ballast));
        // The filler may have taken a ballast that was released just now. The next round returns its space.
        ballast_bytes(disk) == ballast && is_refused(&client).await && !alarms(&client).await.is_empty()
    })
    .await;
}

/// The space that the member's ballast holds on the disk.
fn ballast_bytes(disk: &SmallDisk) -> u64 {
    let files = ["wal/ballast", "data/member/ballast"].map(|path| std::fs::metadata(disk.path().join(path)));
    files.into_iter().flatten().map(|file| file.blocks() * 512).sum()
}

/// Waits until the member takes writes, without disarming anything.
async fn writes_work_again(member: &mut Member) {
    let mut client = member.client();
    let put = kv::put("probe", vec![1; 100_000]);
    until(member, "writes work again", async |_| client.kv.put(put.clone()).await.is_ok()).await;
}

async fn is_refused(client: &Client) -> bool {
    let put = client.kv.clone().put(kv::put("probe", "")).await;
    put.is_err_and(|status| status.code() == Code::ResourceExhausted)
}

async fn alarm(client: &Client, action: AlarmAction, member_id: u64) {
    let request = pb::AlarmRequest { action: action.into(), member_id, alarm: pb::AlarmType::Nospace.into() };
    client.maintenance.clone().alarm(request).await.unwrap();
}

/// The member ids of the raised alarms. `None` during an election.
async fn try_alarms(client: &Client) -> Option<Vec<u64>> {
    let listed = client.maintenance.clone().alarm(pb::AlarmRequest::default()).await.ok()?;
    Some(listed.into_inner().alarms.iter().map(|alarm| alarm.member_id).collect())
}

async fn alarms(client: &Client) -> Vec<u64> {
    try_alarms(client).await.expect("a lone member lists its alarms")
}
