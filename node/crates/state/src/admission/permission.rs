//! Permission: whether somebody may have what they ask for. One check for requests of every kind and depth.
//!
//! The services call it before they ask policies, with users and leases as this member knows them. Apply calls it again with
//! those as of the entry, and that counts.

use std::cell::OnceCell;

use kuorum_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op};

use crate::auth::{Access, Author, Refused, Rights, State};
use crate::lease::{LeaseId, Leases};

/// One request's author, looked up when the first key is asked for. A request that names no key is anybody's.
pub struct Check<'a> {
    state: &'a State,
    author: &'a Author,
    leases: &'a Leases,
    rights: OnceCell<Result<Rights<'a>, Refused>>,
}

impl<'a> Check<'a> {
    pub fn new(state: &'a State, author: &'a Author, leases: &'a Leases) -> Check<'a> {
        Check { state, author, leases, rights: OnceCell::new() }
    }

    pub fn put(&self, request: &PutRequest) -> Result<(), Refused> {
        self.keys(Access::Write, &request.key, &[])?;
        // Whoever can't end a lease must not bind a key to it.
        self.lease(Access::Write, LeaseId(request.lease))?;
        if request.prev_kv { self.keys(Access::Read, &request.key, &[]) } else { Ok(()) }
    }

    pub fn delete(&self, request: &DeleteRangeRequest) -> Result<(), Refused> {
        self.keys(Access::Write, &request.key, &request.range_end)?;
        if request.prev_kv { self.keys(Access::Read, &request.key, &request.range_end) } else { Ok(()) }
    }

    /// Checks both branches at every depth, whichever will be taken, and the compares, which tell of keys as well.
    pub fn txn(&self, request: &TxnRequest) -> Result<(), Refused> {
        for compare in &request.compare {
            self.keys(Access::Read, &compare.key, &compare.range_end)?;
        }
        request.success.iter().chain(&request.failure).try_for_each(|operation| self.operation(operation))
    }

    fn operation(&self, operation: &RequestOp) -> Result<(), Refused> {
        match &operation.request {
            Some(request_op::Request::RequestRange(range)) => self.keys(Access::Read, &range.key, &range.range_end),
            Some(request_op::Request::RequestPut(put)) => self.put(put),
            Some(request_op::Request::RequestDeleteRange(delete)) => self.delete(delete),
            Some(request_op::Request::RequestTxn(txn)) => self.txn(txn),
            None => Ok(()),
        }
    }

    pub fn keys(&self, access: Access, key: &[u8], range_end: &[u8]) -> Result<(), Refused> {
        match self.rights()? {
            Rights::All => Ok(()),
            Rights::Some(permissions) if permissions.permit(access, key, range_end) => Ok(()),
            Rights::Some(_) => Err(Refused::Denied),
        }
    }

    /// Checks every key that is attached to a lease. One without keys, or that does not exist, is anybody's.
    pub fn lease(&self, access: Access, lease: LeaseId) -> Result<(), Refused> {
        if lease.0 == 0 || !self.leases.has_keys(lease) {
            return Ok(());
        }
        match self.rights()? {
            Rights::All => Ok(()),
            Rights::Some(permissions) if self.leases.has_keys_within(lease, &permissions.keys(access)) => Ok(()),
            Rights::Some(_) => Err(Refused::Denied),
        }
    }

    fn rights(&self) -> Result<Rights<'a>, Refused> {
        *self.rights.get_or_init(|| self.state.rights(self.author))
    }
}
