//! Parses PEM files as Go's encoding/pem does, in any encoding that [`kuorum_base::files::text`] supports.
//!
//! Go skips a corrupt block silently. Here each one is reported with its line.

use std::{fmt, io};

use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine as _, alphabet};
use kuorum_base::files;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&alphabet::STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));

#[derive(Default)]
pub(super) struct Pem {
    pub(super) blocks: Vec<PemBlock>,
    pub(super) corrupt: Vec<CorruptBlock>,
    /// The file ends inside a block, as it does while it is being written.
    pub(super) is_truncated: bool,
}

pub(super) struct PemBlock {
    /// The line of its BEGIN, from 1.
    pub(super) line: usize,
    pub(super) label: String,
    /// The block has the header of a key that OpenSSL has encrypted.
    pub(super) is_encrypted: bool,
    pub(super) der: Vec<u8>,
}

/// Why a part of a file is skipped. The message is a fragment.
#[derive(Debug)]
pub(super) enum CorruptBlock {
    NotText { line: usize },
    NoBegin { end_line: usize },
    WrongDashes { line: usize },
    NoEnd { line: usize },
    LabelsDiffer { line: usize },
    NotBase64 { line: usize },
}

impl fmt::Display for CorruptBlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotText { line } => {
                write!(f, "line {line} is not text; DER or UTF-16 can't be joined with PEM in UTF-8")
            }
            Self::NoBegin { end_line } => {
                write!(f, "the block that ends at line {end_line} has no line that starts with -----BEGIN")
            }
            Self::WrongDashes { line } => write!(f, "the block at line {line} does not start with five plain dashes"),
            Self::NoEnd { line } => write!(f, "the block at line {line} has no END line; the block is truncated"),
            Self::LabelsDiffer { line } => {
                write!(f, "the BEGIN and END lines of the block at line {line} do not match")
            }
            Self::NotBase64 { line } => write!(f, "the block at line {line} is not valid base64"),
        }
    }
}

/// A block whose END has not been seen yet.
struct OpenBlock<'a> {
    line: usize,
    /// The rest of the BEGIN line.
    head: &'a str,
    is_encrypted: bool,
    base64: String,
}

impl Pem {
    /// # Errors
    /// When the file is invalid UTF-16.
    pub(super) fn parse(file: &[u8]) -> io::Result<Self> {
        let text = files::text::normalize(file)?;
        let text = String::from_utf8_lossy(&text);
        let mut pem = Self::default();
        let mut open = None;
        for (number, line) in (1..).zip(text.lines()) {
            // `cat` joins two files in one line if the first lacks its last newline.
            let joint = line.find(BEGIN).filter(|_| line.starts_with(END)).unwrap_or(0);
            for part in [&line[..joint], &line[joint..]] {
                pem.add_line(&mut open, number, part.trim_end_matches([' ', '\t', '\u{feff}']));
            }
        }
        pem.is_truncated = open.is_some();
        pem.abandon(open);
        // DER and UTF-16 contain such control bytes. Trailing zeros are only padding.
        if let Some(index) = text.lines().position(|line| line.trim_end_matches('\0').contains(|byte| byte < '\t')) {
            pem.corrupt.push(CorruptBlock::NotText { line: index + 1 });
        }
        Ok(pem)
    }

