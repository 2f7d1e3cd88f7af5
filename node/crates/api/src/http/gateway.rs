//! The JSON mapping of the gateway: paths to gRPC methods, JSON to protobuf and back, gRPC codes to HTTP status codes.
//!
//! ```text
//!  POST /v3/kv/put  {"key": "YQ=="}     -> Method::Put, the bytes of a PutRequest     ([`from_json`])
//!  {"header": {"revision": "2"}}        <- the bytes of a PutResponse                 ([`to_json`])
//! ```
//!
//! The gateway has no rules of its own. [`crate::rpc`] dispatches the transcoded request like any gRPC call. Paths,
//! codes and the shape of the JSON are those of etcd 3.7.3. Errors also have the fields of 3.4 and 3.5.

pub mod from_json;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod to_json;

use std::sync::LazyLock;

use axum::body::Body;
use axum::http::header::WWW_AUTHENTICATE;
use axum::http::{HeaderValue, Response, StatusCode};
use kuorum_base::method::Method;
use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};
use serde::Serialize;

use super::{JSON, error, typed};

/// The method behind each path, without `/v3/`.
const ROUTES: [(&str, Method); 51] = [
    ("kv/range", Method::Range),
    ("kv/put", Method::Put),
    ("kv/deleterange", Method::DeleteRange),
    ("kv/txn", Method::Txn),
    ("kv/compaction", Method::Compact),
    ("watch", Method::Watch),
    ("lease/grant", Method::LeaseGrant),
    ("lease/revoke", Method::LeaseRevoke),
    ("lease/keepalive", Method::LeaseKeepAlive),
    ("lease/timetolive", Method::LeaseTimeToLive),
    ("lease/leases", Method::LeaseLeases),
    ("kv/lease/revoke", Method::LeaseRevoke),
    ("kv/lease/timetolive", Method::LeaseTimeToLive),
    ("kv/lease/leases", Method::LeaseLeases),
    ("cluster/member/add", Method::MemberAdd),
    ("cluster/member/remove", Method::MemberRemove),
    ("cluster/member/update", Method::MemberUpdate),
    ("cluster/member/list", Method::MemberList),
    ("cluster/member/promote", Method::MemberPromote),
    ("maintenance/alarm", Method::Alarm),
    ("maintenance/status", Method::Status),
    ("maintenance/defragment", Method::Defragment),
    ("maintenance/hash", Method::Hash),
    ("maintenance/hashkv", Method::HashKv),
    ("maintenance/snapshot", Method::Snapshot),
    ("maintenance/transfer-leadership", Method::MoveLeader),
    ("maintenance/downgrade", Method::Downgrade),
    ("auth/enable", Method::AuthEnable),
    ("auth/disable", Method::AuthDisable),
    ("auth/status", Method::AuthStatus),
    ("auth/authenticate", Method::Authenticate),
    ("auth/user/add", Method::UserAdd),
    ("auth/user/get", Method::UserGet),
    ("auth/user/list", Method::UserList),
    ("auth/user/delete", Method::UserDelete),
    ("auth/user/changepw", Method::UserChangePassword),
    ("auth/user/grant", Method::UserGrantRole),
    ("auth/user/revoke", Method::UserRevokeRole),
    ("auth/role/add", Method::RoleAdd),
    ("auth/role/get", Method::RoleGet),
    ("auth/role/list", Method::RoleList),
    ("auth/role/delete", Method::RoleDelete),
    ("auth/role/grant", Method::RoleGrantPermission),
    ("auth/role/revoke", Method::RoleRevokePermission),
    ("lock/lock", Method::Lock),
    ("lock/unlock", Method::Unlock),
    ("election/campaign", Method::Campaign),
    ("election/proclaim", Method::Proclaim),
    ("election/leader", Method::Leader),
    ("election/observe", Method::Observe),
    ("election/resign", Method::Resign),
];

/// The method for a path. `/v3beta/` is an alias of `/v3/`.
pub(crate) fn method_at(path: &str) -> Option<Method> {
    let name = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))?;
    ROUTES.iter().find(|(known, _)| *known == name).map(|(_, method)| *method)
}

static DESCRIPTOR_POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(kuorum_proto::DESCRIPTORS).expect("the build wrote the descriptions"));

/// The descriptors of a method's request and response.
pub(crate) fn messages_of(method: Method) -> (MessageDescriptor, MessageDescriptor) {
    let descriptor = descriptor(method).expect("the methods are those of the described services");
    (descriptor.input(), descriptor.output())
}

/// The descriptor of a method's request. `None` for gRPC's health service.
pub(crate) fn request_of(method: Method) -> Option<MessageDescriptor> {
    descriptor(method).map(|descriptor| descriptor.input())
}

fn descriptor(method: Method) -> Option<MethodDescriptor> {
    let service = DESCRIPTOR_POOL.get_service_by_name(method.service())?;
    service.methods().find(|known| known.name() == method.name())
}

pub struct ErrorBody<'a> {
    /// A gRPC status code.
    pub(crate) code: i32,
    pub(crate) message: &'a str,
}

#[derive(Serialize)]
struct UnaryError<'a> {
    code: i32,
    message: &'a str,
    /// The message again, where etcd had it before 3.6.
    error: &'a str,
}

/// The last three fields are those of etcd before 3.6.
#[derive(Serialize)]
struct StreamError<'a> {
    code: i32,
    message: &'a str,
    grpc_code: i32,
    http_code: u16,
    http_status: &'a str,
}

fn error_json(error: &impl Serialize) -> String {
    serde_json::to_string(error).expect("numbers and texts are always JSON")
}

impl ErrorBody<'_> {
    /// The error as the last line of a stream, in place of a result.
    pub(crate) fn line(&self) -> String {
        let Self { code, message } = *self;
        let status = self.status();
        let http_status = status.canonical_reason().unwrap_or_default();
        let error = StreamError { code, message, grpc_code: code, http_code: status.as_u16(), http_status };
        format!("{{\"error\":{}}}\n", error_json(&error))
    }

    pub(crate) fn response(&self) -> Response<Body> {
        let Self { code, message } = *self;
        let mut response = json_response(self.status(), error_json(&UnaryError { code, message, error: message }));
        if self.status() == StatusCode::UNAUTHORIZED
            && let Ok(message) = HeaderValue::from_str(self.message)
        {
            response.headers_mut().insert(WWW_AUTHENTICATE, message);
        }
        response
    }

    pub(crate) fn status(&self) -> StatusCode {
        let status = match self.code {
            0 => 200,
            1 => 499,
            3 | 9 | 11 => 400,
            4 => 504,
            5 => 404,
            6 | 10 => 409,
            7 => 403,
            8 => 429,
            12 => 501,
            14 => 503,
            16 => 401,
            _ => 500,
        };
        StatusCode::from_u16(status).expect("all of them are codes of HTTP")
    }
}

/// Refuses a client whose certificate names a user. Browsers present client certificates for any site, which would
/// allow cross-site request forgery (etcd: accessController). Gateway clients must use a token.
pub(crate) fn refuse_certificate() -> Response<Body> {
    let message = "CommonName of client sending a request against gateway will be ignored and not used as expected";
    error(StatusCode::BAD_REQUEST, message)
}

pub(crate) fn json_response(status: StatusCode, body: impl Into<Body>) -> Response<Body> {
    let mut response = typed(JSON, body);
    *response.status_mut() = status;
    response
}
