//! What a reader finds behind delete markers, and how many requests that takes.

use std::{cell::Cell, collections::BTreeMap, ops::Bound, rc::Rc};

use backup_s3::S3;
use kuorum_plugin_sdk::{
    backup_target::BackupTarget,
    host::outbound_http::{Request, Response},
    testing,
};

/// Short pages make a bucket large.
const PAGE: usize = 10;

/// The state of each object: `+` is visible, `-` hidden, and `!` hidden and locked.
struct Bucket(BTreeMap<String, char>);

impl Bucket {
    /// Each word is a day. It has a state, and `f` for a full backup, `i` for an increment, `m` for a marker or
    /// `p` for a piece. Each increment has replaced `pieces` hidden ones.
    fn of(days: &str, pieces: usize) -> Self {
        let mut objects = BTreeMap::new();
        let mut last = String::new();
        for (day, word) in days.split(' ').enumerate() {
            let (kind, format, base) = match &word[1..] {
                "f" => ("full", "", ""),
                "i" => ("increment", "", last.as_str()),
                "m" => ("corrupt-proof", "json", last.as_str()),
                _ => ("tail-0", "kuorum-tail-1", ""),
            };
            let id = format!("20261{day:03}T9Z-r1-{kind}");
            objects.insert(format!("{id}@{day}@{day}@0@{format}@{base}"), char::from(word.as_bytes()[0]));
            for piece in (0..pieces).filter(|_| kind == "increment") {
                objects.insert(format!("20261{day:03}T0{piece}Z-r1-tail-0@{day}@{day}@0@kuorum-tail-1@"), '-');
            }
            if format.is_empty() {
                last = id;
            }
        }
        Self(objects)
    }

    fn answer(&self, request: &Request) -> Response {
        let target = request.path.replace("%40", "@");
        let (path, query) = target.split_once('?').expect("a query");
        let mut headers = vec![("date".into(), "Sat, 19 Dec 2026 18:20:00 GMT".into())];
        let mut body = "x".to_owned();
        match path.strip_prefix("/backups/") {
            Some(key) if self.0[key] == '!' => {
                headers.push(("x-amz-object-lock-retain-until-date".into(), "2030-01-01T00:00:00Z".into()));
            }
            Some(_) => {}
            None => body = self.list(query),
        }
        Response { status: 200, headers, body: body.into() }
    }

    fn list(&self, query: &str) -> String {
        let value = |name| query.split('&').find_map(|pair| pair.strip_prefix(name)).unwrap_or_default();
        let (prefix, delimiter, after) = (value("prefix="), value("delimiter="), value("key-marker="));
        let objects = self.0.iter().filter(|(key, _)| key.starts_with(prefix));
        if query.starts_with("list-type") {
            let visible = objects.filter(|(_, state)| **state == '+');
            let entries = visible.map(|(key, _)| format!("<Contents><Key>{key}</Key><Size>1</Size></Contents>"));
            return format!("<ListBucketResult>{}</ListBucketResult>", String::from_iter(entries));
        }

        let mut entries = BTreeMap::new();
        for (key, state) in objects {
            if let Some(at) = key.find(delimiter) {
                let common = &key[..at + delimiter.len()];
                entries.insert(common, format!("<CommonPrefixes><Prefix>{common}</Prefix></CommonPrefixes>"));
            } else {
                let fields = format!("<VersionId>1</VersionId><IsLatest>{}</IsLatest><Size>1</Size>", *state == '+');
                entries.insert(key, format!("<Version><Key>{key}</Key>{fields}</Version>"));
            }
        }
        let page = Vec::from_iter(entries.range::<&str, _>((Bound::Excluded(after), Bound::Unbounded)).take(PAGE));
        let mut text = String::from_iter(page.iter().map(|(_, entry)| entry.as_str()));
        if let Some((key, _)) = page.get(PAGE - 1) {
            text += &format!("<IsTruncated>true</IsTruncated><NextKeyMarker>{key}</NextKeyMarker>");
        }
        format!("<ListVersionsResult>{text}</ListVersionsResult>")
    }

    /// Starts a reader, and counts its requests. Those with `denied` in their path are refused.
    fn serve(self, denied: Option<&'static str>) -> (S3, Rc<Cell<usize>>) {
        let s3 = testing::plugin(r#"{"bucket": "backups", "read_deleted": true}"#);
        let requests = Rc::new(Cell::new(0));
        let counter = Rc::clone(&requests);
        testing::outbound_http::answer(move |request| {
            counter.update(|count| count + 1);
            if denied.is_some_and(|denied| request.path.contains(denied)) {
                return Ok(Response { status: 403, headers: Vec::new(), body: Vec::new() });
            }
            Ok(self.answer(request))
        });
        (s3, requests)
    }
}

fn listed_days(s3: &mut S3) -> Vec<i64> {
    let mut days =
        Vec::from_iter(s3.list_objects().expect("all is answered").iter().map(|object| object.meta.revision));
    days.sort_unstable();
    days
}

#[test]
fn a_reader_sees_what_others_have_deleted_and_not_what_has_expired() {
    for (days, expected) in [
        ("-f -i +f +i +p", 2..5),
        ("!f !i !f !i -p -p", 0..6),
        ("-f -i -i -p", 0..4),
        // Markers return with their backups.
        ("!f !m !i -m -p", 0..5),
        ("-f -m !f !m +f", 2..5),
        // A member has gone on after the deletion.
        ("!f !i -p +p", 0..4),
        ("-f -i !f !i -p +f", 2..6),
        // Only some objects were deleted.
        ("-f -i +i", 0..3),
        ("+f -i +i +f", 0..4),
        ("+f +i -i -f -i -p +p", 0..7),
    ] {
        for pieces in [0, 4 * PAGE] {
            let (mut s3, _) = Bucket::of(days, pieces).serve(None);
            assert_eq!(listed_days(&mut s3), Vec::from_iter(expected.clone()), "{days}, with {pieces} pieces");
        }
    }
}

#[test]
fn earlier_chains_of_an_emptied_bucket_return_without_a_lock() {
    let (mut s3, _) = Bucket::of("-f -i -f -i", 0).serve(None);
    assert_eq!(listed_days(&mut s3), [0, 1, 2, 3]);
}

#[test]
fn the_delete_markers_of_earlier_days_are_not_read() {
    for newest in ["+f +i", "!f !i"] {
        // All versions would take 200 pages.
        let (mut s3, requests) = Bucket::of(&("-f -i ".repeat(40) + newest), 5 * PAGE).serve(None);
        assert!(listed_days(&mut s3).ends_with(&[80, 81]));
        assert!(requests.get() < 40, "{newest}: {} requests", requests.get());
    }
}

#[test]
fn a_missing_permission_is_named_where_backups_are_missing() {
    for (days, is_named) in [("!f", true), ("!f +i +f", true), ("-f +f", false)] {
        let (mut s3, _) = Bucket::of(days, 0).serve(Some("?versions"));
        assert_eq!(listed_days(&mut s3).len(), days.matches('+').count());
        assert_eq!(format!("{:?}", testing::log::lines()).contains("s3:ListBucketVersions"), is_named, "{days}");
    }

    let (mut s3, _) = Bucket::of("!f", 0).serve(Some("?versionId"));
    let mut download = s3.open("20261000T9Z-r1-full").expect("it is listed");
    assert!(format!("{:?}", s3.read(&mut download, 0, 1)).contains("s3:GetObjectVersion"));
}
