//! The requests that the plugin makes, and what it says when they are refused. `tests/suites/backup` has a real server.

use std::{cell::RefCell, rc::Rc};

use backup_s3::S3;
use kuorum_plugin_sdk::{
    Failure,
    backup_target::{BackupTarget, Meta},
    host::outbound_http::{Request, Response},
    testing,
};

const MIB: usize = 1 << 20;

/// Answers each request with what `body` returns, and keeps a line about it. It reports each lock and
/// encryption that was asked for.
fn server(mut answer: impl FnMut(&Request) -> (u16, &'static str) + 'static) -> Rc<RefCell<Vec<String>>> {
    let asked = Rc::new(RefCell::new(Vec::new()));
    let lines = Rc::clone(&asked);
    let mut properties = Vec::new();
    testing::outbound_http::answer(move |request| {
        if request.path.ends_with("?retention") {
            properties.push(("x-amz-object-lock-mode".into(), "COMPLIANCE".into()));
            properties.push(("x-amz-object-lock-retain-until-date".into(), "2026-12-28T00:00:00Z".into()));
        }
        let asked_for = request.headers.iter().filter(|(name, _)| name.starts_with("x-amz-"));
        properties.extend(asked_for.map(|&(name, value)| (name.to_owned(), value.to_owned())));

        let headers: String = request.headers.iter().map(|(name, value)| format!(" {name}={value}")).collect();
        let line = format!("{} {} {}{headers}", request.method, request.path, request.body.len());
        lines.borrow_mut().push(line);
        let (status, body) = answer(request);
        let headers = [("date", "Sat, 19 Dec 2026 18:20:00 GMT"), ("etag", "\"tag\"")];
        let headers = headers.map(|(name, value)| (name.into(), value.into()));
        Ok(Response { status, headers: [&headers[..], &properties].concat(), body: body.into() })
    });
    asked
}

/// The answer of an empty bucket that takes everything.
fn answer(request: &Request) -> (u16, &'static str) {
    match request.method {
        "GET" if request.path.contains("?uploads") => {
            (200, "<ListMultipartUploadsResult></ListMultipartUploadsResult>")
        }
        "GET" => (200, "<ListBucketResult></ListBucketResult>"),
        "POST" if request.path.ends_with("?uploads") => (200, "<UploadId>u/1</UploadId>"),
        "POST" => (200, "<CompleteMultipartUploadResult></CompleteMultipartUploadResult>"),
        _ => (200, ""),
    }
}

fn keep(s3: &mut S3, base: Option<&str>, pieces: usize) -> Result<(), Failure> {
    let meta = Meta { id: "b2".into(), base: base.map(str::to_string), revision: 7, ..Meta::default() };
    let mut upload = s3.begin(meta)?;
    for piece in 0..pieces {
        s3.write(&mut upload, (piece * MIB) as u64, &vec![0; MIB])?;
    }
    s3.finish(upload, &[0; 32]).map(|_| ())
}

#[test]
fn a_small_backup_is_one_object_with_a_lock_and_so_is_its_base() {
    let config = r#"{"bucket": "backups", "prefix": "a/", "lock": {"mode": "compliance", "days": 7}}"#;
    let mut s3: S3 = testing::plugin(config);
    let lists_the_base =
        |path: &str| path.contains("list-type") && (path.ends_with("=a%2F") || path.ends_with("=a%2Fb1%40"));
    let asked = server(move |request| match lists_the_base(request.path) {
        true => {
            (200, "<ListBucketResult><Contents><Key>a/b1@3@0@0@@</Key><Size>5</Size></Contents></ListBucketResult>")
        }
        false => answer(request),
    });
    keep(&mut s3, Some("b1"), 1).expect("all is answered");
    let lock = "x-amz-object-lock-mode=COMPLIANCE x-amz-object-lock-retain-until-date=2026-12-28T00:00:00Z";
    let expected = [
        "GET /backups?list-type=2&delimiter=%2F&prefix=a%2Fb2%407%400%400%40%40b1 0".to_string(),
        "GET /backups?uploads&delimiter=%2F&prefix=a%2F 0".to_string(),
        "GET /backups?list-type=2&delimiter=%2F&prefix=a%2Fb1%40 0".to_string(),
        "HEAD /backups/a/b1%403%400%400%40%40 0".to_string(),
        "GET /backups?list-type=2&delimiter=%2F&prefix=a%2F 0".to_string(),
        "HEAD /backups/a/b1%403%400%400%40%40 0".to_string(),
        "PUT /backups/a/b1%403%400%400%40%40?retention 101 content-md5=2jmMz69caG2gPon6zcyXow==".to_string(),
        "HEAD /backups/a/b1%403%400%400%40%40 0".to_string(),
        format!("PUT /backups/a/b2%407%400%400%40%40b1 {MIB} {lock} content-md5=ttgbNgpWctgMJ0MPORU+LA=="),
        "HEAD /backups/a/b2%407%400%400%40%40b1 0".to_string(),
    ];
    assert_eq!(*asked.borrow(), expected);
}

#[test]
fn a_large_backup_is_sent_in_parts_and_aborted_if_one_fails() {
    let mut s3: S3 = testing::plugin(r#"{"bucket": "backups", "part_mib": 5, "checksums": false}"#);
    let asked = server(answer);
    keep(&mut s3, None, 6).expect("all is answered");
    let key = "/backups/b2%407%400%400%40%40";
    let expected = [
        format!("POST {key}?uploads 0"),
        format!("PUT {key}?partNumber=1&uploadId=u%2F1 {}", 5 * MIB),
        format!("PUT {key}?partNumber=2&uploadId=u%2F1 {MIB}"),
        format!("POST {key}?uploadId=u%2F1 165"),
    ];
    assert_eq!(asked.borrow()[2..], expected);

    let asked = server(move |request| match request.path.contains("partNumber=2") {
        true => (503, "<Error><Code>SlowDown</Code><Message>later</Message></Error>"),
        false => answer(request),
    });
    let failure = keep(&mut s3, None, 6);
    assert_eq!(failure, Err(Failure::Transient(("the server refuses with SlowDown: later".into(), 30_000))));
    assert_eq!(asked.borrow().last().expect("a request"), &format!("DELETE {key}?uploadId=u%2F1 0"));
}

#[test]
fn a_virtual_host_leaves_the_bucket_out_and_each_new_object_asks_for_encryption() {
    let mut s3: S3 = testing::plugin(
        r#"{"bucket": "backups", "virtual_host": true, "part_mib": 5, "checksums": false,
            "encryption": {"mode": "aws:kms", "kms_key_id": "alias/k"}}"#,
    );
    let asked = server(answer);
    keep(&mut s3, None, 1).and_then(|()| keep(&mut s3, None, 5)).expect("all is answered");
    let (key, encryption) = ("/b2%407%400%400%40%40", "x-amz-server-side-encryption");
    let encryption = format!("{encryption}=aws:kms {encryption}-aws-kms-key-id=alias/k");
    let asked = asked.take();
    assert_eq!(asked[1..3], ["GET /?uploads&delimiter=%2F&prefix= 0".into(), format!("PUT {key} {MIB} {encryption}")]);
    let part = format!("PUT {key}?partNumber=1&uploadId=u%2F1 {}", 5 * MIB);
    assert_eq!(asked[5..7], [format!("POST {key}?uploads 0 {encryption}"), part]);

    server(|_| (200, "<ListBucketResult><Name>other</Name></ListBucketResult>"));
    let why = "the granted host is the bucket other, and not backups";
    assert_eq!(s3.list_objects(), Err(Failure::Permanent(why.into())));
}

#[test]
fn a_refusal_says_why() {
    let mut s3: S3 = testing::plugin(r#"{"bucket": "backups"}"#);
    for (status, body, expected) in [
        (404, "<Error><Code>NoSuchBucket</Code></Error>", "the server refuses with NoSuchBucket"),
        (403, "", "the server answers with status 403"),
        (307, "", "the server sends its callers elsewhere, which is not granted"),
        (
            301,
            "<Error><Code>PermanentRedirect</Code><Endpoint>b.example</Endpoint><Region>eu-west-1</Region></Error>",
            "the server sends its callers elsewhere (b.example), which is not granted; the bucket is in the region eu-west-1: \
             use it in the server's URL and in the credentials",
        ),
    ] {
        let asked = server(move |_| (status, body));
        assert_eq!(s3.list_objects(), Err(Failure::Permanent(expected.into())));
        assert_eq!(asked.borrow().len(), 1, "no retry helps");
    }
}

#[test]
fn a_wrong_configuration_is_told_by_field() {
    let errors = testing::config_errors::<S3>(
        r#"{"bucket": "B", "prefix": "../a", "part_mib": 4, "lock": {"mode": "governance", "days": 0},
            "encryption": {"mode": "SSE-C", "kms_key_id": ""}}"#,
    );
    let fields: Vec<&str> = errors.iter().filter_map(|error| error.split(':').next()).collect();
    assert_eq!(fields, ["bucket", "prefix", "part_mib", "lock.days", "encryption.mode", "encryption.kms_key_id"]);
}

#[test]
fn the_bucket_names_of_google_cloud_storage_are_taken() {
    for bucket in ["my_backups".to_string(), format!("{}.example.com", "a".repeat(63))] {
        assert!(testing::config_errors::<S3>(&format!(r#"{{"bucket": "{bucket}"}}"#)).is_empty(), "{bucket}");
    }
}

#[test]
fn the_path_of_an_endpoint_is_kept() {
    for (granted, virtual_host, expected) in [
        ("", false, "/backups"),
        ("/backups", false, "/backups"),
        ("/v1/s3/backups", false, "/v1/s3/backups"),
        ("/v1/s3", true, "/v1/s3"),
    ] {
        let mut s3: S3 = testing::plugin(&format!(r#"{{"bucket": "backups", "virtual_host": {virtual_host}}}"#));
        testing::http_stream::set_granted_path("store", granted);
        let asked = server(answer);
        keep(&mut s3, None, 1).expect("all is answered");
        let asked = asked.take();
        assert!(asked[0].starts_with(&format!("GET {expected}")), "{asked:?}");
        assert!(asked[2].starts_with(&format!("PUT {expected}/b2")), "{asked:?}");
    }
}

#[test]
fn parts_have_the_checksum_that_all_servers_take() {
    let mut s3: S3 = testing::plugin(r#"{"bucket": "backups", "part_mib": 5}"#);
    let asked = server(answer);
    keep(&mut s3, None, 6).expect("all is answered");
    for request in asked.take() {
        assert_eq!(request.contains("content-md5"), request.starts_with("PUT"), "{request}");
        assert!(!request.contains("x-amz-checksum"), "{request}");
    }
}
