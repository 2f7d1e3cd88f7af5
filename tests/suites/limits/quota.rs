//! A small quota is enforced as in etcd, and compaction and defragmentation free space under it again.

use kuorum_proto::etcdserverpb::alarm_request::AlarmAction;
use kuorum_proto::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, PutRequest};
use kuorum_tests::client::Client;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{on_terminal, quota};
use kuorum_tests::random::Random;
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv};

const VALUE_BYTES: usize = 32 << 10;
/// Keys that are written over and over.
const KEYS: usize = 8;
/// How much less than the quota and etcd, or more than both, a member may take, in percent.
const TOLERANCE: usize = 15;

/// Puts until one is refused, but at most twice the quota. Returns how many were taken.
async fn puts_taken(client: &mut Client, quota_bytes: usize) -> usize {
    let mut random = Random::new(7);
    let puts_max = 2 * quota_bytes / VALUE_BYTES;
    for number in 0..puts_max {
        let key = format!("k{}", number % KEYS).into();
        let put = PutRequest { key, value: random.bytes(VALUE_BYTES).into(), ..PutRequest::default() };
        if let Err(refusal) = client.kv.put(put).await {
            assert_eq!(refusal.message(), "etcdserver: mvcc: database space exceeded");
            return number;
        }
    }
    puts_max
}

/// Puts until Kuorum refuses one. Returns how many were taken.
async fn puts_until_full(client: &mut Client, quota_bytes: usize) -> usize {
    let puts = puts_taken(client, quota_bytes).await;
    assert_is_enforced(quota_bytes, puts);
    puts
}

/// Asserts that Kuorum took less than twice the quota. etcd may take that much between two checks of its size.
fn assert_is_enforced(quota_bytes: usize, puts: usize) {
    assert!(puts * VALUE_BYTES < 2 * quota_bytes, "a quota of {quota_bytes} bytes took twice as much");
}

/// Compacts, defragments and disarms the alarm, as an operator would.
async fn free_space(client: &mut Client) {
    let status = client.status().await;
    let revision = status.header.unwrap().revision;
    client.kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
    client.maintenance.defragment(DefragmentRequest {}).await.unwrap();
    let all = AlarmRequest { action: AlarmAction::Get.into(), ..AlarmRequest::default() };
    for alarm in client.maintenance.alarm(all).await.unwrap().into_inner().alarms {
        let action = AlarmAction::Deactivate.into();
        let member_id = alarm.member_id;
        let alarm = alarm.alarm;
        client.maintenance.alarm(AlarmRequest { action, alarm, member_id }).await.unwrap();
    }
}

