//! Walks the elements of Azure's XML responses.

use std::borrow::Cow;

use quick_xml::Reader;
use quick_xml::escape::unescape;
use quick_xml::events::{BytesStart, Event};

/// Calls `visit` at the end of each element, with the names of its parent and of itself, and its text. The root's parent is empty.
/// Reading stops at an error, so the root is visited only if the document is whole.
pub(crate) fn read(document: &[u8], mut visit: impl FnMut(&[u8], &[u8], &str)) {
    // The strict check costs far less fuel.
    let document = std::str::from_utf8(document).map_or_else(|_| String::from_utf8_lossy(document), Cow::Borrowed);
    let document = document.trim_start_matches('\u{feff}');
    let (mut reader, mut open) = (Reader::from_str(document), Vec::<BytesStart>::new());
    let position = |reader: &Reader<&[u8]>| usize::try_from(reader.buffer_position()).unwrap_or(usize::MAX);
    // The start of the current element's content, unless it has children.
    let mut text_start = None;
    loop {
        let before = position(&reader);
        match reader.read_event() {
            Ok(Event::Start(start)) => {
                open.push(start);
                text_start = Some(position(&reader));
            }
            Ok(Event::End(end)) => {
                open.pop();
                let text = text_start.take().and_then(|start| document.get(start..before)).unwrap_or_default();
                let Ok(text) = unescape(text) else { return };
                visit(open.last().map_or(&[], |parent| parent.name().into_inner()), end.name().into_inner(), &text);
            }
            Ok(Event::Eof) | Err(_) => return,
            Ok(_) => {}
        }
    }
}
