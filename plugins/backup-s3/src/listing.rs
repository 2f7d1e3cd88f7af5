//! Lists objects and unfinished multipart uploads, in a bucket that other applications may share.
//!
//! Foreign keys are neither collected nor touched. Only the folders of backups are entered. When a page ends among foreign
//! keys, the listing skips to the next position at which a backup can sort.

use std::collections::BTreeSet;

use kuorum_plugin_folders::{File, Storage, TopLevel, folder_of};
use kuorum_plugin_sdk::{Failure, backup_target::is_blob_name, host::log};
use kuorum_plugin_xml::{element, elements, unescaped};

use crate::{
    answer::Answer,
    bucket::{Bucket, Call, escaped},
    moment::Moment,
};

/// Backups per listing. The host accepts at most 50,000 backups, plus as many in old chains. Names sort by time, so the
/// last ones are kept. Old backups may be locked against deletion.
const OBJECTS_MAX: usize = 120_000;
/// Pages of one list, of 1,000 objects each.
const PAGES_MAX: usize = 2_000;
/// Bytes per listing. The host passes at most 64 MiB to a call.
const LIST_BYTES_MAX: usize = 60 << 20;
/// Pages of unfinished uploads that are scanned before a backup.
const UPLOAD_PAGES_MAX: usize = 20;
/// A backup id begins with its date, as in `20261219T`. These are the lowest and the highest character at each position.
const DATE: [&[u8; 9]; 2] = [b"19000000T", b"29991939T"];
/// The prefix of the ids that `kuorum plugin test` uses.
const TEST_ID: &str = "kuorum-plugin-test";

/// The result of a listing.
#[derive(Default)]
pub(crate) struct Listed {
    /// Names and sizes.
    pub(crate) blobs: Vec<(String, u64)>,
    /// The folders of backups, and the files in them if the listing enters folders.
    pub(crate) folders: BTreeSet<String>,
    files: Vec<File>,
    /// The time of the listing, if the server reports it.
    pub(crate) now: Option<Moment>,
}

impl Storage for &Bucket {
    fn top_level(&mut self, prefix: &str) -> Result<TopLevel, Failure> {
        let Listed { blobs, folders, .. } = self.objects(prefix)?;
        Ok(TopLevel { blobs, folders })
    }

    fn files(&mut self, prefix: &str) -> Result<Vec<File>, Failure> {
        Ok(self.list("?list-type=2", prefix)?.files)
    }
}

impl Bucket {
    /// Lists the blobs whose names begin with `prefix`.
    pub(crate) fn objects(&self, prefix: &str) -> Result<Listed, Failure> {
        self.list("?list-type=2&delimiter=%2F", prefix)
    }

    fn list(&self, query: &str, prefix: &str) -> Result<Listed, Failure> {
        let first = format!("{query}&prefix={}", escaped(&self.key(prefix), false));
        let mut listed = Listed::default();
        let (mut query, mut bytes, mut jumped_to) = (first.clone(), 0, String::new());
        for _ in 0..PAGES_MAX {
            let answer = self.ask(&Call::new("GET", "", &query), |answer| self.page(answer))?;
            let text = answer.text();
            let last = self.read_page(text, prefix, &mut listed);
            let next = if prefix.is_empty() { next_place(&last) } else { Next::Here };
            if element(text, "IsTruncated") != Some("true") || next == Next::Nowhere {
                return Ok(Listed { now: answer.now(), ..listed });
            }
            bytes += text.len();
            if bytes > LIST_BYTES_MAX {
                break;
            }
            query = match (next, element(text, "NextContinuationToken")) {
                // A server that ignores `start-after` would lead to the same jump again.
                (Next::After(place), _) if place > jumped_to => {
                    jumped_to = place;
                    format!("{first}&start-after={}", escaped(&self.key(&jumped_to), false))
                }
                (_, Some(token)) => format!("{first}&continuation-token={}", escaped(&unescaped(token), false)),
                (_, None) => {
                    return Err(Failure::Permanent(
                        "the server cuts its list short and does not say where it goes on".into(),
                    ));
                }
            };
        }
        Err(Failure::Permanent(
            "the bucket has too many objects to list; give the backups a `prefix` of their own".into(),
        ))
    }

    /// Returns the response if it is a page of this bucket's listing.
    fn page(&self, answer: Answer) -> Result<Answer, Failure> {
        if !self.0.virtual_host && element(answer.text(), "Code") == Some("NoSuchKey") {
            let why = "the server takes the bucket's name for an object's; if the host names the bucket, remove that \
                       name from the endpoint, or set `virtual_host`";
            return Err(Failure::Permanent(why.into()));
        }
        let answer = answer.document("ListBucket")?;
        match self.0.virtual_host.then(|| element(answer.text(), "Name")).flatten() {
            Some(name) if name != self.0.bucket => {
                Err(Failure::Permanent(format!("the granted host is the bucket {name}, and not {}", self.0.bucket)))
            }
            _ => Ok(answer),
        }
    }