    fn add_line<'a>(&mut self, open: &mut Option<OpenBlock<'a>>, number: usize, line: &'a str) {
        if let Some(head) = line.strip_prefix(BEGIN) {
            self.abandon(open.replace(OpenBlock { line: number, head, is_encrypted: false, base64: String::new() }));
        } else if line.contains(END) {
            match open.take().ok_or(CorruptBlock::NoBegin { end_line: number }).and_then(|open| open.close(line)) {
                Ok(block) => self.blocks.push(block),
                Err(problem) => self.corrupt.push(problem),
            }
        } else if let Some(open) = open {
            match open.base64.is_empty() && line.contains(':') {
                true => open.is_encrypted |= line.contains("ENCRYPTED"),
                false => open.base64.extend(line.chars().filter(|character| !matches!(character, ' ' | '\t'))),
            }
        } else if line.contains("BEGIN ") && line.starts_with(['-', '\u{2013}', '\u{2014}']) {
            self.corrupt.push(CorruptBlock::WrongDashes { line: number });
        }
    }

    fn abandon(&mut self, open: Option<OpenBlock<'_>>) {
        self.corrupt.extend(open.map(|open| CorruptBlock::NoEnd { line: open.line }));
    }

    /// The error message for a file that lacks what is `wanted`.
    pub(super) fn missing_message(&self, wanted: &str) -> String {
        match (self.corrupt.first(), self.blocks.first()) {
            (Some(problem), _) => format!("the file has no {wanted}: {problem}"),
            (None, Some(block)) => format!("the file has no {wanted}: its first block is {:?}", block.label),
            (None, None) => {
                format!("the file has no {wanted}: it must be PEM, with a line that starts with -----BEGIN")
            }
        }
    }
}

impl OpenBlock<'_> {
    fn close(self, end_line: &str) -> Result<PemBlock, CorruptBlock> {
        let OpenBlock { line, head, is_encrypted, base64 } = self;
        let label = head.strip_suffix(DASHES).filter(|_| end_line.strip_prefix(END) == Some(head));
        let label = label.ok_or(CorruptBlock::LabelsDiffer { line })?;
        let der = BASE64.decode(base64).map_err(|_| CorruptBlock::NotBase64 { line })?;
        Ok(PemBlock { line, label: label.to_owned(), is_encrypted, der })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "-----BEGIN X-----\nYWJj\nZA==\n-----END X-----\n";

    fn check(text: &str) -> (usize, Vec<String>) {
        let pem = Pem::parse(text.as_bytes()).unwrap();
        assert!(pem.blocks.iter().all(|block| block.label == "X" && block.der == b"abcd"), "{text}");
        (pem.blocks.len(), pem.corrupt.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn blocks_are_read_however_they_were_pasted() {
        for text in [
            GOOD.replace('\n', " \t\r\n"),
            GOOD.replace("\nY", "\nComment: one\n\n  Y"),
            format!("\u{feff}{}", GOOD.trim_end()),
            format!("Bag Attributes\n{GOOD}more text"),
        ] {
            assert_eq!(check(&text), (1, Vec::new()), "{text}");
        }
        assert_eq!(check(&format!("{}{GOOD}", GOOD.trim_end())), (2, Vec::new()));
    }

    #[test]
    fn a_block_in_another_form_is_reported() {
        let utf16: String = GOOD.chars().flat_map(|character| [character, '\0']).collect();
        for (other, expected) in [
            (utf16.as_str(), "line 5 is not text"),
            ("0\x03\x02\x01\x07", "line 5 is not text"),
            (&GOOD.replace("-----", "\u{2014}\u{2013}"), "line 5 does not start with five plain dashes"),
        ] {
            let (blocks, corrupt) = check(&format!("{GOOD}{other}"));
            assert!(blocks == 1 && corrupt[0].contains(expected), "{corrupt:?}");
        }
        assert_eq!(check(&format!("{GOOD}\0")), (1, Vec::new()));
    }

    #[test]
    fn a_corrupt_block_is_reported_and_its_neighbors_are_read() {
        for (corrupt, expected) in [
            (GOOD.replace("-----END X-----\n", ""), "line 5 has no END line"),
            (GOOD.replace("END X", "END Y"), "line 5 do not match"),
            (GOOD.replace("YWJj", "YW*j"), "line 5 is not valid base64"),
            (format!("  {GOOD}"), "ends at line 8 has no line that starts with"),
            (GOOD.replace('\n', " ") + "\n", "line 5 has no END line"),
        ] {
            let (count, reports) = check(&format!("{GOOD}{corrupt}{GOOD}"));
            assert!(count == 2 && reports.len() == 1 && reports[0].contains(expected), "{corrupt}: {reports:?}");
        }
    }
}
