//! One HTTP/1.1 request on a connection of its own, to a peer or a registry.

use anyhow::{Result, anyhow};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::tls::{self, TlsCredentials};

/// Sends a request, over TLS if that is given. A response body of more than `bytes_max` is an error.
pub async fn send(
    socket: TcpStream,
    tls: Option<(&TlsCredentials, ServerName<'static>)>,
    request: Request<Full<Bytes>>,
    bytes_max: usize,
) -> Result<Response<Bytes>> {
    let Some((credentials, host)) = tls else { return exchange(socket, request, bytes_max).await };
    let connector = TlsConnector::from(credentials.for_outgoing(&[b"http/1.1"]));
    exchange(connector.connect(host, socket).await.map_err(tls::explain)?, request, bytes_max).await
}

/// Sends a request on a connection that is established.
pub async fn exchange<S>(socket: S, request: Request<Full<Bytes>>, bytes_max: usize) -> Result<Response<Bytes>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
    // The task ends with the response, which reports its errors.
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, bytes_max)
        .collect()
        .await
        .map_err(|error| anyhow!("the response can't be read: {error}"))?;
    Ok(Response::from_parts(head, body.to_bytes()))
}
