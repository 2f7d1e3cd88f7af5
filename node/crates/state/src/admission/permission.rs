//! RBAC authorization of requests, with one check for every request type and nesting depth.
//!
//! The services call it before they call plugins, with this member's current users and leases. Apply calls it again
//! with the state as of the entry, and that result is authoritative.

use std::cell::OnceCell;

use kuorum_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op};

use crate::auth::{AuthError, AuthState, Author, KeyAccess, KeyRights};
use crate::lease::{LeaseId, Leases};

/// The authorization of one request. The user is looked up at the first key. A request without keys needs no
/// permission.
pub struct PermissionCheck<'a> {
    state: &'a AuthState,
    author: &'a Author,
    leases: &'a Leases,
    rights: OnceCell<Result<KeyRights<'a>, AuthError>>,
}

impl<'a> PermissionCheck<'a> {
    pub fn new(state: &'a AuthState, author: &'a Author, leases: &'a Leases) -> Self {
        PermissionCheck { state, author, leases, rights: OnceCell::new() }
    }

    pub fn put(&self, request: &PutRequest) -> Result<(), AuthError> {
        self.keys(KeyAccess::Write, &request.key, &[])?;
        // Attaching a key to a lease needs the same permission as revoking that lease.
        self.lease(KeyAccess::Write, LeaseId(request.lease))?;
        if request.prev_kv { self.keys(KeyAccess::Read, &request.key, &[]) } else { Ok(()) }
    }

    pub fn delete(&self, request: &DeleteRangeRequest) -> Result<(), AuthError> {
        self.keys(KeyAccess::Write, &request.key, &request.range_end)?;
        if request.prev_kv { self.keys(KeyAccess::Read, &request.key, &request.range_end) } else { Ok(()) }
    }

    /// Checks both branches at every depth, whichever is taken. Checks the compares too, because they reveal keys.
    pub fn txn(&self, request: &TxnRequest) -> Result<(), AuthError> {
        for compare in &request.compare {
            self.keys(KeyAccess::Read, &compare.key, &compare.range_end)?;
        }
        request.success.iter().chain(&request.failure).try_for_each(|operation| self.operation(operation))
    }

    fn operation(&self, operation: &RequestOp) -> Result<(), AuthError> {
        match &operation.request {
            Some(request_op::Request::RequestRange(range)) => self.keys(KeyAccess::Read, &range.key, &range.range_end),
            Some(request_op::Request::RequestPut(put)) => self.put(put),
            Some(request_op::Request::RequestDeleteRange(delete)) => self.delete(delete),
            Some(request_op::Request::RequestTxn(txn)) => self.txn(txn),
            None => Ok(()),
        }
    }

    pub fn keys(&self, access: KeyAccess, key: &[u8], range_end: &[u8]) -> Result<(), AuthError> {
        match self.rights()? {
            KeyRights::All => Ok(()),
            KeyRights::Some(permissions) if permissions.permits(access, key, range_end) => Ok(()),
            KeyRights::Some(_) => Err(AuthError::Denied),
        }
    }

    /// Checks every key attached to a lease. A lease that has no keys, or does not exist, needs no permission.
    pub fn lease(&self, access: KeyAccess, lease: LeaseId) -> Result<(), AuthError> {
        if lease.0 == 0 || !self.leases.has_keys(lease) {
            return Ok(());
        }
        match self.rights()? {
            KeyRights::All => Ok(()),
            KeyRights::Some(permissions) if self.leases.has_keys_within(lease, &permissions.keys(access)) => Ok(()),
            KeyRights::Some(_) => Err(AuthError::Denied),
        }
    }

    fn rights(&self) -> Result<KeyRights<'a>, AuthError> {
        *self.rights.get_or_init(|| self.state.rights(self.author))
    }
}
