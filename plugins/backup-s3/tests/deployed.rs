//! Tests the plugin against a shared in-memory bucket that fails as real ones do.

use std::{cell::RefCell, collections::BTreeMap, ops::Bound, rc::Rc};

use backup_s3::S3;
use kuorum_plugin_sdk::{
    Failure,
    backup_target::{BackupTarget, Meta},
    host::outbound_http::{HttpError, Request, Response},
    testing,
};

const MIB: usize = 1 << 20;
const PAGE: usize = 1_000;
const ID: &str = "20261219T182000123Z-r7-full";
const NAME: &str = "20261219T182000123Z-r7-full@7@0@0@@";

type Outcome = Result<Response, HttpError>;

#[derive(Default)]
struct Bucket {
    objects: BTreeMap<String, Vec<u8>>,
    /// The parts of each unfinished upload, by its key. All were begun days ago.
    uploads: BTreeMap<String, BTreeMap<usize, Vec<u8>>>,
    /// The sizes of the parts that were joined last.
    joined: Vec<usize>,
    requests: usize,
}

fn response(status: u16, body: impl Into<Vec<u8>>) -> Response {
    let headers = [("date", "Sat, 19 Dec 2026 18:20:00 GMT"), ("etag", "\"tag\"")];
    Response { status, headers: headers.map(|(name, value)| (name.into(), value.into())).to_vec(), body: body.into() }
}

fn error(status: u16, code: &str) -> Response {
    response(status, format!("<?xml version=\"1.0\"?>\n  <Error><Code>{code}</Code></Error>"))
}

fn decoded(text: &str) -> String {
    text.replace("%40", "@").replace("%2F", "/").replace("%3A", ":")
}

impl Bucket {
    fn answer(&mut self, request: &Request) -> Response {
        let (path, query) = request.path.split_once('?').unwrap_or((request.path, ""));
        let key = decoded(path.strip_prefix("/backups/").unwrap_or_default());
        let pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let query: BTreeMap<&str, String> = pairs.map(|(name, value)| (name, decoded(value))).collect();
        let (is_of_upload, is_of_uploads) = (query.contains_key("uploadId"), query.contains_key("uploads"));
        match request.method {
            _ if is_of_upload && !self.uploads.contains_key(&key) => return error(404, "NoSuchUpload"),
            "GET" if is_of_uploads => return self.list_uploads(query.get("key-marker")),
            "GET" if key.is_empty() => return self.list(&query),
            "GET" => return self.get(&key, request.headers[0].1),
            "HEAD" if !self.objects.contains_key(&key) => return response(404, ""),
            "POST" if is_of_uploads => {
                self.uploads.insert(key, BTreeMap::new());
                return response(200, "<Result><UploadId>1</UploadId></Result>");
            }
            "POST" => {
                let parts: Vec<Vec<u8>> = self.uploads.remove(&key).unwrap_or_default().into_values().collect();
                self.joined = parts.iter().map(Vec::len).collect();
                self.objects.insert(key, parts.concat());
                return response(200, "<CompleteMultipartUploadResult></CompleteMultipartUploadResult>");
            }
            "PUT" if is_of_upload => {
                let number = query["partNumber"].parse().expect("a number");
                self.uploads.entry(key).or_default().insert(number, request.body.to_vec());
            }
            "PUT" => drop(self.objects.insert(key, request.body.to_vec())),
            "DELETE" if is_of_upload => drop(self.uploads.remove(&key)),
            "DELETE" => drop(self.objects.remove(&key)),
            _ => {}
        }
        response(200, "")
    }

    fn get(&self, key: &str, range: &str) -> Response {
        let (first, last) = range["bytes=".len()..].split_once('-').expect("a range");
        let [first, last] = [first, last].map(|number| number.parse::<usize>().expect("a number"));
        let object = &self.objects[key];
        let last = last.min(object.len() - 1);
        let mut answer = response(206, &object[first..=last]);
        answer.headers.push(("content-range".into(), format!("bytes {first}-{last}/{}", object.len())));
        answer
    }

    /// Lists without regard to the delimiter, which is the harder case.
    fn list(&self, query: &BTreeMap<&str, String>) -> Response {
        let prefix = &query["prefix"];
        let after = query.get("continuation-token").or(query.get("start-after"));
        let rest =
            self.objects.range::<String, _>((after.map_or(Bound::Included(prefix), Bound::Excluded), Bound::Unbounded));
        let page: Vec<_> = rest.take_while(|(key, _)| key.starts_with(prefix)).take(PAGE).collect();
        let entry = |(key, bytes): &(&String, &Vec<u8>)| {
            format!("<Contents><Key>{key}</Key><Size>{}</Size></Contents>", bytes.len())
        };
        let more = page.get(PAGE - 1).map(|(key, _)| {
            format!("<IsTruncated>true</IsTruncated><NextContinuationToken>{key}</NextContinuationToken>")
        });
        let entries: String = page.iter().map(entry).chain(more).collect();
        response(200, format!("<ListBucketResult>{entries}</ListBucketResult>"))
    }

