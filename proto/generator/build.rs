//! Compiles the interface with protox, so that generating needs no protoc.

use std::error::Error;
use std::path::PathBuf;

use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use protox::prost::Message;

/// Every file; imports alone would leave out those nobody imports.
const FILES: [&str; 27] = [
    "authpb/auth.proto",
    "etcdserverpb/auth.proto",
    "etcdserverpb/cluster.proto",
    "etcdserverpb/header.proto",
    "etcdserverpb/kv.proto",
    "etcdserverpb/lease.proto",
    "etcdserverpb/maintenance.proto",
    "etcdserverpb/metadata.proto",
    "etcdserverpb/raft_internal.proto",
    "etcdserverpb/watch.proto",
    "kuorum/v1/backups.proto",
    "kuorum/v1/keys.proto",
    "kuorum/v1/members.proto",
    "kuorum/v1/monitor.proto",
    "kuorum/v1/plugin_log.proto",
    "kuorum/v1/plugins.proto",
    "kuorum/v1/quota.proto",
    "kuorum/v1/recording.proto",
    "kuorum/v1/upgrade.proto",
    "leasepb/lease.proto",
    "membershippb/membership.proto",
    "mvccpb/mvcc.proto",
    "raftpb/raft.proto",
    "snappb/snap.proto",
    "v3electionpb/v3election.proto",
    "v3lockpb/v3lock.proto",
    "walpb/record.proto",
];

/// The parts of an InternalRaftRequest kept in place: the commands of the store and its upkeep. The others are rare and
/// boxed, so that every entry does not carry room for all of them.
const UNBOXED: [&str; 10] = [
    "header",
    "put",
    "delete_range",
    "txn",
    "compaction",
    "lease_grant",
    "lease_revoke",
    "lease_checkpoint",
    "alarm",
    "cluster_member_attr_set",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=../proto");

    let descriptors = protox::compile(FILES, ["../proto"])?;
    // The JSON gateway reads it, and the tests find the messages in it that have no proof.
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    std::fs::write(out.join("fields.rs"), fields(&descriptors))?;

    let mut builder = tonic_prost_build::configure()
        .bytes(".")
        .build_client(true)
        .build_server(false)
        // Connecting is left to whoever brings a channel.
        .build_transport(false)
        // As rare as those below.
        .boxed(".etcdserverpb.RequestHeader.plugin")
        .boxed(".etcdserverpb.RequestHeader.level")
        .boxed(".etcdserverpb.RequestHeader.catalog")
        .boxed(".etcdserverpb.RequestHeader.outbox")
        .boxed(".etcdserverpb.RequestHeader.quota");
    for message in descriptors.file.iter().flat_map(|file| &file.message_type) {
        if message.name() != "InternalRaftRequest" {
            continue;
        }
        for field in &message.field {
            if field.r#type() == Type::Message && !UNBOXED.contains(&field.name()) {
                let path = format!(".etcdserverpb.InternalRaftRequest.{}", field.name());
                builder = builder.boxed(path);
            }
        }
    }

    let mut config = prost_build::Config::new();
    // The tests match each type to its message by name.
    config.enable_type_names();
    builder.compile_fds_with_config(descriptors, config)?;
    Ok(())
}

/// The table of `src/decoding.rs`: every message by its full name, with its fields. In the order of the names.
fn fields(descriptors: &FileDescriptorSet) -> String {
    let mut messages: Vec<(String, &DescriptorProto)> = Vec::new();
    for file in &descriptors.file {
        messages.extend(
            file.message_type.iter().map(|message| (format!("{}.{}", file.package(), message.name()), message)),
        );
    }
    assert!(messages.iter().all(|(_, message)| message.nested_type.is_empty()), "a message stands in another");
    messages.sort_by(|(one, _), (other, _)| one.cmp(other));
    let place = |field: &FieldDescriptorProto| {
        let name = field.type_name().trim_start_matches('.');
        messages.binary_search_by(|(other, _)| other.as_str().cmp(name)).ok()
    };
    let shown = |field: &FieldDescriptorProto| {
        let is_repeated = field.label() == Label::Repeated;
        format!("Field({}, {}, {is_repeated}, {:?})", field.number(), wire_types(field), place(field))
    };
    let lines = messages.iter().map(|(name, message)| {
        let fields: Vec<String> = message.field.iter().map(shown).collect();
        format!("    ({name:?}, &[{}]),\n", fields.join(", "))
    });
    let lines: String = lines.collect();
    format!("static MESSAGES: &[(&str, &[Field])] = &[\n{lines}];\n")
}

/// The wire types that a field may have, a bit for each.
fn wire_types(field: &FieldDescriptorProto) -> u8 {
    const DELIMITED: u8 = 1 << 2;
    let wire_type = match field.r#type() {
        Type::Double | Type::Fixed64 | Type::Sfixed64 => 1 << 1,
        Type::Float | Type::Fixed32 | Type::Sfixed32 => 1 << 5,
        Type::String | Type::Bytes | Type::Message => DELIMITED,
        Type::Group => 1 << 3,
        _ => 1 << 0,
    };
    // Numbers that repeat may stand in one field together.
    if field.label() == Label::Repeated { wire_type | DELIMITED } else { wire_type }
}
