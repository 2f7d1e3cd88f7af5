//! Files in the format of the tool age, sealed for public keys and opened with secret ones.
//!
//! ```text
//! age-encryption.org/v1
//! -> X25519 SHARE          for each public key, the key of the file for whoever has the secret one
//! KEY OF THE FILE, SEALED
//! --- CHECKSUM
//! nonce | chunk | chunk ... | last chunk
//! ```
//!
//! A chunk has 64 KiB and a tag behind it. Each is opened alone, so a file can be read from any place in it. The page
//! <https://age-encryption.org/v1> describes the format. Here are the keys that begin with `age1`, and no passphrases.

mod key;

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use curve25519_dalek::montgomery::MontgomeryPoint;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::{hkdf, hmac};

pub use key::{Keys, Recipient};

const FIRST_LINE: &str = "age-encryption.org/v1\n";
/// The kind of a key, in a header and for the derivation of keys.
const KIND: &str = "X25519";
const KIND_INFO: &[u8] = b"age-encryption.org/v1/X25519";
/// Bytes of content in a chunk.
const CHUNK_BYTES: usize = 64 << 10;
const TAG_BYTES: usize = 16;
const NONCE_BYTES: usize = 16;
/// The longest header. It names some hundred recipients.
const HEADER_BYTES_MAX: usize = 64 << 10;
/// The length of a full line of a header's base64. A shorter one ends a text.
const LINE_BYTES: usize = 64;

/// The key of one file. Whoever has it can read that file alone.
#[derive(Clone, PartialEq, Eq)]
pub struct FileKey([u8; 16]);

/// Bytes on their way into a sealed file.
pub struct Sealer {
    cipher: LessSafeKey,
    /// The chunk that is not full, or not known to be followed by another one.
    chunk: Vec<u8>,
    number: u64,
}

/// A file that may be sealed. It reads as its content.
pub enum Content {
    Plain(File),
    Sealed(Box<Opened>),
}

/// A sealed file that was opened.
pub struct Opened {
    file: File,
    cipher: LessSafeKey,
    /// The place of the first chunk in the file.
    begin: u64,
    /// The number of the last chunk.
    last: u64,
    /// The length of the content.
    bytes: u64,
    /// The chunk that was read last, by its number. Most reads go on from there.
    known: RefCell<Option<(u64, Vec<u8>)>>,
}

impl Sealer {
    /// Begins a file for these public keys. Returns its key and its first bytes too.
    pub fn new(recipients: &[Recipient]) -> (Sealer, FileKey, Vec<u8>) {
        let (key, nonce) = (FileKey(rand::random()), rand::random::<[u8; NONCE_BYTES]>());
        let stanzas: String = recipients.iter().map(|recipient| stanza(recipient, &key)).collect();
        let header = format!("{FIRST_LINE}{stanzas}---");
        let sum = STANDARD_NO_PAD.encode(hmac::sign(&key.for_sums(), header.as_bytes()));
        let first = [format!("{header} {sum}\n").as_bytes(), &nonce].concat();
        let cipher = cipher(&derive(&nonce, &key.0, b"payload"));
        (Sealer { cipher, chunk: Vec::with_capacity(CHUNK_BYTES + TAG_BYTES), number: 0 }, key, first)
    }

    /// Takes the next bytes of the content. Returns those of the file, as far as they are known.
    pub fn seal(&mut self, mut bytes: &[u8]) -> Vec<u8> {
        let mut sealed = Vec::new();
        while !bytes.is_empty() {
            if self.chunk.len() == CHUNK_BYTES {
                sealed.append(&mut self.close(false));
            }
            let taken = bytes.len().min(CHUNK_BYTES - self.chunk.len());
            self.chunk.extend_from_slice(&bytes[..taken]);
            bytes = &bytes[taken..];
        }
        sealed
    }

    /// Returns the end of the file.
    pub fn finish(mut self) -> Vec<u8> {
        self.close(true)
    }

    fn close(&mut self, is_last: bool) -> Vec<u8> {
        let mut chunk = std::mem::take(&mut self.chunk);
        let nonce = nonce(self.number, is_last);
        self.cipher.seal_in_place_append_tag(nonce, Aad::empty(), &mut chunk).expect("a chunk is small");
        self.number += 1;
        chunk
    }
}

