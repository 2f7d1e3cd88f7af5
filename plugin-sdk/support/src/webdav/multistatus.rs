//! Reads names and sizes from the response to a PROPFIND, as it arrives.
//!
//! This is no XML parser, which every plugin would have to compile. It looks only at the local names of four elements. The
//! names of blobs have no character that XML escapes.

use crate::percent::unescaped;

/// A resource in a listing.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Member {
    /// The last segment of its path, decoded. Empty for a collection.
    pub(super) name: String,
    pub(super) bytes: Option<u64>,
}

#[derive(Default)]
pub(super) struct Multistatus {
    /// The input since the last `<`: a tag, and the text behind it.
    piece: Vec<u8>,
    member: Member,
    members: Vec<Member>,
    is_complete: bool,
}

impl Multistatus {
    pub(super) fn push(&mut self, chunk: &[u8]) {
        for (at, bytes) in chunk.split(|byte| *byte == b'<').enumerate() {
            if at > 0 {
                self.end_piece();
            }
            self.piece.extend_from_slice(bytes);
        }
    }

    /// `None` if the input was no complete listing.
    pub(super) fn finish(mut self) -> Option<Vec<Member>> {
        self.end_piece();
        self.is_complete.then_some(self.members)
    }

    fn end_piece(&mut self) {
        let piece = String::from_utf8_lossy(&self.piece);
        if let Some((tag, text)) = piece.split_once('>') {
            let name = tag.split_whitespace().next().unwrap_or_default();
            match (name.starts_with('/'), name.rsplit([':', '/']).next().unwrap_or_default()) {
                (false, "href") => {
                    self.member.name = text.trim().rsplit('/').next().and_then(unescaped).unwrap_or_default();
                }
                (false, "getcontentlength") => self.member.bytes = text.trim().parse().ok().or(self.member.bytes),
                (true, "response") => self.members.push(std::mem::take(&mut self.member)),
                (true, "multistatus") => self.is_complete = true,
                _ => {}
            }
        }
        self.piece.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTING: &str = r#"<?xml version="1.0"?><D:multistatus xmlns:D="DAV:">
        <D:response><D:href>/dav/</D:href><D:propstat><D:prop><g0:getcontentlength/></D:prop></D:propstat></D:response>
        <response xmlns="DAV:"><href> http://a/dav/b%401%252b </href>
        <propstat><prop><lp1:getcontentlength xmlns:lp1="DAV:">5000000000</lp1:getcontentlength></prop></propstat></response>
        </D:multistatus>"#;

    fn check(text: &str, chunk_bytes: usize) -> Option<Vec<Member>> {
        let mut listing = Multistatus::default();
        text.as_bytes().chunks(chunk_bytes).for_each(|chunk| listing.push(chunk));
        listing.finish()
    }

    #[test]
    fn a_listing_is_read_however_it_is_cut() {
        for chunk_bytes in [1, 7, 1000] {
            let file = Member { name: "b@1%2b".into(), bytes: Some(5_000_000_000) };
            assert_eq!(check(LISTING, chunk_bytes), Some(vec![Member::default(), file]));
        }
    }

    #[test]
    fn a_truncated_listing_or_a_web_page_is_no_empty_listing() {
        assert_eq!((check(&LISTING[..LISTING.len() - 1], 9), check("<html>Log in</html>", 9)), (None, None));
    }
}
