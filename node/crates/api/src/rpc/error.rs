//! Errors of a gRPC call, and the status that the client gets for each.
//!
//! The texts are those of grpc-go, since clients match on them (seen on etcd 3.7.3). [`crate::service::status`] has the texts
//! for the handlers' refusals.

use std::borrow::Cow;
use std::fmt;
use std::io;

use kuorum_base::method::UnknownMethod;
use kuorum_state::refusal::Refusal;
use tonic::{Code, Status};

use crate::http::ForeignOrigin;
use crate::service::status;

#[derive(Debug)]
pub(crate) enum RpcError {
    ForeignOrigin(ForeignOrigin),
    NoMethod(UnknownMethod),
    NotGrpc {
        content_type: String,
    },
    NotPost {
        method: String,
    },
    MalformedTimeout(String),
    UnknownEncoding(String),
    CompressedWithoutEncoding,
    UnknownFlag(u8),
    Inflate(io::Error),
    InflatedTooLarge {
        bytes_max: usize,
    },
    MessageTooLarge {
        bytes: usize,
        bytes_max: usize,
    },
    /// The stream ended inside a message.
    Truncated,
    /// A unary call without its message.
    NoMessage,
    /// A unary request does not decode as the method's type.
    UndecodableRequest,
    /// A stream message does not decode as the method's type.
    UndecodableMessage,
    InvalidClientVersion,
    DeadlineExceeded,
    Canceled,
    Refused(Refusal),
}

impl From<Refusal> for RpcError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl fmt::Display for RpcError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe().1)
    }
}

impl RpcError {
    pub(crate) fn status(&self) -> Status {
        let (code, text) = self.describe();
        Status::new(code, text)
    }

    /// The status for a streaming call. grpc-go uses another code there for a truncated message.
    pub(crate) fn stream_status(&self) -> Status {
        let (code, text) = self.describe();
        Status::new(if matches!(self, Self::Truncated) { Code::Internal } else { code }, text)
    }

    fn describe(&self) -> (Code, Cow<'static, str>) {
        match self {
            Self::ForeignOrigin(foreign) => (Code::PermissionDenied, format!("kuorum: {foreign}").into()),
            Self::NoMethod(no_method) => (Code::Unimplemented, no_method.to_string().into()),
            Self::NotGrpc { content_type } => {
                (Code::InvalidArgument, format!("invalid gRPC request content-type {content_type:?}").into())
            }
            Self::NotPost { method } => (
                Code::Internal,
                format!("received a HEADERS frame with :method {method:?} which should be POST").into(),
            ),
            Self::MalformedTimeout(text) => (Code::Internal, format!("malformed grpc-timeout: {text:?}").into()),
            Self::UnknownEncoding(encoding) => (
                Code::Unimplemented,
                format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}").into(),
            ),
            Self::CompressedWithoutEncoding => {
                (Code::Internal, "grpc: compressed flag set with identity or empty encoding".into())
            }
            Self::UnknownFlag(flag) => {
                (Code::Internal, format!("grpc: received unexpected payload format {flag}").into())
            }
            Self::Inflate(error) => {
                (Code::Internal, format!("grpc: failed to decompress the received message: {error}").into())
            }
            Self::InflatedTooLarge { bytes_max } => (
                Code::ResourceExhausted,
                format!("grpc: received message after decompression larger than max {bytes_max}").into(),
            ),
            Self::MessageTooLarge { bytes, bytes_max } => (
                Code::ResourceExhausted,
                format!("grpc: received message larger than max ({bytes} vs. {bytes_max})").into(),
            ),
            Self::Truncated => (Code::Unknown, "unexpected EOF".into()),
            Self::NoMessage => (Code::Unknown, "EOF".into()),
            Self::UndecodableRequest => (
                Code::Internal,
                "grpc: error unmarshalling request: proto: cannot parse invalid wire-format data".into(),
            ),
            Self::UndecodableMessage => (
                Code::Internal,
                "grpc: failed to unmarshal the received message: proto: cannot parse invalid wire-format data".into(),
            ),
            Self::InvalidClientVersion => (Code::InvalidArgument, "etcdserver: invalid client api version".into()),
            Self::DeadlineExceeded => (Code::DeadlineExceeded, "context deadline exceeded".into()),
            Self::Canceled => (Code::Cancelled, "context canceled".into()),
            Self::Refused(refusal) => status::describe(refusal),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_clients_match_on_is_that_of_grpc_go() {
        // Seen on etcd 3.7.3.
        let large = RpcError::MessageTooLarge { bytes: 3_000_008, bytes_max: 2_097_152 }.status();
        assert_eq!(large.code(), Code::ResourceExhausted);
        assert_eq!(large.message(), "grpc: received message larger than max (3000008 vs. 2097152)");
        let deflate = RpcError::UnknownEncoding("deflate".into()).status();
        assert_eq!(deflate.message(), "grpc: Decompressor is not installed for grpc-encoding \"deflate\"");
        let json = RpcError::NotGrpc { content_type: "application/json".into() }.status();
        assert_eq!(json.code(), Code::InvalidArgument);
        assert_eq!(RpcError::Truncated.status().code(), Code::Unknown);
        assert_eq!(RpcError::Truncated.stream_status().code(), Code::Internal);
    }
}
