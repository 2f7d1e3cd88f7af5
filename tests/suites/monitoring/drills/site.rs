//! A cluster under an operator's eyes: its status, its alerts, and the commands that a remedy prints.

use std::fs;
use std::process::Command;
use std::time::Duration;

use kuorum_tests::cluster::Cluster;
use kuorum_tests::files;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::http1::Answer;
use kuorum_tests::member::Member;
use kuorum_tests::ports::free_ports;
use kuorum_tests::subject::{Subject, isolated, oracle, target_dir, workspace};
use serde_json::{Value, json};

const SEEN_WITHIN: Duration = Duration::from_secs(150);
pub(super) const POLL: Duration = Duration::from_millis(300);

/// Faults that are on while a file of that name is in the directory FAULTS.
const FAULTS: &str = r#"
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
static int is_on(const char *name) {
    char path[4096];
    return getenv("FAULTS") && snprintf(path, sizeof path, "%s/%s", getenv("FAULTS"), name) && access(path, F_OK) == 0;
}
static void disk(void) {
    while (is_on("hang")) usleep(50000);
    if (is_on("slow")) usleep(700000);
}
int fdatasync(int fd) { return disk(), syscall(SYS_fdatasync, fd); }
int fsync(int fd) { return disk(), syscall(SYS_fsync, fd); }
int clock_gettime(clockid_t clock, struct timespec *time) {
    int failed = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME && is_on("later")) time->tv_sec += 3 * 86400;
    return failed;
}"#;

pub(super) fn commands_in(text: &Value) -> Vec<&str> {
    text.as_str().unwrap().split('`').skip(1).step_by(2).collect()
}

/// The groups above a note. A slow disk counts only if it is among `codes`.
fn causes<'a>(status: &'a Value, codes: &[&str]) -> Vec<&'a Value> {
    let is_incidental = |group: &Value| group["code"] == "slow-disk" && !codes.contains(&"slow-disk");
    let groups = status["groups"].as_array().unwrap().iter();
    groups.filter(|group| group["severity"] != "note" && !is_incidental(group)).collect()
}

/// Checks that a cause has a short headline, at most two facts, and a fix.
fn check_shape(group: &Value, status: &Value) {
    let headline = format!("{}: {}", group["severity"].as_str().unwrap(), group["headline"].as_str().unwrap());
    assert!(headline.chars().count() <= 80 && !headline.ends_with("..."), "{group}");
    assert!(group["facts"].as_array().unwrap().len() <= 2 && group["fix"] != "", "{group}");
    for code in group["consequences"].as_array().unwrap() {
        let mut problems = status["problems"].as_array().unwrap().iter();
        assert!(problems.any(|problem| problem["code"] == *code && problem["cause"] == group["code"]), "{status}");
    }
}

pub(super) struct Site {
    pub(super) cluster: Cluster,
    metrics_ports: Vec<u16>,
}

impl Site {
    /// Takes members that do not run yet.
    pub(super) fn of(mut cluster: Cluster) -> Site {
        let library = files::compile_library(cluster.members[0].home(), FAULTS);
        let prepare = |member: &mut Member| {
            let home = member.home().to_owned();
            member.preload(&library, "FAULTS", &home);
            let (port, _) = free_ports();
            member.flags.push(format!("--listen-metrics-urls=http://127.0.0.1:{port}"));
            port
        };
        Site { metrics_ports: cluster.members.iter_mut().map(prepare).collect(), cluster }
    }

    pub(super) async fn started(count: usize, flags: &[&str]) -> Site {
        Site::of(Cluster::new(&Subject::kuorum(), count, flags)).start().await
    }

    pub(super) async fn start(mut self) -> Site {
        self.cluster.start().await;
        self
    }

    /// Sets the clocks ahead, so that the warning `stale-watchers` has ended.
    pub(super) fn long_after_the_restore(self) -> Site {
        (0..self.cluster.members.len()).for_each(|member| self.set(member, "later", true));
        self
    }

