//! Builds plugins from WebAssembly text, for tests.

use wit_component::StringEncoding;
use wit_parser::Resolve;

/// Makes a core module of a text, with the interface embedded.
pub fn embed(text: &str, world: &str) -> Vec<u8> {
    let mut module = wat::parse_str(text).unwrap_or_else(|error| panic!("{error}\n{text}"));
    let mut resolve = Resolve::default();
    let wit = include_str!("../../../../plugin-sdk/wit/policy.wit");
    let package = resolve.push_str("policy.wit", wit).expect("the WIT is valid");
    let world = resolve.select_world(&[package], Some(world)).expect("the test names a world");
    wit_component::embed_component_metadata(&mut module, &resolve, world, StringEncoding::UTF8)
        .expect("the world can be encoded");
    module
}
