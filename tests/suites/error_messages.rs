//! The mistakes that users most likely make. Each has a golden file in `error_messages/`, with the command's whole output.
//!
//! `UPDATE_GOLDENFILES=1` rewrites the files. Read a changed one as a stranger would: the output must name the thing,
//! its value and one next step.

mod golden;
mod placeholders;

use std::fs;
use std::path::Path;
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::certificates::{Authority, Holder, Secured};
use kuorum_tests::client::Client;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::{LONG_REQUEST_TIMEOUT, Member};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, kv, login, s3};

use self::golden::Group;
use crate::backup::automatic::{PUBLIC_KEY, SECRET_KEY};

/// An age key that is not [`SECRET_KEY`].
const OTHER_SECRET_KEY: &str = "AGE-SECRET-KEY-1ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYGSUZRZYL";

/// Makes a cluster of one that is not started yet.
fn new_member(flags: &[&str]) -> Member {
    Member::new(&Subject::kuorum(), &[&[LONG_REQUEST_TIMEOUT], flags].concat())
}

/// Returns the flags that start a cluster of one at the addresses of `member`. Log lines below the level of an error
/// are left out, because they depend on the machine.
fn start_flags(member: &Member) -> String {
    let client = member.client_url();
    let peer = member.peer_url();
    format!(
        "--log-level=error --listen-client-urls={client} --advertise-client-urls={client} --listen-peer-urls={peer} \
         --initial-advertise-peer-urls={peer} --initial-cluster=default={peer}"
    )
}

fn endpoints(member: &Member) -> String {
    format!("--endpoints={}", member.endpoint())
}

/// Writes three keys, backs them up to the directory `target`, and stops `member`.
async fn back_up_three_keys(member: &mut Member, target: &Path, group: &Group) {
    let client = member.start_ready().await;
    for key in ["/app/a", "/app/b", "/app/c"] {
        client.put(key, "1").await.unwrap();
    }
    member.stop();

    // Backups begin only now, because the member takes the first one by itself, at whatever revision it has.
    fs::create_dir_all(target).unwrap();
    member.flags.push(format!("--backup-to={}", target.display()));
    member.start_ready().await;
    group.prepare(&format!("backup now --full {}", endpoints(member)));
    member.stop();
}

#[test]
fn mistakes_on_the_command_line() {
    let stopped = new_member(&[]);
    let at = endpoints(&stopped);
    let mut group = Group::new("command_line", &stopped);

    group.check("mistyped_command", &format!("stauts {at}"));
    group.check("mistyped_subcommand", "backup lsit backups");
    group.check("command_of_etcdctl", &format!("put /app/a 1 {at}"));
    group.check("subcommand_of_etcdctl", &format!("member list {at}"));
    group.check("flag_before_the_command", &format!("{at} status"));
    group.check("mistyped_flag", &format!("status --endpionts={}", stopped.endpoint()));
    group.check("missing_argument", "backup verify");
    group.check("unknown_output_format", &format!("status --output=yaml {at}"));
    group.check("size_with_unknown_unit", &format!("quota set 8gigs {at}"));
    group.check("time_in_unknown_format", &format!("keys get /app/a --time=yesterday {at}"));
    group.check("nothing_listens", &format!("status {at}"));
    group.check(
        "bucket_in_the_s3_endpoint",
        &format!("backup list s3://my-backups/prod?endpoint={}/my-backups", stopped.client_url()),
    );
    group.check(
        "s3_without_credentials",
        &format!("backup list s3://my-backups/prod?endpoint={}", stopped.client_url()),
    );
    group.finish();
}

