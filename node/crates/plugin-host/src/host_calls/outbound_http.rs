//! `outbound-http`: requests to the servers that a plugin was granted.

use super::bytes_of;
use crate::bindings::kuorum::policy::outbound_http::{Host, HttpError, Request, Response};
use crate::instance::{CallKind, State};
use crate::outside::Trouble;

impl Host for State {
    fn send(&mut self, request: Request) -> wasmtime::Result<Result<Response, HttpError>> {
        let pause = self.call.backoff.before(&request);
        let texts = request.grant.len() + request.method.len() + request.path.len();
        // Backoff bounds the retries. Their bodies are not charged, or a large part could be retried only a few times.
        let is_free = self.call.backoff.is_retry() && self.call.kind == CallKind::BackupTarget;
        self.count_host_call(if is_free { 0 } else { texts + bytes_of(&request.headers) + request.body.len() })?;
        let answer = self.outside(|state| {
            std::thread::sleep(pause);
            let Some(server) = state.plugin.reach.server(&request.grant) else {
                return Err(Trouble::denied(format!("the server {:?} is not granted", request.grant)));
            };
            state.ahead.send(server, &request).map_err(|trouble| {
                let text = format!("{} {} {}: {}", request.method, server.authority(), request.path, trouble.text);
                if trouble.lacks_credentials { trouble } else { Trouble { text, ..trouble } }
            })
        })?;
        match answer.unwrap_or_else(|| Err(Trouble::denied("only backup target plugins may send HTTP requests"))) {
            Ok(response) => {
                self.call.backoff.after(&response);
                self.call.trouble = None;
                self.count_handed(bytes_of(&response.headers) + response.body.len())?;
                Ok(Ok(response))
            }
            Err(trouble) => {
                self.tell_trouble("a plugin's HTTP request failed", &trouble.text);
                Ok(Err(self.call.trouble.insert(trouble).error))
            }
        }
    }
}
