//! A fake of the HTTP servers that a plugin calls.

use std::cell::RefCell;

use kuorum_plugin_support::headers;

use crate::host::outbound_http::{HttpError, Request, Response};

type Server = Box<dyn FnMut(&Request) -> Result<Response, HttpError>>;

thread_local! {
    static SERVER: RefCell<Option<Server>> = const { RefCell::new(None) };
}

/// Answers every request with `server` from now on. Before the first call all requests are denied.
pub fn answer(server: impl FnMut(&Request) -> Result<Response, HttpError> + 'static) {
    SERVER.set(Some(Box::new(server)));
}

pub(super) fn reset() {
    SERVER.set(None);
}

pub(crate) fn send(request: Request) -> Result<Response, HttpError> {
    SERVER.with_borrow_mut(|server| match server {
        Some(server) if headers::refused(request.headers).is_none() => {
            let mut answer = server(&request)?;
            answer.headers.iter_mut().for_each(|(name, _)| name.make_ascii_lowercase());
            Ok(answer)
        }
        _ => Err(HttpError::Denied),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_that_the_host_refuses_are_refused_in_tests() {
        answer(|_| Ok(Response { status: 200, headers: Vec::new(), body: Vec::new() }));
        let ask = |names: &[&str]| {
            let headers: Vec<_> = names.iter().map(|name| (*name, "a")).collect();
            send(Request { grant: "a", method: "PUT", path: "/a", headers: &headers, body: &[] }).is_ok()
        };
        assert!(ask(&["Content-Type", "x-a"]));
        for names in [&["Host"][..], &["x-a", "Proxy-Connection"], &["x-ms-copy-source"], &["x-a", "X-A"]] {
            assert!(!ask(names), "{names:?}");
        }
    }
}
