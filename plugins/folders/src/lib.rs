//! Shows the host a backup directory that was copied into an object store.
//!
//! ```text
//! ID/backup       is listed with the id ID.backup
//! ID/meta.json    is listed with the id ID.meta.json
//! ```
//!
//! The host joins the two, since it can keep `meta.json` from one listing to the next. Their format has the ETag, so
//! that it notices a change. It downloads and removes the backup by `ID` alone.

use std::collections::BTreeSet;

use kuorum_plugin_sdk::{Failure, backup_target::ListedBlob};

const DATA_FILE: &str = "backup";
const META_FILE: &str = "meta.json";
/// The beginning of the format of a file.
const FORMAT: &str = "kuorum-file-";
/// The characters of an ETag in that format. The host bounds its length.
const ETAG_CHARS_MAX: usize = 64;

/// An object store. All names are relative to the configured prefix.
pub trait Storage {
    /// Lists the names that begin with `prefix`, and enters no folder.
    fn top_level(&mut self, prefix: &str) -> Result<TopLevel, Failure>;

    /// Lists the files in folders whose keys begin with `prefix`.
    fn files(&mut self, prefix: &str) -> Result<Vec<File>, Failure>;
}

/// The entries directly below the configured prefix.
pub struct TopLevel {
    /// Names and sizes.
    pub blobs: Vec<(String, u64)>,
    /// The folders of backups, as [`folder_of`] names them.
    pub folders: BTreeSet<String>,
}

/// An object in a folder.
pub struct File {
    /// `FOLDER/NAME`.
    pub key: String,
    /// The size.
    pub bytes: u64,
    /// Empty if the server reports none.
    pub etag: String,
}

impl File {
    /// Whether it is one of the two files of a backup.
    pub fn is_of_backup(&self) -> bool {
        self.key.split_once('/').is_some_and(|(id, name)| is_id(id) && [DATA_FILE, META_FILE].contains(&name))
    }

    fn listed_as(self, id: &str) -> ListedBlob {
        let etag: String = self.etag.chars().filter(char::is_ascii_alphanumeric).take(ETAG_CHARS_MAX).collect();
        let name = format!("{id}@0@0@0@{FORMAT}{etag}@");
        ListedBlob { name, key: self.key, bytes: self.bytes, is_committed: true }
    }
}

/// Implements `Blobs::list_with_remains`. `prefix` is empty, or is `ID@`.
pub fn list(storage: &mut impl Storage, prefix: &str) -> Result<Vec<ListedBlob>, Failure> {
    let id = prefix.trim_end_matches('@');
    if let Some((folder, META_FILE)) = id.split_once('.') {
        let files = files_of_backups(storage, &format!("{folder}/{META_FILE}"))?;
        return Ok(files.into_iter().map(|file| file.listed_as(id)).collect());
    }

    let TopLevel { blobs, folders } = storage.top_level(prefix)?;
    let mut listed = Vec::new();
    for (name, bytes) in blobs {
        listed.push(ListedBlob { key: name.clone(), name, bytes, is_committed: true });
    }

    if prefix.is_empty() {
        for file in files_in(storage, &folders)? {
            let id = file.key.replace('/', ".");
            listed.push(file.listed_as(&id));
        }
    } else if listed.is_empty() && is_id(id) {
        for file in files_of_backups(storage, &format!("{id}/"))? {
            // The SDK downloads the committed blob of an id, and deletes all of them.
            let is_committed = file.key.ends_with(DATA_FILE);
            listed.push(ListedBlob { is_committed, ..file.listed_as(id) });
        }
    }
    Ok(listed)
}

/// The files in some folders of backups, oldest first. It takes one listing for each month.
pub fn files_in(storage: &mut impl Storage, folders: &BTreeSet<String>) -> Result<Vec<File>, Failure> {
    let months: BTreeSet<&str> = folders.iter().filter_map(|id| id.get(.."YYYYMM".len())).collect();
    let mut files = Vec::new();
    for month in months {
        files.extend(files_of_backups(storage, month)?);
    }
    files.retain(|file| folder_of(&file.key).is_some_and(|id| folders.contains(id)));
    Ok(files)
}

/// The first folder in a key, if it is that of a finished backup.
pub fn folder_of(key: &str) -> Option<&str> {
    let (folder, _) = key.split_once('/')?;
    is_id(folder).then_some(folder)
}

/// Whether a text has the form of the ids that members give, such as `20261219T182000123Z-r7-full`.
pub fn is_id(text: &str) -> bool {
    let Some((taken, rest)) = text.split_once("Z-r") else { return false };
    let Some((day, time)) = taken.split_once('T') else { return false };
    let is_dated = day.len() == "YYYYMMDD".len() && day.bytes().chain(time.bytes()).all(|byte| byte.is_ascii_digit());
    is_dated && rest.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

fn files_of_backups(storage: &mut impl Storage, prefix: &str) -> Result<Vec<File>, Failure> {
    let mut files = storage.files(prefix)?;
    files.retain(|file| file.key.starts_with(prefix) && file.is_of_backup());
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "20261219T182000123Z-r7-full";
    const KEYS: [&str; 5] = ["ID.part/backup", "ID/backup", "ID/meta.json", "ID/notes", "202612-postgres/backup"];

    /// Ignores the prefix of a listing.
    struct Careless;

    impl Storage for Careless {
        fn top_level(&mut self, prefix: &str) -> Result<TopLevel, Failure> {
            let files = self.files(prefix)?;
            let folders = files.iter().filter_map(|file| folder_of(&file.key)).map(str::to_owned).collect();
            Ok(TopLevel { blobs: Vec::new(), folders })
        }

        fn files(&mut self, _: &str) -> Result<Vec<File>, Failure> {
            Ok(KEYS.map(|key| File { key: key.replace("ID", ID), bytes: 1, etag: "\"e\"".into() }).into())
        }
    }

    #[test]
    fn only_the_two_files_of_a_finished_backup_are_found() {
        for (prefix, expected) in [
            ("", &["ID/backup", "ID/meta.json"][..]),
            ("ID@", &["ID/backup", "ID/meta.json"]),
            ("ID.meta.json@", &["ID/meta.json"]),
            ("20261219T182000124Z-r8-full@", &[]),
            ("202612-postgres@", &[]),
        ] {
            let listed = list(&mut Careless, &prefix.replace("ID", ID)).unwrap();
            assert_eq!(Vec::from_iter(listed.iter().map(|blob| blob.key.replace(ID, "ID"))), expected, "{prefix}");
        }
    }
}
