//! Makes a component of a core module on the author's machine. Go's toolchain knows neither WIT nor WASI 0.2, so this
//! adds both.

use std::collections::BTreeSet;

use kuorum_base::text::one_line;
use wasi_preview1_component_adapter_provider::{
    WASI_SNAPSHOT_PREVIEW1_ADAPTER_NAME as PREVIEW_1, WASI_SNAPSHOT_PREVIEW1_REACTOR_ADAPTER as ADAPTER,
};
use wasmparser::{Parser, Payload};
use wit_component::{ComponentEncoder, StringEncoding, embed_component_metadata};
use wit_parser::Resolve;

use super::PACKAGE;
use super::compile::encode_component;
use crate::error::FileError;

const WIT: &str = include_str!("../../../../plugin-sdk/wit/policy.wit");

pub(super) fn of_module(module: &[u8]) -> Result<Vec<u8>, FileError> {
    let (mut items, mut has_wit) = (BTreeSet::new(), false);
    // The encoder reports what can't be parsed.
    for payload in Parser::new(0).parse_all(module).map_while(Result::ok) {
        match payload {
            Payload::ImportSection(imports) => {
                items.extend(imports.into_imports().map_while(Result::ok).map(|import| ("import", import.module)))
            }
            Payload::ExportSection(exports) => {
                items.extend(
                    exports
                        .into_iter()
                        .map_while(Result::ok)
                        .filter_map(|export| Some(("export", export.name.split_once('#')?.0))),
                );
            }
            Payload::CustomSection(section) => has_wit |= section.name().starts_with("component-type"),
            _ => {}
        }
    }
    if !items.contains(&("import", PREVIEW_1)) {
        return encode_component(module);
    }
    let encode = || {
        let mut module = module.to_vec();
        if !has_wit {
            let ours = items.iter().filter(|(_, name)| name.starts_with(PACKAGE));
            let world: String = ours.map(|(direction, name)| format!("{direction} {name};")).collect();
            let mut resolve = Resolve::default();
            resolve.push_str("policy.wit", WIT)?;
            let package =
                resolve.push_str("module.wit", &format!("package kuorum:module; world module {{ {world} }}"))?;
            let world = resolve.select_world(&[package], None)?;
            // Older members know only the full names of interfaces.
            let canonical_names = false;
            embed_component_metadata(&mut module, &resolve, world, StringEncoding::UTF8, canonical_names)?;
        }
        ComponentEncoder::default().validate(true).module(&module)?.adapter(PREVIEW_1, ADAPTER)?.encode()
    };
    encode().map_err(|error| {
        FileError::Invalid(one_line(&format!("the module can't be made a component of kuorum:policy: {error:#}")))
    })
}
