//! The table of gRPC methods, with their paths and streaming types. etcd's services come first, then Kuorum's own.

use std::fmt;

/// The streaming type of a method.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StreamingType {
    Unary,
    /// A stream of requests and one response.
    ClientStream,
    /// One request and a stream of responses.
    ServerStream,
    /// Streams in both directions.
    BidiStream,
}

/// A gRPC method that the server routes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Method {
    Range,
    Put,
    Txn,
    DeleteRange,
    Compact,
    RangeStream,
    Watch,
    LeaseGrant,
    LeaseRevoke,
    LeaseKeepAlive,
    LeaseTimeToLive,
    LeaseLeases,
    MemberAdd,
    MemberRemove,
    MemberUpdate,
    MemberList,
    MemberPromote,
    Alarm,
    Status,
    Defragment,
    Hash,
    HashKv,
    Snapshot,
    MoveLeader,
    Downgrade,
    AuthEnable,
    AuthDisable,
    AuthStatus,
    Authenticate,
    UserAdd,
    UserGet,
    UserList,
    UserDelete,
    UserChangePassword,
    UserGrantRole,
    UserRevokeRole,
    RoleAdd,
    RoleGet,
    RoleList,
    RoleDelete,
    RoleGrantPermission,
    RoleRevokePermission,
    Campaign,
    Proclaim,
    Leader,
    Observe,
    Resign,
    Lock,
    Unlock,
    HealthCheck,
    HealthList,
    HealthWatch,
    PluginUpload,
    PluginLoad,
    PluginList,
    PluginInspect,
    PluginSetMode,
    PluginRollback,
    PluginRemove,
    PluginTail,
    PluginRecord,
    BackupTake,
    BackupList,
    QuotaSet,
    QuotaShow,
}

/// Who may call a method while authentication is enabled, as in etcd.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MethodAccess {
    /// Any caller. Key permissions decide, or the response is public.
    Anyone,
    /// Any authenticated user.
    Authenticated,
    /// Users with the role `root`.
    Root,
}

