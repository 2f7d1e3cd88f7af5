//! Plugins: how they are built, loaded, activated and rolled back, and what they decide. Backup targets are in `backup`.

mod activation;
mod admission;
mod admission_rules;
mod authentication;
mod builtin;
mod command_line;
mod compaction;
mod decision_history;
mod delete_admission;
mod dry_runs;
mod empty_files;
mod export;
mod failing_policies;
mod faulty_plugins;
mod full_store;
mod golden;
mod guard_enforcement;
mod joining_members;
pub(crate) mod languages;
mod lifecycle;
mod machines;
mod mixed_load;
pub(crate) mod notices;
mod observability;
mod policy_files;
mod preview;
mod quota;
mod record_and_replay;
mod registry;
mod reloads;
mod script_isolation;
pub(crate) mod scripts;
mod signatures;
pub(crate) mod simulate;
mod state;
mod stream_permissions;
mod thread_priority;
pub(crate) mod workbench;

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use kuorum_proto::kuorum::v1::plugin_upload_request::Part;
use kuorum_proto::kuorum::v1::plugins_client::PluginsClient;
use kuorum_proto::kuorum::v1::{PluginLoadRequest, PluginUploadBegin, PluginUploadRequest};
use kuorum_tests::cluster::Cluster;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::kv;
use kuorum_tests::plugin_command::{Printed, ask, metrics};
use kuorum_tests::plugin_file::PluginFile;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tonic::Status;
use tonic::transport::Channel;

/// The time for a plugin to be prepared, without its compilation.
const PREPARED_WITHIN: Duration = Duration::from_secs(120);
pub(crate) const POLL: Duration = Duration::from_millis(50);
/// The longest deadline, for calls that work hard and must end for another reason.
pub(crate) const FAR_DEADLINE: [&str; 2] = ["--deadline-ms", "10000"];

/// Puts a key through a member. Returns the revision.
pub(crate) async fn put(cluster: &Cluster, asked: usize, key: &str, value: impl Into<Bytes>) -> Result<i64, Status> {
    let response = cluster.client(asked).kv.put(kv::put(key.to_owned(), value)).await?;
    Ok(response.into_inner().header.unwrap_or_default().revision)
}

/// Writes a plugin called `guard` that refuses long values. `bytes` makes its file larger, and `version` tells it from
/// others.
pub(crate) fn component(cluster: &Cluster, version: &str, bytes: usize) -> PathBuf {
    let manifest = json!({
        "name": "guard",
        "version": version,
        "description": "Refuses values longer than 1 KiB.",
        "admission": {"match": [{"ops": ["put"], "prefix": "/guarded/"}]},
        "kv_read": ["/a/", "/b/"],
    });
    write_file(cluster, version, &PluginFile::golden("c-guard").with_manifest(&manifest).with_ballast(bytes))
}

fn write_file(cluster: &Cluster, name: &str, file: &PluginFile) -> PathBuf {
    let path = cluster.members[0].home().join(format!("{name}.wasm"));
    std::fs::write(&path, file.bytes()).unwrap();
    path
}

/// Loads a component through a member.
pub(crate) fn load(cluster: &Cluster, asked: usize, component: &std::path::Path, words: &[&str]) -> Printed {
    ask(&cluster.members[asked], &[&["load", component.to_str().unwrap()], words].concat())
}

/// Saves a script as `script.js`, and loads it through a member.
pub(crate) fn load_script(cluster: &Cluster, asked: usize, text: &str, words: &[&str]) -> Printed {
    let file = cluster.members[asked].home().join("script.js");
    std::fs::write(&file, text).unwrap();
    load(cluster, asked, &file, &[words, &["--timeout=15m"], &FAR_DEADLINE].concat())
}

/// The text of a script named `own`.
pub(crate) fn script(kind: &str, code: &str) -> String {
    format!("/* kuorum\nname = 'own'\nkind = '{kind}'\n*/\nexport function {code}")
}

/// Uploads a file to a member without the command line. Returns its hash.
async fn upload(plugins: &mut PluginsClient<Channel>, file: &Bytes) -> Result<Bytes, Status> {
    let sha256 = Bytes::copy_from_slice(&Sha256::digest(file));
    let begin = PluginUploadBegin { sha256, component_bytes: file.len() as u64, content: None };
    let parts = [Part::Begin(begin), Part::Chunk(file.clone())].map(|part| PluginUploadRequest { part: Some(part) });
    Ok(plugins.upload(tokio_stream::iter(parts)).await?.into_inner().sha256)
}

/// Loads a file without the command line, which would withdraw a revision that fails. Returns the first member's failure.
async fn load_by_api(cluster: &Cluster, file: &std::path::Path, name: &str, config: &str) -> String {
    let mut plugins = PluginsClient::new(cluster.client(0).channel);
    let sha256 = upload(&mut plugins, &std::fs::read(file).unwrap().into()).await.unwrap();
    let request = PluginLoadRequest { name: name.into(), sha256, config: config.into(), ..Default::default() };
    let mut progress = plugins.load(request).await.unwrap().into_inner();
    let mut failure = String::new();
    while let Some(mut next) = progress.message().await.unwrap() {
        failure = next.members.remove(0).failure;
    }
    failure
}

/// A plugin as a member knows it.
pub(crate) fn inspected(cluster: &Cluster, asked: usize, name: &str) -> Value {
    ask(&cluster.members[asked], &["inspect", name]).json()["plugin"].clone()
}

/// Waits until `members` members have prepared the revision in a plugin's slot.
pub(crate) async fn prepared(cluster: &Cluster, asked: usize, name: &str, slot: &str, members: usize) -> Value {
    let mut deadline = HangDeadline::after(PREPARED_WITHIN);
    loop {
        let plugin = inspected(cluster, asked, name);
        let acks = plugin[slot]["acks"].as_array().cloned().unwrap_or_default();
        let ready = acks.iter().filter(|ack| ack["ready"] == true).count();
        if ready == members {
            return plugin;
        }
        deadline.observe(ready as u64);
        assert!(!deadline.has_passed(), "never prepared by {members}: {plugin}");
        tokio::time::sleep(POLL).await;
    }
}

/// Revision and mode of a plugin's slot. `None` if it is empty.
pub(crate) fn slot(plugin: &Value, slot: &str) -> Option<(u64, String)> {
    let revision = &plugin[slot];
    Some((revision["revision"].as_u64()?, revision["mode"].as_str()?.to_owned()))
}

pub(crate) fn stands(revision: u64, mode: &str) -> Option<(u64, String)> {
    Some((revision, mode.to_owned()))
}
