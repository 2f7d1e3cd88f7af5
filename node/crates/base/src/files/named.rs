//! Opens files that an operator names. Only regular files are accepted, since a pipe or a device can block its reader
//! forever.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::OFlags;

/// The largest file of keys, certificates or settings. A CRL with several hundred thousand entries fits.
const BYTES_MAX: u64 = 16 << 20;

/// Opens a regular file. Its contents stay readable until it is closed, even if Kuorum deletes it meanwhile.
pub fn open(path: &Path) -> io::Result<File> {
    // A blocking open of a pipe would wait for a writer.
    let flags = i32::try_from(OFlags::NONBLOCK.bits()).expect("open flags fit an int");
    let file = File::options().read(true).custom_flags(flags).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(
            ErrorKind::InvalidInput,
            "it is a directory, a pipe or a device, not a regular file",
        ));
    }
    // The lock keeps `removal` from truncating the file. Not every file system supports it.
    file.try_lock_shared().ok();
    Ok(file)
}

/// Reads all of a regular file, unless it is too large.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(io::Error::new(ErrorKind::InvalidData, format!("it has more than {} MiB", BYTES_MAX >> 20)));
    }
    Ok(bytes)
}

/// Reads a small text file, in any encoding that [`super::text`] supports.
pub fn read_text(path: &Path) -> io::Result<String> {
    super::text::decode(&read(path)?)
}

/// Whether a path names a directory that has entries, or one that can't be listed.
pub fn is_directory_in_use(path: &Path) -> bool {
    path.is_dir() && !std::fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none())
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    #[test]
    fn anything_but_a_regular_file_is_refused_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        mknodat(CWD, &pipe, FileType::Fifo, Mode::RUSR, 0).unwrap();
        for path in [&pipe, dir.path(), Path::new("/dev/zero")] {
            assert_eq!(read(path).unwrap_err().kind(), ErrorKind::InvalidInput, "{}", path.display());
        }
        let file = dir.path().join("file");
        File::create(&file).unwrap().set_len(BYTES_MAX + 1).unwrap();
        assert_eq!(read(&file).unwrap_err().kind(), ErrorKind::InvalidData);
        std::fs::write(&file, "text").unwrap();
        assert_eq!(read_text(&file).unwrap(), "text");
    }
}
