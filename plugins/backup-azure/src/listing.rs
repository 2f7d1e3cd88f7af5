//! Lists the backups in a container that other applications may share.
//!
//! Foreign blobs are never touched, and only the folders of backups are entered. Azure can't start a listing at
//! a name. So when a page ends among foreign names, the rest is listed by the prefixes with which a backup's id can begin.

use std::collections::{BTreeMap, BTreeSet};

use kuorum_plugin_folders::folder_of;
use kuorum_plugin_sdk::Failure;
use kuorum_plugin_sdk::backup_target::is_blob_name;
use kuorum_plugin_sdk::host::http_stream::path_segment;
use kuorum_plugin_sdk::host::log;
use kuorum_plugin_xml::{element, elements, is_document, lossy_text, unescaped};

use crate::refusal::{NO_CONTAINER, error_code, unfit};
use crate::request::{Call, container_path};

/// Names per page. The host takes responses of 4 MiB, and Azure's default of 5,000 may exceed that.
const PAGE_NAMES: usize = 1_000;
/// Pages of one listing. Azure may send empty ones.
const PAGES_MAX: usize = 2_000;
/// The number of empty pages that is worth a warning. Each stands for up to 5,000 deleted blobs.
const EMPTY_PAGES_MAX: usize = 200;
const DELETED_BLOBS: &str = "Azure scans the deleted blobs that versioning or soft delete keeps; add a lifecycle rule that \
                             deletes previous versions, or shorten the retention of soft delete";
/// Bytes of one listing. The fuel of one call reads a little more: a blob has 900 bytes, and costs under 90,000.
const LIST_BYTES_MAX: usize = 46 << 20;
/// An id begins with its year, or is one of `kuorum plugin test`.
const ID_PREFIXES: [&str; 4] = ["19", "20", "21", "kuorum-plugin-test"];

#[derive(Clone)]
pub(crate) struct Blob {
    /// The name without the configured prefix.
    pub(crate) name: String,
    pub(crate) bytes: u64,
    /// The ETag, without quotes.
    pub(crate) etag: String,
    pub(crate) is_archived: bool,
}

pub(crate) struct Listed {
    /// In the order of their names.
    pub(crate) blobs: Vec<Blob>,
    /// The folders of backups.
    pub(crate) folders: BTreeSet<String>,
}

#[derive(Default)]
struct Listing<'a> {
    /// The configured prefix.
    root: &'a str,
    enters_folders: bool,
    blobs: BTreeMap<String, Blob>,
    folders: BTreeSet<String>,
    pages: usize,
    /// The pages without a name, except a last one.
    empty_pages: usize,
    bytes: usize,
}

#[derive(Default)]
struct Page {
    /// The blobs whose names may be those of backups.
    backups: Vec<Blob>,
    folders: Vec<String>,
    /// The last name of a blob, or else of a folder.
    last: Option<String>,
    /// The position of the next page. Empty on the last one.
    marker: String,
    bytes: usize,
}

/// Lists the backups whose names begin with `prefix`. `root` is the configured prefix.
pub(crate) fn list(root: &str, prefix: &str) -> Result<Listed, Failure> {
    let mut listing = Listing { root, ..Listing::default() };
    if let Some(foreign) = listing.read(prefix)? {
        for prefix in ID_PREFIXES.into_iter().filter(|prefix| *prefix > foreign.as_str()) {
            listing.read(prefix)?;
        }
    }
    if listing.empty_pages > EMPTY_PAGES_MAX {
        let count = listing.empty_pages;
        log::warn(&format!("a listing has {count} empty pages, and fails at {PAGES_MAX}: {DELETED_BLOBS}"), &[]);
    }
    // The SDK drops foreign names from a whole listing, and a second check of each name costs much fuel. But a foreign blob
    // must cause neither a deletion nor a warning.
    let is_kept = |blob: &Blob| prefix.is_empty() && !blob.is_archived || is_blob_name(&blob.name);
    Ok(Listed { blobs: listing.blobs.into_values().filter(is_kept).collect(), folders: listing.folders })
}

