//! Servers with authentication: calls as a given user, and the comparable parts of their responses.

use bytes::{Buf, Bytes};
use kuorum_proto::authpb::{Permission, UserAddOptions, permission};
use kuorum_proto::etcdserverpb as pb;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::hang::HangDeadline;
use crate::raw;

/// One call: its path and its message.
#[derive(Clone, Debug)]
pub struct Call {
    pub method: &'static str,
    pub message: Bytes,
}

impl Call {
    pub fn new(method: &'static str, message: &impl Message) -> Call {
        Call { method, message: message.encode_to_vec().into() }
    }
}

/// Makes a call and returns its result: the error as clients see it, or the response without cluster-specific fields.
pub async fn told(channel: &Channel, call: &Call, token: Option<&str>) -> String {
    match raw::call_as(channel, call.method, call.message.clone(), token).await {
        Ok(answer) => format!("ok {}", shown(call.method, answer)),
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
    }
}

fn shown(method: &str, answer: Bytes) -> String {
    let left_out: &[u32] = match method.rsplit('/').next().unwrap_or_default() {
        // Ids, sizes, pages, time that passes.
        "Status" | "MemberList" | "Hash" | "Snapshot" => return String::new(),
        "LeaseTimeToLive" => &[1, 3],
        "Authenticate" => &[1, 2],
        _ => &[1],
    };
    let mut rest = answer;
    let mut fields = Vec::new();
    while rest.has_remaining() {
        let whole = rest.clone();
        let (tag, wire_type) = decode_key(&mut rest).expect("an answer is protobuf");
        skip_field(wire_type, tag, &mut rest, DecodeContext::default()).expect("an answer is protobuf");
        if !left_out.contains(&tag) {
            fields.push(whole.slice(..whole.len() - rest.len()));
        }
    }
    if method.ends_with("/LeaseTimeToLive") {
        // Keys come in any order.
        fields.sort_unstable();
    }
    fields.concat().escape_ascii().to_string()
}

/// Logs somebody in.
pub async fn log_in(channel: &Channel, name: &str, password: &str) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
    let answer = raw::call_as(channel, "/etcdserverpb.Auth/Authenticate", request.encode_to_vec(), None).await?;
    Ok(pb::AuthenticateResponse::decode(answer).expect("an answer is protobuf").token)
}

/// Logs in like [`log_in`], while a member starts.
pub async fn log_in_when_ready(channel: &Channel, name: &str, password: &str) -> String {
    let deadline = HangDeadline::after(std::time::Duration::from_secs(120));
    loop {
        match log_in(channel, name, password).await {
            Ok(token) => return token,
            // A connection from before the restart fails first.
            Err(status) if is_of_transport(&status) && !deadline.has_passed() => {
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
            Err(status) => panic!("{name} can't log in: {status}"),
        }
    }
}

fn is_of_transport(status: &Status) -> bool {
    status.code() == Code::Unavailable || std::error::Error::source(status).is_some()
}

pub fn add_user(name: &str, password: &str) -> Call {
    let options = Some(UserAddOptions { no_password: password.is_empty() });
    let request = pb::AuthUserAddRequest {
        name: name.to_owned(),
        password: password.to_owned(),
        options,
        ..pb::AuthUserAddRequest::default()
    };
    Call::new("/etcdserverpb.Auth/UserAdd", &request)
}

pub fn grant_role(user: &str, role: &str) -> Call {
    let request = pb::AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
    Call::new("/etcdserverpb.Auth/UserGrantRole", &request)
}

pub fn add_role(name: &str) -> Call {
    Call::new("/etcdserverpb.Auth/RoleAdd", &pb::AuthRoleAddRequest { name: name.to_owned() })
}

pub fn grant_permission(role: &str, kind: permission::Type, key: &str, range_end: &str) -> Call {
    let perm =
        Permission { perm_type: kind.into(), key: key.to_owned().into(), range_end: range_end.to_owned().into() };
    let request = pb::AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(perm) };
    Call::new("/etcdserverpb.Auth/RoleGrantPermission", &request)
}

pub fn enable() -> Call {
    Call::new("/etcdserverpb.Auth/AuthEnable", &pb::AuthEnableRequest {})
}

pub fn delete_user(name: &str) -> Call {
    Call::new("/etcdserverpb.Auth/UserDelete", &pb::AuthUserDeleteRequest { name: name.to_owned() })
}

pub fn revoke_role(user: &str, role: &str) -> Call {
    let request = pb::AuthUserRevokeRoleRequest { name: user.to_owned(), role: role.to_owned() };
    Call::new("/etcdserverpb.Auth/UserRevokeRole", &request)
}

/// Makes calls that must succeed.
pub async fn make_all(channel: &Channel, calls: &[Call], token: Option<&str>) {
    for call in calls {
        let answer = told(channel, call, token).await;
        assert!(answer.starts_with("ok"), "{}: {answer}", call.method);
    }
}

/// Makes a call that must succeed as root, whose password is `root`, with a new token.
pub async fn as_root(channel: &Channel, call: &Call) -> Bytes {
    let deadline = HangDeadline::after(std::time::Duration::from_secs(60));
    loop {
        let token = log_in(channel, "root", "root").await.expect("root can log in");
        match raw::call_as(channel, call.method, call.message.clone(), Some(&token)).await {
            // On a busy machine a short-lived token may end before it is used.
            Err(status) if status.code() == Code::Unauthenticated && !deadline.has_passed() => {}
            answer => return answer.expect("root may make the call"),
        }
    }
}
