//! Builds plugins from core modules, for tests.

use wit_component::StringEncoding;
use wit_parser::Resolve;

/// Embeds the interface in a core module.
pub fn embed(mut module: Vec<u8>, world: &str) -> Vec<u8> {
    let mut resolve = Resolve::default();
    let wit = include_str!("../../../../plugin-sdk/wit/policy.wit");
    let package = resolve.push_str("policy.wit", wit).expect("the WIT is valid");
    let world = resolve.select_world(&[package], Some(world)).expect("the test names a world");
    wit_component::embed_component_metadata(&mut module, &resolve, world, StringEncoding::UTF8, false)
        .expect("the world can be encoded");
    module
}
