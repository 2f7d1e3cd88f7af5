//! Looks at a connection's first bytes, and leaves them unread.

use std::io;

use tokio::io::Interest;
use tokio::net::TcpStream;

/// The first byte of every TLS connection.
pub(super) const TLS_HANDSHAKE: u8 = 22;

/// Peeks whether the connection begins with these bytes. Waits while only a prefix of them has arrived.
pub(super) async fn begins_with(socket: &TcpStream, prefix: &[u8]) -> io::Result<bool> {
    let decide = |head: &[u8]| (head.len() == prefix.len() || !prefix.starts_with(head)).then(|| head == prefix);
    peek_until(socket, prefix.len(), decide).await
}

/// Peeks at the first bytes until they decide a question. False if no more can come before that.
pub(super) async fn peek_until(
    socket: &TcpStream,
    bytes_max: usize,
    decide: impl Fn(&[u8]) -> Option<bool>,
) -> io::Result<bool> {
    let mut head = vec![0; bytes_max];
    loop {
        let ready = socket.ready(Interest::READABLE).await?;
        let count = socket.peek(&mut head).await?;
        match decide(&head[..count]) {
            Some(answer) => return Ok(answer),
            None if count == 0 || count == bytes_max || ready.is_read_closed() => return Ok(false),
            None => await_new_bytes(socket),
        }
    }
}

/// Waits until the client has closed the connection, and reads nothing.
pub(super) async fn peek_until_closed(socket: &TcpStream) {
    while socket.ready(Interest::READABLE).await.is_ok_and(|ready| !ready.is_read_closed()) {
        await_new_bytes(socket);
    }
}

/// Peeked bytes keep the socket readable. This clears tokio's readiness, so that the next wait is for new bytes.
fn await_new_bytes(socket: &TcpStream) {
    let nothing_new = socket.try_io(Interest::READABLE, || Err::<(), _>(io::ErrorKind::WouldBlock.into()));
    debug_assert!(nothing_new.is_err(), "the closure reads nothing");
}
