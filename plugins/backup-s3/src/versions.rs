//! Lists the noncurrent versions of blobs, within the limits of one call of the plugin.

use std::collections::{BTreeMap, BTreeSet};

use kuorum_plugin_folders::is_id;
use kuorum_plugin_sdk::{
    Failure,
    backup_target::{ListedBlob, is_blob_name},
};
use kuorum_plugin_xml::{element, elements, unescaped};

use crate::{
    answer::Answer,
    bucket::{Bucket, Call, escaped, unless_gone, version_query},
    lock::Retention,
    name::{self, PIECE_MARK},
};

/// The pages and bytes of all listings together. The host gives a call 300 seconds and 64 MiB.
const PAGES_MAX: usize = 600;
const BYTES_MAX: usize = 48 << 20;
/// The pages up to which all versions are listed at once.
const SMALL_PAGES_MAX: usize = 3;
/// The form of the day with which each id begins.
const DAY: &str = "YYYYMMDDT";

pub(crate) struct Versions<'a> {
    bucket: &'a Bucket,
    /// The newest noncurrent version of each blob, by its id. Its key ends with the query that names the version.
    pub(crate) found: BTreeMap<String, ListedBlob>,
    /// The days that have versions, once [`Self::read_days`] has run.
    pub(crate) days: BTreeSet<String>,
    pages: usize,
    bytes: usize,
}

/// The names that a listing covers.
#[derive(Clone, Copy)]
struct Scope<'a> {
    prefix: &'a str,
    delimiter: &'a str,
    /// Empty to begin with the first name.
    after: &'a str,
}

impl<'a> Versions<'a> {
    pub(crate) fn new(bucket: &'a Bucket) -> Self {
        Self { bucket, found: BTreeMap::new(), days: BTreeSet::new(), pages: 0, bytes: 0 }
    }

    /// Reads all versions if there are few, and returns whether it has.
    pub(crate) fn read_if_few(&mut self) -> Result<bool, Failure> {
        let is_complete = self.read_pages(Scope { prefix: "", delimiter: "/", after: "" }, SMALL_PAGES_MAX)?;
        if !is_complete {
            self.found.clear();
        }
        Ok(is_complete)
    }

    pub(crate) fn read_days(&mut self) -> Result<(), Failure> {
        self.read(Scope { prefix: "2", delimiter: "T", after: "" })
    }

    /// Reads the versions of a day, except those of pieces. The delimiter cuts a piece and its marker to a short line.
    pub(crate) fn read_backups(&mut self, day: &str, after: &str) -> Result<(), Failure> {
        self.read(Scope { prefix: day, delimiter: PIECE_MARK, after })
    }

    pub(crate) fn read_blobs(&mut self, prefix: &str, after: &str) -> Result<(), Failure> {
        self.read(Scope { prefix, delimiter: "/", after })
    }

    pub(crate) fn is_half_spent(&self) -> bool {
        self.pages > PAGES_MAX / 2 || self.bytes > BYTES_MAX / 2
    }

    /// Whether Object Lock still protects a version. Fails if the key may not read versions.
    pub(crate) fn is_locked(&self, blob: &ListedBlob) -> Result<bool, Failure> {
        let (name, version) = split_key(&blob.key);
        let object = self.bucket.ask(&Call::new("HEAD", &self.bucket.key(name), version), |answer| {
            if answer.0.status == 403 { Err(denied(&answer, "s3:GetObjectVersion")) } else { unless_gone(answer) }
        })?;
        Ok(object.as_ref().and_then(Retention::of).is_some())
    }

    fn read(&mut self, scope: Scope) -> Result<(), Failure> {
        if self.read_pages(scope, PAGES_MAX)? {
            return Ok(());
        }
        let why = "the bucket has too many versions to list; remove the delete markers of the backups that you need";
        Err(Failure::Permanent(why.into()))
    }

    /// Returns whether it has reached the end.
    fn read_pages(&mut self, Scope { prefix, delimiter, after }: Scope, pages_max: usize) -> Result<bool, Failure> {
        let bucket = self.bucket;
        let key = |name| escaped(&bucket.key(name), false);
        let first = format!("?versions&delimiter={}&prefix={}", escaped(delimiter, false), key(prefix));
        let mut query = if after > prefix { format!("{first}&key-marker={}", key(after)) } else { first.clone() };

        while self.pages < pages_max && self.bytes < BYTES_MAX {
            let Some(answer) = bucket.ask(&Call::new("GET", "", &query), page)? else { return Ok(true) };
            let text = answer.text();
            self.add_page(text);
            if element(text, "IsTruncated") != Some("true") {
                return Ok(true);
            }

            let marker = |name| Some(escaped(&unescaped(element(text, name)?), false)).filter(|text| !text.is_empty());
            let Some(next) = marker("NextKeyMarker") else { return Ok(false) };
            query = match marker("NextVersionIdMarker") {
                Some(version) => format!("{first}&key-marker={next}&version-id-marker={version}"),
                None => format!("{first}&key-marker={next}"),
            };
        }
        Ok(false)
    }

    fn add_page(&mut self, text: &str) {
        self.pages += 1;
        self.bytes += text.len();

        for entry in elements(text, "Version") {
            // The versions of a key come newest first.
            if let Some(blob) = self.noncurrent_blob(entry) {
                self.found.entry(name::id(&blob.name).to_owned()).or_insert(blob);
            }
        }
        let prefixes = self.bucket.common_prefixes(text).into_iter();
        self.days.extend(prefixes.filter(|prefix| is_day(prefix)).map(str::to_owned));
    }

    fn noncurrent_blob(&self, entry: &str) -> Option<ListedBlob> {
        let name = element(entry, "Key")?.strip_prefix(&self.bucket.0.prefix)?;
        if element(entry, "IsLatest") == Some("true") || !is_id(name::id(name)) || !is_blob_name(name) {
            return None;
        }
        let key = format!("{name}{}", version_query(&unescaped(element(entry, "VersionId")?)));
        let bytes = element(entry, "Size")?.parse().ok()?;
        Some(ListedBlob { name: name.to_owned(), key, bytes, is_committed: true })
    }
}

/// Splits the key of a listed blob into its name and the query of its version, which may be empty.
pub(crate) fn split_key(key: &str) -> (&str, &str) {
    key.split_at(key.find('?').unwrap_or(key.len()))
}

pub(crate) fn day_of(id: &str) -> &str {
    id.get(..DAY.len()).unwrap_or(id)
}

/// The failure for a request about versions that the server forbids.
pub(crate) fn denied(answer: &Answer, permission: &str) -> Failure {
    let refusal = answer.refusal();
    Failure::Permanent(format!("the versions behind delete markers need {permission}, and {refusal}"))
}

fn is_day(text: &str) -> bool {
    text.len() == DAY.len() && text.trim_start_matches(|letter: char| letter.is_ascii_digit()) == "T"
}

/// `None` if the server has no versions. Some refuse the request, and some list the objects instead.
fn page(answer: Answer) -> Result<Option<Answer>, Failure> {
    match answer.0.status {
        403 => Err(denied(&answer, "s3:ListBucketVersions")),
        405 | 501 => Ok(None),
        200 if answer.text().trim_end().ends_with("</ListBucketResult>") => Ok(None),
        _ => answer.document("List").map(Some),
    }
}
