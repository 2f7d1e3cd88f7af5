//! `kuorum keys restore`: its plan, its modes, and the commands that it prints.

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::plugin_command::{Printed, ask, backup};
use kuorum_tests::random::Random;
use kuorum_tests::{eventually, kv};
use serde_json::json;

use super::gate::{Call, Gate, Hold, Stage};
use super::{Pairs, Shell, compact, content, delete, keys_in, pairs, put, replace_all, report, revision, start};

/// The commands in a table, in their order.
fn commands(printed: &Printed) -> Vec<&str> {
    printed.out.lines().map(str::trim_start).filter(|line| line.starts_with("kuorum keys ")).collect()
}

#[tokio::test]
async fn each_mode_writes_its_plan_only_with_yes_and_is_reversed() {
    let (_member, client, shell) = start(&[]).await;
    let then = replace_all(&client, &pairs("/a", "/changed=old /gone=old /same=1 0=old =old")).await;
    let live = pairs("/a", "/changed=new /new=1 /same=1 0=new");
    let modes = [
        ("--prefix /a/", [1, 0, 0], "/changed=new /gone=old /new=1 /same=1 0=new"),
        ("--prefix /a/ --overwrite", [1, 1, 0], "/changed=old /gone=old /new=1 /same=1 0=new"),
        ("--prefix /a/ --delete-new", [1, 0, 1], "/changed=new /gone=old /same=1 0=new"),
        ("--prefix /a/ --overwrite --delete-new", [1, 1, 1], "/changed=old /gone=old /same=1 0=new"),
        ("--all --overwrite --delete-new", [2, 2, 1], "/changed=old /gone=old /same=1 0=old =old"),
        ("/a --delete-new", [1, 0, 0], "/changed=new /new=1 /same=1 0=new =old"),
    ];
    replace_all(&client, &live).await;
    for (flags, counts, expected) in modes {
        let line = format!("restore {flags} --revision {then} -o json");
        let before = revision(&client).await;
        let plan = shell.keys(&line).await.json();
        assert_eq!(["create", "overwrite", "delete"].map(|count| &plan["plan"][count]), counts, "{flags}");
        assert_eq!((revision(&client).await, &plan["planned_at"]), (before, &json!(before)), "{flags}");

        let done = shell.keys(&format!("{line} --yes")).await.json();
        assert_eq!(["created", "overwritten", "deleted"].map(|count| &done["written"][count]), counts, "{flags}");
        assert_eq!(content(&client).await, pairs("/a", expected), "{flags}");
        let after = revision(&client).await;
        shell.run(done["command"].as_str().unwrap()).await.json();
        assert_eq!(revision(&client).await, after, "{flags}: a second run writes nothing");

        shell.run(done["reverse"].as_str().unwrap()).await.json();
        assert_eq!(content(&client).await, live, "{flags}");
    }
    shell.assert_no_unfinished_run();
}

