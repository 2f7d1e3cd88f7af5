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
    pub const ALL: [Self; TABLE.len()] = {
        let mut all = [Self::Range; TABLE.len()];
        let mut number = 0;
        while number < TABLE.len() {
            all[number] = TABLE[number].0;
            number += 1;
        }
        all
    };

    /// The method with this path.
    // A linear scan is enough: most entries differ in length, and the most frequent methods come first.
    pub fn from_path(path: &str) -> Result<Self, UnknownMethod> {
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
            Self::Range
            | Self::Put
            | Self::Txn
            | Self::DeleteRange
            | Self::RangeStream
            | Self::Watch
            | Self::LeaseKeepAlive
            // The service decides: users may query themselves.
            | Self::AuthStatus
            | Self::Authenticate
            | Self::UserGet
            | Self::RoleGet
            // These consist of other calls, which are checked.
            | Self::Campaign
            | Self::Proclaim
            | Self::Leader
            | Self::Observe
            | Self::Resign
            | Self::Lock
            | Self::Unlock
            | Self::HealthCheck
            | Self::HealthList
            | Self::HealthWatch => MethodAccess::Anyone,
            Self::LeaseGrant
            | Self::LeaseRevoke
            | Self::LeaseTimeToLive
            | Self::LeaseLeases
            | Self::MemberList
            // The service lets only root raise and clear alarms.
            | Self::Alarm
            | Self::Status => MethodAccess::Authenticated,
            Self::Compact
            | Self::MemberAdd
            | Self::MemberRemove
            | Self::MemberUpdate
            | Self::MemberPromote
            | Self::Defragment
            | Self::Hash
            | Self::HashKv
            | Self::Snapshot
            | Self::MoveLeader
            | Self::Downgrade
            | Self::AuthEnable
            | Self::AuthDisable
            | Self::UserAdd
            | Self::UserList
            | Self::UserDelete
            | Self::UserChangePassword
            | Self::UserGrantRole
            | Self::UserRevokeRole
            | Self::RoleAdd
            | Self::RoleList
            | Self::RoleDelete
            | Self::RoleGrantPermission
            | Self::RoleRevokePermission
            | Self::PluginUpload
            | Self::PluginLoad
            | Self::PluginList
            | Self::PluginInspect
            | Self::PluginSetMode
            | Self::PluginRollback
            | Self::PluginRemove
            | Self::PluginTail
            | Self::PluginRecord
            | Self::BackupTake
            | Self::BackupList
            | Self::QuotaSet
            | Self::QuotaShow => MethodAccess::Root,
        }
    }

    /// Whether a learner serves the method (etcd: isRPCSupportedForLearner). The handler of `Range` also checks that the read
    /// is serializable.
    pub fn is_for_learners(self) -> bool {
        matches!(self, Self::Range | Self::Status | Self::Snapshot)
    }

    /// Whether the method returns stored data, which a member with corrupt data must not serve.
    pub fn reads_keys(self) -> bool {
        matches!(self, Self::Range | Self::RangeStream | Self::Txn | Self::Watch | Self::Snapshot)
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
    fn for_path(path: &str) -> Self {
        match split(path) {
            None => Self::Malformed(path.to_owned()),
            Some((service, method)) if Method::ALL.iter().any(|known| known.service() == service) => {
                Self::Method { service: service.to_owned(), method: method.to_owned() }
            }
            Some((service, _)) => Self::Service(service.to_owned()),
        }
    }
}

impl fmt::Display for UnknownMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed(path) => write!(f, "malformed method name: {path:?}"),
            Self::Service(service) => write!(f, "unknown service {service}"),
            Self::Method { service, method } => write!(f, "unknown method {method} for service {service}"),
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
