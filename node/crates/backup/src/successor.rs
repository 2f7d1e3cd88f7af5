//! The content of the marker in a [replaced target](crate::decision::moving): the place of the newer backups.
//!
//! It is text for people. No reader follows it by itself, since whoever can write to the target can change it.

use std::io::{BufReader, Read as _};

use kuorum_base::logging::escaped;
use serde::{Deserialize, Serialize};

use crate::history::moves::Move;
use crate::stream::DownloadReader;
use crate::target::Target;

const PLACE_CHARS_MAX: usize = 512;
/// JSON takes up to six bytes for a character.
const CONTENT_BYTES_MAX: u64 = 4 << 10;
/// The most markers that are downloaded for one listing.
const DOWNLOADS_MAX: usize = 16;

#[derive(Serialize, Deserialize)]
struct Content {
    place: String,
}

/// Returns the JSON content of a marker that names `place` as the new target. A long name is truncated.
pub(crate) fn content(place: &str) -> String {
    let content = Content { place: place.chars().take(PLACE_CHARS_MAX).collect() };
    serde_json::to_string(&content).expect("a string always serializes")
}

/// Downloads the marker of each move, and sets the place that it names. A move whose marker can't be read still
/// counts, but has no place.
pub(crate) fn read_places(target: &mut dyn Target, moves: &mut [Move]) {
    for moved in moves.iter_mut().take(DOWNLOADS_MAX) {
        moved.place = read_place(target, &moved.marker.to_string());
    }
}

/// Downloads the marker `id`, and returns the place that it names, with control characters escaped. Returns `None` if
/// the marker can't be read.
fn read_place(target: &mut dyn Target, id: &str) -> Option<String> {
    let download = target.open(id).ok()?;
    let reader = BufReader::new(DownloadReader::new(download)).take(CONTENT_BYTES_MAX);
    let content: Content = serde_json::from_reader(reader).ok()?;
    Some(escaped(&content.place).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::DirectoryTarget;
    use crate::restore::tests::object;

    #[test]
    fn a_long_place_with_control_characters_comes_back_as_text() {
        let dir = tempfile::tempdir().unwrap();
        let mut target = DirectoryTarget::new(dir.path());
        let mut upload = target.begin(&object("marker", None).meta).unwrap();
        upload.write(content(&format!("/mnt\n{}", "\u{1b}".repeat(5_000))).as_bytes()).unwrap();
        upload.finish([0; 32]).unwrap();
        let place = read_place(&mut target, "marker").unwrap();
        assert!(place.starts_with("/mnt") && !place.contains(char::is_control), "{place:?}");
    }
}
