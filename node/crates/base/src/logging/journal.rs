//! Output to systemd's journal. Each log line is one datagram of named fields.

use std::io;
use std::os::unix::net::UnixDatagram;

use super::Level;

/// The socket at which the journal listens.
pub(super) const SOCKET: &str = "/run/systemd/journal/socket";

/// Opens a socket for log lines. Fails if journald is not listening.
pub(super) fn open() -> io::Result<UnixDatagram> {
    UnixDatagram::unbound()?.connect(SOCKET)?;
    // This socket is not connected, so that it also reaches a restarted journald.
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

pub(super) fn write(socket: &UnixDatagram, level: Level, line: &[u8]) -> io::Result<()> {
    socket.send_to(&entry(level, line), SOCKET).map(drop)
}

fn entry(level: Level, line: &[u8]) -> Vec<u8> {
    let priority = match level {
        Level::Debug => 7,
        Level::Info => 6,
        Level::Warn => 4,
        Level::Error => 3,
        Level::Panic | Level::Fatal => 2,
    };
    let message = line.trim_ascii_end();
    // A length-prefixed field may hold any bytes, so a message cannot inject fields.
    let head = format!("PRIORITY={priority}\nSYSLOG_IDENTIFIER=kuorum\nMESSAGE\n");
    [head.as_bytes(), &(message.len() as u64).to_le_bytes(), message, b"\n"].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_one_field_whatever_it_holds() {
        let expected = b"PRIORITY=4\nSYSLOG_IDENTIFIER=kuorum\nMESSAGE\n\x05\0\0\0\0\0\0\0a\nB=c\n";
        assert_eq!(entry(Level::Warn, b"a\nB=c\n"), expected);
    }
}