#[tokio::test]
async fn keys_are_copied_to_another_prefix_even_if_the_two_overlap() {
    let (_member, client, shell) = start(&[]).await;
    let then = replace_all(&client, &pairs("/a/", "k=1 b/k=2")).await;
    let live = pairs("/a/", "k=3 b/k=4");
    let copies = [
        ("--prefix /a/ --to-prefix /c/", "/a/k=3 /a/b/k=4 /c/k=1 /c/b/k=2"),
        ("--prefix /a/ --to-prefix /a/b/", "/a/k=3 /a/b/k=4 /a/b/b/k=2"),
        ("--prefix /a/ --to-prefix /a/b/ --overwrite", "/a/k=3 /a/b/k=1 /a/b/b/k=2"),
        ("--prefix /a/b/ --to-prefix /a/ --overwrite", "/a/k=2 /a/b/k=4"),
        ("--all --to-prefix /c", "/a/k=3 /a/b/k=4 /c/a/k=1 /c/a/b/k=2"),
    ];
    replace_all(&client, &live).await;
    for (flags, expected) in copies {
        let done = shell.keys(&format!("restore {flags} --revision {then} --yes -o json")).await.json();
        assert_eq!(content(&client).await, pairs("", expected), "{flags}");
        shell.run(done["reverse"].as_str().unwrap()).await.json();
        assert_eq!(content(&client).await, live, "{flags}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn printed_commands_run_as_printed_whatever_the_prefix() {
    let (_member, client, shell) = start(&[]).await;
    let prefixes: [(&str, &[u8]); 7] = [
        (r#"'/it'\''s "a" $HOME `b` \ *;/'"#, br#"/it's "a" $HOME `b` \ *;/"#),
        ("'~a=b #é'", "~a=b #é".as_bytes()),
        ("'two\nlines\x1b'", b"two\nlines\x1b"),
        ("--yes", b"--yes"),
        ("true", b"true"),
        ("hex:ffff", b"\xff\xff"),
        ("hex:6865783a", b"hex:"),
    ];
    for (typed, prefix) in prefixes {
        let past = pairs(prefix, "=1 k=2");
        let then = replace_all(&client, &past).await;
        replace_all(&client, &Pairs::new()).await;
        let plan = shell.keys(&format!("restore --prefix={typed} --revision {then}")).await;
        let [command] = commands(&plan)[..] else { panic!("{plan:?}") };
        let done = shell.run(command).await;
        assert_eq!((done.code, content(&client).await), (0, past), "{done:?}");
        let [_, reverse] = commands(&done)[..] else { panic!("{done:?}") };
        let reversed = shell.run(reverse).await;
        assert_eq!((reversed.code, content(&client).await), (0, Pairs::new()), "{reversed:?}");
    }
}

#[tokio::test]
async fn writes_after_the_plan_are_conflicts_for_the_restore_and_for_its_reverse() {
    let (_member, client, shell) = start(&[]).await;
    let past = "gone1=old gone2=old gone3=old gone4=old changed1=old changed2=old changed3=old changed4=old";
    let then = replace_all(&client, &pairs("/", past)).await;
    replace_all(&client, &pairs("/", "changed1=new changed2=new changed3=new changed4=new new1=new new2=new new3=new"))
        .await;
    let plan = shell.keys(&format!("restore --prefix / --revision {then} --overwrite --delete-new")).await;
    for key in ["/gone1", "/gone2", "/changed1", "/new1", "/later"] {
        client.put(key, "theirs").await.unwrap();
    }
    client.commit([delete("/gone2", ""), delete("/changed2", "")]).await;

    let done = shell.run(commands(&plan)[0]).await;
    let listed: Vec<&str> = done.out.lines().filter_map(|line| Some(line.strip_prefix("conflict ")?.trim())).collect();
    assert_eq!((done.code, listed), (1, vec!["/changed1", "/changed2", "/gone1", "/gone2", "/new1"]), "{done:?}");
    let theirs = "gone1=theirs changed1=theirs new1=theirs later=theirs";
    assert_eq!(content(&client).await, pairs("/", &format!("{theirs} gone3=old gone4=old changed3=old changed4=old")));

    for key in ["/gone3", "/changed3", "/new2"] {
        client.put(key, "theirs").await.unwrap();
    }
    let reversed = shell.run(&format!("{} -o json", commands(&done)[1])).await;
    let listed = report(&reversed);
    assert!(["/changed3", "/gone3", "/new2"].iter().all(|key| keys_in(&listed["conflicts"]).contains(key)), "{listed}");
    let expected = format!("{theirs} gone3=theirs changed3=theirs new2=theirs changed4=new new3=new");
    assert_eq!((reversed.code, content(&client).await), (1, pairs("/", &expected)));
}

#[tokio::test]
async fn the_reverse_takes_back_only_what_the_restore_has_written_and_outlasts_a_compaction() {
    let (_member, client, shell) = start(&[]).await;
    let then = replace_all(&client, &pairs("/", "gone=old repaired=old")).await;
    replace_all(&client, &Pairs::new()).await;
    let plan = shell.keys(&format!("restore --all --revision {then} -o json")).await.json();
    client.put("/repaired", "old").await.unwrap();
    let done = shell.run(plan["command"].as_str().unwrap()).await.json();
    let reverse = done["reverse"].as_str().unwrap();

    // Without the journal it can only guess, and says so.
    let guess = Shell::new(String::new()).run(&reverse.replace("--yes", "")).await.json();
    assert!(guess["plan"]["delete"] == 2 && guess["warnings"][0].as_str().unwrap().contains("no journal"), "{guess}");
    compact(&client).await;
    let reversed = shell.run(reverse).await.json();
    assert!(reversed["warnings"][0].as_str().unwrap().contains("not in the journal"), "{reversed}");
    assert_eq!(content(&client).await, pairs("/", "repaired=old"));

    client.put("/gone", "old").await.unwrap();
    assert_eq!(shell.run(reverse).await.json()["written"]["deleted"], 0, "it is reversed already");
}

#[tokio::test]
async fn the_reverse_reads_overwritten_values_from_the_backups_after_a_compaction() {
    let backups = tempfile::tempdir().unwrap();
    let (member, client, shell) = start(&["--backup-dir", backups.path().to_str().unwrap()]).await;
    let then = replace_all(&client, &pairs("/", "gone=old changed=old edited=old")).await;
    replace_all(&client, &pairs("/", "changed=new edited=new added=new other=new")).await;
    assert_eq!(backup(&["now", "--endpoints", &member.endpoint()]).code, 0);
    let done = shell.keys(&format!("restore --prefix / --revision {then} --overwrite --yes -o json")).await.json();
    client.commit([put("/other", "theirs"), put("/edited", "theirs")]).await;
    // A rerun must not make the journal forget the key that it now finds edited.
    assert_eq!(shell.run(done["command"].as_str().unwrap()).await.code, 1);
    compact(&client).await;

    let refused = shell.run(done["reverse"].as_str().unwrap()).await;
    let advised = &refused.err[refused.err.rfind("kuorum keys restore --").expect("a command")..];
    let reversed = report(&shell.run(&format!("{} --yes", advised.trim())).await);
    assert_eq!(keys_in(&reversed["conflicts"]), ["/edited"]);
    assert_eq!(content(&client).await, pairs("/", "changed=new edited=theirs added=new other=theirs"));
}

#[tokio::test]
async fn keys_with_a_lease_then_or_now_are_skipped_and_counted() {
    let (_member, mut client, shell) = start(&[]).await;
    client.lease.lease_grant(pb::LeaseGrantRequest { ttl: 3_600, id: 7 }).await.unwrap();
    let leased = |key: &'static str| pb::PutRequest { lease: 7, ..kv::put(key, "leased") };
    replace_all(&client, &pairs("/", "plain=old taken=old")).await;
    client.kv.put(leased("/lock")).await.unwrap();
    let then = revision(&client).await;
    replace_all(&client, &Pairs::new()).await;
    for key in ["/taken", "/new"] {
        client.kv.put(leased(key)).await.unwrap();
    }

    let line = format!("restore --prefix / --revision {then} --overwrite --delete-new");
    assert!(shell.keys(&line).await.out.contains("3 keys with a lease"));
    assert_eq!(shell.keys(&format!("{line} --yes -o json")).await.json()["plan"]["leased"], 3);
    assert_eq!(content(&client).await, pairs("/", "plain=old taken=leased new=leased"));
    client.lease.lease_revoke(pb::LeaseRevokeRequest { id: 7 }).await.unwrap();
    assert_eq!(content(&client).await, pairs("/", "plain=old"));
}

#[tokio::test]
#[ignore = "slow"]
async fn batches_fit_small_limits_and_the_largest_values() {
    let mut random = Random::new(1);
    // The first is 1.5 MiB less the room for a request's other fields.
    let sizes = [(3 << 19) - 200, 700_000, 700_000];
    for (flag, sizes) in
        [("--max-txn-ops=128", &sizes[..]), ("--max-txn-ops=3", &[9; 20]), ("--max-request-bytes=9000", &[4_000; 9])]
    {
        let (_member, client, shell) = start(&[flag]).await;
        let pair = |(number, size): (usize, &usize)| (format!("/{number}").into(), random.bytes(*size).into());
        let past: Pairs = sizes.iter().enumerate().map(pair).collect();
        let then = replace_all(&client, &past).await;
        replace_all(&client, &Pairs::new()).await;
        let done = shell.keys(&format!("restore --all --revision {then} --yes -o json")).await.json();
        assert!(done["written"]["created"] == past.len() && content(&client).await == past, "{flag}: {done}");
    }
}

#[tokio::test]
async fn a_command_that_is_stopped_or_overtaken_while_it_reads_leaves_nothing() {
    let (member, client, _) = start(&[]).await;
    let then = replace_all(&client, &pairs("/", "k=old")).await;
    let now = replace_all(&client, &Pairs::new()).await;
    let gate = Gate::before(std::slice::from_ref(&member)).await;
    let shell = Shell::new(gate.endpoints.join(","));
    for (signal, expected) in [(Some("INT"), "interrupted"), (Some("TERM"), "interrupted"), (None, "is compacted")] {
        gate.close_at(Hold { call: Call::Scan, after: 0, stage: Stage::Request });
        let command = shell.start(&shell.line(&format!("restore --all --revision {then} --yes --timeout 10m")));
        eventually!(gate.is_closed(), "the command does not read: {:?}", shell.output());
        shell.assert_private_scratch();
        match signal {
            Some(signal) => kuorum_tests::process::signal(command.0.id(), signal),
            None => {
                compact(&client).await;
                gate.open();
            }
        }
        let printed = shell.wait(command).await;
        assert!(printed.refusal().contains(expected), "{printed:?}");
        shell.assert_no_scratch();
    }
    assert_eq!(revision(&client).await, now);
    shell.assert_no_unfinished_run();
}

#[tokio::test]
async fn a_rerun_respects_a_delete_that_the_killed_run_has_seen_although_it_is_compacted() {
    let (member, client, _) = start(&[]).await;
    let keys: Vec<String> = (0..2_000).map(|number| format!("/{number:04}")).collect();
    for batch in keys.chunks(128) {
        client.commit(batch.iter().map(|key| put(key.clone(), "old")).collect::<Vec<_>>()).await;
    }
    let then = revision(&client).await;
    replace_all(&client, &Pairs::new()).await;
    let gate = Gate::before(std::slice::from_ref(&member)).await;
    let shell = Shell::new(gate.endpoints.join(","));
    let line = shell.line(&format!("restore --prefix / --revision {then} --yes --timeout 10m --output json"));
    gate.close_at(Hold { call: Call::Batch, after: 0, stage: Stage::Request });
    let mut command = shell.start(&line);
    eventually!(gate.is_closed(), "the command does not write: {:?}", shell.output());
    for write in [put("/1999", "new"), delete("/1999", "")] {
        client.commit([write]).await;
    }
    gate.close_at(Hold { call: Call::Batch, after: 8, stage: Stage::Request });
    eventually!(gate.is_closed(), "the command does not go on: {:?}", shell.output());
    command.0.kill().unwrap();
    shell.wait(command).await;
    gate.open();
    compact(&client).await;

    let outcome = report(&shell.wait(shell.start(&line)).await);
    assert_eq!((keys_in(&outcome["conflicts"]), content(&client).await.len()), (vec!["/1999"], 1_999));
    assert!(outcome["warnings"][0].as_str().unwrap().contains("since the plan is compacted"), "{outcome}");
    // The copy has the only past value of that key. It outlasts another restore that reads it, and stays for a new plan.
    shell.wait(shell.start(&format!("{line} --to-prefix copy/"))).await.json();
    assert_eq!(shell.run(&line).await.json()["written"]["created"], 1);
    shell.assert_no_scratch();
    shell.assert_no_unfinished_run();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restore_waits_for_a_rate_limit() {
    let (member, client, shell) = start(&[]).await;
    for batch in Vec::from_iter(0..600).chunks(100) {
        client.commit(batch.iter().map(|number| put(format!("/{number}"), "old")).collect::<Vec<_>>()).await;
    }
    let then = revision(&client).await;
    replace_all(&client, &Pairs::new()).await;
    let config = shell.path("guard.json");
    let rates = json!({"above_space_percent": 0, "prefixes": [{"prefix": "/", "puts_per_s": 200, "burst": 100}]});
    std::fs::write(&config, json!({"rates": rates}).to_string()).unwrap();
    ask(&member, &["load", "builtin:admission-guard", "--config", config.to_str().unwrap()]).json();
    ask(&member, &["activate", "admission-guard"]).json();
    let burst = kv::txn((0..100).map(|number| put(format!("/other/{number}"), "")).collect::<Vec<_>>());
    eventually!(client.kv.clone().txn(burst.clone()).await.is_err(), "the limit is not in force");
    let done = shell.keys(&format!("restore --prefix / --revision {then} --yes -o json")).await.json();
    assert_eq!((&done["written"]["created"], content(&client).await.len()), (&json!(600), 700));
}
