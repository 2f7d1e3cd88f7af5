//! Plugins on members that demand a signature by a key they trust.

use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::ask;
use kuorum_tests::plugin_file::{KEY, OTHER_KEY, PluginFile};
use kuorum_tests::subject::Subject;
use serde_json::json;

use crate::plugin::{load, write_file};

/// Writes a file beside the member's data.
fn file_of(member: &Member, name: &str, content: impl AsRef<[u8]>) -> String {
    let path = member.home().join(name);
    std::fs::write(&path, content).unwrap();
    path.to_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_member_with_trusted_keys_takes_only_what_they_have_signed() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    let file = file_of(&cluster.members[0], "keys.pem", KEY.public_pem);
    cluster.members[0].flags.push(format!("--plugin-trusted-keys={file}"));
    cluster.start().await;
    let plugin = PluginFile::golden("c-guard");
    let path = write_file(&cluster, "guard", &plugin);
    let signature = |name: &str, bytes: &[u8]| file_of(&cluster.members[0], name, bytes);
    let refused = |words: &[&str], why: &str| {
        let refused = load(&cluster, 0, &path, words);
        assert!(refused.refusal().contains(why), "{refused:?}");
    };
    let good = plugin.signed_by(&KEY);
    refused(&[], "the plugin is not signed");
    refused(&["--signature", &signature("other.sig", &plugin.signed_by(&OTHER_KEY))], "matches none of the 1 keys");
    let another = plugin.clone().with_ballast(1);
    refused(&["--signature", &signature("another.sig", &another.signed_by(&KEY))], "sign this exact file");
    refused(&["--signature", &signature("cut.sig", &good[..63])], "this one has 63");
    refused(&["--signature", &signature("nothing.sig", b"")], "this one has 0");
    assert_eq!(ask(&cluster.members[0], &["list"]).json()["plugins"], json!([]), "what was refused left something");
    let loaded = load(&cluster, 0, &path, &["--signature", &signature("good.sig", &good)]).json();
    assert_eq!(loaded["ready"], true);
}

/// The signature travels with the revision. So a plugin that comes in through a member without keys does not get past
/// the others.
#[tokio::test]
#[ignore = "slow"]
async fn a_plugin_is_not_smuggled_in_by_way_of_a_member_without_keys() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 3, &[]);
    let file = file_of(&cluster.members[2], "keys.pem", format!("{}{}", OTHER_KEY.public_pem, KEY.public_pem));
    cluster.members[2].flags.push(format!("--plugin-trusted-keys={file}"));
    cluster.start().await;
    let plugin = PluginFile::golden("c-guard");
    let path = write_file(&cluster, "guard", &plugin);
    let unsigned = load(&cluster, 0, &path, &[]);
    let why = "n3 can't prepare it: the plugin is not signed";
    assert!(unsigned.refusal().contains(why) && !unsigned.refusal().contains("n1"), "{unsigned:?}");
    let refused = ask(&cluster.members[0], &["activate", "c-guard"]);
    assert!(refused.refusal().contains("the plugin is not signed"), "{refused:?}");

    let signature = file_of(&cluster.members[0], "guard.sig", plugin.signed_by(&KEY));
    let signed = load(&cluster, 0, &path, &["--signature", &signature]).json();
    assert_eq!((&signed["revision"], &signed["was_there"], &signed["ready"]), (&json!(2), &json!(false), &json!(true)));
    ask(&cluster.members[1], &["activate", "c-guard"]).json();

    // A restarted member trusts only its present keys, whatever it prepared before.
    file_of(&cluster.members[2], "keys.pem", OTHER_KEY.public_pem);
    cluster.members[2].restart().await;
    let deadline = HangDeadline::after(std::time::Duration::from_secs(60));
    loop {
        let inspected = ask(&cluster.members[2], &["inspect", "c-guard"]).json();
        if inspected["plugin"]["current"]["here"]["health"] == "failed" {
            break;
        }
        assert!(!deadline.has_passed(), "{inspected}");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    let other = &cluster.members[0];
    let failure = crate::plugin::inspected(&cluster, 0, "c-guard")["current"]["here"]["call_failures"][0].take();
    assert!(failure["kind"] == "preparation" && failure["text"].as_str().unwrap().contains("sign"), "{failure}");
    let is_alerted = || kuorum_tests::plugin_command::metrics(other).contains("kind=\"preparation\"");
    kuorum_tests::eventually!(is_alerted(), "no alert");
}

#[test]
fn a_member_whose_keys_can_not_be_read_does_not_start() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let file = file_of(&member, "keys.pem", "no key");
    member.flags.push(format!("--plugin-trusted-keys={file}"));
    member.start();
    let status = member.exited_within(std::time::Duration::from_secs(60)).expect("it ends");
    assert!(!status.success());
    assert!(
        member.log().contains("--plugin-trusted-keys names") && member.log().contains("BEGIN PUBLIC KEY"),
        "{}",
        member.log()
    );
}
