//! `kuorum console`: serves the console on loopback, and makes its calls with the CLI's certificate and user.
//!
//! Other users of the machine can reach the port. So a call needs the secret of this process, which a page gets in
//! exchange for a link that works once. A link stays in the browser's history, and the secret does not.

mod on_demand;
mod upstream;

use std::cell::RefCell;
use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::body::Body;
use axum::extract::Request;
use clap::Args;
use futures::stream::{FuturesUnordered, StreamExt as _};
use hyper::Response;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use kuorum_api::http::console;
use kuorum_base::clock::date;
use kuorum_client::access::ClusterFlags;
use kuorum_client::output::{self, OutputFormat};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio::net::{TcpListener, TcpStream};
use tonic::Code;

use self::upstream::Upstream;

/// The most open connections. A browser opens six. Further ones wait to be accepted.
const CONNECTIONS_MAX: usize = 256;
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
const SECRET_HEADER: &str = "x-kuorum-session";

#[derive(Args, Debug)]
pub(super) struct ConsoleArgs {
    /// The port on 127.0.0.1. With 0, the system chooses one.
    #[arg(long, default_value = "0")]
    port: u16,
    /// The format of the line with the link.
    #[arg(long, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
    #[command(flatten)]
    cluster: ClusterFlags,
}

struct Proxy {
    upstream: Upstream,
    url: String,
    output: OutputFormat,
    secret: String,
    /// The token of the last link that was printed.
    link: RefCell<String>,
}

pub(super) fn execute(ConsoleArgs { port, output, cluster }: ConsoleArgs) -> Result<()> {
    let members = cluster.resolve()?;
    kuorum_client::block_on(async {
        let upstream = Upstream::open(members).await?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
        let listener = listener.with_context(|| format!("port {port} can't be used; choose another with --port"))?;
        let url = format!("http://{}/console/", listener.local_addr()?);
        let proxy = Proxy { upstream, url, output, secret: random_token(), link: RefCell::default() };
        output::say("Open this link. It works once. To stop the console: Ctrl-C");
        proxy.print_new_link();
        let mut connections = FuturesUnordered::new();
        let mut renewing = std::pin::pin!(proxy.upstream.keep_renewing());
        loop {
            tokio::select! {
                never = &mut renewing => match never {},
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                    connections.push(proxy.serve(accepted.context("the console can't accept a connection")?.0));
                }
                Some(()) = connections.next() => {}
            }
        }
    })
}

fn random_token() -> String {
    format!("{:032x}", rand::random::<u128>())
}

impl Proxy {
    fn print_new_link(&self) {
        self.link.replace(random_token());
        let link = format!("{}#link={}", self.url, self.link.borrow());
        output::json_or_line(self.output, &json!({ "url": link }), &link);
    }

    async fn serve(&self, socket: TcpStream) {
        let service = service_fn(|request: hyper::Request<Incoming>| async {
            let call = |name, request| self.call(name, request);
            Ok::<_, Infallible>(console::serve(request.map(Body::new), console::is_loopback, call).await)
        });
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT);
        // A browser ends a stream by closing its connection.
        builder.serve_connection(TokioIo::new(socket), service).await.ok();
    }

    async fn call(&self, name: String, request: Request) -> Response<Body> {
        // Hashes are compared, so that the time says nothing about the secret.
        let shown = request.headers().get(SECRET_HEADER).map(|secret| Sha256::digest(secret.as_bytes()));
        let has = |secret: &str| shown == Some(Sha256::digest(secret));
        if name == "session" && has(&self.link.borrow()) {
            let now = date::text(kuorum_base::clock::unix_ms());
            output::say(&format!("The link was opened at {now}. For another tab, open this one:"));
            self.print_new_link();
            return console::success(json!({ "session": self.secret }).to_string());
        }
        if !has(&self.secret) {
            let text = "open the last link that `kuorum console` printed; each link works once";
            return console::refusal(Code::FailedPrecondition.into(), text);
        }
        let response = match console::method_named(&name) {
            Some(method) => self.upstream.call(method, request).await,
            None => Err(tonic::Status::not_found("the console has no such call")),
        };
        response.unwrap_or_else(|status| console::refusal(status.code().into(), status.message()))
    }
}