#[tokio::test]
async fn mistakes_at_the_start_of_a_member() {
    let mut running = new_member(&[]);
    running.flags.push(format!("--backup-to={}", running.home().join("missing").display()));
    running.start_ready().await;
    let stopped = new_member(&[]);
    let flags = start_flags(&stopped);
    let mut group = Group::new("start", &running);

    group.check("mistyped_flag", &format!("{flags} --datadir=new"));
    group.check("flag_without_value", &format!("{flags} --data-dir"));
    group.check("size_that_is_not_a_number", &format!("{flags} --quota-backend-bytes=8GB"));
    group.check("duration_without_unit", &format!("{flags} --backup-to=backups --backup-interval=10"));
    group.check("url_without_scheme", &format!("{flags} --listen-client-urls={}", stopped.endpoint()));
    group.check("name_not_in_initial_cluster", &format!("{flags} --name=n2"));
    group.check("https_without_certificate", &format!("{flags} --listen-client-urls=https://{}", stopped.endpoint()));
    group.check(
        "missing_certificate_file",
        &format!("{flags} --listen-client-urls=https://{} --cert-file=tls.crt --key-file=tls.key", stopped.endpoint()),
    );
    group
        .check("secret_age_key_as_recipient", &format!("{flags} --backup-to=backups --backup-recipients={SECRET_KEY}"));
    group.check("mistyped_restore_path", &format!("{flags} --data-dir=restored --restore-from=bakcups"));
    group.check("port_in_use", &format!("{} --data-dir=second", start_flags(&running)));
    group.check("data_directory_in_use", &format!("{flags} --data-dir=data"));
    group.check("missing_backup_directory", &format!("backup now {}", endpoints(&running)));

    group.write("kuorum.yaml", "name: n1\ndata-dir: new\n  log-level: error\n");
    group.check("config_file_with_bad_yaml", "--config-file=kuorum.yaml");
    group.check("missing_config_file", "--config-file=kuorum.yml");
    group.finish();
}

#[tokio::test]
async fn mistakes_with_tls() {
    let mut member = new_member(&["--bcrypt-cost=4"]);
    let authority = Authority::new(member.home(), "ca");
    authority.sign("expired", Holder::LateClient);
    let other_authority = Authority::new(member.home(), "other-ca");
    other_authority.sign("client", Holder::Client);
    member.secured = Some(Secured::by(&authority));
    let client = member.start_ready().await;

    let at = endpoints(&member);
    let certificate = "--cert=ca/client.pem --key=ca/client.key";
    let tls = format!("{at} --cacert=ca/ca.pem {certificate}");
    let mut group = Group::new("tls", &member);
    // This file stands in for the system's CAs, which a machine may not have.
    group.set_variable("SSL_CERT_FILE", "other-ca/ca.pem");

    group.check("tls_port_without_tls", &format!("status {at}"));
    group.check("missing_cacert", &format!("status {at} {certificate}"));
    group.check("wrong_cacert", &format!("status {at} --cacert=other-ca/ca.pem {certificate}"));
    group.check("mistyped_cacert_path", &format!("status {at} --cacert=ca.pem {certificate}"));
    group.check("missing_client_certificate", &format!("status {at} --cacert=ca/ca.pem"));
    group.check("certificate_without_key", &format!("status {at} --cacert=ca/ca.pem --cert=ca/client.pem"));
    group.check(
        "key_of_another_certificate",
        &format!("status {at} --cacert=ca/ca.pem --cert=ca/client.pem --key=ca/member.key"),
    );
    group.check(
        "expired_client_certificate",
        &format!("status {at} --cacert=ca/ca.pem --cert=ca/expired.pem --key=ca/expired.key"),
    );

    enable_authentication(&client).await;
    group.check("certificate_that_is_not_a_user", &format!("status {tls}"));
    group.finish();
}

/// Enables authentication, with the users `root` and `alice`. Each has the password `secret`, and `alice` has no role.
async fn enable_authentication(client: &Client) {
    let calls = [
        login::add_user("root", "secret"),
        login::add_user("alice", "secret"),
        login::grant_role("root", "root"),
        login::enable(),
    ];
    login::make_all(&client.channel, &calls, None).await;
}