impl Content {
    /// Looks whether a file is sealed, and opens it if it is.
    ///
    /// # Errors
    /// `InvalidData` with a sentence if no key opens the file, or if it is damaged.
    pub fn open(file: File, keys: &Keys) -> io::Result<Content> {
        let head = read_head(&file)?;
        if !head.starts_with(FIRST_LINE.as_bytes()) {
            return Ok(Content::Plain(file));
        }
        Ok(Content::Sealed(Box::new(Opened::new(file, &head, keys)?)))
    }

    /// The length of the content.
    pub fn bytes(&self) -> io::Result<u64> {
        match self {
            Content::Plain(file) => Ok(file.metadata()?.len()),
            Content::Sealed(opened) => Ok(opened.bytes),
        }
    }

    /// Reads up to `out.len()` bytes from this place on. Returns 0 at the end.
    pub fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        match self {
            Content::Plain(file) => file.read_at(out, offset),
            Content::Sealed(opened) => opened.read_at(out, offset),
        }
    }

    /// Fills `out` from this place on.
    ///
    /// # Errors
    /// `UnexpectedEof` if the content ends before that.
    pub fn read_exact_at(&self, mut out: &mut [u8], mut offset: u64) -> io::Result<()> {
        while !out.is_empty() {
            match self.read_at(out, offset) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(read) => {
                    out = &mut out[read..];
                    offset += read as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Opened {
    fn new(file: File, head: &[u8], keys: &Keys) -> io::Result<Opened> {
        let header = Header::parse(head).ok_or_else(damaged)?;
        let key = keys.open(&header).ok_or_else(|| match keys.is_empty() {
            true => invalid("it is encrypted: name the file with the secret key by --identity"),
            false => invalid("it is encrypted, and none of the keys opens it"),
        })?;
        let mut nonce = [0; NONCE_BYTES];
        file.read_exact_at(&mut nonce, header.bytes)?;
        let begin = header.bytes + NONCE_BYTES as u64;
        let sealed_bytes = file.metadata()?.len().saturating_sub(begin);
        let chunks = sealed_bytes.div_ceil((CHUNK_BYTES + TAG_BYTES) as u64).max(1);
        let bytes = sealed_bytes.checked_sub(chunks * TAG_BYTES as u64).ok_or_else(damaged)?;
        let cipher = cipher(&derive(&nonce, &key.0, b"payload"));
        let opened = Opened { file, cipher, begin, last: chunks - 1, bytes, known: RefCell::default() };
        // Only the last chunk says that it is the last one. So a file that was cut short is found out here.
        *opened.known.borrow_mut() = Some((opened.last, opened.chunk(opened.last)?));
        Ok(opened)
    }

    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        if offset >= self.bytes || out.is_empty() {
            return Ok(0);
        }
        let number = offset / CHUNK_BYTES as u64;
        let mut known = self.known.borrow_mut();
        let chunk = match &mut *known {
            Some((known, chunk)) if *known == number => chunk,
            other => &mut other.insert((number, self.chunk(number)?)).1,
        };
        let first = usize::try_from(offset % CHUNK_BYTES as u64).expect("a chunk is small");
        let read = out.len().min(chunk.len() - first);
        out[..read].copy_from_slice(&chunk[first..first + read]);
        Ok(read)
    }

    /// Reads and opens a chunk.
    fn chunk(&self, number: u64) -> io::Result<Vec<u8>> {
        let is_last = number == self.last;
        let content = if is_last { self.bytes - number * CHUNK_BYTES as u64 } else { CHUNK_BYTES as u64 };
        let mut chunk = vec![0; usize::try_from(content).expect("a chunk is small") + TAG_BYTES];
        self.file.read_exact_at(&mut chunk, self.begin + number * (CHUNK_BYTES + TAG_BYTES) as u64)?;
        let content = self.cipher.open_in_place(nonce(number, is_last), Aad::empty(), &mut chunk);
        let length = content.map_err(|_| damaged())?.len();
        chunk.truncate(length);
        Ok(chunk)
    }
}

impl FileKey {
    fn for_sums(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &derive(b"", &self.0, b"header"))
    }
}

/// The part of a file before its nonce.
struct Header {
    /// The text that the checksum is made of.
    text: Vec<u8>,
    sum: Vec<u8>,
    /// The share and the sealed key of the file, for each public key.
    stanzas: Vec<([u8; 32], Vec<u8>)>,
    /// The length of all of it.
    bytes: u64,
}

impl Header {
    /// Reads a header at the front of these bytes. `None` if there is no whole one.
    fn parse(head: &[u8]) -> Option<Header> {
        let mut stanzas = Vec::new();
        let mut lines = head.split_inclusive(|byte| *byte == b'\n');
        let mut read = lines.next()?.len();
        let mut line = lines.next()?;
        loop {
            let text = std::str::from_utf8(line).ok()?.strip_suffix('\n')?;
            if let Some(sum) = text.strip_prefix("--- ") {
                let text = head[..read + "---".len()].to_vec();
                let bytes = (read + line.len()) as u64;
                return Some(Header { text, sum: STANDARD_NO_PAD.decode(sum).ok()?, stanzas, bytes });
            }
            let words: Vec<&str> = text.strip_prefix("-> ")?.split(' ').collect();
            read += line.len();
            let mut body = String::new();
            loop {
                line = lines.next()?;
                read += line.len();
                let text = std::str::from_utf8(line).ok()?.strip_suffix('\n')?;
                body.push_str(text);
                if text.len() < LINE_BYTES {
                    break;
                }
            }
            // Keys of other kinds may stand beside these.
            if let [KIND, share] = words[..] {
                let share = STANDARD_NO_PAD.decode(share).ok()?.try_into().ok()?;
                stanzas.push((share, STANDARD_NO_PAD.decode(body).ok()?));
            }
            line = lines.next()?;
        }
    }

    fn fits(&self, key: &FileKey) -> bool {
        hmac::verify(&key.for_sums(), &self.text, &self.sum).is_ok()
    }
}

/// Seals the key of a file for a public key.
fn stanza(recipient: &Recipient, key: &FileKey) -> String {
    let secret: [u8; 32] = rand::random();
    let share = MontgomeryPoint::mul_base_clamped(secret).0;
    let common = MontgomeryPoint(recipient.0).mul_clamped(secret).0;
    let mut sealed = key.0.to_vec();
    let wrapper = cipher(&derive(&[share, recipient.0].concat(), &common, KIND_INFO));
    // The wrapper is used once.
    wrapper.seal_in_place_append_tag(nonce(0, false), Aad::empty(), &mut sealed).expect("a key is small");
    format!("-> {KIND} {}\n{}\n", STANDARD_NO_PAD.encode(share), STANDARD_NO_PAD.encode(sealed))
}

/// Opens what [`stanza`] has sealed. `None` if it is for somebody else.
fn unseal(secret: &[u8; 32], (share, sealed): &([u8; 32], Vec<u8>)) -> Option<FileKey> {
    let own = MontgomeryPoint::mul_base_clamped(*secret).0;
    let common = MontgomeryPoint(*share).mul_clamped(*secret).0;
    let wrapper = cipher(&derive(&[*share, own].concat(), &common, KIND_INFO));
    let mut sealed = sealed.clone();
    let key = wrapper.open_in_place(nonce(0, false), Aad::empty(), &mut sealed).ok()?;
    // A share without a secret in it would open for everybody.
    (common != [0; 32]).then_some(FileKey(<[u8; 16]>::try_from(&*key).ok()?))
}

fn derive(salt: &[u8], secret: &[u8], purpose: &[u8]) -> [u8; 32] {
    let mut key = [0; 32];
    let found = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(secret);
    let expanded = found.expand(&[purpose], hkdf::HKDF_SHA256).and_then(|found| found.fill(&mut key));
    expanded.expect("a key of 32 bytes can always be derived");
    key
}

fn cipher(key: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("the key has the cipher's length"))
}

/// The nonce of a chunk: its number in eleven bytes, and whether it is the last one.
fn nonce(number: u64, is_last: bool) -> Nonce {
    let mut nonce = [0; 12];
    nonce[3..11].copy_from_slice(&number.to_be_bytes());
    nonce[11] = is_last.into();
    Nonce::assume_unique_for_key(nonce)
}

fn read_head(file: &File) -> io::Result<Vec<u8>> {
    let (mut head, mut read) = (vec![0; HEADER_BYTES_MAX], 0);
    while read < head.len() {
        match file.read_at(&mut head[read..], read as u64)? {
            0 => break,
            more => read += more,
        }
        if !head[..read].starts_with(&FIRST_LINE.as_bytes()[..read.min(FIRST_LINE.len())]) {
            break;
        }
    }
    head.truncate(read);
    Ok(head)
}

fn damaged() -> io::Error {
    invalid("it is encrypted, and damaged or cut short")
}

fn invalid(text: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests;
