//! The framing of peer connections. Each frame has a length and a checksum.
//!
//! ```text
//! length u32 (of kind and payload)   crc32c u32 (of kind and payload)   kind u8   payload
//! ```
//!
//! Numbers are little-endian. An invalid frame closes the connection, because the start of the next frame is then
//! unknown.

use std::io::{self, Read};

/// Bytes of length and checksum.
const HEADER_BYTES: usize = 8;
/// Kind and payload of one frame. An append holds some mebibytes of entries, or a single larger one; a request of more
/// than this many bytes can't be replicated.
pub(super) const FRAME_BYTES_MAX: usize = 512 << 20;
/// Bytes requested in one read. Small under the fuzzer, so that its short inputs make the buffer grow and move.
const READ_BYTES: usize = if cfg!(fuzzing) { 32 } else { 256 << 10 };
/// A buffer that has grown beyond this for one large frame is freed afterwards.
const RETAINED_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FrameKind {
    /// A keepalive without payload.
    Ping,
    /// A Raft message.
    Message,
    /// Proposals that a follower forwards to the leader.
    Forward,
    /// Where the leader appended forwarded proposals, or why it declined them.
    Placed,
    /// The request of a peer RPC.
    RpcRequest,
    /// The response of a peer RPC.
    RpcResponse,
    /// The handshake request, which is the first frame of a connection.
    Hello,
    /// The handshake is accepted.
    Welcome,
    /// The handshake or the snapshot is refused, with the reason.
    Refused,
    /// The metadata of a Raft snapshot.
    Head,
    /// Records of a Raft snapshot.
    Rows,
    /// The end of a Raft snapshot, with its record count and checksum.
    End,
    /// The receiver has made the Raft snapshot durable.
    Taken,
    /// The cluster's feature level, as u32. The receiver raises its fence before it reads on. Never sent at level 0.
    Level,
    /// Like `Hello`, but the caller offers the connection to the receiver, which answers with a handshake of its own or
    /// closes it. Only for a peer whose `Welcome` has said that it takes offers.
    Offer,
    /// Asks the peer that has offered this connection to offer another, for a snapshot transfer.
    OfferRequest,
    /// Large values of a Raft snapshot. From feature level 6 on.
    Values,
}

const KINDS: [FrameKind; 17] = {
    use FrameKind::*;
    [
        Ping,
        Message,
        Forward,
        Placed,
        RpcRequest,
        RpcResponse,
        Hello,
        Welcome,
        Refused,
        Head,
        Rows,
        End,
        Taken,
        Level,
        Offer,
        OfferRequest,
        Values,
    ]
};

/// Appends a frame to `out` whose payload `write` appends.
///
/// # Panics
/// When the payload is larger than a frame may be, which admission rules out.
pub(super) fn write(out: &mut Vec<u8>, kind: FrameKind, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    out.push(kind as u8);
    write(out);
    let (header, body) = out[start..].split_at_mut(HEADER_BYTES);
    assert!(body.len() <= FRAME_BYTES_MAX, "a frame of {} bytes", body.len());
    let length = u32::try_from(body.len()).expect("FRAME_BYTES_MAX fits");
    header[..4].copy_from_slice(&length.to_le_bytes());
    header[4..].copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
}

/// The length of the first frames in `bytes`, up to `bytes_max` or one frame that is larger.
pub(super) fn whole_frames_len(bytes: &[u8], bytes_max: usize) -> usize {
    let mut end = 0;
    while let Some(length) = bytes[end..].first_chunk::<4>() {
        let next = end + HEADER_BYTES + u32::from_le_bytes(*length) as usize;
        if end > 0 && next > bytes_max {
            break;
        }
        end = next;
    }
    end
}

/// Reads frames off a connection.
pub(super) struct FrameReader<R> {
    source: R,
    /// The bytes that were read and not yet returned are at `start..end`.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    /// A frame with a larger length is invalid.
    pub(super) frame_bytes_max: usize,
}

impl<R: Read> FrameReader<R> {
    pub(super) fn new(source: R) -> Self {
        Self { source, buffer: Vec::new(), start: 0, end: 0, frame_bytes_max: FRAME_BYTES_MAX }
    }

    /// The underlying connection, which may be written to as well.
    pub(super) fn source(&mut self) -> &mut R {
        &mut self.source
    }

    /// Returns the connection. Buffered bytes are lost.
    pub(super) fn into_source(self) -> R {
        self.source
    }

    /// Waits for the next frame.
    ///
    /// # Errors
    /// `InvalidData` for an invalid frame, `UnexpectedEof` at the end, or any I/O error of the connection.
    pub(super) fn next(&mut self) -> io::Result<(FrameKind, &[u8])> {
        let length = loop {
            match self.length()? {
                Some(length) if self.end - self.start >= HEADER_BYTES + length => break length,
                wanted => self.fill(HEADER_BYTES + wanted.unwrap_or(0))?,
            }
        };
        let start = self.start;
        self.start += HEADER_BYTES + length;
        let body = &self.buffer[start + HEADER_BYTES..start + HEADER_BYTES + length];
        let checksum = u32::from_le_bytes(self.buffer[start + 4..start + 8].try_into().expect("four bytes"));
        if crc32c::crc32c(body) != checksum {
            return Err(invalid("invalid peer frame: checksum mismatch"));
        }
        let (code, payload) = body.split_first().ok_or_else(|| invalid("invalid peer frame: it is empty"))?;
        let kind = KINDS
            .iter()
            .find(|kind| **kind as u8 == *code)
            .ok_or_else(|| invalid("invalid peer frame: unknown kind"))?;
        Ok((*kind, payload))
    }

