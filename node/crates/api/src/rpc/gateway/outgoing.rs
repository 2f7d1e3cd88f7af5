//! Turns the lines of a JSON response into WebSocket frames, one message for each line.
//!
//! A frame is written to the socket in chunks. The WebSocket library would copy it whole into a buffer, which the
//! memory budget does not count, and which hides a slow client's progress.

use std::collections::VecDeque;
use std::sync::Arc;

use axum::body::BodyDataStream;
use bytes::{Buf as _, Bytes};
use futures::stream::{Fuse, StreamExt as _};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio_tungstenite::tungstenite::Error;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};

use crate::rpc::client::ClientState;
use crate::rpc::reply;

/// The steps in which a slow client's progress is counted.
const CHUNK_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    /// One frame for each line, as in etcd. Some watch clients take every frame for a message.
    WholeLines,
    /// A line that is produced in parts, such as a long range, is sent as they come.
    Streamed,
}

pub(super) struct LineFrames {
    /// Fused, since the frame that ends the last message is made after the end of the body.
    data: Fuse<BodyDataStream>,
    framing: Framing,
    /// Text that is in no frame yet.
    rest: Bytes,
    /// The payload of the next frame, so far.
    payload: VecDeque<Bytes>,
    /// Whether the last frame left its message open.
    is_open: bool,
}

pub(super) struct OutgoingFrame {
    header: FrameHeader,
    payload: VecDeque<Bytes>,
}

impl LineFrames {
    pub(super) fn new(data: BodyDataStream, framing: Framing) -> Self {
        Self { data: data.fuse(), framing, rest: Bytes::new(), payload: VecDeque::new(), is_open: false }
    }

    /// The next frame. `None` at the end. Cancel-safe.
    ///
    /// # Errors
    /// If the response breaks off. Its message is left unfinished, so that no client takes it for whole.
    pub(super) async fn next(&mut self) -> Result<Option<OutgoingFrame>, axum::Error> {
        loop {
            if let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
                self.payload.push_back(self.rest.split_to(end + 1).slice(..end));
                return Ok(Some(self.final_frame()));
            }
            if !self.rest.is_empty() {
                self.payload.push_back(std::mem::take(&mut self.rest));
                if self.framing == Framing::Streamed {
                    return Ok(Some(self.open_frame()));
                }
            }
            // An empty rest would keep its whole allocation alive during the wait.
            self.rest = Bytes::new();
            match self.data.next().await {
                Some(text) => self.rest = text?,
                None => return Ok((self.is_open || !self.payload.is_empty()).then(|| self.final_frame())),
            }
        }
    }

    /// A frame of the payload, after which the message continues.
    fn open_frame(&mut self) -> OutgoingFrame {
        let kind = if std::mem::replace(&mut self.is_open, true) { Data::Continue } else { Data::Text };
        let header = FrameHeader { is_final: false, opcode: OpCode::Data(kind), ..FrameHeader::default() };
        OutgoingFrame { header, payload: std::mem::take(&mut self.payload) }
    }

    fn final_frame(&mut self) -> OutgoingFrame {
        let mut frame = self.open_frame();
        frame.header.is_final = true;
        self.is_open = false;
        frame
    }
}

impl OutgoingFrame {
    /// Writes the frame. Each chunk counts as unread by the client until it is written.
    pub(super) async fn write(
        self,
        socket: &mut (impl AsyncWrite + Unpin),
        client: &Arc<ClientState>,
    ) -> Result<(), Error> {
        let mut header = Vec::new();
        self.header.format(self.payload.iter().map(|part| part.len() as u64).sum(), &mut header)?;
        let mut header = Bytes::from(header);
        let mut chunks = Vec::new();
        for part in self.payload {
            chunks.extend(part.chunks(CHUNK_BYTES_MAX).map(|chunk| reply::tracked(part.slice_ref(chunk), client)));
        }
        for chunk in chunks {
            // The header goes out with the first chunk.
            socket.write_all_buf(&mut std::mem::take(&mut header).chain(chunk)).await?;
        }
        socket.write_all(&header).await?;
        Ok(socket.flush().await?)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::body::Body;
    use futures::FutureExt as _;

    use super::*;

    /// Shows each frame. `+` stands where its message continues.
    fn check(framing: Framing, parts: &'static [&'static str]) -> Vec<String> {
        let parts = futures::stream::iter(parts.iter().map(|part| Ok::<_, Infallible>(*part)));
        let mut frames = LineFrames::new(Body::from_stream(parts).into_data_stream(), framing);
        let show = |OutgoingFrame { header, payload }| {
            let before = if header.opcode == OpCode::Data(Data::Continue) { "+" } else { "" };
            let after = if header.is_final { "" } else { "+" };
            format!("{before}{}{after}", String::from_utf8(Vec::from(payload).concat()).unwrap())
        };
        std::iter::from_fn(|| frames.next().now_or_never().unwrap().unwrap()).map(show).collect()
    }

    #[test]
    fn a_line_that_comes_in_parts_is_one_frame_unless_it_is_streamed() {
        let parts = &["a\nb", "c", "d\ne\n", "f"];
        assert_eq!(check(Framing::WholeLines, parts), ["a", "bcd", "e", "f"]);
        assert_eq!(check(Framing::Streamed, parts), ["a", "b+", "+c+", "+d", "e", "f+", "+"]);
    }
}
