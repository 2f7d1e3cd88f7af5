//! A restored cluster is complete: by every documented route, it reports what its source reported.
//!
//! The source has users, a quota, and plugins of all five kinds. The test compares every field of its [report] with
//! that of each restored cluster, so it also covers fields that are added later. A field may differ only if it is in
//! [`OF_THE_NEW_CLUSTER`], or while `status` has one of the [`WARNINGS`], whose printed command ends the difference.

mod report;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use kuorum_proto::authpb::permission::Type;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::etcdctl::etcdctl;
use kuorum_tests::http_mock::{Mock, Reply};
use kuorum_tests::login::{Call, add_role, add_user, enable, grant_permission, grant_role, log_in, make_all, told};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{ask, quota};
use kuorum_tests::subject::Subject;
use kuorum_tests::{eventually, files, kv};
use report::{Report, run_as_root};
use tempfile::TempDir;

use crate::plugin::{FAR_DEADLINE, load_script, put, script};
use crate::restore::plugins_and_quota::{restore, restore_with_etcdutl};

const MEMBERS: usize = 3;
/// A report takes four commands, so it is not polled as often as other conditions.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// The fields that a restored cluster need not share with its source, and why.
const OF_THE_NEW_CLUSTER: &[(&str, &[&str])] = &[
    ("it is a new cluster", &["status.cluster_id", "status.history_id", "status.events", "plugins.policy_epoch"]),
    ("its members have new IDs", &["status.member_id", "*.members.*.id", "plugins.plugins.*.*.acks.*.id"]),
    ("they have other ports", &["status.members.*.client_urls", "status.members.*.peer_urls"]),
    ("they have held their own election", &["status.members.*.role", "status.members.*.term"]),
    ("they have a new Raft log", &["status.members.*.last_term", "status.members.*.last_index"]),
    ("--notify-clients bumps the revision", &["status.members.*.revision", "status.members.*.compacted_revision"]),
    ("their stores are rewritten", &["*.members.*.db_bytes", "*.members.*.in_use_bytes"]),
    ("they take their own backups", &["status.last_backup", "status.last_verified_backup"]),
    ("they read those at other times", &["status.backups_last_read_ms"]),
    ("without a tail, what follows their first backup waits for the next", &["status.unsaved_age_ms"]),
    ("these measure time", &["status.members.*.last_seen_ms", "status.members.*.uptime_ms"]),
    ("these measure the disk", &["*.members.*.disk_free_bytes", "status.members.*.fsync_p99_us"]),
    ("these measure writes under way", &["status.members.*.oldest_fsync_ms", "status.members.*.lag"]),
    ("these extrapolate recent writes", &["quota.growth_bytes_per_s", "quota.full_in_s"]),
    ("it follows from the problems, which are compared", &["status.health", "status.groups"]),
];

/// The codes of the warnings after a restore, and the fields that may differ until their advice is followed.
const WARNINGS: [(&str, &[&str]); 2] = [
    (
        "plugin-off",
        &[
            "status.problems.plugin-off",
            "status.problems.no-backups",
            "status.policies.backup-dir",
            "status.backup_targets",
            "plugins.plugins.backup-dir.current.mode",
            "plugins.plugins.backup-dir.is_off_since_restore",
        ],
    ),
    ("notices-paused", &["status.problems.notices-paused", "plugins.plugins.limiter.are_notices_paused"]),
];

/// The entries that the commands of that advice add to the plugins' lists of changes.
const CHANGES_BY_ADVICE: [&str; 2] = ["plugins.plugins.backup-dir.changes.2", "plugins.plugins.limiter.changes.2"];

/// The periodic plugins: the name, the kind, the exported function, and the plan that it returns.
const SCRIPTS: [(&str, &str, &str, &str); 3] = [
    ("compactor", "compaction", "planCompaction", "reason: 'keeps all'"),
    ("limiter", "quota", "evaluate", "alarm: 'none', limits: [{ prefix: '/app/closed/', maxKeys: 0 }]"),
    ("scheduler", "backup-schedule", "planBackup", "...kuorum.backups({ full: 'daily', keep: '9 last, 12 monthly' })"),
];