    fn length(&self) -> io::Result<Option<usize>> {
        let Some(header) = self.buffer[self.start..self.end].first_chunk::<4>() else { return Ok(None) };
        let length = usize::try_from(u32::from_le_bytes(*header)).unwrap_or(usize::MAX);
        if length == 0 || length > self.frame_bytes_max {
            return Err(invalid("the data is not a frame of Kuorum's peer protocol"));
        }
        Ok(Some(length))
    }

    /// Reads more of the frame at `start`, which is `wanted` bytes long. Allocates as bytes arrive, not by the claimed
    /// length.
    fn fill(&mut self, wanted: usize) -> io::Result<()> {
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
            if self.buffer.len() > RETAINED_BYTES_MAX {
                self.buffer = Vec::new();
            }
        }
        if self.start > 0 && self.start + wanted > self.buffer.len() {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        if self.buffer.len() - self.end < READ_BYTES / 2 {
            self.buffer.resize(self.end + READ_BYTES, 0);
        }
        match self.source.read(&mut self.buffer[self.end..]) {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => {
                self.end += count;
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
            Err(error) => Err(error),
        }
    }
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gives out a few bytes at a time.
    struct Trickle<'a>(&'a [u8], usize);

    impl Read for Trickle<'_> {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            let count = self.1.min(into.len());
            self.0.read(&mut into[..count])
        }
    }

    fn frames() -> Vec<u8> {
        let mut bytes = Vec::new();
        write(&mut bytes, FrameKind::Ping, |_| ());
        write(&mut bytes, FrameKind::Message, |out| out.extend_from_slice(&[7; 1_000]));
        write(&mut bytes, FrameKind::Refused, |out| out.extend_from_slice(b"no"));
        bytes
    }

    #[test]
    fn frames_come_back_however_they_arrive() {
        let bytes = frames();
        for step in [1, 7, 1_000, 1 << 20] {
            let mut reader = FrameReader::new(Trickle(&bytes, step));
            assert_eq!(reader.next().unwrap(), (FrameKind::Ping, &[][..]));
            assert_eq!(reader.next().unwrap(), (FrameKind::Message, &[7; 1_000][..]));
            assert_eq!(reader.next().unwrap(), (FrameKind::Refused, &b"no"[..]));
            assert_eq!(reader.next().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        }
    }

    #[test]
    fn frames_are_told_apart_without_being_read() {
        let bytes = frames();
        let first = HEADER_BYTES + 1;
        assert_eq!([0, first, first + 1].map(|max| whole_frames_len(&bytes, max)), [first; 3]);
        assert_eq!(whole_frames_len(&bytes[first..], first), HEADER_BYTES + 1_001);
        assert_eq!((whole_frames_len(&bytes, usize::MAX), whole_frames_len(&[], 9)), (bytes.len(), 0));
    }

    #[test]
    fn a_large_frame_takes_memory_for_its_time_only() {
        let mut bytes = Vec::new();
        write(&mut bytes, FrameKind::Message, |out| out.resize(out.len() + 2 * RETAINED_BYTES_MAX, 1));
        write(&mut bytes, FrameKind::Ping, |_| ());
        bytes.extend(frames());
        let mut reader = FrameReader::new(Trickle(&bytes, 100_000));
        assert_eq!(reader.next().unwrap().1.len(), 2 * RETAINED_BYTES_MAX);
        for kind in [FrameKind::Ping, FrameKind::Ping, FrameKind::Message, FrameKind::Refused] {
            assert_eq!(reader.next().unwrap().0, kind);
        }
        drop(reader.next().unwrap_err());
        assert!(reader.buffer.len() <= RETAINED_BYTES_MAX);
    }

    #[test]
    fn corruption_is_detected() {
        let bytes = frames();
        for offset in 0..bytes.len() {
            let mut corrupt = bytes.clone();
            corrupt[offset] ^= 0x40;
            let mut reader = FrameReader::new(&corrupt[..]);
            let found = (0..3).find_map(|_| reader.next().err());
            assert!(found.is_some(), "a flipped bit in byte {offset} went unseen");
        }
        let claims_much = [&u32::MAX.to_le_bytes()[..], &[0; 4]].concat();
        let error = FrameReader::new(&claims_much[..]).next().unwrap_err();
        assert_eq!(error.to_string(), "the data is not a frame of Kuorum's peer protocol");
        assert_eq!(
            FrameReader::new(&[0; 8][..]).next().unwrap_err().to_string(),
            "the data is not a frame of Kuorum's peer protocol"
        );
        let mut unknown = 2_u32.to_le_bytes().to_vec();
        unknown.extend(crc32c::crc32c(&[99, 0]).to_le_bytes());
        unknown.extend([99, 0]);
        assert_eq!(FrameReader::new(&unknown[..]).next().unwrap_err().to_string(), "invalid peer frame: unknown kind");
    }
}
