//! Takes the connections that a peer offers, because this member can't dial it ([`crate::transport::route`]).

use std::io;
use std::time::Duration;

use kuorum_base::warn;

use super::is_plain;
use super::writer::{LinkWriter, WriteEnd};
use crate::transport::IO_TIMEOUT;
use crate::transport::dial::{DialError, Dialed};
use crate::transport::frame::FrameKind;
use crate::transport::handshake::PeerStream;
use crate::transport::route::Route;
use crate::transport::socket::PeerSocket;

/// How long the peer may take to offer a connection for a snapshot: it connects, and makes a TLS handshake.
const TRANSFER_OFFER_TIMEOUT: Duration = Duration::from_secs(10);

impl LinkWriter {
    /// Takes an offered connection, or declines it by closing it. For a stream, returns when the connection ends.
    pub(in crate::transport) fn take_offer(&self, socket: PeerSocket, stream: PeerStream) {
        let mut queue = self.shared.queue.lock();
        // Nothing is sent without TLS to a peer that is known to use it.
        if !socket.is_encrypted() && !queue.urls.iter().any(|url| is_plain(url)) {
            return;
        }
        if stream == PeerStream::Snapshot {
            // The transfer may have given up meanwhile.
            queue.awaited_transfer.take().and_then(|awaited| awaited.try_send(socket).ok());
            return;
        }
        if queue.stopping || !Route::Reversed.replaces(queue.route()) {
            return;
        }
        drop(queue);
        // Anyone can make an offer, so a refusal on it is not trusted. The peer logs it.
        let Some(attached) = self.greet(socket, stream).ok().and_then(|dialed| self.attach(dialed, Route::Reversed))
        else {
            return;
        };
        if let WriteEnd::Failed(error) = self.write_all(attached, || Ok(())) {
            warn!(
                "lost the connection that a peer has offered",
                "remote-peer-id" = self.params.hello.to.to_string(),
                stream = format!("{stream:?}"),
                error = error.to_string()
            );
        }
    }

    /// Asks the peer to offer a connection for a snapshot transfer. `None` unless this link writes to an offered
    /// connection.
    pub(in crate::transport) fn request_transfer(&self) -> Option<io::Result<Dialed>> {
        let (awaited, offered) = crossbeam_channel::bounded(1);
        let mut queue = self.shared.queue.lock();
        queue.route().filter(|route| *route == Route::Reversed)?;
        queue.awaited_transfer = Some(awaited);
        drop(queue);
        self.send(true, FrameKind::OfferRequest, |_| ());
        let socket = offered.recv_timeout(TRANSFER_OFFER_TIMEOUT);
        self.shared.queue.lock().awaited_transfer = None;
        let Ok(socket) = socket else {
            return Some(Err(io::Error::other(
                "the member can't be dialled, and has opened no connection for the snapshot",
            )));
        };
        Some(self.greet(socket, PeerStream::Snapshot).map_err(io::Error::from))
    }

    fn greet(&self, socket: PeerSocket, stream: PeerStream) -> Result<Dialed, DialError> {
        let mut params = self.params.clone();
        params.hello.stream = stream;
        params.hello.peer_urls.clone_from(&self.shared.queue.lock().local_urls);
        socket.set_user_timeout(IO_TIMEOUT);
        params.greet(socket, &"the offered connection")
    }
}
