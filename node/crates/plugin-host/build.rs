//! Tells the crate whether Cranelift is built without optimizations, as for `make run`. Cargo has no `cfg` for that.

fn main() {
    println!("cargo:rerun-if-changed=build.rs\ncargo:rustc-check-cfg=cfg(slow_compiler)");
    if std::env::var("OPT_LEVEL").is_ok_and(|level| level == "0") {
        println!("cargo:rustc-cfg=slow_compiler");
    }
}
