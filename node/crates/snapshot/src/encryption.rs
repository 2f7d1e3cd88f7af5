//! Encrypts backups with the crate `age`, and decrypts them with random access.
//!
//! A member has only recipients (public keys), yet it must read a backup to verify it. So [`Encryptor`] captures the
//! file key, which opens that one file. The member keeps it in memory and pipes it to the verifying child process. It
//! never reaches a disk.
//!
//! Only X25519 keys (`age1...`) are supported, which every release can read. Passphrases and ASCII armor are not.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read, Seek as _, SeekFrom, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use age::secrecy::ExposeSecret as _;
use age::stream::{StreamReader, StreamWriter};
use age::{DecryptError, Decryptor, EncryptError, x25519};
use age_core::format::{self, Stanza};
use kuorum_base::files;
use kuorum_config::age::Recipient;
use parking_lot::Mutex;

use crate::compression::{self, CompressedFile};

const FIRST_LINE: &[u8] = b"age-encryption.org/v1\n";
/// Bounds on a header, enough for some hundred recipients. The crate `age` has none, and parses the header anew for
/// each line.
const HEADER_BYTES_MAX: u64 = 64 << 10;
const HEADER_LINES_MAX: usize = 2_048;
/// The length of a header's last line: `--- `, the MAC in Base64, and a newline.
const MAC_LINE_BYTES: usize = 48;
/// Begins the line of a [`FileKey`].
const FILE_KEY_PREFIX: &str = "file-key ";

/// The key of one file.
pub struct FileKey {
    /// The ephemeral share in the file's first stanza. It is random, so it identifies the file.
    share: String,
    key: format::FileKey,
}

impl FileKey {
    /// Parses the line that `Display` writes. `None` for any other line.
    fn parse(line: &str) -> Option<Self> {
        let (share, hex) = line.strip_prefix(FILE_KEY_PREFIX)?.split_once(' ')?;
        let key = u128::from_str_radix(hex, 16).ok()?.to_be_bytes();
        Some(Self { share: share.to_owned(), key: format::FileKey::new(Box::new(key)) })
    }
}

/// Writes the line that [`DecryptionKeys::parse`] reads.
impl fmt::Display for FileKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{FILE_KEY_PREFIX}{} {:032x}", self.share, u128::from_be_bytes(*self.key.expose_secret()))
    }
}

/// The keys that may open a file.
#[derive(Default)]
pub struct DecryptionKeys {
    identities: Vec<x25519::Identity>,
    /// By [`FileKey::share`].
    file_keys: BTreeMap<String, format::FileKey>,
    /// The flag that takes an identity file, unless that is `--identity`.
    flag: Option<String>,
    /// The identity file that the keys were read from, for errors.
    path: Option<PathBuf>,
}

/// Why an identity file can't be used. The text never quotes a key.
#[derive(Debug)]
pub enum KeyFileError {
    Unreadable { path: PathBuf, source: io::Error },
    Invalid { path: PathBuf, source: InvalidKeys },
}

/// Why a text is not a list of secret keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InvalidKeys {
    /// The text is an encrypted file of age.
    Encrypted,
    /// The line with this number, counted from 1, is not a key.
    NotAKey {
        line: usize,
    },
    Empty,
}

impl fmt::Display for KeyFileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable { path, source } => write!(f, "{}: {source}", path.display()),
            Self::Invalid { path, source } => write!(f, "{}: {source}", path.display()),
        }
    }
}

impl std::error::Error for KeyFileError {}

impl fmt::Display for InvalidKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Encrypted => f.write_str("the key file is encrypted itself: decrypt it with age -d first"),
            Self::NotAKey { line } => {
                write!(f, "line {line} is not an age secret key: use the file that age-keygen wrote")
            }
            Self::Empty => f.write_str("there is no secret key in the file: use the file that age-keygen wrote"),
        }
    }
}

impl std::error::Error for InvalidKeys {}

