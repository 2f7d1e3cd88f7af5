use std::io::Write as _;

use super::key::tests::{PUBLIC_KEY, SECRET_KEY};
use super::*;

/// Made by `age -r` of version 1.
const FROM_THE_TOOL: &str = "YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBaZnVwWCtMdDhVSnYwSGowOXVrQjJvUWpFZVpVRjk2UWV0by9TRjFBZkJn\
    CkNhc0JRNGJaWmhyeWpoNXVJQ2JCY3poZGZ5Tk5pbTVSTVVIWkNUUGZQdjQKLS0tIG5mNk9UWHJqNnY2ajg2d3lhdmlIbC81UWFJK2hLYTZJdHBQN2VFdy9Y\
    WkEKxJnR6VYObeBjPydDvQ9QN4/lLiOqNEGVxinwUmG5jtaPZBoTdwd0wv24pDfu";

fn keys() -> Keys {
    Keys::parse(SECRET_KEY).unwrap()
}

fn sealed(content: &[u8]) -> (Vec<u8>, FileKey) {
    let (mut sealer, key, mut file) = Sealer::new(&[Recipient([9; 32]), Recipient::parse(PUBLIC_KEY).unwrap()]);
    // Uneven pieces, as they come from a backup.
    content.chunks(50_001).for_each(|piece| file.append(&mut sealer.seal(piece)));
    file.append(&mut sealer.finish());
    (file, key)
}

fn opened(file: &[u8], keys: &Keys) -> io::Result<Content> {
    let mut on_disk = tempfile::tempfile().unwrap();
    on_disk.write_all(file).unwrap();
    Content::open(on_disk, keys)
}

fn read(file: &[u8], keys: &Keys) -> io::Result<Vec<u8>> {
    let content = opened(file, keys)?;
    let mut all = vec![0; usize::try_from(content.bytes()?).unwrap()];
    content.read_exact_at(&mut all, 0)?;
    assert_eq!(content.read_at(&mut [0], all.len() as u64)?, 0);
    Ok(all)
}

#[test]
fn a_file_of_the_tool_is_read() {
    let file = base64::engine::general_purpose::STANDARD.decode(FROM_THE_TOOL).unwrap();
    assert_eq!(read(&file, &keys()).unwrap(), b"from the tool");
    assert_eq!(read(b"not sealed", &Keys::default()).unwrap(), b"not sealed");
    assert_eq!(read(b"", &Keys::default()).unwrap(), b"");
}

#[test]
fn content_of_any_length_comes_back_from_any_place() {
    for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES, 200_000] {
        let content: Vec<u8> = (0..length).map(|at| (at % 251).to_le_bytes()[0]).collect();
        let (file, key) = sealed(&content);
        assert_eq!(read(&file, &keys()).unwrap(), content, "{length}");
        let own = Keys::parse(&key.to_string()).unwrap();
        let whole = opened(&file, &own).unwrap();
        for first in [0, length / 3, length.saturating_sub(CHUNK_BYTES / 2), length.saturating_sub(1)] {
            let mut piece = vec![0; (length - first).min(70_000)];
            whole.read_exact_at(&mut piece, first as u64).unwrap();
            assert_eq!(piece, content[first..first + piece.len()], "{length} from {first}");
        }
    }
}

#[test]
fn nothing_is_taken_that_is_damaged_cut_short_or_for_others() {
    let (file, _) = sealed(&[7; 2 * CHUNK_BYTES]);
    let header = file.len() - 2 * (CHUNK_BYTES + TAG_BYTES);
    for place in (FIRST_LINE.len()..header + 3).chain([file.len() / 2, file.len() - 1]) {
        let mut flipped = file.clone();
        flipped[place] ^= 1;
        assert!(read(&flipped, &keys()).is_err(), "byte {place}");
    }
    for length in [header, header + 5, header + CHUNK_BYTES + TAG_BYTES, file.len() - 1] {
        assert!(opened(&file[..length], &keys()).is_err(), "{length} bytes");
    }
    let refused = |keys: &Keys| opened(&file, keys).err().unwrap().to_string();
    assert!(refused(&Keys::default()).contains("--identity"));
    let (_, other) = sealed(b"another file");
    assert!(refused(&Keys::parse(&other.to_string()).unwrap()).contains("none of the keys opens it"));
}