    /// Lists one upload a page.
    fn list_uploads(&self, after: Option<&String>) -> Response {
        let entry = self.uploads.keys().find(|key| Some(*key) > after).map(|key| {
            let upload =
                format!("<Key>{key}</Key><UploadId>1</UploadId><Initiated>2026-12-14T00:00:00.000Z</Initiated>");
            format!("<IsTruncated>true</IsTruncated><NextKeyMarker>{key}</NextKeyMarker><Upload>{upload}</Upload>")
        });
        response(200, format!("<ListMultipartUploadsResult>{}</ListMultipartUploadsResult>", entry.unwrap_or_default()))
    }
}

/// Starts the plugin. `serve` intercepts its requests to the bucket.
fn start(mut serve: impl FnMut(&mut Bucket, &Request) -> Outcome + 'static) -> (S3, Rc<RefCell<Bucket>>) {
    let s3 = testing::plugin(r#"{"bucket": "backups", "part_mib": 5, "checksums": false}"#);
    let bucket = Rc::new(RefCell::new(Bucket::default()));
    let shared = Rc::clone(&bucket);
    testing::outbound_http::answer(move |request| {
        shared.borrow_mut().requests += 1;
        serve(&mut shared.borrow_mut(), request)
    });
    (s3, bucket)
}

fn content(bytes: usize) -> Vec<u8> {
    (0..=250).collect::<Vec<u8>>().repeat(bytes / 251 + 1)[..bytes].to_vec()
}

/// Uploads a backup in chunks that do not align with parts, like those of an encrypted backup.
fn keep(s3: &mut S3, content: &[u8]) -> Result<(), Failure> {
    const PIECE: usize = 262_208;
    let mut upload = s3.begin(Meta { id: ID.into(), revision: 7, ..Meta::default() })?;
    for (at, piece) in content.chunks(PIECE).enumerate() {
        s3.write(&mut upload, (at * PIECE) as u64, piece)?;
    }
    s3.finish(upload, &[0; 32]).map(drop)
}

fn fetch(s3: &mut S3) -> Result<Vec<u8>, Failure> {
    let (mut download, mut all) = (s3.open(ID)?, Vec::new());
    loop {
        match s3.read(&mut download, all.len() as u64, 1 << 20)? {
            piece if piece.is_empty() => return Ok(all),
            piece => all.extend(piece),
        }
    }
}

#[test]
fn all_parts_but_the_last_have_one_size() {
    for (bytes, parts) in [(16 * MIB + 3, &[5 * MIB, 5 * MIB, 5 * MIB, MIB + 3][..]), (10 * MIB, &[5 * MIB; 2])] {
        let (mut s3, bucket) = start(|bucket, request| Ok(bucket.answer(request)));
        keep(&mut s3, &content(bytes)).expect("all is answered");
        assert_eq!(bucket.borrow().joined, parts);
        assert!(fetch(&mut s3) == Ok(content(bytes)));
    }
}

#[test]
fn each_request_survives_each_fault_that_passes() {
    fn cut(mut answer: Response, keeps: fn(usize) -> usize) -> Outcome {
        answer.body.truncate(keeps(answer.body.len()));
        Ok(answer)
    }
    let faults: [fn(&mut Bucket, &Request) -> Outcome; 9] = [
        |_, _| Ok(error(503, "SlowDown")),
        |_, _| Ok(error(400, "RequestTimeout")),
        |_, _| Ok(error(200, "InternalError")),
        |_, _| Ok(response(200, "<Error><Code>Inter")),
        |_, _| Err(HttpError::Connect),
        |_, _| Err(HttpError::Timeout),
        // These three take effect, and the plugin does not learn it.
        |bucket, request| Err((bucket.answer(request), HttpError::Connect).1),
        |bucket, request| cut(bucket.answer(request), |bytes| bytes / 2),
        |bucket, request| cut(bucket.answer(request), |_| 0),
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        for content in [content(100), content(6 * MIB)] {
            let mut attempts: BTreeMap<String, usize> = BTreeMap::new();
            // The first two attempts of each request fail.
            let (mut s3, bucket) = start(move |bucket, request| {
                let attempt =
                    attempts.entry(format!("{} {} {:?}", request.method, request.path, request.headers)).or_default();
                *attempt += 1;
                if *attempt <= 2 { fault(bucket, request) } else { Ok(bucket.answer(request)) }
            });
            assert_eq!(keep(&mut s3, &content), Ok(()), "fault {number}");
            assert_eq!(s3.list_objects().map(|listed| listed.len()), Ok(1), "fault {number}");
            assert_eq!(fetch(&mut s3).map(|fetched| fetched == content), Ok(true), "fault {number}");
            assert_eq!(s3.remove(ID), Ok(()), "fault {number}");
            assert!(bucket.borrow().objects.is_empty(), "fault {number}");
        }
    }
}

#[test]
fn retries_end() {
    let (mut s3, bucket) = start(|_, _| Ok(error(503, "SlowDown")));
    assert_eq!(s3.list_objects(), Err(Failure::Transient(("the server refuses with SlowDown".into(), 30_000))));
    assert_eq!(bucket.borrow().requests, 7);
    let (mut s3, bucket) = start(|_, _| Err(HttpError::Timeout));
    assert_eq!(s3.list_objects(), Err(HttpError::Timeout.into()));
    assert_eq!(bucket.borrow().requests, 3);
}

#[test]
fn a_200_without_a_result_joins_no_parts() {
    for body in [
        "",
        "<?xml version=\"1.0\"?>\n    ",
        "<CompleteMultipartUploadResult><Key>a</Key>",
        "<Error><Code>InvalidPart</Code></Error>",
    ] {
        let (mut s3, bucket) =
            start(move |bucket, request| match (request.method, request.path.contains("uploadId")) {
                ("POST", true) => Ok(response(200, body)),
                _ => Ok(bucket.answer(request)),
            });
        assert!(keep(&mut s3, &content(6 * MIB)).is_err(), "{body}");
        assert!(bucket.borrow().uploads.is_empty(), "{body}");
    }
}

#[test]
fn a_server_that_ignores_ranges_gives_the_right_bytes() {
    let (mut s3, _) = start(|bucket, request| match request.headers {
        [("range", _)] => Ok(response(200, bucket.objects[NAME].clone())),
        _ => Ok(bucket.answer(request)),
    });
    keep(&mut s3, &content(2 * MIB + 1)).expect("all is answered");
    assert!(fetch(&mut s3) == Ok(content(2 * MIB + 1)));
}

#[test]
fn foreign_names_hide_no_backup_and_are_not_read_through() {
    let (mut s3, bucket) = start(|bucket, request| Ok(bucket.answer(request)));
    for beginning in ["0", "2026-12-19-", "2026x", "audit-", "b20261219T@1@1@1@@", "logs/"] {
        bucket.borrow_mut().objects.extend((0..45_000).map(|number| (format!("{beginning}{number}"), Vec::new())));
    }
    let backups: Vec<String> = (0..2_500).map(|number| format!("20261219T{number:09}Z-r1-full")).collect();
    bucket.borrow_mut().objects.extend(backups.iter().map(|id| (format!("{id}@1@0@0@@"), Vec::new())));
    let listed = s3.list_objects().expect("all is answered").into_iter().map(|object| object.meta.id);
    assert_eq!(listed.collect::<Vec<_>>(), backups);
    assert!(bucket.borrow().requests < 12, "{} requests", bucket.borrow().requests);
}

#[test]
fn only_old_uploads_of_backups_are_aborted() {
    let (mut s3, bucket) = start(|bucket, request| Ok(bucket.answer(request)));
    let foreign = ["1.mov", "20261214T000000000Z.mov", "b/20261214T0@1@0@0@@", "b20261214T0@1@0@0@@"];
    let all = foreign.into_iter().chain(["20261214T000000000Z-r1-full@1@0@0@@", "kuorum-plugin-test-1@1@0@0@@"]);
    bucket.borrow_mut().uploads.extend(all.map(|key| (key.to_string(), BTreeMap::new())));
    keep(&mut s3, b"a").expect("all is answered");
    assert_eq!(bucket.borrow().uploads.keys().collect::<Vec<_>>(), foreign);
}

#[test]
fn a_denied_list_of_uploads_stops_no_backup() {
    let (mut s3, bucket) = start(|bucket, request| match request.path.starts_with("/backups?uploads") {
        true => Ok(error(403, "AccessDenied")),
        false => Ok(bucket.answer(request)),
    });
    keep(&mut s3, b"a").expect("the list is not needed");
    assert_eq!(bucket.borrow().objects[NAME], b"a");
    assert!(format!("{:?}", testing::log::lines()).contains("AccessDenied"));
}