    pub(super) fn set(&self, member: usize, fault: &str, is_on: bool) {
        let file = self.cluster.members[member].home().join(fault);
        if is_on { fs::write(file, "") } else { fs::remove_file(file) }.unwrap();
    }

    /// Runs a line in the operator's shell, which knows all endpoints.
    fn shell(&self, line: &str) -> std::process::Output {
        let mut shell = isolated("sh");
        let programs = r#"kuorum() { "$0" "$@"; }; etcdctl() { "$CTL" "$@"; }"#;
        shell.args(["-c", &format!("{programs}; {line}")]).arg(Subject::kuorum().binary).env("CTL", oracle("etcdctl"));
        shell.env("KUORUM_ENDPOINTS", Vec::from_iter(self.cluster.members.iter().map(Member::client_url)).join(","));
        shell.current_dir(self.cluster.members[0].home());
        if let Some(tls) = &self.cluster.members[0].secured {
            shell.envs([
                ("KUORUM_CACERT", &tls.authorities),
                ("KUORUM_CERT", &tls.client.certificate),
                ("KUORUM_KEY", &tls.client.key),
            ]);
        }
        shell.output().unwrap()
    }

    pub(super) fn run(&self, line: &str) -> String {
        let output = self.shell(line);
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        // These two have their verdict in the exit code.
        let is_verdict =
            ["kuorum status", "kuorum check"].iter().any(|command| line.starts_with(command)) && !printed.is_empty();
        assert!(output.status.success() || is_verdict, "{line}: {}", String::from_utf8_lossy(&output.stderr));
        printed
    }

    /// Null if no member answers.
    pub(super) fn status(&self) -> Value {
        serde_json::from_slice(&self.shell("kuorum status --output=json").stdout).unwrap_or_default()
    }

    /// Waits until the status has these problems, and no other above a note. Returns the status.
    async fn becomes(&self, codes: &[&str], ignored: &str) -> Value {
        let deadline = HangDeadline::after(SEEN_WITHIN);
        loop {
            let status = self.status();
            let problems = status["problems"].as_array().map_or(&[][..], Vec::as_slice);
            let is_true = |problem: &Value| {
                problem["severity"] == "note" || codes.iter().chain([&ignored]).any(|code| problem["code"] == *code)
            };
            // The consequences of a failing backup target are listed as notes.
            let counts = |problem: &Value| problem["severity"] != "note" || !problem["cause"].is_null();
            let is_named = |code: &&str| problems.iter().any(|problem| problem["code"] == *code && counts(problem));
            if !status.is_null() && problems.iter().all(is_true) && codes.iter().all(is_named) {
                return status;
            }
            assert!(!deadline.has_passed(), "not {codes:?}: {}", status["problems"]);
            tokio::time::sleep(POLL).await;
        }
    }

    /// Sees the status name exactly these problems under one headline, and the alert of each fire. Returns the first problem.
    pub(super) async fn sees(&mut self, codes: &[&str]) -> Value {
        self.sees_causes(1, codes).await
    }

    /// Like [`Site::sees`], for unrelated faults at once.
    pub(super) async fn sees_causes(&mut self, count: usize, codes: &[&str]) -> Value {
        // The machine's own disk may be slow.
        let status = self.becomes(codes, "slow-disk").await;
        let causes = causes(&status, codes);
        assert_eq!(causes.len(), count, "{}", status["groups"]);
        causes.into_iter().for_each(|group| check_shape(group, &status));
        eprintln!("{}", self.run("kuorum status"));

        let deadline = HangDeadline::after(SEEN_WITHIN);
        // A member without a quorum can't tell whether it or its peers are cut off, so it blames none of them.
        let is_exported = |code: &&str| *code != "member-unreachable" || !codes.contains(&"no-quorum");
        while let Err(printed) = self.alerts_fire(&status, &Vec::from_iter(codes.iter().copied().filter(is_exported))) {
            assert!(!deadline.has_passed(), "{printed}");
            tokio::time::sleep(POLL).await;
        }
        status["problems"].as_array().unwrap().iter().find(|problem| problem["code"] == codes[0]).unwrap().clone()
    }

