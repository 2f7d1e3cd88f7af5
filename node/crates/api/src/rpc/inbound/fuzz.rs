//! Fuzzes the rewriting of HTTP/2. The input is a byte for the size of the reads, and then what a client sends behind
//! its preface.

use super::*;

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let [.., a, b, c] = payload.len().to_be_bytes();
    [&[a, b, c, kind, flags, 0, 0, 0, stream], payload].concat()
}

pub fn seeds() -> Vec<Vec<u8>> {
    // An indexed field, an authority, and a field with a literal name.
    let block = b"\x83\x41\x09#[a:2379]\x40\x02te\x08trailers";
    let (front, back) = block.split_at(6);
    let data = [frame(DATA, 0, 1, b"one"), frame(DATA, 0, 1, b"two"), frame(DATA, 0, 3, b"x"), frame(DATA, 1, 3, b"")];
    let whole = [frame(SETTINGS, 0, 0, &[]), frame(HEADERS, 4, 1, block), data.concat()].concat();
    let split = [frame(HEADERS, 0x20, 1, &[&[0; 5], front].concat()), frame(CONTINUATION, 4, 1, back)].concat();
    [1, 30, 255].into_iter().flat_map(|step| [[&[step], &whole[..]].concat(), [&[step], &split[..]].concat()]).collect()
}

/// The size of the reads does not change the meaning of the stream. Only header blocks and the type of an
/// acknowledgement may change.
pub fn check(input: &[u8]) -> bool {
    let Some((step, frames)) = input.split_first() else { return false };
    let sent = [PREFACE, frames].concat();
    let (original, is_whole) = meaning(frames);
    let (at_once, _) = meaning(&rewritten(&sent, sent.len())[PREFACE.len()..]);
    assert_eq!(meaning(&rewritten(&sent, usize::from(*step).max(1))[PREFACE.len()..]), (at_once.clone(), is_whole));
    assert_eq!(original.len(), at_once.len());
    for ((head, payload), (head_after, payload_after)) in original.iter().zip(&at_once) {
        assert_eq!((head, payload.len()), (head_after, payload_after.len()));
        assert!(matches!(head[0], HEADERS | CONTINUATION) || payload == payload_after, "a payload changed");
    }
    is_whole
}

fn rewritten(sent: &[u8], step: usize) -> Vec<u8> {
    let (mut frames, mut rewrites, mut out) = (FrameParser::Preface { seen: 0 }, Rewrites::new(), Vec::new());
    for chunk in sent.chunks(step) {
        let mut chunk = chunk.to_vec();
        let Coalesced { len, .. } = frames.coalesce(&mut chunk, &mut rewrites);
        assert!(len > 0, "a read of nothing would be the end");
        out.extend_from_slice(&chunk[..len]);
    }
    out
}

/// A frame's header without the length, and its payload.
type ParsedFrame = (Vec<u8>, Vec<u8>);

/// The whole frames, with each run of one stream's plain DATA frames as one, and whether nothing follows them.
fn meaning(mut bytes: &[u8]) -> (Vec<ParsedFrame>, bool) {
    let mut frames: Vec<ParsedFrame> = Vec::new();
    while let Some((head, rest)) = bytes.split_first_chunk::<HEAD_BYTES>()
        && let Some((payload, rest)) = rest.split_at_checked(payload_bytes(head))
    {
        match frames.last_mut() {
            Some((last, joined)) if head[3..5] == [DATA, 0] && last[..] == head[3..] => {
                joined.extend_from_slice(payload)
            }
            // An acknowledgement may be hidden.
            _ if head[..4] == [0, 0, 0, IGNORED] => frames.push(([&[SETTINGS], &head[4..]].concat(), Vec::new())),
            _ => frames.push((head[3..].to_vec(), payload.to_vec())),
        }
        bytes = rest;
    }
    (frames, bytes.is_empty())
}
