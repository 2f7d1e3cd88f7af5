//! `outbound-http`: requests to the servers that a plugin was granted.

use super::bytes_of;
use crate::bindings::kuorum::policy::outbound_http::{Host, HttpError, Request, Response};
use crate::external::HttpFailure;
use crate::instance::{CallKind, HostState};

impl Host for HostState {
    fn send(&mut self, request: Request) -> wasmtime::Result<Result<Response, HttpError>> {
        let pause = self.call.backoff.before(&request);
        let texts = request.grant.len() + request.method.len() + request.path.len();
        // Backoff bounds the retries. Their bodies are not charged, or a large part could be retried only a few times.
        let is_free = self.call.backoff.is_retry() && self.call.kind == CallKind::BackupTarget;
        self.count_host_call(if is_free { 0 } else { texts + bytes_of(&request.headers) + request.body.len() })?;
        let outcome = self.external_io(|state| {
            std::thread::sleep(pause);
            let Some(server) = state.plugin.access.server(&request.grant) else {
                return Err(HttpFailure::denied(format!("the server {:?} is not granted", request.grant)));
            };
            state.read_ahead.send(server, &request).map_err(|failure| {
                let text = format!("{} {} {}: {}", request.method, server.authority(), request.path, failure.text);
                if failure.lacks_credentials { failure } else { HttpFailure { text, ..failure } }
            })
        })?;
        match outcome.unwrap_or_else(|| Err(HttpFailure::denied("only backup target plugins may send HTTP requests"))) {
            Ok(response) => {
                self.call.backoff.after(&response);
                self.call.http_failure = None;
                self.count_copied(bytes_of(&response.headers) + response.body.len())?;
                Ok(Ok(response))
            }
            Err(failure) => {
                self.log_io_error("a plugin's HTTP request failed", &failure.text);
                Ok(Err(self.call.http_failure.insert(failure).error))
            }
        }
    }
}