/// One entry for each method, in the order of the enum.
const TABLE: [(Method, &str, StreamingType); 65] = {
    use Method::*;
    use StreamingType::{BidiStream, ClientStream, ServerStream, Unary};
    [
        (Range, "/etcdserverpb.KV/Range", Unary),
        (Put, "/etcdserverpb.KV/Put", Unary),
        (Txn, "/etcdserverpb.KV/Txn", Unary),
        (DeleteRange, "/etcdserverpb.KV/DeleteRange", Unary),
        (Compact, "/etcdserverpb.KV/Compact", Unary),
        (RangeStream, "/etcdserverpb.KV/RangeStream", ServerStream),
        (Watch, "/etcdserverpb.Watch/Watch", BidiStream),
        (LeaseGrant, "/etcdserverpb.Lease/LeaseGrant", Unary),
        (LeaseRevoke, "/etcdserverpb.Lease/LeaseRevoke", Unary),
        (LeaseKeepAlive, "/etcdserverpb.Lease/LeaseKeepAlive", BidiStream),
        (LeaseTimeToLive, "/etcdserverpb.Lease/LeaseTimeToLive", Unary),
        (LeaseLeases, "/etcdserverpb.Lease/LeaseLeases", Unary),
        (MemberAdd, "/etcdserverpb.Cluster/MemberAdd", Unary),
        (MemberRemove, "/etcdserverpb.Cluster/MemberRemove", Unary),
        (MemberUpdate, "/etcdserverpb.Cluster/MemberUpdate", Unary),
        (MemberList, "/etcdserverpb.Cluster/MemberList", Unary),
        (MemberPromote, "/etcdserverpb.Cluster/MemberPromote", Unary),
        (Alarm, "/etcdserverpb.Maintenance/Alarm", Unary),
        (Status, "/etcdserverpb.Maintenance/Status", Unary),
        (Defragment, "/etcdserverpb.Maintenance/Defragment", Unary),
        (Hash, "/etcdserverpb.Maintenance/Hash", Unary),
        (HashKv, "/etcdserverpb.Maintenance/HashKV", Unary),
        (Snapshot, "/etcdserverpb.Maintenance/Snapshot", ServerStream),
        (MoveLeader, "/etcdserverpb.Maintenance/MoveLeader", Unary),
        (Downgrade, "/etcdserverpb.Maintenance/Downgrade", Unary),
        (AuthEnable, "/etcdserverpb.Auth/AuthEnable", Unary),
        (AuthDisable, "/etcdserverpb.Auth/AuthDisable", Unary),
        (AuthStatus, "/etcdserverpb.Auth/AuthStatus", Unary),
        (Authenticate, "/etcdserverpb.Auth/Authenticate", Unary),
        (UserAdd, "/etcdserverpb.Auth/UserAdd", Unary),
        (UserGet, "/etcdserverpb.Auth/UserGet", Unary),
        (UserList, "/etcdserverpb.Auth/UserList", Unary),
        (UserDelete, "/etcdserverpb.Auth/UserDelete", Unary),
        (UserChangePassword, "/etcdserverpb.Auth/UserChangePassword", Unary),
        (UserGrantRole, "/etcdserverpb.Auth/UserGrantRole", Unary),
        (UserRevokeRole, "/etcdserverpb.Auth/UserRevokeRole", Unary),
        (RoleAdd, "/etcdserverpb.Auth/RoleAdd", Unary),
        (RoleGet, "/etcdserverpb.Auth/RoleGet", Unary),
        (RoleList, "/etcdserverpb.Auth/RoleList", Unary),
        (RoleDelete, "/etcdserverpb.Auth/RoleDelete", Unary),
        (RoleGrantPermission, "/etcdserverpb.Auth/RoleGrantPermission", Unary),
        (RoleRevokePermission, "/etcdserverpb.Auth/RoleRevokePermission", Unary),
        (Campaign, "/v3electionpb.Election/Campaign", Unary),
        (Proclaim, "/v3electionpb.Election/Proclaim", Unary),
        (Leader, "/v3electionpb.Election/Leader", Unary),
        (Observe, "/v3electionpb.Election/Observe", ServerStream),
        (Resign, "/v3electionpb.Election/Resign", Unary),
        (Lock, "/v3lockpb.Lock/Lock", Unary),
        (Unlock, "/v3lockpb.Lock/Unlock", Unary),
        (HealthCheck, "/grpc.health.v1.Health/Check", Unary),
        (HealthList, "/grpc.health.v1.Health/List", Unary),
        (HealthWatch, "/grpc.health.v1.Health/Watch", ServerStream),
        (PluginUpload, "/kuorum.v1.Plugins/Upload", ClientStream),
        (PluginLoad, "/kuorum.v1.Plugins/Load", ServerStream),
        (PluginList, "/kuorum.v1.Plugins/List", Unary),
        (PluginInspect, "/kuorum.v1.Plugins/Inspect", Unary),
        (PluginSetMode, "/kuorum.v1.Plugins/SetMode", Unary),
        (PluginRollback, "/kuorum.v1.Plugins/Rollback", Unary),
        (PluginRemove, "/kuorum.v1.Plugins/Remove", Unary),
        (PluginTail, "/kuorum.v1.Plugins/Tail", ServerStream),
        (PluginRecord, "/kuorum.v1.Plugins/Record", ServerStream),
        (BackupTake, "/kuorum.v1.Backups/Take", Unary),
        (BackupList, "/kuorum.v1.Backups/List", Unary),
        (QuotaSet, "/kuorum.v1.Plugins/SetQuota", Unary),
        (QuotaShow, "/kuorum.v1.Plugins/ShowQuota", Unary),
    ]
};

impl Method {
    pub const ALL: [Method; TABLE.len()] = {
        let mut all = [Method::Range; TABLE.len()];
        let mut number = 0;
        while number < TABLE.len() {
            all[number] = TABLE[number].0;
            number += 1;
        }
        all
    };

    /// The method with this path.
    // A linear scan is enough: most entries differ in length, and the most frequent methods come first.
    pub fn from_path(path: &str) -> Result<Method, UnknownMethod> {
        TABLE.iter().find(|entry| entry.1 == path).map(|entry| entry.0).ok_or_else(|| UnknownMethod::for_path(path))
    }

    /// The method's index in [`Method::ALL`].
    pub(crate) fn index(self) -> usize {
        self as usize
    }

    pub fn kind(self) -> StreamingType {
        TABLE[self.index()].2
    }

