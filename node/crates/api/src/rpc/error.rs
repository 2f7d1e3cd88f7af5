//! Errors of a gRPC call, and the status that the client gets for each.
//!
//! The texts are those of grpc-go, since clients match on them (seen on etcd 3.7.3). [`crate::service::errors`] has the
//! texts for the handlers' refusals.

use std::fmt;
use std::io;

use kuorum_base::method::UnknownMethod;
use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use tonic::{Code, Status};

use crate::http::ForeignOrigin;
use crate::service::errors;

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
    /// The client has stopped sending inside a message.
    Stalled,
    /// The same for a shorter time, while others waited for the memory of that message.
    StalledInTheWay,
    /// The member stops while the request waits for its memory. So nothing of it was done.
    StoppedBeforeRequest,
    /// A unary call without its message.
    NoMessage,
    /// A unary request does not decode as the method's type.
    UndecodableRequest,
    /// A stream message does not decode as the method's type.
    UndecodableMessage,
    /// A request of the JSON gateway is not the JSON of the method's type.
    MalformedJson(String),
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
        f.write_str(self.status().message())
    }
}

impl RpcError {
    /// The limit of the member that has caused this error, if one has.
    pub(crate) fn limit(&self) -> Option<Limit> {
        match self {
            Self::Refused(refusal) => refusal.limit(),
            Self::MessageTooLarge { .. } | Self::InflatedTooLarge { .. } => Some(Limit::RequestSize),
            Self::Stalled | Self::StalledInTheWay => Some(Limit::StalledSender),
            _ => None,
        }
    }

    /// The status for a streaming call. grpc-go uses another code there for a truncated message.
    pub(crate) fn stream_status(&self) -> Status {
        let status = self.status();
        if matches!(self, Self::Truncated) { Status::new(Code::Internal, status.message()) } else { status }
    }

    pub(crate) fn status(&self) -> Status {
        match self {
            Self::ForeignOrigin(foreign) => Status::permission_denied(format!("kuorum: {foreign}")),
            Self::NoMethod(no_method) => Status::unimplemented(no_method.to_string()),
            Self::NotGrpc { content_type } => {
                Status::invalid_argument(format!("invalid gRPC request content-type {content_type:?}"))
            }
            Self::NotPost { method } => {
                Status::internal(format!("received a HEADERS frame with :method {method:?} which should be POST"))
            }
            Self::MalformedTimeout(text) => Status::internal(format!("malformed grpc-timeout: {text:?}")),
            Self::UnknownEncoding(encoding) => {
                Status::unimplemented(format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}"))
            }
            Self::CompressedWithoutEncoding => {
                Status::internal("grpc: compressed flag set with identity or empty encoding")
            }
            Self::UnknownFlag(flag) => Status::internal(format!("grpc: received unexpected payload format {flag}")),
            Self::Inflate(error) => {
                Status::internal(format!("grpc: failed to decompress the received message: {error}"))
            }
            Self::InflatedTooLarge { bytes_max } => Status::resource_exhausted(format!(
                "grpc: received message after decompression larger than max {bytes_max}"
            )),
            Self::MessageTooLarge { bytes, bytes_max } => {
                Status::resource_exhausted(format!("grpc: received message larger than max ({bytes} vs. {bytes_max})"))
            }
            Self::Truncated => Status::unknown("unexpected EOF"),
            Self::NoMessage => Status::unknown("EOF"),
            Self::UndecodableRequest => {
                Status::internal("grpc: error unmarshalling request: proto: cannot parse invalid wire-format data")
            }
            Self::UndecodableMessage => Status::internal(
                "grpc: failed to unmarshal the received message: proto: cannot parse invalid wire-format data",
            ),
            Self::MalformedJson(reason) => Status::invalid_argument(reason),
            Self::InvalidClientVersion => Status::invalid_argument("etcdserver: invalid client api version"),
            Self::DeadlineExceeded | Self::Stalled => Status::deadline_exceeded("context deadline exceeded"),
            Self::StalledInTheWay => Self::Refused(Refusal::BudgetExhausted).status(),
            Self::StoppedBeforeRequest => Self::Refused(Refusal::Stopped).status(),
            Self::Canceled => Status::cancelled("context canceled"),
            Self::Refused(refusal) => {
                let (code, text) = errors::describe(refusal);
                Status::new(code, text)
            }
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