impl DecryptionKeys {
    /// Reads an identity file, which has age's secret keys. Without a path, returns an empty set of keys.
    pub fn read(path: Option<&Path>) -> Result<Self, KeyFileError> {
        let Some(path) = path else { return Ok(Self::default()) };
        let text = files::named::read_text(path)
            .map_err(|source| KeyFileError::Unreadable { path: path.to_owned(), source })?;
        let keys = Self::parse(&text).map_err(|source| KeyFileError::Invalid { path: path.to_owned(), source })?;
        Ok(Self { path: Some(path.to_owned()), ..keys })
    }

    /// Parses identities or file keys, one per line. Lines that begin with `#` are comments.
    pub fn parse(text: &str) -> Result<Self, InvalidKeys> {
        let mut keys = Self::default();
        for (index, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }

            if let Ok(identity) = line.to_ascii_uppercase().parse() {
                keys.identities.push(identity);
            } else if let Some(FileKey { share, key }) = FileKey::parse(line) {
                keys.file_keys.insert(share, key);
            } else if line.starts_with("age-encryption.org/") || line.starts_with("-----BEGIN AGE") {
                return Err(InvalidKeys::Encrypted);
            } else {
                return Err(InvalidKeys::NotAKey { line: index + 1 });
            }
        }

        if keys.is_empty() {
            return Err(InvalidKeys::Empty);
        }
        Ok(keys)
    }

    /// Sets the flag that takes an identity file. The error for an encrypted file names it if no key was given.
    #[must_use]
    pub fn named_by(self, flag: String) -> Self {
        Self { flag: Some(flag), ..self }
    }

    /// Parses the keys of single files, one per line. Other lines are ignored.
    pub fn of_files(lines: &str) -> Self {
        let file_keys = lines.lines().filter_map(FileKey::parse).map(|file| (file.share, file.key)).collect();
        Self { file_keys, ..Self::default() }
    }

    fn is_empty(&self) -> bool {
        self.identities.is_empty() && self.file_keys.is_empty()
    }
}

impl age::Identity for DecryptionKeys {
    /// Returns the file key for a stanza of a file's header. `None` if none of the keys fits that stanza.
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<format::FileKey, DecryptError>> {
        match stanza.args.first().and_then(|share| self.file_keys.get(share)) {
            Some(key) => Some(Ok(copy(key))),
            None => self.identities.iter().find_map(|identity| age::Identity::unwrap_stanza(identity, stanza)),
        }
    }
}

/// Encrypts a file chunk by chunk.
pub struct Encryptor {
    stream: StreamWriter<SharedBuffer>,
    output: SharedBuffer,
}

impl Encryptor {
    /// Begins a file, and returns its key too. Panics without a recipient.
    pub fn new(recipients: &[Recipient]) -> (Self, FileKey) {
        let capture = KeyCapture { recipients, key: OnceCell::new() };
        let encryptor = age::Encryptor::with_recipients(std::iter::once(&capture as &dyn age::Recipient))
            .expect("X25519 recipients can be combined");

        let output = SharedBuffer::default();
        let stream = encryptor.wrap_output(output.clone()).expect("writing to memory can't fail");
        let key = capture.key.into_inner().expect("there is a recipient");
        (Self { stream, output }, key)
    }

    /// Takes the next plaintext. Returns the bytes of the file that are ready, which may be none.
    pub fn update(&mut self, plaintext: &[u8]) -> Vec<u8> {
        self.stream.write_all(plaintext).expect("writing to memory can't fail");
        self.output.0.take()
    }

    /// Returns the rest of the file.
    pub fn finish(self) -> Vec<u8> {
        self.stream.finish().expect("writing to memory can't fail").0.take()
    }
}

/// Wraps the file key for all recipients, and keeps a copy.
struct KeyCapture<'a> {
    recipients: &'a [Recipient],
    key: OnceCell<FileKey>,
}

