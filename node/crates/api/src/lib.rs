//! The API: etcd's gRPC services, Kuorum's own, the JSON gateway and the HTTP endpoints.
//!
//! Owns listeners, client connections and the I/O workers ([`rpc`], [`http`]), what each call does ([`service`]), and the audit log.
//! Only [`service::status`] knows gRPC codes and etcd's error texts.
//!
//! Decides no rule of the store, and changes state only through proposals.

pub mod audit;
pub mod http;
pub mod rpc;
pub mod service;
