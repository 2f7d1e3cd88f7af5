//! The field numbers of the protobuf messages that are read without prost. Each has the name of its field in `proto`.

/// The fields of `InternalRaftRequest`.
pub(super) mod request_tag {
    pub(crate) const ID: u32 = 1;
    /// A request of etcd's v2 API has its method here, and its later fields have other meanings.
    pub(crate) const V2_METHOD: u32 = 2;
    pub(crate) const RANGE: u32 = 3;
    pub(crate) const PUT: u32 = 4;
    pub(crate) const DELETE_RANGE: u32 = 5;
    pub(crate) const TXN: u32 = 6;
    pub(crate) const COMPACTION: u32 = 7;
    pub(crate) const LEASE_GRANT: u32 = 8;
    pub(crate) const LEASE_REVOKE: u32 = 9;
    pub(crate) const ALARM: u32 = 10;
    pub(crate) const LEASE_CHECKPOINT: u32 = 11;
    pub(crate) const HEADER: u32 = 100;
    pub(crate) const AUTH_ENABLE: u32 = 1000;
    pub(crate) const AUTH_DISABLE: u32 = 1011;
    pub(crate) const AUTHENTICATE: u32 = 1012;
    pub(crate) const AUTH_STATUS: u32 = 1013;
    pub(crate) const AUTH_USER_ADD: u32 = 1100;
    pub(crate) const AUTH_USER_DELETE: u32 = 1101;
    pub(crate) const AUTH_USER_GET: u32 = 1102;
    pub(crate) const AUTH_USER_CHANGE_PASSWORD: u32 = 1103;
    pub(crate) const AUTH_USER_GRANT_ROLE: u32 = 1104;
    pub(crate) const AUTH_USER_REVOKE_ROLE: u32 = 1105;
    pub(crate) const AUTH_USER_LIST: u32 = 1106;
    pub(crate) const AUTH_ROLE_LIST: u32 = 1107;
    pub(crate) const AUTH_ROLE_ADD: u32 = 1200;
    pub(crate) const AUTH_ROLE_DELETE: u32 = 1201;
    pub(crate) const AUTH_ROLE_GET: u32 = 1202;
    pub(crate) const AUTH_ROLE_GRANT_PERMISSION: u32 = 1203;
    pub(crate) const AUTH_ROLE_REVOKE_PERMISSION: u32 = 1204;
    pub(crate) const CLUSTER_VERSION_SET: u32 = 1300;
    pub(crate) const CLUSTER_MEMBER_ATTR_SET: u32 = 1301;
    pub(crate) const DOWNGRADE_INFO_SET: u32 = 1302;
    pub(crate) const DOWNGRADE_VERSION_TEST: u32 = 9900;
}

/// Some fields of `RequestHeader`.
pub(super) mod header_tag {
    pub(crate) const ID: u32 = 1;
    pub(crate) const USERNAME: u32 = 2;
    pub(crate) const AUTH_REVISION: u32 = 3;
    pub(crate) const POLICY_EPOCH: u32 = 2000;
    pub(crate) const READ_SET: u32 = 2001;
    pub(crate) const CATALOG: u32 = 2009;
    pub(crate) const OUTBOX: u32 = 2010;
}

/// The fields of `TxnRequest`.
pub(super) mod txn_tag {
    pub(crate) const COMPARE: u32 = 1;
    pub(crate) const SUCCESS: u32 = 2;
    pub(crate) const FAILURE: u32 = 3;
}

/// The fields of `RequestOp`.
pub(super) mod op_tag {
    pub(crate) const RANGE: u32 = 1;
    pub(crate) const PUT: u32 = 2;
    pub(crate) const DELETE_RANGE: u32 = 3;
    pub(crate) const TXN: u32 = 4;
}