/// How many puts fit under the quota at first, and after space is freed.
async fn puts_under(subject: &Subject, quota_bytes: usize) -> [usize; 2] {
    let member = Member::started(subject, &[&format!("--quota-backend-bytes={quota_bytes}")]).await;
    let mut client = Client::new(&member.endpoint());
    let first = puts_taken(&mut client, quota_bytes).await;
    // The quota may see the new size a moment after defragmentation. Until then a small put would fit, but not a usual one.
    for _ in 0..10 {
        free_space(&mut client).await;
        if client.kv.put(kv::put("k0", vec![0; VALUE_BYTES])).await.is_ok() {
            break;
        }
    }
    [first, puts_taken(&mut client, quota_bytes).await]
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn small_quotas_hold_as_much_as_etcds_and_are_free_again_after_maintenance() {
    for quota_mib in [2, 16, 64] {
        let etcd = puts_under(&Subject::etcd(), quota_mib << 20).await;
        let kuorum = puts_under(&Subject::kuorum(), quota_mib << 20).await;
        // etcd checks its size ten times a second, and so takes more than the quota from a quick client. On a busy
        // machine it may take a good deal less.
        let whole = (quota_mib << 20) / VALUE_BYTES;
        for (kuorum, etcd) in kuorum.into_iter().zip(etcd) {
            assert_is_enforced(quota_mib << 20, kuorum);
            let [least, most] =
                [whole.min(etcd) * (100 - TOLERANCE), whole.max(etcd) * (100 + TOLERANCE)].map(|percent| percent / 100);
            assert!((least..=most + 2).contains(&kuorum), "{quota_mib} MiB: {kuorum} puts, etcd takes {etcd}");
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn space_that_compactions_free_is_used_again_without_a_defragmentation() {
    const QUOTA_BYTES: usize = 16 << 20;
    const PUTS_UNDER_QUOTA: usize = QUOTA_BYTES / VALUE_BYTES;
    let member = Member::started(&Subject::kuorum(), &[&format!("--quota-backend-bytes={QUOTA_BYTES}")]).await;
    let mut client = Client::new(&member.endpoint());
    let mut random = Random::new(7);
    for number in 1..=4 * PUTS_UNDER_QUOTA {
        let put = kv::put("k", random.bytes(VALUE_BYTES));
        let revision = client.kv.put(put).await.unwrap().into_inner().header.unwrap().revision;
        if number % (PUTS_UNDER_QUOTA / 4) == 0 {
            client.kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_higher_quota_ends_its_own_alarm_and_no_other() {
    const STANDS: &str = "an alarm is raised";
    let mut member = Member::started(&Subject::kuorum(), &["--quota-backend-bytes=1048576"]).await;
    puts_until_full(&mut member.client(), 1 << 20).await;
    assert!(!member.log().contains(STANDS));
    member.restart().await.put("k", "").await.unwrap_err();
    member.wait_for_log(STANDS);

    member.kill();
    member.start_with(&[member.arguments(), vec!["--quota-backend-bytes=3145728".into()]].concat());
    let mut client = member.ready().await;
    assert!(puts_until_full(&mut client, 3 << 20).await > 0);
    assert_eq!(quota(&member, &["set", "6MiB"]).err, "");
    assert!(puts_until_full(&mut client, 6 << 20).await > 0);

    let member_id = client.status().await.header.unwrap().member_id;
    let same = AlarmRequest { action: AlarmAction::Activate.into(), alarm: AlarmType::Nospace.into(), member_id };
    client.maintenance.alarm(same).await.unwrap();
    assert!(quota(&member, &["set", "1GiB"]).err.contains("NOSPACE is still raised"));
    member.restart().await.put("k", "").await.unwrap_err();
}

/// Starts a member whose store is larger than its flag allows, under a quota that is set.
async fn above_its_flag() -> Member {
    let member = Member::started(&Subject::kuorum(), &["--quota-backend-bytes=1048576"]).await;
    assert_eq!(quota(&member, &["set", "1GiB"]).err, "");
    let mut random = Random::new(7);
    for number in 0..4 {
        member.client().kv.put(kv::put(format!("k{number}"), random.bytes(1 << 20))).await.unwrap();
    }
    let in_use_bytes = || quota(&member, &["show"]).json()["members"][0]["in_use_bytes"].as_u64();
    eventually!(in_use_bytes() > Some(3 << 20), "the size is not measured");
    member
}

#[tokio::test]
async fn a_script_is_warned_once_of_a_quota_that_stops_writes() {
    let member = above_its_flag().await;
    for (words, limit) in
        [(&["set", "2MiB"][..], "the new quota is 2.0 MiB"), (&["reset"], "--quota-backend-bytes is 1.0 MiB")]
    {
        let changed = quota(&member, words);
        assert_eq!((changed.code, changed.err.lines().count()), (0, 1), "{changed:?}");
        assert!(changed.err.starts_with("warning: writes will be refused: member "), "{changed:?}");
        assert!(changed.err.contains(limit), "{changed:?}");
        let refusal = member.client().put("k", "").await.unwrap_err();
        assert_eq!(refusal.message(), "etcdserver: mvcc: database space exceeded");

        assert_eq!(quota(&member, &["set", "1GiB"]).err, "");
        member.client().put("k", "").await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs script of util-linux"]
async fn a_terminal_is_asked_before_a_quota_stops_writes() {
    let member = above_its_flag().await;
    std::fs::write(member.home().join("policies.toml"), "quota = \"reset\"\n").unwrap();
    for (words, typed, is_asked, code, quota_mib) in [
        ("quota set 2MiB", "n\n", true, 1, 1024),
        ("quota reset", "\n", true, 1, 1024),
        ("plugin apply -f policies.toml", "no\n", true, 1, 1024),
        ("quota set 2MiB --yes", "n\n", false, 0, 2),
        ("quota set 512MiB", "n\n", false, 0, 512),
        ("quota set 2MiB", "y\n", true, 0, 2),
    ] {
        let screen = on_terminal(&member, &format!("\"$KUORUM\" {words} --endpoints {}", member.endpoint()), typed);
        assert_eq!((screen.out.contains("Continue? [y/N]"), screen.code), (is_asked, code), "{words}: {screen:?}");
        assert_eq!(screen.out.matches("warning: ").count(), usize::from(quota_mib != 512), "{words}: {screen:?}");
        assert_eq!(quota(&member, &["show"]).json()["quota_bytes"], quota_mib << 20, "{words}");
    }
}
