//! The harness of the black-box suites.
//!
//! Every suite drives the built binary over loopback and never links the server. To test a claim like "as etcd does
//! it", a real etcd runs next to Kuorum. Both get the same requests, and the answers are compared as text.
//!
//! - [`subject`] and [`member`] run the processes under test, each killed by its own id, on [`ports`] that stay free.
//!   [`etcdctl`] and [`plugin_command`] run the command lines, and [`plugin_file`] makes plugins to load.
//! - [`certificates`] makes CAs, and certificates for members and clients.
//! - [`client`] has the gRPC clients of one member, and [`kv`] builds their requests. [`raw`] calls with the test's own
//!   bytes.
//! - [`eventually!`] waits for a condition, and [`hang`] decides when a wait has failed. [`files`] reads and copies
//!   data directories.
//! - [`names`] and [`request`] are the request language of the scripts. [`render`] writes answers so that two servers
//!   compare.
//! - [`side`] is one server that answers a script, and [`watch_log`] is one of its watch streams.
//! - [`script`] reads script files with expectations, and [`lockstep`] runs two sides step by step.
//! - [`generate`] makes random scripts from a seed. [`shrink`] finds the smallest script that still shows a
//!   difference.
//! - [`cluster`] has several members, [`network`] the links between them, and [`small_disk`] disks that can be
//!   filled. [`relay`] puts a member in another site.
//! - [`recorder`] runs clients and watchers and writes their [`history`]. [`linearizability`] and [`watches`] check it.
//! - [`http2`] is a client that speaks HTTP/2 by hand, and [`process`] measures the cost of a server process.
//! - [`http_mock`] stands in for the servers that Kuorum calls.
//! - [`guide`] is a shell that follows a page of the documentation.
//! - [`random`] and [`clock`] have the seed and the clock. Nothing else draws numbers or reads the time. [`latency`]
//!   has the bounds that only an idle machine checks.

pub mod azurite;
pub mod certificates;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod etcdctl;
pub mod files;
pub mod generate;
pub mod guide;
pub mod hang;
pub mod history;
pub mod http1;
pub mod http2;
pub mod http_mock;
pub mod instance_metadata;
pub mod kv;
pub mod latency;
pub mod linearizability;
pub mod lockstep;
pub mod login;
pub mod member;
pub mod name_server;
pub mod names;
pub mod network;
pub mod plugin_command;
pub mod plugin_file;
pub mod ports;
pub mod process;
pub mod random;
pub mod raw;
pub mod recorder;
pub mod relay;
pub mod render;
pub mod request;
mod revisions;
pub mod s3;
pub mod script;
pub mod shrink;
pub mod side;
pub mod small_disk;
pub mod socket;
pub mod subject;
pub mod traffic;
pub mod watch_log;
pub mod watches;
pub mod webdav;

/// Runs a future on a new runtime of one thread, for code outside `#[tokio::test]`.
pub fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime can be built").block_on(work)
}
