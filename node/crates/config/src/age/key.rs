//! Keys as the tool age writes them: a name, a 1, and the bytes in the letters of Bech32 with a checksum.

use std::fmt;
use std::path::Path;

use kuorum_base::files;

use super::{FileKey, Header, unseal};

const PUBLIC: &str = "age";
const SECRET: &str = "age-secret-key-";
/// The name of the key of one file, which goes only from a member to a process of its own.
const OF_FILE: &str = "file-key-";
const LETTERS: &[u8; 32] = b"qpzry9x8gf2tvdw0s3jn54khce6mua7l";
const SUM_LETTERS: usize = 6;

/// A public key. Its text begins with `age1`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Recipient(pub(super) [u8; 32]);

/// The keys that may open a file.
#[derive(Default)]
pub struct Keys {
    secret: Vec<[u8; 32]>,
    of_files: Vec<FileKey>,
}

impl Recipient {
    /// Reads a key. The error is a sentence without the key, which somebody may have taken for a secret one.
    pub fn parse(text: &str) -> Result<Recipient, String> {
        match decode(text) {
            Some((name, key)) if name == PUBLIC => {
                key.try_into().map(Recipient).map_err(|_| "a public key of age has 32 bytes".to_owned())
            }
            Some((name, _)) if name == SECRET => {
                Err("this is a secret key: members need only the public one, which begins with age1".to_owned())
            }
            _ => Err("no public key of age: one begins with age1, and age-keygen prints it".to_owned()),
        }
    }
}

impl Keys {
    /// Reads an identity file of age: secret keys, one a line, and comments behind a `#`. The error is a sentence.
    pub fn parse(text: &str) -> Result<Keys, String> {
        let mut keys = Keys::default();
        let lines = text.lines().map(str::trim).enumerate();
        for (at, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
            match decode(line) {
                Some((name, key)) if name == SECRET => keys.secret.extend(<[u8; 32]>::try_from(key).ok()),
                Some((name, key)) if name == OF_FILE => {
                    keys.of_files.extend(<[u8; 16]>::try_from(key).ok().map(FileKey));
                }
                _ if line.starts_with("age-encryption.org/") || line.starts_with("-----BEGIN AGE") => {
                    return Err("the file is encrypted itself: decrypt it with age -d first".to_owned());
                }
                _ => return Err(format!("line {} is no secret key of age, which age-keygen makes", at + 1)),
            }
        }
        if keys.is_empty() { Err("there is no secret key in the file".to_owned()) } else { Ok(keys) }
    }

    /// Reads an identity file, if one is named. The error is a sentence that names it.
    pub fn read(path: Option<&Path>) -> Result<Keys, String> {
        let Some(path) = path else { return Ok(Keys::default()) };
        let text = files::named::read_text(path).map_err(|error| format!("{}: {error}", path.display()))?;
        Keys::parse(&text).map_err(|wrong| format!("{}: {wrong}", path.display()))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.secret.is_empty() && self.of_files.is_empty()
    }

    /// Finds the key of a file.
    pub(super) fn open(&self, header: &Header) -> Option<FileKey> {
        let unsealed = self.secret.iter().flat_map(|secret| header.stanzas.iter().map(|stanza| unseal(secret, stanza)));
        let mut keys = self.of_files.iter().cloned().chain(unsealed.flatten());
        keys.find(|key| header.fits(key))
    }
}

/// The key as [`Keys::parse`] reads it.
impl fmt::Display for FileKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&encode(OF_FILE, &self.0))
    }
}

fn encode(name: &str, bytes: &[u8]) -> String {
    let mut digits = regroup::<8, 5>(bytes);
    let sum = sum(name, &[&digits[..], &[0; SUM_LETTERS]].concat()) ^ 1;
    digits.extend((0..SUM_LETTERS).map(|at| low_byte((sum >> (5 * (SUM_LETTERS - 1 - at))) & 31)));
    let letters: String = digits.iter().map(|digit| LETTERS[usize::from(*digit)] as char).collect();
    format!("{name}1{letters}")
}

