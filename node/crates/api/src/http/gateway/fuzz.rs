//! Fuzzes the JSON of the gateway. The input is a byte that chooses the route, and then the body of a request.

use kuorum_base::method::Method;
use kuorum_proto::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, compare, request_op};
use prost::Message as _;
use prost_reflect::{DynamicMessage, MessageDescriptor};

use super::to_json::JsonWriter;
use super::{ROUTES, from_json, messages_of};

pub fn seeds() -> Vec<Vec<u8>> {
    let put =
        PutRequest { key: "key".into(), value: "value".into(), lease: -7, prev_kv: true, ..PutRequest::default() };
    let range = RangeRequest { key: "a".into(), range_end: "b".into(), sort_order: 2, ..RangeRequest::default() };
    let target_union = Some(compare::TargetUnion::Version(2));
    let txn = TxnRequest {
        compare: vec![Compare { key: "key".into(), result: 1, target_union, ..Compare::default() }],
        success: vec![RequestOp { request: Some(request_op::Request::RequestPut(put.clone())) }],
        failure: vec![RequestOp { request: Some(request_op::Request::RequestTxn(TxnRequest::default())) }],
    };
    let requests = [
        (Method::Put, put.encode_to_vec()),
        (Method::Range, range.encode_to_vec()),
        (Method::Txn, txn.encode_to_vec()),
    ];
    let mut seeds = Vec::new();
    for (route, (_, method)) in (0_u8..).zip(ROUTES) {
        let encoded = requests.iter().find(|(known, _)| *known == method).map_or(&[][..], |(_, encoded)| encoded);
        let json = written(&messages_of(method).0, encoded, usize::MAX).expect("prost encoded it");
        seeds.push([&[route], &json[..]].concat());
    }
    seeds
}

/// An accepted body makes a valid message, which is written as JSON that is accepted again.
pub fn check(input: &[u8]) -> bool {
    let Some((route, body)) = input.split_first() else { return false };
    let (request, response) = messages_of(ROUTES[usize::from(*route) % ROUTES.len()].1);
    // Taken as an encoded response, the body must not make the writer panic.
    written(&response, body, 3);
    let Ok(encoded) = from_json::encode(&request, body) else { return false };
    if let Err(error) = DynamicMessage::decode(request.clone(), &encoded[..]) {
        assert!(error.to_string().contains("recursion limit"), "{error}");
        return true;
    }
    let json = written(&request, &encoded, usize::MAX).expect("a valid message can be written");
    assert_eq!(written(&request, &encoded, 1).as_ref(), Some(&json), "the size of the chunks matters");
    from_json::encode(&request, &json).unwrap_or_else(|error| panic!("{}: {error}", json.escape_ascii()));
    true
}

fn written(message: &MessageDescriptor, encoded: &[u8], step: usize) -> Option<Vec<u8>> {
    let mut json = Vec::new();
    let mut writer = JsonWriter::new(message.clone(), encoded.len(), &mut json);
    encoded
        .chunks(step)
        .chain(encoded.is_empty().then_some(encoded))
        .try_for_each(|chunk| writer.push(chunk, &mut json))
        .ok()?;
    Some(json)
}
