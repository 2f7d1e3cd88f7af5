//! Reads from blocking sockets.

use std::io::{self, ErrorKind, Read};

/// Reads once, and retries on EINTR. The kernel does not restart a read that has a timeout, and other tests' children send SIGCHLD.
pub fn read(mut socket: impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        match socket.read(buffer) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            outcome => return outcome,
        }
    }
}