#[derive(Clone, Copy, Debug)]
enum Tool {
    /// The flag `--restore-from` of a member.
    Start,
    /// `kuorum snapshot restore`, of which `kuorum backup restore` is another name.
    Command,
    Etcdutl,
}

#[derive(Clone, Copy, Debug)]
enum Medium {
    Snapshot,
    BackupDirectory,
    /// The same backups, read through the backup-target plugin that wrote them.
    TargetPlugin,
    /// The file of one full backup.
    FullBackup,
}

const ROUTES: [(Tool, Medium); 8] = [
    (Tool::Start, Medium::BackupDirectory),
    (Tool::Start, Medium::Snapshot),
    (Tool::Start, Medium::TargetPlugin),
    (Tool::Command, Medium::BackupDirectory),
    (Tool::Command, Medium::Snapshot),
    (Tool::Command, Medium::TargetPlugin),
    (Tool::Etcdutl, Medium::Snapshot),
    (Tool::Etcdutl, Medium::FullBackup),
];

const KEPT_BACKUPS: &str = "kept-backups";
const SNAPSHOT: &str = "snapshot.db";
const FULL_BACKUP: &str = "full-backup.db";
/// The `--restore-settings` of a member that reads the backups through the plugin.
const PLUGIN_SETTINGS: &str = "[plugins.source]
component = 'builtin:backup-dir'
mode = 'off'
files.backups = 'archive'";

/// The files that outlive the source cluster.
struct Site {
    home: TempDir,
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn by_every_route_a_restored_cluster_differs_from_its_source_only_while_it_warns() {
    let webhook = Mock::start(|_| Reply::new(204, ""));
    let site = Site { home: tempfile::tempdir().unwrap() };
    let source = site.source(&webhook).await;
    back_up(&source.members[0], &[]);
    let expected = settled_report(&source.members[0]).await;
    let expected_users = users_and_roles(&source.members[0]);
    site.save_and_lose(source).await;

    for route in ROUTES {
        eprintln!("restoring by {route:?}");
        // Each restored cluster finds the backup target as the source has left it.
        files::copy(&site.path(KEPT_BACKUPS), &site.archive());
        let mut restored = site.restored(route).await;
        let member = &restored.members[0];

        let warned_fields = Vec::from_iter(WARNINGS.iter().flat_map(|(_, fields)| fields.iter().copied()));
        let report = await_equal(&expected, member, &warned_fields).await;
        let history_id = report.get("status.history_id");
        assert!(history_id.is_string() && history_id != expected.get("status.history_id"), "{history_id}");
        assert_eq!(users_and_roles(member), expected_users);
        assert_policies_apply(member).await;

        for (code, _) in WARNINGS {
            follow_advice(&report, code);
        }
        await_equal(&expected, member, &CHANGES_BY_ADVICE).await;
        settled_report(member).await;

        restored.kill();
        fs::remove_dir_all(site.archive()).unwrap();
    }
}

impl Site {
    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// The directory of the backup-target plugin.
    fn archive(&self) -> PathBuf {
        self.path("archive")
    }

    /// Makes members with the flags that the source and all restored clusters share.
    fn cluster(&self) -> Cluster {
        let plugin_dirs = format!("--plugin-dirs=archive={}", self.archive().display());
        Cluster::new(&Subject::kuorum(), MEMBERS, &[&plugin_dirs, "--bcrypt-cost=4"])
    }