impl age::Recipient for KeyCapture<'_> {
    #[expect(
        deprecated,
        reason = "age prefers post-quantum keys, but operators have X25519 keys and older releases read no others"
    )]
    fn wrap_file_key(&self, key: &format::FileKey) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        let mut stanzas = Vec::new();
        for recipient in self.recipients {
            let recipient: x25519::Recipient = recipient.as_str().parse().expect("the configuration has validated it");
            stanzas.extend(age::Recipient::wrap_file_key(&recipient, key)?.0);
            self.key.get_or_init(|| FileKey { share: stanzas[0].args[0].clone(), key: copy(key) });
        }
        Ok((stanzas, HashSet::new()))
    }
}

/// The output of a [`StreamWriter`], which gives no access to its writer before the end.
#[derive(Clone, Default)]
struct SharedBuffer(Rc<RefCell<Vec<u8>>>);

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The plaintext of a file that may be encrypted, or compressed.
pub enum Plaintext {
    Unencrypted(File),
    Compressed(CompressedFile),
    // A lock, since a read moves the stream, and a restore reads on another thread.
    Decrypted { stream: Box<Mutex<StreamReader<BufReader<File>>>>, bytes: u64 },
}

impl Plaintext {
    /// Opens a file, with one of the keys if it is encrypted.
    ///
    /// # Errors
    /// `InvalidData` with a message if no key opens the file, or if it is truncated or its header is corrupt.
    pub fn open(mut file: File, keys: &DecryptionKeys) -> io::Result<Self> {
        file.rewind()?;
        let head = read_head(&mut file)?;
        if head.starts_with(compression::MAGIC) {
            return CompressedFile::open(file).map(Self::Compressed);
        }
        if !head.starts_with(FIRST_LINE) {
            return Ok(Self::Unencrypted(file));
        }

        file.rewind()?;
        let mut stream = decrypt(&head, file, keys)?;
        // Seeking to the end authenticates the last chunk, which detects truncation.
        let bytes = stream.seek(SeekFrom::End(0)).map_err(unify_corruption)?;
        Ok(Self::Decrypted { stream: Box::new(Mutex::new(stream)), bytes })
    }

    /// Returns the length of the plaintext.
    pub fn bytes(&self) -> io::Result<u64> {
        match self {
            Self::Unencrypted(file) => Ok(file.metadata()?.len()),
            Self::Decrypted { bytes, .. } | Self::Compressed(CompressedFile { bytes, .. }) => Ok(*bytes),
        }
    }

    /// Reads up to `out.len()` bytes at this offset. Returns 0 at the end.
    pub fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        match self {
            Self::Unencrypted(file) => file.read_at(out, offset),
            Self::Compressed(file) => {
                let remaining_bytes = usize::try_from(file.bytes.saturating_sub(offset)).unwrap_or(usize::MAX);
                let length = remaining_bytes.min(out.len());
                file.read_exact_at(&mut out[..length], offset)?;
                Ok(length)
            }
            Self::Decrypted { bytes, .. } if offset >= *bytes => Ok(0),
            Self::Decrypted { stream, .. } => {
                let mut stream = stream.lock();
                stream.seek(SeekFrom::Start(offset)).map_err(unify_corruption)?;
                stream.read(out).map_err(unify_corruption)
            }
        }
    }

    /// Fills `out` from this offset.
    ///
    /// # Errors
    /// `UnexpectedEof` if the plaintext ends before that.
    pub(crate) fn read_exact_at(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        match self {
            Self::Unencrypted(file) => file.read_exact_at(out, offset),
            Self::Compressed(file) => file.read_exact_at(out, offset),
            Self::Decrypted { bytes, .. } if offset.saturating_add(out.len() as u64) > *bytes => {
                Err(ErrorKind::UnexpectedEof.into())
            }
            Self::Decrypted { stream, .. } => {
                let mut stream = stream.lock();
                stream.seek(SeekFrom::Start(offset)).map_err(unify_corruption)?;
                stream.read_exact(out).map_err(unify_corruption)
            }
        }
    }
}

