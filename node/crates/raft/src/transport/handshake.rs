//! The handshake of a peer connection. It identifies the cluster, both members and the stream.
//!
//! ```text
//! magic (8 bytes), then a Hello frame: protocol u16, stream u8, cluster u64, from u64, to u64, data directory u64,
//! as many commas as the caller's highest feature level, the caller's peer URLs, separated by commas
//! answered by a Welcome frame: highest feature level u32 and flags u8, or a Refused frame: reason u8 and a sentence
//! ```
//!
//! Builds from before feature levels refuse any other Hello, but skip empty URLs: hence the commas. Their Welcome is
//! empty. Builds from before [offers](super::route) send no flags, and ignore them.

use bytes::{Buf, BufMut};
use kuorum_state::cluster::{ClusterId, Level, MemberId};

/// Starts every connection between members; no HTTP request begins like this.
pub const MAGIC: [u8; 8] = *b"kuorum\0\x01";
/// The protocol version that both sides must speak.
const PROTOCOL: u16 = 2;
/// Bytes of a handshake without the URLs.
const FIXED_BYTES: usize = 2 + 1 + 4 * 8;
/// Bytes of the URLs in a handshake.
const URLS_BYTES_MAX: usize = 4_096;
/// Bytes of a handshake frame, including its kind.
pub(super) const HANDSHAKE_BYTES_MAX: usize = 1 + FIXED_BYTES + URLS_BYTES_MAX;
/// The flag of a Welcome that says that the member takes offers.
const TAKES_OFFERS: u8 = 1;

/// The purpose of a connection. Each pair of members has one of each, in each direction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum PeerStream {
    /// Raft messages.
    Messages,
    /// Forwarded proposals and peer RPCs, and their responses.
    Requests,
    /// A Raft snapshot. Each transfer has its own connection.
    Snapshot,
}

impl PeerStream {
    pub(crate) const ALL: [Self; 3] = [Self::Messages, Self::Requests, Self::Snapshot];
}

/// The handshake request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Handshake {
    pub(crate) stream: PeerStream,
    pub cluster: ClusterId,
    pub from: MemberId,
    pub to: MemberId,
    /// The id of the dialling member's data directory. 0 if it has none.
    pub(crate) data_dir: u64,
    /// The URLs at which a member that does not know the sender yet can dial it back.
    pub peer_urls: Vec<String>,
    /// The highest feature level that the sender accepts.
    pub(crate) level_max: Level,
}

/// The answer to an accepted handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Welcome {
    /// The highest feature level that the peer accepts. `None` for a build from before feature levels.
    pub(super) level_max: Option<Level>,
    pub(super) takes_offers: bool,
}

/// Why a handshake is refused. The dialling member decides by it whether to retry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RefusalReason {
    /// The sender belongs to another cluster, or meant another member.
    UnknownMember,
    /// The sender was permanently removed from the cluster.
    Removed,
    /// The sender has another data directory than the one it joined with.
    Wiped,
    /// The sender speaks another protocol, or does not know the cluster's feature level.
    Protocol,
    /// `--force-new-cluster` has dropped the sender, which may be one of a healthy majority. Older builds read this as
    /// `Protocol`.
    ForcedOut,
}

const REASONS: [RefusalReason; 5] = [
    RefusalReason::UnknownMember,
    RefusalReason::Removed,
    RefusalReason::Wiped,
    RefusalReason::Protocol,
    RefusalReason::ForcedOut,
];

impl Handshake {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u16_le(PROTOCOL);
        out.put_u8(self.stream as u8);
        for number in [self.cluster.0, self.from.0, self.to.0, self.data_dir] {
            out.put_u64_le(number);
        }
        let urls = self.peer_urls.join(",");
        let commas = self.level_max.0 as usize;
        out.put_bytes(b',', commas);
        // Longer URLs are omitted. Peers learn them only from the Raft log.
        if commas + urls.len() <= URLS_BYTES_MAX {
            out.put_slice(urls.as_bytes());
        }
    }

    /// # Errors
    /// Why the handshake is malformed.
    pub(super) fn decode(mut bytes: &[u8]) -> Result<Self, (RefusalReason, String)> {
        let wrong = |what: String| (RefusalReason::Protocol, what);
        if bytes.len() < 2 {
            return Err(wrong("invalid peer handshake: it is truncated".to_owned()));
        }
        let protocol = bytes.get_u16_le();
        if protocol != PROTOCOL {
            return Err(wrong(format!(
                "the caller speaks peer protocol {protocol}, but this member speaks {PROTOCOL}; run the same version \
                 of Kuorum on both"
            )));
        }
        if !(FIXED_BYTES - 2..=FIXED_BYTES - 2 + URLS_BYTES_MAX).contains(&bytes.len()) {
            return Err(wrong("invalid peer handshake: wrong length".to_owned()));
        }
        let code = bytes.get_u8();
        let stream = PeerStream::ALL.into_iter().find(|stream| *stream as u8 == code);
        let stream = stream.ok_or_else(|| wrong(format!("invalid peer handshake: unknown stream kind {code}")))?;
        let mut number = || bytes.get_u64_le();
        let (cluster, from, to) = (ClusterId(number()), MemberId(number()), MemberId(number()));
        let data_dir = number();
        let urls = str::from_utf8(bytes)
            .map_err(|_| wrong("invalid peer handshake: the peer URLs are not UTF-8".to_owned()))?;
        let peer_urls = urls.split(',').filter(|url| !url.is_empty()).map(str::to_owned).collect();
        let commas = urls.len() - urls.trim_start_matches(',').len();
        let level_max = Level(u32::try_from(commas).expect("the length is checked above"));
        Ok(Self { stream, cluster, from, to, data_dir, peer_urls, level_max })
    }
}