    /// Adds the entries of a page whose names begin with `prefix`. Returns the last name on it, of whatever kind.
    fn read_page(&self, text: &str, prefix: &str, listed: &mut Listed) -> String {
        let Listed { blobs, folders, files, .. } = listed;
        let mut last = "";
        for object in elements(text, "Contents") {
            let Some(name) = element(object, "Key").and_then(|key| key.strip_prefix(&self.0.prefix)) else { continue };
            last = name;
            let Some(bytes) = element(object, "Size").and_then(|size| size.parse().ok()) else { continue };
            if name.starts_with(prefix) && is_blob_name(name) {
                blobs.push((name.to_owned(), bytes));
            } else if let Some(folder) = folder_of(name) {
                folders.insert(folder.to_owned());
                let etag = unescaped(element(object, "ETag").unwrap_or_default());
                files.push(File { key: name.to_owned(), bytes, etag });
            }
        }
        if blobs.len() > OBJECTS_MAX {
            blobs.retain(|(name, _)| next_place(name) == Next::Here);
            blobs.drain(..blobs.len().saturating_sub(OBJECTS_MAX));
        }
        let prefixes = self.common_prefixes(text);
        folders.extend(prefixes.iter().filter_map(|prefix| folder_of(prefix)).map(str::to_owned));
        unescaped(last).max(unescaped(prefixes.last().unwrap_or(&"")))
    }

    /// The names that a page has cut at its delimiter.
    pub(crate) fn common_prefixes<'a>(&self, page: &'a str) -> Vec<&'a str> {
        let keys = elements(page, "CommonPrefixes").flat_map(|prefixes| elements(prefixes, "Prefix"));
        keys.filter_map(|key| key.strip_prefix(&self.0.prefix)).collect()
    }

    /// Aborts stale multipart uploads of backups. Their parts cost money, and no object listing shows them.
    pub(crate) fn abort_unfinished(&self, now: Moment) -> Result<(), Failure> {
        let first = format!("?uploads&delimiter=%2F&prefix={}", escaped(&self.0.prefix, false));
        let mut query = first.clone();
        let seconds = i64::from(self.0.abort_unfinished_hours) * 3600;
        for _ in 0..UPLOAD_PAGES_MAX {
            let answer = self.ask(&Call::new("GET", "", &query), |answer| answer.document("List"))?;
            let text = answer.text();
            for upload in elements(text, "Upload") {
                let parts = (element(upload, "Key"), element(upload, "UploadId"), element(upload, "Initiated"));
                let (Some(key), Some(id), Some(begun)) = parts else { continue };
                let is_old = Moment::of_list(begun).is_some_and(|begun| now.0 - begun.0 >= seconds);
                let name = key.strip_prefix(&self.0.prefix).unwrap_or_default();
                if is_old && is_blob_name(name) && next_place(name) == Next::Here {
                    self.abort(key, &unescaped(id))?;
                    log::info("removed what was left of an upload", &[("object", key)]);
                }
            }
            if element(text, "IsTruncated") != Some("true") {
                return Ok(());
            }
            let marker = |name| escaped(&unescaped(element(text, name).unwrap_or_default()), false);
            query = format!(
                "{first}&key-marker={}&upload-id-marker={}",
                marker("NextKeyMarker"),
                marker("NextUploadIdMarker")
            );
        }
        Err(Failure::Permanent(format!("the bucket has more than {UPLOAD_PAGES_MAX},000 unfinished uploads")))
    }
}

/// Where the next backup can sort in a listing, relative to a name.
#[derive(PartialEq, Eq, Debug)]
enum Next {
    /// The name itself begins like a backup's.
    Here,
    After(String),
    Nowhere,
}

fn next_place(name: &str) -> Next {
    let [least, greatest] = DATE;
    // After a 2, the second digit of the year is unconstrained.
    let least_at = |at: usize| if at == 1 && name.starts_with('2') { b'0' } else { least[at] };
    let fits =
        |at: &usize| name.as_bytes().get(*at).is_some_and(|letter| (least_at(*at)..=greatest[*at]).contains(letter));
    let Some(at) = (0..least.len()).find(|at| !fits(at)) else { return Next::Here };
    match name.as_bytes().get(at) {
        _ if name.is_empty() || name.starts_with(TEST_ID) => Next::Here,
        Some(letter) if *letter > greatest[at] && at > 0 => {
            Next::After(format!("{}{}", &name[..at - 1], char::from(name.as_bytes()[at - 1] + 1)))
        }
        Some(letter) if *letter > greatest[at] && name < TEST_ID => Next::After(TEST_ID.into()),
        Some(letter) if *letter > greatest[at] => Next::Nowhere,
        _ => Next::After(format!("{}{}", &name[..at], char::from(least_at(at)))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_goes_forward_and_passes_no_backup() {
        let backups = ["19700101T0", "20261219T1", "20261231T2", "20270101T0", "21000101T0", "kuorum-plugin-test-1"];
        let letters = ["", "-", "/", "0", "1", "2", "4", "9", ":", "T", "U", "k", "z", "é"];
        for backup in backups {
            assert_eq!(next_place(backup), Next::Here);
            for name in (0..backup.len()).flat_map(|at| letters.map(|letter| format!("{}{letter}", &backup[..at]))) {
                let mut later = backups.iter().filter(|backup| **backup > name.as_str());
                match next_place(&name) {
                    Next::Here => {}
                    Next::After(place) => {
                        assert!(place > name && later.all(|backup| **backup > *place), "{name}: {place}")
                    }
                    Next::Nowhere => assert_eq!(later.next(), None, "{name}"),
                }
            }
        }
    }
}
