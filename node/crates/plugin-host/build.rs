//! Tells the crate whether Cranelift is built without optimizations, as for `make run`. Cargo has no `cfg` for that.

fn main() {
    println!("cargo:rerun-if-changed=build.rs\ncargo:rustc-check-cfg=cfg(slow_compiler)");
    // The profile dev optimizes its dependencies.
    if [("PROFILE", "release"), ("OPT_LEVEL", "0")]
        .iter()
        .all(|(name, value)| std::env::var(name).is_ok_and(|it| it == *value))
    {
        println!("cargo:rustc-cfg=slow_compiler");
    }
}
