//! The request of an admission call, as a script sees it.
//!
//! Making its objects would cost more than most checks. So they are made once, before the snapshot, which blanks them
//! after each call. A request has only its operations. Few scripts read its other fields, so its prototype gets each
//! from [`detail`].

use std::cell::Cell;
use std::ptr;

use kuorum_plugin_sdk::admission::{Op, PutOp, Request};
use rquickjs::{Array, Atom, Ctx, Exception, Object, Persistent, Result, Value};

use crate::inputs::{Input as _, define, fill};

/// A put among this many first operations has a blank object. Other operations get new ones.
const BLANK_PUTS_MAX: usize = 8;

thread_local! {
    /// Null outside of [`with_current`].
    static CURRENT: Cell<*const Request> = const { Cell::new(ptr::null()) };
}

/// Makes a request available to [`read`] while `call` runs.
pub(crate) fn with_current<T>(request: &Request, call: impl FnOnce() -> T) -> T {
    CURRENT.set(request);
    let outcome = call();
    CURRENT.set(ptr::null());
    outcome
}

pub(crate) fn is_current() -> bool {
    !CURRENT.get().is_null()
}

#[expect(unsafe_code, reason = "a copy of the request would allocate for each key and value")]
pub(crate) fn read<T>(js: &Ctx<'_>, read: impl FnOnce(&Request) -> Result<T>) -> Result<T> {
    // SAFETY: `with_current` borrows the request as long as the pointer is set. A panic ends the instance.
    let request = unsafe { CURRENT.get().as_ref() };
    read(request.ok_or_else(|| Exception::throw_type(js, "only check has a request"))?)
}

pub(crate) struct BlankRequest {
    request: Persistent<Object<'static>>,
    /// The request's operations. It starts with the first of `puts`.
    ops: Persistent<Array<'static>>,
    puts: Vec<Persistent<Object<'static>>>,
    op_prototype: Persistent<Object<'static>>,
    /// The names of the fields that differ in each put.
    key: Persistent<Atom<'static>>,
    value_bytes: Persistent<Atom<'static>>,
}

impl BlankRequest {
    pub(crate) fn new<'js>(js: &Ctx<'js>, prelude: &Object<'js>) -> Result<Self> {
        let (request_prototype, op_prototype) = (prelude.get("request")?, prelude.get("op")?);
        let blank = Op::Put(PutOp { key: Vec::new(), value_bytes: 0, value: None, lease: 0, prev_kv: false });
        let puts: Vec<Object> =
            (0..BLANK_PUTS_MAX).map(|index| new_op(&op_prototype, index, &blank)).collect::<Result<_>>()?;
        let (request, ops) = (Object::new_proto(js.clone(), Some(&request_prototype))?, Array::new(js.clone())?);
        ops.set(0, puts[0].clone())?;
        define(&request, "ops", ops.clone())?;
        Ok(Self {
            request: Persistent::save(js, request),
            ops: Persistent::save(js, ops),
            puts: puts.into_iter().map(|put| Persistent::save(js, put)).collect(),
            op_prototype: Persistent::save(js, op_prototype),
            key: Persistent::save(js, Atom::from_str(js.clone(), "key")?),
            value_bytes: Persistent::save(js, Atom::from_str(js.clone(), "valueBytes")?),
        })
    }

    /// Fills in a request. The snapshot must have been restored since the last one.
    pub(crate) fn fill<'js>(&self, js: &Ctx<'js>, request: &Request) -> Result<Value<'js>> {
        if request.ops.is_empty() {
            self.ops.clone().restore(js)?.as_object().set("length", 0)?;
        }
        for (index, op) in request.ops.iter().enumerate() {
            let object = match (op, self.puts.get(index)) {
                (Op::Put(put), Some(blank)) => self.fill_put(blank.clone().restore(js)?, put)?,
                _ => new_op(&self.op_prototype.clone().restore(js)?, index, op)?,
            };
            if !matches!((index, op), (0, Op::Put(_))) {
                self.ops.clone().restore(js)?.set(index, object)?;
            }
        }
        Ok(self.request.clone().restore(js)?.into_value())
    }

    fn fill_put<'js>(&self, object: Object<'js>, put: &PutOp) -> Result<Object<'js>> {
        let js = object.ctx();
        object.set(self.key.clone().restore(js)?, put.key.to_js(js)?)?;
        object.set(self.value_bytes.clone().restore(js)?, put.value_bytes)?;
        if put.lease != 0 {
            object.set("lease", put.lease.to_js(js)?)?;
        }
        if put.prev_kv {
            object.set("prevKv", true)?;
        }
        Ok(object)
    }
}

fn new_op<'js>(prototype: &Object<'js>, index: usize, op: &Op) -> Result<Object<'js>> {
    let object = Object::new_proto(prototype.ctx().clone(), Some(prototype))?;
    let kind = match op {
        Op::Put(_) => "put",
        Op::Delete(_) => "delete",
        Op::LeaseGrant(_) => "lease-grant",
    };
    define(&object, "index", index)?;
    define(&object, "type", kind)?;
    match op {
        Op::Put(put) => fill!(object, put; key, value_bytes as valueBytes, lease, prev_kv as prevKv),
        Op::Delete(delete) => fill!(object, delete; key, range_end as rangeEnd),
        Op::LeaseGrant(grant) => fill!(object, grant; id, ttl_s as ttlS),
    }
    Ok(object)
}

/// A field of the request, by its place in `DETAILS` of the prelude.
pub(crate) fn detail(js: Ctx<'_>, place: usize) -> Result<Value<'_>> {
    read(&js, |request| match place {
        0 => request.ctx.to_js(&js),
        1 => request.user.to_js(&js),
        2 => request.roles.to_js(&js),
        3 => request.cert_cn.to_js(&js),
        4 => request.peer.to_js(&js),
        5 => request.conditional.to_js(&js),
        _ => request.space.to_js(&js),
    })
}

/// All those fields, in a new object.
pub(crate) fn details(js: Ctx<'_>) -> Result<Object<'_>> {
    read(&js, |request| {
        let object = Object::new(js.clone())?;
        fill!(object, request; ctx, user, roles, cert_cn as certCn, peer, conditional, space);
        Ok(object)
    })
}
