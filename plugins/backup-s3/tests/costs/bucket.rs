//! An in-memory bucket with a clock, versions and Object Lock. It records the requests that it gets.

use std::{cell::RefCell, collections::BTreeMap, ops::Bound, rc::Rc};

use kuorum_plugin_sdk::{
    host::outbound_http::{Request, Response},
    testing,
};
use time::{Duration, OffsetDateTime, format_description::well_known::Rfc3339};

pub(crate) const HOUR: i64 = 3600;
pub(crate) const DAY: i64 = 24 * HOUR;
const PAGE: usize = 1_000;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Lock {
    pub(crate) mode: String,
    /// Seconds since 1970.
    pub(crate) until: i64,
}

#[derive(Default)]
pub(crate) struct Bucket {
    /// The objects that are listed.
    pub(crate) objects: BTreeMap<String, Option<Lock>>,
    /// The objects behind a delete marker.
    pub(crate) hidden: BTreeMap<String, Option<Lock>>,
    pub(crate) is_versioned: bool,
    /// Whether objects have version ids that no request may name, as on Cloudflare R2.
    pub(crate) has_idle_version_ids: bool,
    /// Whether the key lacks `s3:DeleteObjectVersion`.
    pub(crate) keeps_versions: bool,
    /// Whether `?retention` succeeds without an effect.
    pub(crate) ignores_extensions: bool,
    pub(crate) default_retention_days: Option<i64>,
    pub(crate) now_ms: i64,
    /// The time that each request takes.
    pub(crate) latency_ms: i64,
    /// The number of recorded requests from which on all are denied.
    pub(crate) denies_from: Option<usize>,
    /// The kind of each request.
    pub(crate) requests: Vec<&'static str>,
}

impl Bucket {
    /// Answers the plugin's requests from now on.
    pub(crate) fn serve(self) -> Rc<RefCell<Bucket>> {
        let bucket = Rc::new(RefCell::new(Bucket { now_ms: 1_797_704_405_000, ..self }));
        let shared = Rc::clone(&bucket);
        testing::outbound_http::answer(move |request| Ok(shared.borrow_mut().answer(request)));
        bucket
    }

    pub(crate) fn now(&self) -> i64 {
        self.now_ms / 1000
    }

    fn answer(&mut self, request: &Request) -> Response {
        self.now_ms += self.latency_ms;
        let (path, query) = request.path.split_once('?').unwrap_or((request.path, ""));
        let key = path.strip_prefix("/backups/").unwrap_or_default().replace("%40", "@");
        let kind = match request.method {
            "GET" if query.starts_with("uploads") => "UPLOADS",
            "GET" => "LIST",
            "PUT" if query == "retention" => "RETENTION",
            "PUT" => "PUT",
            "HEAD" => "HEAD",
            "DELETE" => "DELETE",
            other => panic!("{other} {path}"),
        };
        self.requests.push(kind);
        match kind {
            _ if self.denies_from.is_some_and(|count| self.requests.len() > count) => self.response(403, ""),
            "UPLOADS" => self.response(200, "<ListMultipartUploadsResult></ListMultipartUploadsResult>"),
            "LIST" => self.list(query),
            "RETENTION" if self.ignores_extensions => self.response(200, ""),
            "RETENTION" => self.put_retention(&key, std::str::from_utf8(request.body).expect("XML")),
            "PUT" => self.put(key, request),
            "HEAD" => self.head(&key),
            _ => self.delete(key, query),
        }
    }

    fn response(&self, status: u16, body: &str) -> Response {
        let now = moment(self.now());
        let (day, month, year, time) =
            (now.day(), &now.month().to_string()[..3], now.year(), &text(self.now())[11..19]);
        let date = format!("Sat, {day} {month} {year} {time} GMT");
        Response { status, headers: vec![("date".into(), date)], body: body.into() }
    }

