//! Authentication, authorization, TLS and the audit log. The comparisons of users and certificates with etcd are in `wire`.

mod audit_log;
mod cross_origin;
mod mutual_tls;
mod old_watch_streams;
mod replicated_users;
mod rpc_sweep;
mod simple_tokens;
mod tls_handshakes;