impl Welcome {
    pub(super) fn encode(level_max: Level, out: &mut Vec<u8>) {
        out.put_u32_le(level_max.0);
        out.put_u8(TAKES_OFFERS);
    }

    pub(super) fn decode(payload: &[u8]) -> Self {
        let flags = payload.get(size_of::<u32>()).copied().unwrap_or(0);
        Self { level_max: decode_level(payload), takes_offers: flags & TAKES_OFFERS != 0 }
    }
}

/// Refuses a peer that does not know the cluster's feature level.
pub fn check_level(peer: MemberId, level_max: Level, level: Level) -> Result<(), String> {
    if level_max >= level {
        return Ok(());
    }
    Err(format!(
        "member {peer} knows feature levels up to {level_max}, and the cluster is finalized at level {level}: start \
         that member with a newer build of Kuorum, and without --max-feature-level"
    ))
}

/// Reads the level in a Welcome or Level frame. `None` if there is none.
pub(super) fn decode_level(mut payload: &[u8]) -> Option<Level> {
    payload.try_get_u32_le().ok().map(Level)
}

pub(super) fn encode_refusal(reason: RefusalReason, detail: &str, out: &mut Vec<u8>) {
    out.put_u8(reason as u8);
    out.put_slice(detail.as_bytes());
}

pub(super) fn decode_refusal(bytes: &[u8]) -> (RefusalReason, String) {
    let (code, detail) = bytes.split_first().unwrap_or((&u8::MAX, &[]));
    let reason = REASONS.into_iter().find(|reason| *reason as u8 == *code).unwrap_or(RefusalReason::Protocol);
    (reason, String::from_utf8_lossy(detail).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_peer_that_says_so_takes_offers() {
        let mut bytes = Vec::new();
        Welcome::encode(Level(4), &mut bytes);
        let read = [0, 4, 5]
            .map(|length| Welcome::decode(&bytes[..length]))
            .map(|welcome| (welcome.level_max, welcome.takes_offers));
        assert_eq!(read, [(None, false), (Some(Level(4)), false), (Some(Level(4)), true)]);
    }

    #[test]
    fn handshakes_round_trip() {
        for stream in PeerStream::ALL {
            let (from, to) = (MemberId(u64::MAX), MemberId(2));
            let peer_urls = vec!["http://a:1".to_owned(), "http://b:2".to_owned()];
            let hello =
                Handshake { stream, cluster: ClusterId(7), from, to, data_dir: 3, peer_urls, level_max: Level(2) };
            let mut bytes = Vec::new();
            hello.encode(&mut bytes);
            assert_eq!(Handshake::decode(&bytes), Ok(hello));
            for length in 0..FIXED_BYTES {
                assert_eq!(Handshake::decode(&bytes[..length]).unwrap_err().0, RefusalReason::Protocol);
            }
            assert_eq!(Handshake::decode(&bytes[..FIXED_BYTES]).unwrap().peer_urls, [""; 0]);
            bytes[FIXED_BYTES] = 0xff;
            assert_eq!(Handshake::decode(&bytes).unwrap_err().1, "invalid peer handshake: the peer URLs are not UTF-8");
            bytes.resize(FIXED_BYTES + URLS_BYTES_MAX + 1, b'u');
            assert_eq!(Handshake::decode(&bytes).unwrap_err().1, "invalid peer handshake: wrong length");
            bytes[0] = 9;
            let text =
                "the caller speaks peer protocol 9, but this member speaks 2; run the same version of Kuorum on both";
            assert_eq!(Handshake::decode(&bytes).unwrap_err().1, text);
        }
        for reason in REASONS {
            let mut bytes = Vec::new();
            encode_refusal(reason, "no", &mut bytes);
            assert_eq!(decode_refusal(&bytes), (reason, "no".to_owned()));
        }
        assert_eq!(decode_refusal(&[]), (RefusalReason::Protocol, String::new()));
    }
}
