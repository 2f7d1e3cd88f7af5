//! Blocking sockets.

use std::io::{self, ErrorKind, Read};
use std::net::TcpStream;

use crate::clock::POLL;
use crate::hang::{HANG_TIMEOUT, HangDeadline};

/// Reads once, and retries on EINTR. The kernel does not restart a read that has a timeout, and other tests' children send SIGCHLD.
pub fn read(mut socket: impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        match socket.read(buffer) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            outcome => return outcome,
        }
    }
}

/// Waits until a server accepts connections on a loopback port.
pub(crate) fn wait_for_listener(port: u16) {
    let deadline = HangDeadline::after(HANG_TIMEOUT);
    while TcpStream::connect(("127.0.0.1", port)).is_err() {
        assert!(!deadline.has_passed(), "the server does not listen");
        std::thread::sleep(POLL);
    }
}
