//! Components that are copied out of a cluster, or out of the binary.

use kuorum_tests::cluster::Cluster;
use kuorum_tests::plugin_command::{ask, plugin};
use kuorum_tests::plugin_file::{KEY, PluginFile};
use kuorum_tests::subject::Subject;

use crate::plugin::{component, inspected, load};

#[tokio::test]
#[ignore = "slow"]
async fn each_revision_comes_back_byte_for_byte() {
    let cluster = Cluster::started(&Subject::kuorum(), 1, &[]).await;
    let member = &cluster.members[0];
    let out = member.home().join("out.wasm");
    let export = |words: &[&str]| ask(member, &[&["export", "guard", "--out", out.to_str().unwrap()], words].concat());
    assert!(export(&[]).refusal().contains("guard"));
    // The first has several chunks.
    let files = [("1", 600_000), ("2", 0), ("3", 0)].map(|(version, bytes)| component(&cluster, version, bytes));
    for (index, file) in files.iter().enumerate() {
        load(&cluster, 0, file, &[]).json();
        if index < 2 {
            ask(member, &["activate", "guard"]).json();
        }
    }
    assert!(export(&["--revision", "4"]).refusal().ends_with("has no revision 4; the cluster keeps 2, 3, 1"));
    assert!(export(&["--signature-out", "unused"]).refusal().contains("revision 2 of guard is not signed"));
    let dir = out.parent().unwrap();
    let file = out.file_name().unwrap();
    let respelled = dir.join("..").join(dir.file_name().unwrap()).join(file);
    assert!(export(&["--config-out", respelled.to_str().unwrap()]).refusal().contains("is named twice"));
    assert!(!out.exists());
    for (words, revision) in [(&[][..], 2), (&["--revision", "1"], 1), (&["--revision", "3"], 3)] {
        assert_eq!(export(words).json()["revision"], revision);
        assert!(std::fs::read(&out).unwrap() == std::fs::read(&files[revision - 1]).unwrap(), "{revision}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn an_operator_signs_a_built_in_plugin() {
    let mut cluster = Cluster::new(&Subject::kuorum(), 1, &[]);
    let home = cluster.members[0].home().to_owned();
    let [keys, file, signature, signature_out, config_out] =
        ["keys.pem", "a.wasm", "a.sig", "b.sig", "b.json"].map(|name| home.join(name).display().to_string());
    std::fs::write(&keys, KEY.public_pem).unwrap();
    cluster.members[0].flags.push(format!("--plugin-trusted-keys={keys}"));
    cluster.start().await;
    let member = &cluster.members[0];
    let source = "builtin:admission-guard";
    let unsigned = ask(member, &["load", source]);
    assert!(unsigned.refusal().contains("`kuorum plugin export builtin:admission-guard`"), "{unsigned:?}");

    let exported = plugin(&["export", source, "--out", &file, "--output", "json"]).json();
    let signed = PluginFile::of(std::fs::read(&file).unwrap()).signed_by(&KEY);
    std::fs::write(&signature, &signed).unwrap();
    let config = r#"{"value_bytes_max":  []}"#;
    ask(member, &["load", source, "--signature", &signature, "--config-json", config]).json();
    assert_eq!(inspected(&cluster, 0, "admission-guard")["candidate"]["source"], source);

    let words =
        ["export", "admission-guard", "--out", &file, "--signature-out", &signature_out, "--config-out", &config_out];
    assert_eq!(ask(member, &words).json()["sha256"], exported["sha256"]);
    assert_eq!(std::fs::read(signature_out).unwrap(), signed);
    assert_eq!(std::fs::read_to_string(config_out).unwrap(), config);
}