    /// Has promtool evaluate the shipped rules on the members' metrics, as if those had not changed for 20 minutes.
    fn alerts_fire(&mut self, status: &Value, codes: &[&str]) -> Result<(), String> {
        let mut series = Vec::new();
        for (member, port) in self.cluster.members.iter_mut().zip(&self.metrics_ports) {
            // A member that waits without its store serves no metrics.
            let is_waiting = |listed: &Value| listed["name"] == member.name && listed["state"] == "no_data";
            let has_store = !status["members"].as_array().unwrap().iter().any(is_waiting);
            let page =
                (has_store && member.is_running()).then(|| Answer::ask(*port, "GET", "/metrics", "", b"").text());
            for line in page.unwrap_or_default().lines().filter_map(|line| line.strip_prefix("kuorum_problem{")) {
                let (labels, value) = line.rsplit_once(' ').unwrap();
                let name = format!(r#"kuorum_problem{{job="kuorum",instance="{}",{labels}"#, member.name);
                series.push(json!({ "series": name, "values": format!("{value}x20") }));
            }
        }
        let rules = workspace().join("node/docs/grafana/alerts.yaml");
        let file = self.cluster.members[0].home().join("drill.yaml");
        let text = fs::read_to_string(&rules).unwrap();
        let fires = |code: &&str| {
            let rule = text.split("- alert: ").find(|rule| rule.contains(&format!(r#"code="{code}""#))).unwrap();
            let expr = format!(r#"max(ALERTS{{alertname="{}",alertstate="firing"}})"#, rule.lines().next().unwrap());
            json!({ "expr": expr, "eval_time": "20m", "exp_samples": [{ "labels": "{}", "value": 1 }] })
        };
        let test = json!({ "interval": "1m", "input_series": series, "promql_expr_test": Value::from_iter(codes.iter().map(fires)) });
        fs::write(&file, json!({ "rule_files": [rules], "tests": [test] }).to_string()).unwrap();
        let promtool =
            Some(target_dir().join("tools/promtool")).filter(|path| path.exists()).unwrap_or_else(|| "promtool".into());
        let output =
            Command::new(promtool).args(["test", "rules"]).arg(file).output().expect("`make setup` installs promtool");
        output.status.success().then_some(()).ok_or_else(|| format!("{output:?}"))
    }

    /// Runs each command of a problem's advice, to the letter. Returns what they print.
    pub(super) fn follows(&self, problem: &Value) -> String {
        let commands = commands_in(&problem["advice"]);
        assert!(!commands.is_empty(), "{problem}");
        commands.into_iter().map(|command| self.run(command)).collect()
    }

    /// Runs the one command of a cause's fix, as an operator does who reads nothing else.
    /// Returns false if the cause has ended.
    pub(super) fn takes_next_step(&self, code: &str) -> bool {
        let status = self.status();
        let Some(group) = causes(&status, &[]).into_iter().find(|group| group["code"] == code) else { return false };
        let [command] = commands_in(&group["fix"])[..] else { panic!("{group}") };
        self.run(command);
        true
    }

    /// Sees health return, and a write commit. A disk counts as slow for a minute after one long fsync, so that is not awaited.
    pub(super) async fn recovers(&self) -> Value {
        let status = self.becomes(&[], "slow-disk").await;
        self.cluster.client(0).put_for_sure(super::put_of("recovered", 8, 0)).await;
        status
    }

    pub(super) async fn recovers_fully(&self) {
        assert_eq!(self.becomes(&[], "").await["health"], "ok");
    }
}
