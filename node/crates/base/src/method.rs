//! The table of gRPC methods, with their paths, streaming types and access. etcd's services come first, then Kuorum's
//! own.

use std::fmt;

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

/// Declares the enum and its table from one list.
macro_rules! methods {
    ($(($method:ident, $path:literal, $kind:ident, $access:ident),)*) => {
        /// A gRPC method that the server routes.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        #[repr(u8)]
        pub enum Method { $($method,)* }

        impl Method {
            pub const ALL: [Self; TABLE.len()] = [$(Self::$method,)*];
        }

        const TABLE: &[(Method, &str, StreamingType, MethodAccess)] =
            &[$((Method::$method, $path, StreamingType::$kind, MethodAccess::$access),)*];
    };
}

// Some methods that anyone may call are checked later. For KV, Keys, `Watch` and `LeaseKeepAlive`, the permissions
// on the keys of the request or the lease decide. For Auth the service decides: users may query themselves. Elections
// and locks consist of other calls, which are checked. Likewise, the service lets only root raise and clear alarms.
// The service Monitor checks the caller's roles for `MonitorStatus`, since they decide what the answer contains.
methods! {
    (Range, "/etcdserverpb.KV/Range", Unary, Anyone),
    (Put, "/etcdserverpb.KV/Put", Unary, Anyone),
    (Txn, "/etcdserverpb.KV/Txn", Unary, Anyone),
    (DeleteRange, "/etcdserverpb.KV/DeleteRange", Unary, Anyone),
    (Compact, "/etcdserverpb.KV/Compact", Unary, Root),
    (RangeStream, "/etcdserverpb.KV/RangeStream", ServerStream, Anyone),
    (Watch, "/etcdserverpb.Watch/Watch", BidiStream, Anyone),
    (LeaseGrant, "/etcdserverpb.Lease/LeaseGrant", Unary, Authenticated),
    (LeaseRevoke, "/etcdserverpb.Lease/LeaseRevoke", Unary, Authenticated),
    (LeaseKeepAlive, "/etcdserverpb.Lease/LeaseKeepAlive", BidiStream, Anyone),
    (LeaseTimeToLive, "/etcdserverpb.Lease/LeaseTimeToLive", Unary, Authenticated),
    (LeaseLeases, "/etcdserverpb.Lease/LeaseLeases", Unary, Authenticated),
    (MemberAdd, "/etcdserverpb.Cluster/MemberAdd", Unary, Root),
    (MemberRemove, "/etcdserverpb.Cluster/MemberRemove", Unary, Root),
    (MemberUpdate, "/etcdserverpb.Cluster/MemberUpdate", Unary, Root),
    (MemberList, "/etcdserverpb.Cluster/MemberList", Unary, Authenticated),
    (MemberPromote, "/etcdserverpb.Cluster/MemberPromote", Unary, Root),
    (Alarm, "/etcdserverpb.Maintenance/Alarm", Unary, Authenticated),
    (Status, "/etcdserverpb.Maintenance/Status", Unary, Authenticated),
    (Defragment, "/etcdserverpb.Maintenance/Defragment", Unary, Root),
    (Hash, "/etcdserverpb.Maintenance/Hash", Unary, Root),
    (HashKv, "/etcdserverpb.Maintenance/HashKV", Unary, Root),
    (Snapshot, "/etcdserverpb.Maintenance/Snapshot", ServerStream, Root),
    (MoveLeader, "/etcdserverpb.Maintenance/MoveLeader", Unary, Root),
    (Downgrade, "/etcdserverpb.Maintenance/Downgrade", Unary, Root),
    (AuthEnable, "/etcdserverpb.Auth/AuthEnable", Unary, Root),
    (AuthDisable, "/etcdserverpb.Auth/AuthDisable", Unary, Root),
    (AuthStatus, "/etcdserverpb.Auth/AuthStatus", Unary, Anyone),
    (Authenticate, "/etcdserverpb.Auth/Authenticate", Unary, Anyone),
    (UserAdd, "/etcdserverpb.Auth/UserAdd", Unary, Root),
    (UserGet, "/etcdserverpb.Auth/UserGet", Unary, Anyone),
    (UserList, "/etcdserverpb.Auth/UserList", Unary, Root),
    (UserDelete, "/etcdserverpb.Auth/UserDelete", Unary, Root),
    (UserChangePassword, "/etcdserverpb.Auth/UserChangePassword", Unary, Root),
    (UserGrantRole, "/etcdserverpb.Auth/UserGrantRole", Unary, Root),
    (UserRevokeRole, "/etcdserverpb.Auth/UserRevokeRole", Unary, Root),
    (RoleAdd, "/etcdserverpb.Auth/RoleAdd", Unary, Root),
    (RoleGet, "/etcdserverpb.Auth/RoleGet", Unary, Anyone),
    (RoleList, "/etcdserverpb.Auth/RoleList", Unary, Root),
    (RoleDelete, "/etcdserverpb.Auth/RoleDelete", Unary, Root),
    (RoleGrantPermission, "/etcdserverpb.Auth/RoleGrantPermission", Unary, Root),
    (RoleRevokePermission, "/etcdserverpb.Auth/RoleRevokePermission", Unary, Root),
    (Campaign, "/v3electionpb.Election/Campaign", Unary, Anyone),
    (Proclaim, "/v3electionpb.Election/Proclaim", Unary, Anyone),
    (Leader, "/v3electionpb.Election/Leader", Unary, Anyone),
    (Observe, "/v3electionpb.Election/Observe", ServerStream, Anyone),
    (Resign, "/v3electionpb.Election/Resign", Unary, Anyone),
    (Lock, "/v3lockpb.Lock/Lock", Unary, Anyone),
    (Unlock, "/v3lockpb.Lock/Unlock", Unary, Anyone),
    (HealthCheck, "/grpc.health.v1.Health/Check", Unary, Anyone),
    (HealthList, "/grpc.health.v1.Health/List", Unary, Anyone),
    (HealthWatch, "/grpc.health.v1.Health/Watch", ServerStream, Anyone),
    (PluginUpload, "/kuorum.v1.Plugins/Upload", ClientStream, Root),
    (PluginLoad, "/kuorum.v1.Plugins/Load", ServerStream, Root),
    (PluginList, "/kuorum.v1.Plugins/List", Unary, Root),
    (PluginInspect, "/kuorum.v1.Plugins/Inspect", Unary, Root),
    (PluginSetMode, "/kuorum.v1.Plugins/SetMode", Unary, Root),
    (PluginRollback, "/kuorum.v1.Plugins/Rollback", Unary, Root),
    (PluginRemove, "/kuorum.v1.Plugins/Remove", Unary, Root),
    (PluginTail, "/kuorum.v1.Plugins/Tail", ServerStream, Root),
    (PluginRecord, "/kuorum.v1.Plugins/Record", ServerStream, Root),
    (PluginExport, "/kuorum.v1.Plugins/Export", ServerStream, Root),
    (BackupTake, "/kuorum.v1.Backups/Take", Unary, Root),
    (BackupList, "/kuorum.v1.Backups/List", Unary, Root),
    (QuotaSet, "/kuorum.v1.Plugins/SetQuota", Unary, Root),
    (QuotaShow, "/kuorum.v1.Plugins/ShowQuota", Unary, Root),
    (UpgradeStatus, "/kuorum.v1.Upgrade/Status", Unary, Root),
    (UpgradeFinalize, "/kuorum.v1.Upgrade/Finalize", Unary, Root),
    (PluginTrial, "/kuorum.v1.Plugins/Trial", Unary, Root),
    (PluginDescribe, "/kuorum.v1.Plugins/Describe", Unary, Root),
    (KeysChildren, "/kuorum.v1.Keys/Children", Unary, Anyone),
    (KeysSearch, "/kuorum.v1.Keys/Search", Unary, Anyone),
    (KeysHistory, "/kuorum.v1.Keys/History", Unary, Anyone),
    (KeysMoment, "/kuorum.v1.Keys/Moment", Unary, Authenticated),
    (KeysLog, "/kuorum.v1.Keys/Log", Unary, Anyone),
    (KeysDiff, "/kuorum.v1.Keys/Diff", Unary, Anyone),
    (MonitorStatus, "/kuorum.v1.Monitor/Status", Unary, Authenticated),
    (MonitorTop, "/kuorum.v1.Monitor/Top", Unary, Authenticated),
    (MonitorRefusals, "/kuorum.v1.Monitor/Refusals", Unary, Authenticated),
    (MonitorIdentity, "/kuorum.v1.Monitor/Identity", Unary, Anyone),
    (PluginTryUpload, "/kuorum.v1.Plugins/TryUpload", ClientStream, Root),
    (PluginReleaseHistory, "/kuorum.v1.Plugins/ReleaseHistory", Unary, Root),
}

impl Method {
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
        TABLE[self.index()].3
    }

    /// Whether a learner serves the method (etcd: isRPCSupportedForLearner). The handler of `Range` also checks that
    /// the read is serializable.
    pub fn is_for_learners(self) -> bool {
        matches!(self, Self::Range | Self::Status | Self::Snapshot) || self.is_monitoring()
    }

    /// Whether the method belongs to the service `kuorum.v1.Monitor`.
    pub fn is_monitoring(self) -> bool {
        matches!(self, Self::MonitorStatus | Self::MonitorTop | Self::MonitorRefusals | Self::MonitorIdentity)
    }

    /// Whether the method returns stored data, which a member with corrupt data must not serve.
    pub fn reads_keys(self) -> bool {
        matches!(self, Self::Range | Self::RangeStream | Self::Txn | Self::Watch | Self::Snapshot)
            || matches!(
                self,
                Self::KeysChildren | Self::KeysSearch | Self::KeysHistory | Self::KeysLog | Self::KeysDiff
            )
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
        for (number, (method, path, kind, access)) in TABLE.iter().copied().enumerate() {
            assert_eq!(method.index(), number, "{path}");
            assert_eq!((method.kind(), method.access()), (kind, access));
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
