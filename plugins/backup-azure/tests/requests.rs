//! The requests that the plugin makes, and what it says when they are refused. `tests/suites/backup` has Azurite.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use backup_azure::Azure;
use kuorum_plugin_sdk::backup_target::{BackupTarget, Blobs, Meta};
use kuorum_plugin_sdk::host::outbound_http::{HttpError, Request, Response};
use kuorum_plugin_sdk::{Failure, Plugin, testing};

const MIB: usize = 1 << 20;
const NAME: &str = "b@0@0@0@@";
const PATH: &str = "/account/c/b%400%400%400%40%40";

type Answer = Result<Response, HttpError>;
type Asked = Rc<RefCell<Vec<String>>>;

fn plugin(config: &str) -> Azure {
    let azure = testing::plugin(config);
    testing::http_stream::set_granted_path("store", "/account/c");
    azure
}

/// Answers each request, and keeps a line about it.
fn server(mut answer: impl FnMut(&Request) -> Answer + 'static) -> Asked {
    let asked = Asked::default();
    let lines = Rc::clone(&asked);
    testing::outbound_http::answer(move |request| {
        assert_eq!(request.headers[0].0, "x-ms-version");
        let headers: String = request.headers[1..].iter().map(|(name, value)| format!(" {name}={value}")).collect();
        lines.borrow_mut().push(format!("{} {} {}{headers}", request.method, request.path, request.body.len()));
        answer(request)
    });
    asked
}

/// Gives these answers in turn, and the last one from then on.
fn script(answers: Vec<Answer>) -> Asked {
    let mut answers = answers.into_iter();
    let last = answers.next_back().expect("there is an answer");
    server(move |_| answers.next().unwrap_or_else(|| last.clone()))
}

fn reply(status: u16, headers: &[(&str, &str)], body: &str) -> Answer {
    let headers = headers.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
    Ok(Response { status, headers, body: body.into() })
}

fn error(status: u16, code: &str) -> Answer {
    reply(status, &[], &format!("\u{feff}<Error><Code>{code}</Code><Message>Its text.\nRequestId:1</Message></Error>"))
}

fn entry(name: &str, tier: &str) -> String {
    let properties =
        format!("<Etag>0x1</Etag><Content-Length>5</Content-Length><AccessTier>{tier}</AccessTier><Content-MD5/>");
    format!("<Blob><Name>{name}</Name><Properties>{properties}</Properties></Blob>")
}

fn page(entries: &str, marker: &str) -> Answer {
    let content = format!("<Blobs>{entries}</Blobs><NextMarker>{marker}</NextMarker>");
    reply(
        200,
        &[],
        &format!("\u{feff}<?xml version=\"1.0\"?><EnumerationResults a=\"b\">{content}</EnumerationResults>"),
    )
}

fn keep(azure: &mut Azure, content: &[u8]) -> Result<(), Failure> {
    let mut upload = azure.begin(Meta { id: "b".into(), ..Meta::default() })?;
    for (number, chunk) in content.chunks(700_000).enumerate() {
        azure.write(&mut upload, number as u64 * 700_000, chunk)?;
    }
    azure.finish(upload, &[0; 32]).map(drop)
}

fn permanent<T: std::fmt::Debug>(outcome: Result<T, Failure>) -> String {
    match outcome {
        Err(Failure::Permanent(why)) => why,
        other => panic!("{other:?}"),
    }
}

/// The MD5 of "abc", from RFC 1321.
const ABC: &str = "kAFQmDzST7DWlj99KOF/cg==";