/// Returns a reader of the plaintext of a stream that may be encrypted.
///
/// # Errors
/// `InvalidData` if no key decrypts the stream, or if its header is corrupt.
pub fn plaintext_of<'a>(mut source: impl Read + 'a, keys: &DecryptionKeys) -> io::Result<Box<dyn Read + 'a>> {
    let head = read_head(&mut source)?;
    let whole = io::Cursor::new(head.clone()).chain(source);
    if !head.starts_with(FIRST_LINE) {
        return Ok(Box::new(whole));
    }
    Ok(Box::new(decrypt(&head, whole, keys)?))
}

/// Reads the first bytes of a stream, enough for the longest header that is accepted.
fn read_head(source: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    source.take(HEADER_BYTES_MAX).read_to_end(&mut head)?;
    Ok(head)
}

/// Begins to decrypt `source`, whose first bytes are `head`.
fn decrypt<R: Read>(head: &[u8], source: R, keys: &DecryptionKeys) -> io::Result<StreamReader<BufReader<R>>> {
    // age has no bound on the header, so it gets only a header that ends within ours.
    let mut lines = head.split_inclusive(|byte| *byte == b'\n').take(HEADER_LINES_MAX);
    if !lines.any(is_mac_line) {
        return Err(corrupt());
    }

    let decrypted = Decryptor::new_buffered(BufReader::new(source))
        .and_then(|decryptor| decryptor.decrypt(std::iter::once(keys as &dyn age::Identity)));
    decrypted.map_err(|error| match error {
        DecryptError::NoMatchingKeys if keys.is_empty() => {
            invalid(NoKey::NoneGiven { flag: keys.flag.as_deref().unwrap_or("--identity").to_owned() })
        }
        DecryptError::NoMatchingKeys => invalid(NoKey::NoneFits { path: keys.path.clone() }),
        DecryptError::Io(error) => unify_corruption(error),
        _ => corrupt(),
    })
}

/// Returns true for the last line of an age header, which has its MAC.
fn is_mac_line(line: &[u8]) -> bool {
    line.len() == MAC_LINE_BYTES && line.starts_with(b"--- ") && line.ends_with(b"\n")
}

fn copy(key: &format::FileKey) -> format::FileKey {
    format::FileKey::init_with_mut(|copy| *copy = *key.expose_secret())
}

/// Gives all of age's errors about bad data one message. Errors of the disk pass unchanged.
fn unify_corruption(error: io::Error) -> io::Error {
    if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) { corrupt() } else { error }
}

fn corrupt() -> io::Error {
    invalid("the encrypted file is corrupt or truncated")
}

fn invalid(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, cause)
}

/// Why a file that may be intact can't be decrypted.
#[derive(Debug)]
enum NoKey {
    NoneGiven { flag: String },
    NoneFits { path: Option<PathBuf> },
}

impl fmt::Display for NoKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoneGiven { flag } => write!(f, "the file is encrypted: pass the age secret key file with {flag}"),
            Self::NoneFits { path: Some(path) } => write!(
                f,
                "the key file {} has no matching key: add the age secret key that the data was encrypted for",
                path.display()
            ),
            Self::NoneFits { path: None } => f.write_str(
                "the file is encrypted, and none of the keys opens it: add the age secret key that it was encrypted \
                 for to the identity file",
            ),
        }
    }
}

impl std::error::Error for NoKey {}

/// Returns true if the error is about an encrypted file for which no key was given, or no given key fits.
pub fn is_key_missing(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<NoKey>())
}

/// Returns true if the error is about an encrypted file for which no key at all was given.
pub fn needs_keys(error: &io::Error) -> bool {
    matches!(error.get_ref().and_then(|cause| cause.downcast_ref()), Some(NoKey::NoneGiven { .. }))
}

#[cfg(test)]
mod tests;
