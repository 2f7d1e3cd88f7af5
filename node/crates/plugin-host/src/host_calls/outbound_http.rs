//! `outbound-http`: requests to the servers that a plugin was granted.

use std::sync::Arc;

use kuorum_external::{GrantedServer, HttpFailure, Request, Response};

use super::bytes_of;
use crate::bindings::kuorum::policy::outbound_http::{self, Host, HttpError};
use crate::instance::{CallKind, HostState};

impl Host for HostState {
    fn send(
        &mut self,
        request: outbound_http::Request,
    ) -> wasmtime::Result<Result<outbound_http::Response, HttpError>> {
        let request = Request::from(request);
        match self.with_server(&request, |state, server| state.read_ahead.send(server, &request))? {
            Ok(response) => self.received(response).map(Ok),
            Err(failure) => Ok(Err(self.http_failed(failure))),
        }
    }
}

impl HostState {
    /// Counts a request, backs off if that is due, and runs `work` with the granted server.
    pub(super) fn with_server<T>(
        &mut self,
        request: &Request,
        work: impl FnOnce(&mut Self, &Arc<GrantedServer>) -> Result<T, HttpFailure>,
    ) -> wasmtime::Result<Result<T, HttpFailure>> {
        match (&self.plugin.access.test_storage, request.method.as_str()) {
            (Some(test), "DELETE") => test.check_delete(&request.path)?,
            (Some(test), "PUT" | "POST") => test.note_write(&request.path),
            _ => {}
        }
        self.call.requests += 1;
        let pause = self.call.backoff.before(request);
        let texts = request.grant.len() + request.method.len() + request.path.len();
        // Backoff bounds the retries. Their bodies are not charged, or a large part could be retried only a few times.
        let is_free = self.call.backoff.is_retry() && self.call.kind == CallKind::BackupTarget;
        self.count_host_call(if is_free { 0 } else { texts + bytes_of(&request.headers) + request.body.len() })?;
        let outcome = self.external_io(|state| {
            std::thread::sleep(pause);
            let Some(server) = state.plugin.access.server(&request.grant).cloned() else {
                return Err(HttpFailure::denied(format!("the server {:?} is not granted", request.grant)));
            };
            work(state, &server).map_err(|failure| failure.within(&label(&server, request)))
        })?;
        Ok(outcome.unwrap_or_else(|| Err(only_targets())))
    }

    /// Records a response that the plugin gets.
    pub(super) fn received(&mut self, response: Response) -> wasmtime::Result<outbound_http::Response> {
        self.call.backoff.after(&response);
        self.call.http_failure = None;
        self.count_copied(bytes_of(&response.headers) + response.body.len())?;
        Ok(response.into())
    }

    /// Logs and records a failure. Returns its kind, which is all that the plugin learns.
    pub(super) fn http_failed(&mut self, failure: HttpFailure) -> HttpError {
        self.log_io_error("a plugin's HTTP request failed", &failure.text);
        self.call.http_failure.insert(failure).error.into()
    }
}

/// Returns the name of a request in messages.
pub(super) fn label(server: &GrantedServer, request: &Request) -> String {
    format!("{} {} {}", request.method, server.authority(), request.path)
}

pub(super) fn only_targets() -> HttpFailure {
    HttpFailure::denied("only backup target plugins may send HTTP requests")
}
