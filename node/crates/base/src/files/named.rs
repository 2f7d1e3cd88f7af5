//! Files that an operator names. Only regular files are opened: a pipe or a device may keep whoever reads it for ever.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::OFlags;

/// The largest file of keys, certificates or settings. A list of some hundred thousand revoked certificates fits.
const BYTES_MAX: u64 = 16 << 20;

/// Opens a regular file. It stays whole until it is closed, even if this program removes it meanwhile.
///
/// # Errors
/// When it can't be read, or is something else.
pub fn open(path: &Path) -> io::Result<File> {
    // To open a pipe would wait for somebody who writes.
    let flags = i32::try_from(OFlags::NONBLOCK.bits()).expect("the system's flags are an int");
    let file = File::options().read(true).custom_flags(flags).open(path)?;
    match file.metadata()?.is_file() {
        true => {
            // Asked for by `removal`. Not every file system has such locks.
            file.try_lock_shared().ok();
            Ok(file)
        }
        false => Err(io::Error::new(ErrorKind::InvalidInput, "it is a directory, a pipe or a device, and no file")),
    }
}

/// Reads a small file whole.
///
/// # Errors
/// When it can't be read, is no regular file, or is too large.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(io::Error::new(ErrorKind::InvalidData, format!("it has more than {} MiB", BYTES_MAX >> 20)));
    }
    Ok(bytes)
}

/// Reads a small file of text, in any encoding that [`super::text`] knows.
///
/// # Errors
/// Those of [`read`], and when it is no text.
pub fn read_text(path: &Path) -> io::Result<String> {
    super::text::decode(&read(path)?)
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    #[test]
    fn whatever_is_no_file_is_refused_at_once() {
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
