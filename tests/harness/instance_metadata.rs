//! A mock of EC2's instance metadata service, and the network namespace that all tests of metadata run in.

use std::process::Command;
use std::time::Duration;

use serde_json::json;

use crate::clock::date_before;
use crate::http_mock::{Asked, Reply};

const INSIDE_VARIABLE: &str = "KUORUM_TEST_OWN_NETWORK";
const ROLES_PATH: &str = "/latest/meta-data/iam/security-credentials/";
const SESSION_TOKEN: &str = "s3cret-of-the-session";
const KEY_LIFETIME: Duration = Duration::from_secs(12);

/// The proof that this process has only loopback, so that no mistake can reach a real metadata service.
pub struct OwnNetwork(());

impl OwnNetwork {
    /// Starts the calling test again in a new network namespace, and runs `test` there. It must be a closure in the
    /// test function, since its type gives the test's name.
    pub fn run(test: impl FnOnce(&OwnNetwork)) {
        if std::env::var_os(INSIDE_VARIABLE).is_some() {
            return test(&OwnNetwork(()));
        }
        let path = std::any::type_name_of_val(&test).trim_end_matches("::{{closure}}");
        let (_, name) = path.split_once("::").expect("a path begins with its crate");

        let output = Command::new("unshare")
            .args(["--map-root-user", "--net", "sh", "-c", "PATH=$PATH:/sbin ip link set lo up && exec \"$@\"", "sh"])
            .arg(std::env::current_exe().expect("a process has a binary"))
            .args(["--exact", name, "--include-ignored"])
            .env(INSIDE_VARIABLE, "1")
            .output()
            .expect("unshare(1) runs");
        let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        assert!(output.status.success() && out.contains(" 1 passed"), "{out}{err}");
    }

    /// The variables that turn instance metadata on, at the URL of a mock.
    pub fn metadata_at<'a>(&self, url: &'a str) -> [(&'a str, &'a str); 2] {
        [("AWS_EC2_METADATA_DISABLED", "false"), ("AWS_EC2_METADATA_SERVICE_ENDPOINT", url)]
    }
}

/// Answers as IMDSv2 does, for a role whose key expires within seconds.
pub fn answer(asked: &Asked, key_id: &str, secret: &str, token: &str) -> Reply {
    if (asked.method.as_str(), asked.target.as_str()) == ("PUT", "/latest/api/token") {
        return Reply::new(200, SESSION_TOKEN);
    }
    if asked.header("x-aws-ec2-metadata-token") != SESSION_TOKEN {
        return Reply::new(401, "");
    }

    let now = humantime::parse_rfc3339(&date_before(Duration::ZERO)).expect("the harness writes RFC 3339");
    let key = json!({
        "Code": "Success",
        "AccessKeyId": key_id,
        "SecretAccessKey": secret,
        "Token": token,
        "Expiration": humantime::format_rfc3339(now + KEY_LIFETIME).to_string(),
    });
    match asked.target.strip_prefix(ROLES_PATH) {
        Some("") => Reply::new(200, "backups"),
        Some("backups") => Reply::new(200, key.to_string()),
        _ => Reply::new(404, ""),
    }
}
