//! A backup counts only if the server reports the encryption and the lock that were asked for.

use std::{cell::RefCell, rc::Rc};

use backup_s3::S3;
use kuorum_plugin_sdk::{
    Failure,
    backup_target::{BackupTarget, Meta},
    host::outbound_http::{Request, Response},
    testing,
};

const MIB: usize = 1 << 20;
const FULL: &str = "20261219T182000123Z-r1-full";
const PIECE: &str = "20261219T182000123Z-r1-tail-9f3a01bc";
const MODE: &str = "x-amz-server-side-encryption";
const KEY: &str = "x-amz-server-side-encryption-aws-kms-key-id";
const ARN: &str = "arn:aws:kms:eu-west-1:123456789012:key/1234";
const LOCK: &str = r#""lock": {"mode": "compliance", "days": 7}"#;
const UNTIL: &str = "2026-12-28T00:00:00.000Z";

type Headers<'a> = &'a [(&'a str, &'a str)];

/// What a server says about an object that it has accepted.
#[derive(Default)]
struct Reports<'a> {
    /// In the response that completes the object.
    stored: Headers<'a>,
    head: Headers<'a>,
    /// The status and the body for `?retention`.
    retention: (u16, &'a str),
}

impl Reports<'_> {
    /// Uploads an object. Returns the reason of a refusal, and checks that only a refused object is deleted.
    fn refusal(&self, config: &str, id: &str, mebibytes: usize) -> Option<String> {
        let mut s3: S3 = testing::plugin(&format!(r#"{{"bucket": "backups", "part_mib": 5, {config}}}"#));
        let last_request = self.serve();

        let mut upload = s3.begin(Meta { id: id.into(), ..Meta::default() }).expect("all is answered");
        for at in 0..mebibytes {
            s3.write(&mut upload, (at * MIB) as u64, &vec![0; MIB]).expect("all is answered");
        }
        let outcome = s3.finish(upload, &[0; 32]);

        let last_request = last_request.take();
        assert_eq!(last_request.starts_with("DELETE") && last_request.ends_with("?versionId=v"), outcome.is_err());
        outcome.err().map(|failure| match failure {
            Failure::Permanent(why) => why,
            other => panic!("{other:?}"),
        })
    }

    fn serve(&self) -> Rc<RefCell<String>> {
        let common = [("date", "Sat, 19 Dec 2026 18:20:00 GMT"), ("etag", "e"), ("x-amz-version-id", "v")];
        let owned =
            |own: Headers| Vec::from_iter(own.iter().chain(&common).map(|&(name, value)| (name.into(), value.into())));
        let (plain, stored, head) = (owned(&[]), owned(self.stored), owned(self.head));
        let (retention_status, retention) = (self.retention.0, self.retention.1.to_owned());
        let last_request = Rc::new(RefCell::new(String::new()));
        let shared = Rc::clone(&last_request);
        testing::outbound_http::answer(move |Request { method, path, .. }| {
            shared.replace(format!("{method} {path}"));
            let (status, headers, body) = match (*method, path.split_once('?').unwrap_or_default().1) {
                ("GET", "retention") => (retention_status, &plain, retention.as_str()),
                ("GET", query) if query.starts_with("uploads") => (403, &plain, ""),
                ("GET", _) => (200, &plain, "<ListBucketResult></ListBucketResult>"),
                ("POST", "uploads") => (200, &plain, "<UploadId>u</UploadId>"),
                ("POST", _) => (200, &stored, "<CompleteMultipartUploadResult></CompleteMultipartUploadResult>"),
                ("PUT", "") => (200, &stored, ""),
                ("HEAD", _) => (200, &head, ""),
                _ => (200, &plain, ""),
            };
            Ok(Response { status, headers: headers.clone(), body: body.into() })
        });
        last_request
    }
}

#[track_caller]
fn check(refusal: Option<String>, expected: Option<&str>) {
    let is_expected = refusal.as_ref().zip(expected).is_some_and(|(refusal, words)| refusal.contains(words));
    assert!(is_expected || (refusal.is_none() && expected.is_none()), "{refusal:?}, and not {expected:?}");
}

#[test]
fn every_kind_of_upload_needs_its_encryption_in_the_response_or_on_the_object() {
    for mode in ["AES256", "aws:kms", "aws:kms:dsse"] {
        let (config, right) = (&format!(r#""encryption": {{"mode": "{mode}"}}"#), &[(MODE, mode)]);
        for (id, mebibytes) in [(FULL, 1), (FULL, 6), (PIECE, 1)] {
            let refusal =
                |reports: Reports| reports.refusal(&format!(r#"{config}, "checksums": false"#), id, mebibytes);
            check(refusal(Reports { stored: right, ..Reports::default() }), None);
            check(refusal(Reports { head: right, ..Reports::default() }), None);
            check(refusal(Reports::default()), Some("it reports no encryption"));
        }
    }
}

#[test]
fn the_mode_and_the_key_must_be_those_that_were_asked_for() {
    for (wanted, reported, expected) in [
        (ARN, &[(MODE, "aws:kms"), (KEY, ARN)][..], None),
        ("1234", &[(MODE, "aws:kms"), (KEY, ARN)], None),
        ("alias/backups", &[(MODE, "aws:kms"), (KEY, ARN)], None),
        ("arn:aws:kms:eu-west-1:123456789012:alias/backups", &[(MODE, "aws:kms"), (KEY, ARN)], None),
        ("of-minio", &[(MODE, "aws:kms"), (KEY, "arn:aws:kms:of-minio")], None),
        ("234", &[(MODE, "aws:kms"), (KEY, ARN)], Some("1234, and not 234")),
        ("alias/backups", &[(MODE, "aws:kms"), (KEY, "alias/other")], Some("the key alias/other")),
        ("alias/backups", &[(MODE, "aws:kms")], Some("does not report the key")),
        ("1234", &[(MODE, "AES256")], Some("the mode AES256, and not aws:kms")),
    ] {
        let reports = Reports { stored: reported, head: reported, ..Reports::default() };
        check(reports.refusal(&format!(r#""encryption": {{"kms_key_id": "{wanted}"}}"#), FULL, 0), expected);
    }
}

#[test]
fn a_lock_needs_its_mode_and_at_least_its_date() {
    for (mode, until, expected) in [
        ("COMPLIANCE", UNTIL, None),
        ("COMPLIANCE", "2027-01-01T00:00:00Z", None),
        ("COMPLIANCE", "2026-12-27T23:59:59Z", Some("its lock ends at 2026-12-27T23:59:59Z")),
        ("GOVERNANCE", UNTIL, Some("the mode GOVERNANCE, and not COMPLIANCE")),
    ] {
        let head = &[("x-amz-object-lock-mode", mode), ("x-amz-object-lock-retain-until-date", until)];
        check(Reports { head, ..Reports::default() }.refusal(LOCK, FULL, 0), expected);

        let body = format!("<Retention><Mode>{mode}</Mode><RetainUntilDate>{until}</RetainUntilDate></Retention>");
        check(Reports { retention: (200, &body), ..Reports::default() }.refusal(LOCK, FULL, 0), expected);
    }
}

#[test]
fn a_missing_lock_is_refused_and_an_unreadable_one_names_the_permission() {
    for (status, mebibytes) in [(200, 0), (404, 0), (501, 6)] {
        let reports = Reports { retention: (status, ""), ..Reports::default() };
        check(reports.refusal(LOCK, FULL, mebibytes), Some("it reports no lock"));
    }
    check(Reports { retention: (403, ""), ..Reports::default() }.refusal(LOCK, FULL, 0), None);
    assert!(format!("{:?}", testing::log::lines()).contains("grant the permission s3:GetObjectRetention"));
}