#[tokio::test]
async fn mistakes_with_a_running_member() {
    let mut member = new_member(&["--bcrypt-cost=4"]);
    let mut client = member.start_ready().await;
    for value in ["1", "2", "3"] {
        client.put("/app/a", value).await.unwrap();
    }
    client.kv.compact(pb::CompactionRequest { revision: 3, physical: true }).await.unwrap();

    let at = endpoints(&member);
    let mut group = Group::new("running", &member);

    group.check("peer_port_as_endpoint", &format!("status --endpoints=127.0.0.1:{}", member.peer_port));
    group.check(
        "tls_to_a_plain_port",
        &format!("status --endpoints=https://{} --insecure-skip-tls-verify", member.endpoint()),
    );
    group.check("backup_now_without_a_target", &format!("backup now {at}"));
    group.check("compacted_revision", &format!("keys get /app/a --revision=2 {at}"));
    group.check("future_revision", &format!("keys get /app/a --revision=1000 {at}"));
    group.check("mistyped_key", &format!("keys get /app/b {at}"));
    group.check("undo_with_a_mistyped_prefix", &format!("keys restore --prefix=/ap/ --revision=3 {at}"));
    group.check("undo_without_a_point_in_time", &format!("keys restore --prefix=/app/ {at}"));
    group.check("unknown_member", &format!("member replace n2 --with=n4={} {at}", new_member(&[]).peer_url()));
    group.check("snapshot_into_a_missing_directory", &format!("snapshot save snapshots/today.db {at}"));

    enable_authentication(&client).await;
    group.check("no_login", &format!("status {at}"));
    group.check("wrong_password", &format!("status --user=root:wrong {at}"));
    group.check("user_without_permission", &format!("snapshot save today.db --user=alice:secret {at}"));
    group.finish();
}

