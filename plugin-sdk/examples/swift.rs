//! Stores backups in a container of OpenStack Swift. It logs in first, and again when its token is refused.
//!
//! The grant `auth` is the URL of the login, and `store` is the URL of the container. The key is in the members'
//! credentials file, so this plugin sees only the session token.

use kuorum_plugin_sdk::backup_target::Parts;
use kuorum_plugin_sdk::host::http_stream::{granted_path, path_segment};
use kuorum_plugin_sdk::host::outbound_http::{self, Request, Response};
use kuorum_plugin_sdk::{Failure, NoConfig, Plugin};

#[derive(Clone)]
struct Swift {
    token: Option<String>,
}

impl Plugin for Swift {
    type Config = NoConfig;

    fn new(_: NoConfig) -> Result<Self, Failure> {
        Ok(Self { token: None })
    }
}

impl Parts for Swift {
    fn put_part(&mut self, name: &str, bytes: &[u8]) -> Result<(), Failure> {
        self.send("PUT", &object_path(name)?, &[], bytes)?.require_success().map(drop)
    }

    fn list_parts(&mut self, prefix: &str) -> Result<Vec<String>, Failure> {
        let mut names: Vec<String> = Vec::new();
        // Each page begins after the last name of the previous page. The last page is empty.
        loop {
            let marker = path_segment(names.last().map_or("", String::as_str));
            let path = format!("{}?prefix={}&marker={marker}", granted_path("store")?, path_segment(prefix));
            let page = self.send("GET", &path, &[("accept", "text/plain")], &[])?.require_success()?;
            if page.body.is_empty() {
                return Ok(names);
            }
            names.extend(String::from_utf8_lossy(&page.body).lines().map(str::to_owned));
        }
    }

    fn get_part(&mut self, name: &str, offset: u64, max: u32) -> Result<Vec<u8>, Failure> {
        let range = format!("bytes={offset}-{}", offset + u64::from(max) - 1);
        let response = self.send("GET", &object_path(name)?, &[("range", &range)], &[])?;
        if response.status == 206 { Ok(response.body) } else { Err(response.to_failure()) }
    }

    fn delete_part(&mut self, name: &str) -> Result<(), Failure> {
        let response = self.send("DELETE", &object_path(name)?, &[], &[])?;
        if response.status == 404 { Ok(()) } else { response.require_success().map(drop) }
    }
}

impl Swift {
    /// Sends a request to the container, with the session token.
    fn send(&mut self, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Result<Response, Failure> {
        let send_with = |token: &str| {
            let headers = [headers, &[("x-auth-token", token)]].concat();
            outbound_http::send(Request { grant: "store", method, path, headers: &headers, body })
        };
        if let Some(token) = &self.token {
            let response = send_with(token)?;
            // A 401 means that the token has expired, or was revoked with its key.
            if response.status != 401 {
                return Ok(response);
            }
        }
        Ok(send_with(self.token.insert(log_in()?))?)
    }
}

/// Returns a new session token. The host adds the user and the key to this request.
fn log_in() -> Result<String, Failure> {
    let path = granted_path("auth")?;
    let request = Request { grant: "auth", method: "GET", path: &path, headers: &[], body: &[] };
    let response = outbound_http::send(request)?.require_success()?;
    let token = response.header("x-auth-token").map(str::to_owned);
    token.ok_or_else(|| Failure::Permanent("the response to the login has no X-Auth-Token".into()))
}

fn object_path(name: &str) -> Result<String, Failure> {
    Ok(format!("{}/{}", granted_path("store")?, path_segment(name)))
}

kuorum_plugin_sdk::export!(Swift: backup_target);
