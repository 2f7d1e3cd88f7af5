//! The audit log: requests on every entry point are logged, and no secret is.

use std::time::Duration;

use kuorum_proto::authpb::permission::Type::Read;
use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::client::Client;
use kuorum_tests::hang::HangDeadline;
use kuorum_tests::http1::Answer;
use kuorum_tests::login::{Call, add_role, add_user, enable, grant_permission, grant_role, log_in, told};
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;
use kuorum_tests::{block_on, eventually, kv};

/// The log is written by a thread of its own, and an answer may be faster.
const WRITTEN_WITHIN: Duration = Duration::from_secs(60);

/// Waits for so many lines, and returns what they say of user, method, request and code.
fn noted(member: &Member, file: &str, count: usize) -> Vec<String> {
    let deadline = HangDeadline::after(WRITTEN_WITHIN);
    loop {
        let text = std::fs::read_to_string(member.home().join(file)).unwrap_or_default();
        if text.lines().count() >= count || deadline.has_passed() {
            assert!(!text.contains("secret"), "{text}");
            return text.lines().map(facts).collect();
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn facts(line: &str) -> String {
    let line: serde_json::Value = serde_json::from_str(line).expect("a line is JSON");
    assert!(line["ts"].as_str().is_some_and(|ts| ts.ends_with('Z')) && line["remote"].is_string(), "{line}");
    let method = line["method"].as_str().unwrap_or_default().rsplit('/').next().unwrap_or_default();
    let user = line["user"].as_str().unwrap_or("-");
    format!("{user} {method} {} {}", line["request"], line["code"].as_str().unwrap_or_default())
}

#[test]
fn calls_are_noted_whichever_way_they_come_in() {
    let mut member = Member::new(&Subject::kuorum(), &["--bcrypt-cost=4"]);
    let file = member.home().join("audit");
    let old = member.home().join("audit.old");
    member.flags.push(format!("--audit-log={}", file.display()));
    member.flags.push("--audit-rules=call=KV,call=Auth,call=Watch&user=ann".to_owned());
    member.start();
    block_on(async {
        let Client { channel, .. } = member.ready().await;
        let setup = [
            add_user("root", "secret"),
            grant_role("root", "root"),
            add_user("ann", "secret"),
            add_role("a"),
            grant_permission("a", Read, "a", ""),
            grant_role("ann", "a"),
            enable(),
        ];
        for call in &setup {
            assert!(told(&channel, call, None).await.starts_with("ok"));
        }
        let ann = log_in(&channel, "ann", "secret").await.unwrap();
        let lines = noted(&member, "audit", setup.len() + 1);
        assert_eq!(lines[0], r#"- UserAdd [{"name":"root"}] OK"#);
        assert_eq!(lines[setup.len()], r#"- Authenticate [{"name":"ann"}] OK"#);

        // The file is renamed, and the member opens a new one.
        std::fs::rename(&file, &old).unwrap();
        member.signal("HUP");
        eventually!(every = Duration::from_millis(10), file.exists(), "no new file");
        told(&channel, &Call::new("/etcdserverpb.KV/Put", &kv::put("a", "secret")), Some(&ann)).await;
        let header = format!("Authorization: {ann}\r\n");
        let answer = Answer::ask(member.client_port, "POST", "/v3/kv/range", &header, br#"{"key": "YQ=="}"#);
        assert_eq!(answer.status, 200);
        let watch = |key: &'static str| kv::create_watch(kv::watch(key, ""));
        for key in ["a", "b"] {
            told(&channel, &Call::new("/etcdserverpb.Watch/Watch", &watch(key)), Some(&ann)).await;
        }
        told(&channel, &Call::new("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}), Some(&ann)).await;
    });
    let mut lines = noted(&member, "audit", 6);
    // A stream ends when its client has gone, which may be later.
    lines.retain(|line| !line.starts_with("ann Watch null"));
    assert_eq!(
        lines,
        [
            r#"ann Put [{"key":"a"}] PermissionDenied"#,
            r#"ann Range [{"key":"a"}] OK"#,
            r#"ann Watch [{"in":"create_request","key":"a"}] OK"#,
            r#"ann Watch [{"in":"create_request","key":"b"}] PermissionDenied"#,
        ]
    );
}

#[test]
fn control_characters_of_callers_are_escaped() {
    let mut member = Member::new(&Subject::kuorum(), &[]);
    let file = member.home().join("audit");
    member.flags.extend([format!("--audit-log={}", file.display()), "--audit-rules=call=Auth".to_owned()]);
    member.start();
    let name = "a\u{1b}\u{7f}\u{9b}\u{202e}\u{2028}ä";
    block_on(async { log_in(&member.ready().await.channel, name, "").await.unwrap_err() });
    assert_eq!(
        noted(&member, "audit", 1),
        [format!("- Authenticate [{}] FailedPrecondition", serde_json::json!({"name": name}))]
    );
    let text = std::fs::read_to_string(file).unwrap();
    assert!(text.contains(r"a\u001b\u007f\u009b\u202e\u2028ä"), "{text}");
}