#[tokio::test]
async fn mistakes_with_plugins() {
    let mut member = new_member(&[]);
    member.start_ready().await;
    let at = endpoints(&member);
    let mut group = Group::new("plugins", &member);

    group.check("unknown_plugin", &format!("plugin activate guard {at}"));
    group.check("mistyped_builtin", &format!("plugin load builtin:admission-gaurd {at}"));
    group.check("builtin_without_its_prefix", &format!("plugin load admission-guard {at}"));
    group.write("lib.rs", "fn main() {}\n");
    group.check("file_that_is_not_wasm", &format!("plugin load lib.rs {at}"));

    let guard = "builtin:admission-guard";
    group.check("configuration_that_is_not_json", &format!("plugin load {guard} --config-json 'rates: []' {at}"));
    group.check("mistyped_configuration_key", &format!(r#"plugin test {guard} --config-json '{{"protect": []}}'"#));

    let apply = format!("plugin apply --file=policies.toml {at}");
    group.write("policies.toml", format!("[plugins.admission-guard]\ncomponent = {guard}\nmode = \"enforce\"\n"));
    group.check("policy_file_with_bad_toml", &apply);
    group.write("policies.toml", format!("[plugins.admission-guard]\ncomponent = \"{guard}\"\nmode = \"on\"\n"));
    group.check("policy_file_with_unknown_mode", &apply);
    group.finish();
}

#[tokio::test]
async fn mistakes_with_backups_and_snapshots() {
    let mut member = new_member(&[]);
    let target = member.home().join("backups");
    let mut group = Group::new("restore", &member);
    member.start_ready().await;
    group.prepare(&format!("snapshot save today.db {}", endpoints(&member)));
    member.stop();
    back_up_three_keys(&mut member, &target, &group).await;

    let snapshot = fs::read(member.home().join("today.db")).unwrap();
    group.write("truncated.db", &snapshot[..snapshot.len() / 2]);
    group.check("missing_snapshot", "snapshot restore tody.db --data-dir=new");
    let transcript = group.run("snapshot restore truncated.db --data-dir=new");
    group.compare("truncated_snapshot", &placeholders::hide_numbers(&transcript, " bytes"));
    group.check("data_directory_that_is_not_empty", "snapshot restore today.db --data-dir=data");

    let restore = "backup restore --data-dir=new";
    fs::create_dir(member.home().join("empty")).unwrap();
    group.check("mistyped_backup_path", "backup list bakcups");
    group.check(
        "mistyped_backup_path_with_a_time",
        &format!("{restore} --restore-from=bakcups --restore-time '1h ago'"),
    );
    group.check("list_of_a_target_without_backups", "backup list empty");
    group.check("target_without_backups", &format!("{restore} --restore-from=empty"));
    group.check(
        "time_before_the_backups",
        &format!("{restore} --restore-from=backups --restore-time=2020-01-01T00:00:00Z"),
    );
    group.check("time_in_the_future", &format!("{restore} --restore-from=backups --restore-time=2200-01-01T00:00:00Z"));
    group.check("revision_after_the_backups", &format!("{restore} --restore-from=backups --restore-revision=1000"));

    let mut staging = new_member(&[]);
    staging.name = "staging".to_owned();
    back_up_three_keys(&mut staging, &target, &group).await;
    group.check("two_clusters_in_one_target", &format!("{restore} --restore-from=backups"));
    group.finish();
}

#[tokio::test]
async fn mistakes_with_encrypted_backups() {
    let mut member = new_member(&[&format!("--backup-recipients={PUBLIC_KEY}")]);
    let target = member.home().join("backups");
    let mut group = Group::new("encryption", &member);
    back_up_three_keys(&mut member, &target, &group).await;

    let restore = "backup restore --data-dir=new --restore-from=backups";
    s3::write_private(&member.home().join("other.txt"), OTHER_SECRET_KEY);
    s3::write_private(&member.home().join("public.txt"), PUBLIC_KEY);
    group.check("no_age_key", restore);
    group.check("wrong_age_key", &format!("{restore} --restore-identity=other.txt"));
    group.check("public_age_key_as_identity", &format!("{restore} --restore-identity=public.txt"));
    group.finish();
}

#[tokio::test]
async fn restore_flags_are_left_behind() {
    let mut member = new_member(&[]);
    let target = member.home().join("backups");
    let mut group = Group::new("leftover_flags", &member);
    back_up_three_keys(&mut member, &target, &group).await;

    // The operator restores, and the cluster goes on with the same flags.
    fs::remove_dir_all(member.data_dir()).unwrap();
    member.flags.push(format!("--restore-from={}", target.display()));
    member.flags.push("--restore-revision=4".to_owned());
    let client = member.start_ready().await;
    client.put("/app/d", "1").await.unwrap();
    group.prepare(&format!("backup now --full {}", endpoints(&member)));
    member.stop();

    // Later the volume is lost.
    fs::remove_dir_all(member.data_dir()).unwrap();
    member.start();
    let transcript = status_once_it_shows("--restore-from", &member, &group).await;
    // The fact has a path, so the machine decides where its line breaks.
    let (before, rest) = transcript.split_once("  n1: ").unwrap();
    let (fact, after) = rest.split_once("\n  fix: ").unwrap();
    let fact = Vec::from_iter(fact.split_whitespace()).join(" ");
    group.compare("start_on_a_lost_volume", &format!("{before}  n1: {fact}\n  fix: {after}"));
    group.finish();
}

#[tokio::test]
async fn only_one_of_three_members_is_started_again() {
    let mut cluster = Cluster::started(&Subject::kuorum(), 3, &[]).await;
    for member in &cluster.members {
        member.client().put_for_sure(kv::put("/app/a", "1")).await;
    }
    cluster.aligned().await;
    cluster.kill();

    // A member that lost its quorum while it ran would also report its disk, which depends on the machine.
    let survivor = &mut cluster.members[0];
    survivor.start();
    let mut group = Group::new("no_quorum", survivor);
    let transcript = status_once_it_shows("  no leader  ", survivor, &group).await;

    // The term and the last index depend on how the elections went.
    let transcript = placeholders::hide_numbers(&transcript, "  no leader  ");
    group.compare("one_of_three_members_runs", &placeholders::hide_numbers(&transcript, "after revision "));
    group.finish();
}

/// Waits until `kuorum status` prints `words` about a member that starts. Returns that transcript.
async fn status_once_it_shows(words: &str, member: &Member, group: &Group) -> String {
    let mut transcript;
    eventually!(
        every = Duration::from_millis(200),
        {
            transcript = group.run(&format!("status {}", endpoints(member)));
            transcript.contains(words)
        },
        "the status never shows {words:?}:\n{transcript}"
    );
    transcript
}