#[test]
fn a_small_backup_is_one_request() {
    let (mut azure, asked) = (plugin(r#"{"block_mib": 1}"#), script(vec![reply(201, &[], "")]));
    keep(&mut azure, b"abc").unwrap();
    let headers = format!("x-ms-blob-type=BlockBlob if-none-match=* content-md5={ABC} x-ms-meta-kuorumcommit={ABC}");
    assert_eq!(asked.take(), [format!("PUT {PATH} 3 {headers}")]);
    for bytes in [0, MIB] {
        keep(&mut azure, &vec![0; bytes]).unwrap();
        assert_eq!(asked.take().len(), 1);
    }
}

#[test]
fn a_large_backup_is_its_blocks_in_order() {
    let (mut azure, bodies) = (plugin(r#"{"block_mib": 1}"#), Rc::new(RefCell::new(Vec::new())));
    let sent = Rc::clone(&bodies);
    let asked = server(move |request| {
        sent.borrow_mut().push(request.body.to_vec());
        reply(201, &[], "")
    });
    let content: Vec<u8> = (0..=250).cycle().take(2 * MIB + 1).collect();
    keep(&mut azure, &content).unwrap();
    let (asked, bodies) = (asked.take(), bodies.take());
    assert!(bodies[..3].concat() == content && asked.iter().all(|line| line.contains(" content-md5=")));
    let block = |line: &String| {
        let id = line.strip_prefix(&format!("PUT {PATH}?comp=block&blockid=")).unwrap().split(' ').next().unwrap();
        format!("<Latest>{}</Latest>", id.replace("%2B", "+").replace("%2F", "/"))
    };
    let list = format!("<BlockList>{}</BlockList>", asked[..3].iter().map(block).collect::<String>());
    assert!(bodies[3].ends_with(list.as_bytes()) && asked.len() == 4, "{asked:?}");
    assert!(asked[3].starts_with(&format!("PUT {PATH}?comp=blocklist ")) && asked[3].contains(" if-none-match=* "));
}

#[test]
fn a_retry_after_a_lost_response_accepts_its_own_blob_and_no_other() {
    let mut azure = plugin("{}");
    for (status, code) in [(409, "BlobAlreadyExists"), (412, "ConditionNotMet"), (409, "BlobImmutableDueToPolicy")] {
        let found = |sum| {
            vec![Err(HttpError::Timeout), error(status, code), reply(200, &[("x-ms-meta-kuorumcommit", sum)], "")]
        };
        let asked = script(found(ABC));
        keep(&mut azure, b"abc").unwrap();
        assert_eq!(asked.take()[2..], [format!("HEAD {PATH} 0")]);
        script(found("other"));
        assert!(permanent(keep(&mut azure, b"abc")).contains(code));
    }
}

#[test]
fn retries_are_bounded_and_only_for_failures_that_may_pass() {
    let mut azure = plugin("{}");
    for (answer, attempts, is_transient) in [
        (error(503, "ServerBusy"), 7, true),
        (error(500, "OperationTimedOut"), 7, true),
        (reply(429, &[], "<html>"), 7, true),
        (error(400, "Md5Mismatch"), 7, true),
        (Err(HttpError::Connect), 7, true),
        (Err(HttpError::Timeout), 3, true),
        (Err(HttpError::Tls), 1, true),
        (error(401, "InvalidAuthenticationInfo"), 2, false),
        (error(403, "AuthenticationFailed"), 1, false),
        (reply(307, &[], ""), 1, false),
    ] {
        let asked = script(vec![answer.clone()]);
        let failure = keep(&mut azure, b"abc").unwrap_err();
        assert_eq!(
            (asked.take().len(), matches!(failure, Failure::Transient(_))),
            (attempts, is_transient),
            "{answer:?}"
        );
    }
    script(vec![error(503, "ServerBusy"), error(401, "InvalidAuthenticationInfo"), reply(201, &[], "")]);
    keep(&mut azure, b"abc").unwrap();
}

/// A container with these sorted names. It sends ten a page.
fn container(names: BTreeSet<String>) -> Asked {
    server(move |request| {
        let parameter = |name: &str| {
            let value = request.path.split('&').find_map(|pair| pair.strip_prefix(name)).unwrap_or_default();
            value.replace("%2F", "/").replace("%40", "@")
        };
        let (prefix, marker) = (parameter("prefix="), parameter("marker="));
        let mut listed = names.range(marker..).filter(|name| name.starts_with(&prefix));
        let element = |name: &String| match name.ends_with('/') {
            true => format!("<BlobPrefix><Name>{name}</Name></BlobPrefix>"),
            false => entry(name, "Hot"),
        };
        let entries: String = listed.by_ref().take(10).map(element).collect();
        page(&entries, listed.next().map_or("", String::as_str))
    })
}

#[test]
fn a_listing_finds_every_backup_and_skips_runs_of_foreign_names() {
    let mut azure = plugin(r#"{"prefix": "a/"}"#);
    let dated = (10..35).map(|second| format!("20261219T1820{second}"));
    let ids: Vec<String> =
        std::iter::once("19700101T0".into()).chain(dated).chain(["kuorum-plugin-test-1".into()]).collect();
    for start in ["-", "0", "1a", "2026-", "20261219T182020x", "3", "k", "z"] {
        for (count, end) in [(0, ""), (5, ""), (500, ""), (500, "/")] {
            let foreign = (0..count).map(|number| format!("a/{start}{number}{end}"));
            let asked = container(ids.iter().map(|id| format!("a/{id}@0@0@0@@")).chain(foreign).collect());
            let listed: Vec<String> = azure.list_objects().unwrap().into_iter().map(|object| object.meta.id).collect();
            assert_eq!(listed, ids, "{count} of {start}{end}");
            assert!(asked.take().len() <= 7 || start.starts_with("20"), "{count} of {start}{end}");
        }
    }
}

#[test]
fn a_listing_goes_on_after_an_empty_page_and_never_ends_early() {
    let (mut azure, last) = (plugin("{}"), page(&(entry("R&amp;D", "Hot") + &entry(NAME, "Hot")), ""));
    let mut cut = last.clone().unwrap();
    cut.body.truncate(cut.body.len() - 5);
    let asked = script(vec![page("", "2!a&amp;b="), Ok(cut.clone()), last]);
    assert_eq!(azure.list("").unwrap(), [(NAME.to_owned(), 5)]);
    let first = "GET /account/c?restype=container&comp=list&delimiter=%2F&maxresults=1000";
    assert_eq!(asked.take()[..2], [format!("{first} 0"), format!("{first}&marker=2%21a%26b%3D 0")]);
    let sizeless = page(&format!("<Blob><Name>{NAME}</Name></Blob>"), "");
    for unfit in [Ok(cut), reply(200, &[], ""), reply(200, &[], "<html></html>"), sizeless] {
        script(vec![unfit]);
        assert!(matches!(azure.list(""), Err(Failure::Transient(_))));
    }
    script(vec![page("", "again")]);
    assert!(permanent(azure.list("")).contains("versioning or soft delete"));
    script(vec![page(&entry(NAME, "Hot"), "again")]);
    assert!(permanent(azure.list("")).contains("too many blobs"));
}

#[test]
fn a_read_gives_the_bytes_at_its_offset_or_fails() {
    let read = |offset: u64, answer: Answer| {
        let mut azure = plugin("{}");
        script(vec![page(&entry(NAME, "Hot"), ""), answer]);
        let mut download = azure.open("b").unwrap();
        azure.read(&mut download, offset, 9).map(|bytes| String::from_utf8(bytes).unwrap())
    };
    let part = |range, etag, body| reply(206, &[("content-range", range), ("etag", etag), ("content-md5", ABC)], body);
    assert_eq!(read(2, part("bytes 2-4/5", "\"0x1\"", "abc")).unwrap(), "abc");
    assert_eq!(read(0, reply(200, &[], "whole")).unwrap(), "whole");
    assert_eq!(read(5, error(416, "InvalidRange")).unwrap(), "");
    for wrong in [
        reply(206, &[("content-range", "bytes 2-4/5")], "ab"),
        part("bytes 0-2/5", "0x1", "abc"),
        part("bytes 2-4/6", "0x1", "abc"),
        part("bytes 2-4/5", "0x1", "abd"),
        reply(200, &[], "abc"),
    ] {
        assert!(matches!(read(2, wrong.clone()), Err(Failure::Transient(_))), "{wrong:?}");
    }
    assert!(permanent(read(2, part("bytes 2-4/5", "0x2", "abc"))).contains("was overwritten"));
    assert!(permanent(read(0, error(409, "BlobArchived"))).contains("archive tier; rehydrate it"));
}

#[test]
fn a_deletion_says_what_keeps_a_blob() {
    let mut azure = plugin("{}");
    for (status, code, part) in [
        (409, "BlobImmutableDueToPolicy", "an immutability policy protects"),
        (409, "BlobImmutableDueToLegalHold", "a legal hold protects"),
        (409, "SnapshotsPresent", "the blob has snapshots"),
        (412, "LeaseIdMissing", "another program holds a lease"),
        (404, "ContainerNotFound", "create the container"),
        (403, "AuthorizationPermissionMismatch", "a SAS token must be for the container, with the permissions rwdl"),
        (409, "Unknown", "Its text"),
    ] {
        script(vec![page(&entry(NAME, "Hot"), ""), error(status, code)]);
        let why = permanent(azure.remove("b"));
        assert!(why.starts_with(&format!("the server refuses to delete {NAME} ({status} {code}): {part}")), "{why}");
        assert!(!why.contains('\n'), "{why}");
    }
    let asked = script(vec![page(&entry(NAME, "Hot"), ""), Err(HttpError::Connect), error(404, "BlobNotFound")]);
    azure.remove("b").unwrap();
    assert_eq!(asked.take()[2..], [format!("DELETE {PATH} 0")]);
}

#[test]
fn a_foreign_blob_beside_a_backup_is_not_deleted() {
    let (mut azure, listed) = (plugin("{}"), page(&(entry(NAME, "Hot") + &entry("b@notes", "Archive")), ""));
    let asked = script(vec![listed.clone(), listed, reply(202, &[], "")]);
    assert_eq!(azure.list_objects().unwrap().len(), 1);
    azure.remove("b").unwrap();
    assert_eq!(asked.take()[2..], [format!("DELETE {PATH} 0")]);
    assert_eq!(testing::log::lines(), []);
}

#[test]
fn archived_backups_stay_listed_with_a_warning() {
    let (mut azure, listed) = (plugin("{}"), page(&entry(NAME, "Archive"), ""));
    script(vec![listed.clone(), listed, reply(202, &[], "")]);
    assert!(azure.list_objects().unwrap()[0].complete);
    azure.remove("b").unwrap();
    let lines: Vec<String> = testing::log::lines().iter().map(ToString::to_string).collect();
    assert!(
        lines[0].starts_with("warn: backups are in the archive tier") && lines[1].contains("180 days"),
        "{lines:?}"
    );
}

#[test]
fn mistakes_in_the_setup_are_named() {
    let mut azure: Azure = testing::plugin("{}");
    assert!(permanent(azure.list("")).starts_with("the granted URL must end with the container's name"));
    let account = reply(200, &[], "<EnumerationResults><Containers><Container/></Containers></EnumerationResults>");
    for answer in [account, error(404, "BlobNotFound"), error(400, "InvalidUri")] {
        let mut azure = plugin("{}");
        script(vec![answer]);
        assert!(permanent(azure.list("")).contains("the granted URL must end with the container's name"));
    }
    for config in [r#"{"prefix": "/a"}"#, r#"{"prefix": "a./"}"#, r#"{"prefix": "a b"}"#, r#"{"block_mib": 17}"#] {
        assert_eq!(Azure::validate(&serde_json::from_str(config).unwrap()).len(), 1, "{config}");
    }
}

#[test]
fn the_folder_of_a_copied_directory_is_listed_read_and_removed() {
    const ID: &str = "20261219T182000123Z-r7-full";
    let mut azure = plugin("{}");
    let asked = server(|request| match request.method {
        "DELETE" => reply(202, &[], ""),
        _ if request.path.contains("delimiter") => page(&format!("<BlobPrefix><Name>{ID}/</Name></BlobPrefix>"), ""),
        _ if request.path.contains("comp=list") => {
            page(&["backup", "meta.json", "notes"].map(|file| entry(&format!("{ID}/{file}"), "Hot")).concat(), "")
        }
        _ => reply(206, &[("content-range", "bytes 0-2/5"), ("etag", "0x1"), ("content-md5", ABC)], "abc"),
    });
    let ids = Vec::from_iter(azure.list_objects().unwrap().into_iter().map(|object| object.meta.id));
    assert_eq!(ids, [format!("{ID}.backup"), format!("{ID}.meta.json")]);

    for (id, file) in [(ID, "backup"), (&ids[1], "meta.json")] {
        let mut download = azure.open(id).unwrap();
        assert_eq!(azure.read(&mut download, 0, 3).unwrap(), b"abc");
        assert!(asked.take().pop().unwrap().starts_with(&format!("GET /account/c/{ID}/{file} ")));
    }

    azure.remove(ID).unwrap();
    let deleted = BTreeSet::from_iter(asked.take().into_iter().filter(|line| line.starts_with("DELETE")));
    assert_eq!(deleted, ["backup", "meta.json"].map(|file| format!("DELETE /account/c/{ID}/{file} 0")).into());
}