    /// Starts a cluster, and gives it plugins, a quota, keys and users.
    async fn source(&self, webhook: &Mock) -> Cluster {
        fs::create_dir(self.archive()).unwrap();
        let mut cluster = self.cluster();
        cluster.start().await;
        let member = &cluster.members[0];

        // The first full backup lacks all that follows, so a restore from backups must replay those changes.
        ask(member, &["load", "builtin:backup-dir", "--files=backups=archive"]).json();
        ask(member, &["activate", "backup-dir"]).json();
        back_up(member, &[]);

        let webhook_grant = format!("--http=webhook={}", webhook.url());
        for (name, kind, function, plan) in SCRIPTS {
            // A plugin that has lost its state can't compute the same one again.
            let state = "state ?? { firstCallMs: Number(ctx.nowMs) }";
            let code = format!("{function}({{ ctx, state }}) {{ return {{ {plan}, state: {state} }}; }}");
            let text = script(kind, &code).replace("'own'", &format!("'{name}'"));
            let grants = if kind == "quota" { &[webhook_grant.as_str()][..] } else { &[] };
            load_script(&cluster, 0, &text, grants).json();
            ask(member, &["activate", name]).json();
        }

        // The guard gets a previous revision, a current one, and a candidate in shadow mode.
        for (keys_max, change) in [(1_000, "activate"), (2, "activate"), (1, "shadow")] {
            let config = format!(r#"--config-json={{"delete_keys_max": {keys_max}}}"#);
            ask(member, &[&["load", "builtin:admission-guard", &config], &FAR_DEADLINE[..]].concat()).json();
            ask(member, &[change, "admission-guard"]).json();
        }
        quota(member, &["set", "3GiB"]).json();
        for key in ["/app/a/1", "/app/a/2", "/app/b/1"] {
            put(&cluster, 0, key, "value").await.unwrap();
        }

        let users = [
            add_user("root", "root"),
            grant_role("root", "root"),
            add_role("app"),
            grant_permission("app", Type::Readwrite, "/app/", "/app0"),
            add_user("ann", "secret"),
            grant_role("ann", "app"),
            enable(),
        ];
        make_all(&cluster.client(0).channel, &users, None).await;
        for (name, ..) in SCRIPTS {
            let state = format!("plugins.plugins.{name}.states.0.state.firstCallMs");
            eventually!(every = REPORT_INTERVAL, Report::of(member).get(&state).is_number(), "{name} has no state");
        }
        cluster
    }

    /// Keeps the backups of the source, saves its state as a snapshot and as a full backup, and ends its members.
    async fn save_and_lose(&self, mut source: Cluster) {
        // The kept backups end with an increment. No member may write to them during the copy.
        source.kill();
        files::copy(&self.archive(), &self.path(KEPT_BACKUPS));
        source.start().await;

        let member = &source.members[0];
        let snapshot = self.path(SNAPSHOT);
        let saved = etcdctl(&member.endpoint(), &["--user=root:root", "snapshot", "save", snapshot.to_str().unwrap()]);
        assert!(saved.success, "{saved:?}");

        let id = back_up(member, &["--full"]);
        drop(source);
        let of_backup = files::below(&self.archive()).into_iter().filter(|file| file.to_str().unwrap().contains(&id));
        let largest = of_backup.max_by_key(|file| file.metadata().unwrap().len()).unwrap();
        fs::rename(largest, self.path(FULL_BACKUP)).unwrap();
        fs::remove_dir_all(self.archive()).unwrap();
    }

    /// Restores a cluster by one route, with the flags that the manual gives, and starts it.
    async fn restored(&self, (tool, medium): (Tool, Medium)) -> Cluster {
        let source = match medium {
            Medium::Snapshot => self.path(SNAPSHOT),
            Medium::FullBackup => self.path(FULL_BACKUP),
            Medium::BackupDirectory => self.archive(),
            Medium::TargetPlugin => PathBuf::from("builtin:backup-dir"),
        };
        let settings = self.path("settings.toml");
        fs::write(&settings, PLUGIN_SETTINGS).unwrap();
        let grant = match (tool, medium) {
            (Tool::Start, Medium::TargetPlugin) => Some(format!("--restore-settings={}", settings.display())),
            (Tool::Command, Medium::TargetPlugin) => Some(format!("--files=backups={}", self.archive().display())),
            _ => None,
        };
        let flags = Vec::from_iter(grant.as_deref().into_iter().chain(["--notify-clients"]));

        let mut cluster = self.cluster();
        for member in &mut cluster.members {
            match tool {
                Tool::Start => {
                    member.flags.push(format!("--restore-from={}", source.display()));
                    member.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
                }
                Tool::Command => drop(restore(member, &source, &flags).json()),
                Tool::Etcdutl => {
                    restore_with_etcdutl(member, &source, &["--bump-revision=1000000000", "--mark-compacted"]);
                }
            }
        }
        cluster.start().await;
        cluster
    }
}

/// Takes a backup, and returns its id.
fn back_up(member: &Member, flags: &[&str]) -> String {
    let taken = run_as_root(&[&["backup", "now", "--endpoints", &member.endpoint()], flags].concat()).json();
    taken["id"].as_str().unwrap().to_owned()
}

/// Returns a member's report, once its cluster has no problem and has verified a backup.
async fn settled_report(member: &Member) -> Report {
    let is_settled = |report: &Report| {
        let is_verified = report.get("status.last_verified_backup.id").is_string();
        is_verified && report.problems.is_empty()
    };
    let mut report;
    eventually!(
        every = REPORT_INTERVAL,
        {
            report = Report::of(member);
            is_settled(&report)
        },
        "the cluster has problems, or no verified backup: {:#?}",
        report.problems
    );
    report
}

/// Waits until a restored member reports what the source did, apart from the `excused_fields`. Returns that report.
async fn await_equal(expected: &Report, member: &Member, excused_fields: &[&str]) -> Report {
    let own_fields = OF_THE_NEW_CLUSTER.iter().flat_map(|(_, fields)| fields.iter());
    let excused = Vec::from_iter(own_fields.chain(excused_fields).copied());
    let mut report;
    eventually!(
        every = REPORT_INTERVAL,
        {
            report = Report::of(member);
            expected.differences(&report, &excused).is_empty()
        },
        "these fields differ without a warning:\n{}",
        expected.differences(&report, &excused).join("\n")
    );
    report
}

/// Runs the first command in the advice of the warning with this code, exactly as it is printed.
fn follow_advice(report: &Report, code: &str) {
    let problem = report.problems.iter().find(|problem| problem["code"] == code);
    let problem = problem.unwrap_or_else(|| panic!("status has no {code}: {:#?}", report.problems));
    assert_eq!(problem["severity"], "warning");
    let command = problem["advice"].as_str().unwrap().split('`').nth(1).expect("the advice has a command");
    let words = Vec::from_iter(command.strip_prefix("kuorum ").unwrap().split(' '));
    run_as_root(&words).json();
}

/// Returns what etcdctl prints about the users and the roles.
fn users_and_roles(member: &Member) -> Vec<String> {
    let print = |command: &str| {
        let words = Vec::from_iter(command.split(' ').chain(["--user=root:root"]));
        let printed = etcdctl(&member.endpoint(), &words);
        assert!(printed.success, "{command}: {printed:?}");
        printed.stdout
    };
    Vec::from(["auth status", "user list", "user get ann", "role list", "role get app"].map(print))
}

/// Checks that the password and role of a user, the guard, and the limit of the quota plugin apply. Changes no key.
async fn assert_policies_apply(member: &Member) {
    let channel = member.client().channel;
    let token = log_in(&channel, "ann", "secret").await.unwrap();
    let put = |key: &'static str| Call::new("/etcdserverpb.KV/Put", &kv::put(key, ""));
    let delete_all = pb::DeleteRangeRequest { key: "/app/".into(), range_end: "/app0".into(), ..Default::default() };
    let refusals = [
        (put("/other"), "permission denied"),
        (put("/app/closed/1"), "/app/closed/"),
        (Call::new("/etcdserverpb.KV/DeleteRange", &delete_all), "at most 2 may be deleted"),
    ];
    for (call, words) in refusals {
        let answer = told(&channel, &call, Some(&token)).await;
        assert!(!answer.starts_with("ok") && answer.contains(words), "{answer}");
    }
}