/// Lists the backups, and the files in their folders, whose names begin with `prefix`.
pub(crate) fn list_with_files(root: &str, prefix: &str) -> Result<Vec<Blob>, Failure> {
    let mut listing = Listing { root, enters_folders: true, ..Listing::default() };
    listing.read(prefix)?;
    Ok(listing.blobs.into_values().collect())
}

impl Listing<'_> {
    /// Adds the backups with a prefix. With an empty one, it may stop at a foreign name, and returns that.
    fn read(&mut self, prefix: &str) -> Result<Option<String>, Failure> {
        let container = container_path()?;
        let names = path_segment(&format!("{}{prefix}", self.root));
        let delimiter = if self.enters_folders { "" } else { "&delimiter=%2F" };
        let first = format!("{container}?restype=container&comp=list{delimiter}&maxresults={PAGE_NAMES}");
        let first = if names.is_empty() { first } else { format!("{first}&prefix={names}") };
        let mut path = first.clone();
        while self.pages < PAGES_MAX && self.bytes <= LIST_BYTES_MAX {
            let call = Call::new("GET", &path, format!("list {container}"));
            let page = call.send(|response| match error_code(&response).as_str() {
                "BlobNotFound" => Err(Failure::Permanent(NO_CONTAINER.into())),
                _ => Page::parse(&call.accepted(response)?.body, self.root),
            })?;
            self.pages += 1;
            self.bytes += page.bytes;
            self.blobs.extend(page.backups.into_iter().map(|blob| (blob.name.clone(), blob)));
            self.folders.extend(page.folders);
            if page.marker.is_empty() {
                return Ok(None);
            }
            self.empty_pages += usize::from(page.last.is_none());
            let is_foreign = |last: &String| !is_blob_name(last) && !ID_PREFIXES.iter().any(|id| last.starts_with(id));
            if let Some(foreign) = page.last.filter(|last| prefix.is_empty() && is_foreign(last)) {
                return Ok(Some(foreign));
            }
            path = format!("{first}&marker={}", path_segment(&page.marker));
        }
        if self.empty_pages > self.pages / 2 {
            return Err(Failure::Permanent(format!("the listing has too many empty pages: {DELETED_BLOBS}")));
        }
        Err(Failure::Permanent(
            "the container has too many blobs to list; give the backups a `prefix` of their own, or keep fewer".into(),
        ))
    }
}

impl Page {
    fn parse(body: &[u8], root: &str) -> Result<Self, Failure> {
        let text = lossy_text(body);
        let no_list = || unfit("is cut off, or is no list of blobs");
        // The marker follows the blobs, so the search for it can skip them.
        let (entries, tail) = text.rsplit_once("</Blobs>").unwrap_or(("", &text));
        if element(tail, "Containers").is_some() {
            return Err(Failure::Permanent(NO_CONTAINER.into()));
        }
        if !is_document(&text, "EnumerationResults") {
            return Err(no_list());
        }
        let marker = unescaped(element(tail, "NextMarker").unwrap_or_default());
        let mut page = Self { marker, bytes: body.len(), ..Self::default() };
        let name_of = |entry| unescaped(element(entry, "Name")?).strip_prefix(root).map(str::to_owned);
        for entry in elements(entries, "Blob") {
            page.last = name_of(entry);
            if let Some(name) = page.last.as_ref().filter(|name| name.contains('@') || folder_of(name).is_some()) {
                page.backups.push(Blob::parse(name, entry).ok_or_else(no_list)?);
            }
        }
        let folders: Vec<String> = elements(entries, "BlobPrefix").filter_map(name_of).collect();
        page.folders = folders.iter().filter_map(|name| folder_of(name)).map(str::to_owned).collect();
        if page.last.is_none() {
            // With a hierarchical namespace, a folder sorts as if it had no slash.
            page.last = folders.last().map(|name| name.trim_end_matches('/').to_owned());
        }
        Ok(page)
    }
}

impl Blob {
    /// Reads the properties in a listing's entry. `None` if it has no size.
    fn parse(name: &str, entry: &str) -> Option<Self> {
        Some(Self {
            name: name.to_owned(),
            bytes: element(entry, "Content-Length")?.parse().ok()?,
            etag: unescaped(element(entry, "Etag").unwrap_or_default()).trim_matches('"').to_owned(),
            is_archived: element(entry, "AccessTier") == Some("Archive"),
        })
    }
}
