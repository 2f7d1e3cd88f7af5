//! The SHA-256 of snapshots and backups, which bounds their speed.
//!
//! It is ring's. On a CPU without SHA instructions, that is nearly twice as fast as the crate `sha2`.

use std::thread::{self, JoinHandle};

use crossbeam_channel::{Sender, bounded};
use kuorum_base::machine;
use ring::digest::{Context, SHA256};

/// A [`StreamHash`] starts its thread after this many bytes.
const THREAD_AFTER_BYTES: usize = 4 << 20;
/// The bytes that a [`StreamHash`] passes to its thread at a time, and the most such chunks that wait.
const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS_MAX: usize = 8;

#[derive(Clone)]
pub struct Sha256(Context);

/// Hashes a long stream on a second thread, while the caller produces and writes it. That thread only follows the
/// caller, so it needs no pace of its own.
#[derive(Default)]
pub struct StreamHash {
    /// The hash of the bytes before those of the thread.
    hash: Sha256,
    own_bytes: usize,
    thread: Option<HashThread>,
}

struct HashThread {
    chunk: Vec<u8>,
    chunks: Sender<Vec<u8>>,
    hash: JoinHandle<Sha256>,
}

impl Default for Sha256 {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl Sha256 {
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the hash of the bytes so far.
    pub fn get(&self) -> [u8; 32] {
        self.0.clone().finish().as_ref().try_into().expect("a SHA-256 has 32 bytes")
    }
}

impl StreamHash {
    /// Adds bytes to the hash. The caller hashes the start of a stream itself, and passes the rest to a thread.
    pub fn update(&mut self, bytes: &[u8]) {
        if let Some(HashThread { chunk, chunks, .. }) = &mut self.thread {
            chunk.extend_from_slice(bytes);
            if chunk.len() >= CHUNK_BYTES {
                let full = std::mem::replace(chunk, Vec::with_capacity(2 * CHUNK_BYTES));
                chunks.send(full).expect("the thread runs until this is dropped");
            }
            return;
        }

        self.hash.update(bytes);
        self.own_bytes += bytes.len();
        if self.own_bytes >= THREAD_AFTER_BYTES && machine::cores() > 1 {
            // If the OS refuses a thread, the caller goes on hashing.
            self.thread = HashThread::start(self.hash.clone());
            self.own_bytes = 0;
        }
    }

    /// Returns the hash of the bytes so far. Waits for the thread, if there is one, and ends it.
    pub fn get(&mut self) -> [u8; 32] {
        if let Some(HashThread { chunk, chunks, hash }) = self.thread.take() {
            drop(chunks);
            self.hash = hash.join().expect("hashing does not panic");
            self.hash.update(&chunk);
        }
        self.hash.get()
    }
}

impl HashThread {
    /// Starts a thread that continues `hash` with the chunks that it is sent. `None` if the OS refuses a thread.
    fn start(mut hash: Sha256) -> Option<Self> {
        let (chunks, received) = bounded::<Vec<u8>>(CHUNKS_MAX);
        let thread = thread::Builder::new().name("sha256".into()).spawn(move || {
            for chunk in received {
                hash.update(&chunk);
            }
            hash
        });
        Some(Self { chunk: Vec::new(), chunks, hash: thread.ok()? })
    }
}

#[cfg(test)]
mod tests {
    use sha2::Digest as _;

    use super::*;

    #[test]
    fn a_stream_has_the_same_hash_wherever_it_is_asked() {
        let bytes = Vec::from_iter((0..=250).cycle().take(3 * THREAD_AFTER_BYTES));
        let (mut hash, mut done) = (StreamHash::default(), 0);
        for end in [0, 1_000, THREAD_AFTER_BYTES + 3 * CHUNK_BYTES + 7, bytes.len()] {
            bytes[done..end].chunks(100_003).for_each(|chunk| hash.update(chunk));
            done = end;
            assert_eq!(hash.get()[..], sha2::Sha256::digest(&bytes[..end])[..]);
        }
    }
}