/// Returns the name in small letters and the bytes. `None` if the text is no key, or has a wrong letter.
fn decode(text: &str) -> Option<(String, Vec<u8>)> {
    let small = text.to_ascii_lowercase();
    if text != small && text != text.to_ascii_uppercase() {
        return None;
    }
    let (name, letters) = small.rsplit_once('1')?;
    let digit = |letter: u8| u8::try_from(LETTERS.iter().position(|known| *known == letter)?).ok();
    let digits = letters.bytes().map(digit).collect::<Option<Vec<u8>>>()?;
    let content = digits.len().checked_sub(SUM_LETTERS)?;
    (sum(name, &digits) == 1).then(|| (name.to_owned(), regroup::<5, 8>(&digits[..content])))
}

/// Takes digits of `FROM` bits for a row of bits, and reads digits of `TO` bits from it. Whatever is left over at the end is
/// dropped from bytes and filled up for letters.
fn regroup<const FROM: u32, const TO: u32>(digits: &[u8]) -> Vec<u8> {
    let (mut bits, mut length, mut out) = (0_u32, 0, Vec::new());
    for digit in digits {
        bits = (bits << FROM) | u32::from(*digit);
        length += FROM;
        while length >= TO {
            length -= TO;
            out.push(low_byte((bits >> length) & ((1 << TO) - 1)));
        }
        bits &= (1 << length) - 1;
    }
    if TO < FROM && length > 0 {
        out.push(low_byte((bits << (TO - length)) & ((1 << TO) - 1)));
    }
    out
}

fn low_byte(number: u32) -> u8 {
    number.to_le_bytes()[0]
}

/// The checksum of Bech32, which is 1 for a whole key.
fn sum(name: &str, digits: &[u8]) -> u32 {
    const GENERATOR: [u32; 5] = [0x3b6a_57b2, 0x2650_8e6d, 0x1ea1_19fa, 0x3d42_33dd, 0x2a14_62b3];
    let name = || name.bytes();
    let all = name().map(|letter| letter >> 5).chain([0]).chain(name().map(|letter| letter & 31));
    all.chain(digits.iter().copied()).fold(1, |sum, digit| {
        let top = sum >> 25;
        let next = ((sum & 0x01ff_ffff) << 5) ^ u32::from(digit);
        (0..5).filter(|bit| (top >> bit) & 1 == 1).fold(next, |next, bit| next ^ GENERATOR[bit])
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A pair that age-keygen has made.
    pub(in crate::age) const SECRET_KEY: &str =
        "AGE-SECRET-KEY-1T2KMTHSPJ5377PZMVN8HDVK7ECH0RSLYE0GT4FSRJ4QELCGT0XKSUWYLZW";
    pub(in crate::age) const PUBLIC_KEY: &str = "age1685cczupfsq94unkf7q6kfxp4luxh9khpgrj5rvt4ufe2p2afemq9cv5p5";

    #[test]
    fn keys_are_read_and_mistakes_are_told_without_them() {
        assert!(Recipient::parse(PUBLIC_KEY).is_ok());
        let told = Recipient::parse(SECRET_KEY).unwrap_err();
        assert!(told.starts_with("this is a secret key") && !told.contains("AGE-SECRET"), "{told}");
        for wrong in ["", "age1", "ssh-ed25519 AAAA", &PUBLIC_KEY[1..], &PUBLIC_KEY.replace('q', "p")] {
            assert!(Recipient::parse(wrong).unwrap_err().starts_with("no public key of age"), "{wrong:?}");
        }
        let keys = |text: &str| Keys::parse(text).map(|keys| keys.secret.len() + keys.of_files.len());
        assert_eq!(keys(&format!("# created: today\n# public key: {PUBLIC_KEY}\n{SECRET_KEY}\n\n")), Ok(1));
        assert_eq!(keys(&format!("{SECRET_KEY}\n{}", FileKey([7; 16]))), Ok(2));
        for (text, part) in [
            ("# nothing\n", "no secret key"),
            (PUBLIC_KEY, "line 1 is no secret key"),
            ("age-encryption.org/v1\n", "encrypted itself"),
        ] {
            let told = keys(text).unwrap_err();
            assert!(told.contains(part), "{told}");
        }
    }

    #[test]
    fn a_text_gives_its_bytes_back() {
        for bytes in [&[][..], &[255], &[1, 2, 3], &[9; 32]] {
            assert_eq!(decode(&encode("a-name", bytes)), Some(("a-name".to_owned(), bytes.to_vec())));
        }
    }
}
