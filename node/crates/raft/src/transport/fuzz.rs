//! Fuzzes frames and handshakes. The input is what a peer sends after the magic bytes.

use kuorum_state::cluster::{ClusterId, MemberId};

use super::frame::{self, Kind, Reader};
use super::hello::{self, Hello, Reason, Stream};

/// Makes a seed of each payload, and one of a handshake and its refusal.
pub fn seeds(payloads: Vec<(Kind, Vec<u8>)>) -> Vec<Vec<u8>> {
    let (cluster, from, to) = (ClusterId(1), MemberId(2), MemberId(3));
    let greeting =
        Hello { stream: Stream::Messages, cluster, from, to, data_dir: 4, peer_urls: vec!["http://a:1".into()] };
    let mut seeds = vec![Vec::new(); payloads.len() + 1];
    frame::write(&mut seeds[0], Kind::Hello, |out| greeting.encode(out));
    frame::write(&mut seeds[0], Kind::Refused, |out| hello::encode_refusal(Reason::Removed, "removed", out));
    for (seed, (kind, payload)) in seeds[1..].iter_mut().zip(payloads) {
        frame::write(seed, kind, |out| out.extend(payload));
    }
    seeds
}

/// `check_payload` gets the frames whose content other modules read.
pub fn check(input: &[u8], check_payload: fn(Kind, &[u8]) -> bool) -> bool {
    // Wraps the whole input in one frame with a correct length and checksum.
    if let Some(body) = input.get(8..) {
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
        check_frames(&[&length.to_le_bytes(), &crc32c::crc32c(body).to_le_bytes(), body].concat(), check_payload);
    }
    check_frames(input, check_payload)
}

fn check_frames(input: &[u8], check_payload: fn(Kind, &[u8]) -> bool) -> bool {
    let (mut reader, mut written, mut is_understood) = (Reader::new(input), Vec::new(), true);
    while let Ok((kind, payload)) = reader.next() {
        frame::write(&mut written, kind, |out| out.extend(payload));
        is_understood &= match kind {
            Kind::Hello => Hello::decode(payload).is_ok_and(|greeting| {
                let mut again = Vec::new();
                greeting.encode(&mut again);
                assert_eq!(Hello::decode(&again), Ok(greeting));
                true
            }),
            Kind::Refused => hello::decode_refusal(payload).0 != Reason::Protocol,
            _ => check_payload(kind, payload),
        };
    }
    assert!(input.starts_with(&written), "frames were read that nobody sent");
    is_understood && !written.is_empty()
}
