//! The part of an error message that says what to do: about a foreign import, an exhausted limit, or a trap.

use kuorum_base::text::one_line;
use wasmparser::{Parser, Payload};
use wasmtime::Trap;

use super::admission::Op;
use super::instance::PluginFailure;
use super::limits::{DEADLINE_MS_MAX, FUEL_MAX, MEMORY_BYTES_MAX};

const WASM_BINDGEN: &str = "that is wasm-bindgen, which calls JavaScript. It usually comes with getrandom (feature js \
    or wasm_js), uuid (js, v4), chrono (wasmbind, a default feature) or time (wasm-bindgen). `cargo tree --target \
    wasm32-unknown-unknown -e features -i wasm-bindgen` shows which. Turn that feature off, with default-features = \
    false. A call's ctx has the time and a random seed";
const WASI: &str = "the host offers only the interfaces of wasi:cli 0.2, and `kuorum plugin build` adapts a module of \
    preview 1 to them. For HTTP and files, use the SDK's host calls";
const UNDEFINED: &str = "no linked code defines that function. A dependency probably needs a C library or JavaScript: \
    replace it, or turn that feature off";

/// A limit that an operator or a manifest sets.
#[derive(Clone, Copy)]
pub(super) enum Limit {
    Fuel,
    Memory,
    Deadline,
}

impl Limit {
    /// Returns the advice for a call that has reached this limit, whose value is `limit`.
    pub(super) fn advice(self, limit: u64) -> String {
        let (key, max) = match self {
            Self::Fuel => ("fuel", FUEL_MAX),
            Self::Memory => ("memory_bytes", MEMORY_BYTES_MAX),
            Self::Deadline => ("deadline_ms", DEADLINE_MS_MAX.into()),
        };
        match limit < max {
            true => {
                format!(
                    "raise the limit with --{}, or with {key} under [limits] in its manifest, unless it loops without \
                     end",
                    key.replace('_', "-")
                )
            }
            false => "no higher limit can be set: look for an endless loop, or do less in one call".to_owned(),
        }
    }
}

impl PluginFailure {
    /// Returns the end of this failure's message, for a request with these operations. It names the size of the largest
    /// value, which is often the cause. Empty for other failures, and for a request without a value.
    pub fn value_remark(&self, ops: &[Op<'_>]) -> String {
        let sizes = ops.iter().map(|op| if let Op::Put { value, .. } = op { value.len() } else { 0 });
        match (self, sizes.max()) {
            (Self::OutOfFuel { .. } | Self::OutOfTime { .. } | Self::Trapped { .. }, Some(bytes @ 1..)) => {
                format!("; the request's largest value has {bytes} bytes")
            }
            _ => String::new(),
        }
    }
}

pub(super) fn for_trap(trap: &Trap) -> Option<&'static str> {
    match trap {
        Trap::UnreachableCodeReached => {
            Some("that is a panic or an abort, whose message is in the log and in `kuorum plugin tail`")
        }
        Trap::StackOverflow => Some("look for a recursion without a bound"),
        _ => None,
    }
}

/// Returns the advice for an import from this module or interface, if its origin is known.
pub(super) fn for_import(name: &str) -> Option<&'static str> {
    if name.starts_with("__wbindgen") || name == "wbg" || name.ends_with("_bg.js") {
        Some(WASM_BINDGEN)
    } else if ["wasi:", "wasi_"].iter().any(|prefix| name.starts_with(prefix)) {
        Some(WASI)
    } else {
        (name == "env").then_some(UNDEFINED)
    }
}

/// Returns the error for a core module's first import of a known foreign origin.
pub(super) fn for_module(module: &[u8]) -> Option<String> {
    let section = Parser::new(0).parse_all(module).map_while(Result::ok).find_map(|payload| match payload {
        Payload::ImportSection(imports) => Some(imports),
        _ => None,
    })?;
    section.into_imports().map_while(Result::ok).find_map(|import| {
        let (name, module, advice) = (import.name, import.module, for_import(import.module)?);
        Some(one_line(&format!(
            "the module imports {name:.80} from {module:.80}, which this host does not have: {advice}"
        )))
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use crate::make_component;
    use crate::tests::guest::TestPlugin;
    use crate::tests::{TestHost, admission_input, put};

    #[test]
    fn a_foreign_import_is_named_with_its_cure() {
        for (from, cure) in [
            ("__wbindgen_placeholder__", "getrandom (feature js or wasm_js), uuid (js, v4), chrono"),
            ("wasi_unstable", "adapts a module of preview 1"),
            ("env", "needs a C library"),
            ("other", "can't be made a component"),
        ] {
            let module = wat::parse_str(format!(r#"(module (import "{from}" "now" (func)))"#)).unwrap();
            let refusal = make_component(&module, "{}").unwrap_err().to_string();
            assert!(refusal.contains(from) && refusal.contains(cure), "{refusal}");
        }
    }

    #[test]
    fn a_broken_call_says_what_to_do() {
        let (test, value) = (TestHost::new(), Bytes::from(vec![0; 5000]));
        let ops = [put("/a/key", &value)];
        let endless = "(loop $again (br $again))";
        for (check, fuel, deadline_ms, cure) in [
            (endless, 1_000_000, 10_000, "fuel of 1000000 (raise the limit with --fuel, or with fuel under [limits]"),
            (endless, 5_000_000_000, 5, "5 ms (raise the limit with --deadline-ms, or with deadline_ms under"),
            (
                "(drop (memory.grow (i32.const 1000))) unreachable",
                1_000_000,
                10_000,
                "is 33554432 (raise the limit with --memory-bytes",
            ),
            ("unreachable", 1_000_000, 10_000, "that is a panic"),
        ] {
            let mut guest = TestPlugin::new("advised").check(check);
            (guest.limits.fuel, guest.limits.deadline_ms) = (Some(fuel), Some(deadline_ms));
            let failure = test.prepare(&guest).unwrap().admission(&admission_input(&ops)).unwrap_err();
            assert!(failure.brief().contains(cure), "{failure}");
            assert_eq!(failure.value_remark(&ops), "; the request's largest value has 5000 bytes");
        }
        assert!(super::Limit::Fuel.advice(super::FUEL_MAX).starts_with("no higher limit"));
    }
}
