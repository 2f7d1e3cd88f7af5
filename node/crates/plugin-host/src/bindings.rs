//! Host bindings for the plugin interface, generated from `plugin-sdk/wit`. Parameters are borrowed, so a call copies
//! keys and values only once, into the plugin's memory. Recordings serialize inputs and results as JSON.

#![allow(
    clippy::all,
    unreachable_pub,
    missing_debug_implementations,
    reason = "generated code follows the rules of its generator"
)]

wasmtime::component::bindgen!({
    path: "../../../plugin-sdk/wit",
    world: "any-plugin",
    ownership: Borrowing { duplicate_if_necessary: true },
    imports: { default: trappable },
    additional_derives: [serde::Serialize],
    with: {
        "kuorum:policy/files.writer": super::host_calls::files::Writer,
        "kuorum:policy/http-stream.request-body": super::host_calls::http_stream::RequestBody,
        "kuorum:policy/http-stream.response-body": super::host_calls::http_stream::ResponseBody,
    },
});