    pub fn access(self) -> MethodAccess {
        match self {
            // The permissions on the keys of the request or the lease decide.
            Method::Range
            | Method::Put
            | Method::Txn
            | Method::DeleteRange
            | Method::RangeStream
            | Method::Watch
            | Method::LeaseKeepAlive
            // The service decides: users may query themselves.
            | Method::AuthStatus
            | Method::Authenticate
            | Method::UserGet
            | Method::RoleGet
            // These consist of other calls, which are checked.
            | Method::Campaign
            | Method::Proclaim
            | Method::Leader
            | Method::Observe
            | Method::Resign
            | Method::Lock
            | Method::Unlock
            | Method::HealthCheck
            | Method::HealthList
            | Method::HealthWatch => MethodAccess::Anyone,
            Method::LeaseGrant
            | Method::LeaseRevoke
            | Method::LeaseTimeToLive
            | Method::LeaseLeases
            | Method::MemberList
            // The service lets only root raise and clear alarms.
            | Method::Alarm
            | Method::Status => MethodAccess::Authenticated,
            Method::Compact
            | Method::MemberAdd
            | Method::MemberRemove
            | Method::MemberUpdate
            | Method::MemberPromote
            | Method::Defragment
            | Method::Hash
            | Method::HashKv
            | Method::Snapshot
            | Method::MoveLeader
            | Method::Downgrade
            | Method::AuthEnable
            | Method::AuthDisable
            | Method::UserAdd
            | Method::UserList
            | Method::UserDelete
            | Method::UserChangePassword
            | Method::UserGrantRole
            | Method::UserRevokeRole
            | Method::RoleAdd
            | Method::RoleList
            | Method::RoleDelete
            | Method::RoleGrantPermission
            | Method::RoleRevokePermission
            | Method::PluginUpload
            | Method::PluginLoad
            | Method::PluginList
            | Method::PluginInspect
            | Method::PluginSetMode
            | Method::PluginRollback
            | Method::PluginRemove
            | Method::PluginTail
            | Method::PluginRecord
            | Method::BackupTake
            | Method::BackupList
            | Method::QuotaSet
            | Method::QuotaShow => MethodAccess::Root,
        }
    }

    /// Whether a learner serves the method (etcd: isRPCSupportedForLearner). The handler of `Range` also checks that the read
    /// is serializable.
    pub fn is_for_learners(self) -> bool {
        matches!(self, Method::Range | Method::Status | Method::Snapshot)
    }

    /// Whether the method returns stored data, which a member with corrupt data must not serve.
    pub fn reads_keys(self) -> bool {
        matches!(self, Method::Range | Method::RangeStream | Method::Txn | Method::Watch | Method::Snapshot)
    }

    /// The service's full name.
    pub fn service(self) -> &'static str {
        self.parts().0
    }

    /// The name within the service.
    pub fn name(self) -> &'static str {
        self.parts().1
    }

    /// Whether `name` is the method's name, its service's short name, or its path.
    pub fn has_name(self, name: &str) -> bool {
        let (service, method) = self.parts();
        let short = service.rsplit('.').next().unwrap_or_default();
        [method, short, TABLE[self.index()].1].contains(&name)
    }

    fn parts(self) -> (&'static str, &'static str) {
        split(TABLE[self.index()].1).expect("every path of the table has two parts")
    }
}

fn split(path: &str) -> Option<(&str, &str)> {
    path.strip_prefix('/').unwrap_or(path).rsplit_once('/')
}

/// Why a path matches no method. The messages are grpc-go's.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UnknownMethod {
    Malformed(String),
    Service(String),
    Method { service: String, method: String },
}

impl UnknownMethod {
    fn for_path(path: &str) -> UnknownMethod {
        match split(path) {
            None => UnknownMethod::Malformed(path.to_owned()),
            Some((service, method)) if Method::ALL.iter().any(|known| known.service() == service) => {
                UnknownMethod::Method { service: service.to_owned(), method: method.to_owned() }
            }
            Some((service, _)) => UnknownMethod::Service(service.to_owned()),
        }
    }
}

impl fmt::Display for UnknownMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UnknownMethod::Malformed(path) => write!(f, "malformed method name: {path:?}"),
            UnknownMethod::Service(service) => write!(f, "unknown service {service}"),
            UnknownMethod::Method { service, method } => write!(f, "unknown method {method} for service {service}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_in_the_order_of_the_enum() {
        for (number, (method, path, kind)) in TABLE.into_iter().enumerate() {
            assert_eq!(method.index(), number, "{path}");
            assert_eq!(method.kind(), kind);
            assert_eq!(Method::from_path(path), Ok(method));
            assert_eq!(format!("/{}/{}", method.service(), method.name()), path);
        }
    }

    #[test]
    fn an_unknown_path_is_refused_with_etcds_message() {
        let refusal = |path: &str| Method::from_path(path).unwrap_err().to_string();
        // Seen on etcd 3.7.3.
        assert_eq!(refusal("/etcdserverpb.KV/Nope"), "unknown method Nope for service etcdserverpb.KV");
        assert_eq!(refusal("/foo.Bar/Nope"), "unknown service foo.Bar");
        assert_eq!(refusal("/foo"), "malformed method name: \"/foo\"");
    }
}