    fn list(&self, query: &str) -> Response {
        let value = |name: &str| query.split('&').find_map(|pair| Some(pair.strip_prefix(name)?.replace("%40", "@")));
        let prefix = value("prefix=").expect("a prefix");
        let from = value("continuation-token=").map_or(Bound::Included(prefix.clone()), Bound::Excluded);
        let keys = self.objects.range((from, Bound::Unbounded)).map(|(key, _)| key);
        let page: Vec<&String> = keys.take_while(|key| key.starts_with(&prefix)).take(PAGE).collect();
        let more = page
            .get(PAGE - 1)
            .map(|key| format!("<IsTruncated>true</IsTruncated><NextContinuationToken>{key}</NextContinuationToken>"));
        let entries = page.iter().map(|key| format!("<Contents><Key>{key}</Key><Size>1</Size></Contents>"));
        self.response(200, &format!("<ListBucketResult>{}</ListBucketResult>", entries.chain(more).collect::<String>()))
    }

    fn put(&mut self, key: String, request: &Request) -> Response {
        let header = |name| request.headers.iter().find(|(known, _)| *known == name).map(|(_, value)| *value);
        let asked = header("x-amz-object-lock-mode").zip(header("x-amz-object-lock-retain-until-date"));
        let default = |days| Lock { mode: "GOVERNANCE".into(), until: self.now() + days * DAY };
        let lock = asked.map(|(mode, until)| lock(mode, until)).or(self.default_retention_days.map(default));
        if lock.as_ref().is_some_and(|lock| lock.until <= self.now() || header("content-md5").is_none()) {
            return self.response(400, "");
        }
        self.objects.insert(key, lock);
        self.response(200, "")
    }

    fn put_retention(&mut self, key: &str, body: &str) -> Response {
        let parts: Vec<&str> = body.split(['<', '>']).collect();
        let wanted = lock(parts[4], parts[8]);
        if self.lock_in_force(key).is_some_and(|lock| lock.mode != wanted.mode || lock.until > wanted.until) {
            return self.response(403, "");
        }
        self.objects.insert(key.into(), Some(wanted));
        self.response(200, "")
    }

    fn head(&self, key: &str) -> Response {
        let Some(lock) = self.objects.get(key) else { return self.response(404, "") };
        let mut answer = self.response(200, "");
        if self.is_versioned || self.has_idle_version_ids {
            answer.headers.push(("x-amz-version-id".into(), "object".into()));
        }
        if let Some(Lock { mode, until }) = lock {
            answer.headers.push(("x-amz-object-lock-mode".into(), mode.clone()));
            answer.headers.push(("x-amz-object-lock-retain-until-date".into(), text(*until)));
        }
        answer
    }

    fn delete(&mut self, key: String, query: &str) -> Response {
        let mut answer = self.response(204, "");
        match query {
            "" if self.is_versioned => {
                self.hidden.extend(self.objects.remove_entry(&key));
                answer.headers.push(("x-amz-delete-marker".into(), "true".into()));
                answer.headers.push(("x-amz-version-id".into(), "marker".into()));
            }
            "" => drop(self.objects.remove(&key)),
            _ if !self.is_versioned => return self.response(501, "<Error><Code>NotImplemented</Code></Error>"),
            _ if self.keeps_versions || self.lock_in_force(&key).is_some() => answer.status = 403,
            _ => drop(self.objects.remove(&key)),
        }
        answer
    }

    fn lock_in_force(&self, key: &str) -> Option<&Lock> {
        self.objects.get(key)?.as_ref().filter(|lock| lock.until > self.now())
    }
}

fn lock(mode: &str, until: &str) -> Lock {
    Lock { mode: mode.into(), until: OffsetDateTime::parse(until, &Rfc3339).expect("a date").unix_timestamp() }
}

fn moment(seconds: i64) -> OffsetDateTime {
    OffsetDateTime::UNIX_EPOCH + Duration::seconds(seconds)
}

fn text(seconds: i64) -> String {
    let (hours, minutes, second) = moment(seconds).to_hms();
    format!("{}T{hours:02}:{minutes:02}:{second:02}.000Z", moment(seconds).date())
}
