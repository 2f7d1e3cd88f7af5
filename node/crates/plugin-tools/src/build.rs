//! `build`: makes the component of a plugin's project.
//!
//! ```text
//! plugin.toml --checked--> manifest ----+
//! source --built--> module --encoded----+--> component --checked as on a member--> NAME.wasm
//! ```

use std::fs;
use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, anyhow, bail};
use kuorum_base::hex;
use kuorum_client::output::{self, OutputFormat};
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_plugin_host::{Manifest, PolicyKind, describe_component, make_component};
use kuorum_policy_file::content::read;
use kuorum_policy_file::{unmatched, wildcard};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::arguments::BuildArgs;
use super::language::Language;
use super::std_facade;
use super::toolchain::{self, TARGET, Toolchain};

pub(super) const MANIFEST: &str = "plugin.toml";

/// Cargo's settings for a small plugin with LTO. The author's environment variables override them.
/// Function names are kept, so that traps name them.
const PROFILE: [(&str, &str); 6] = [
    ("CARGO_PROFILE_RELEASE_OPT_LEVEL", "s"),
    ("CARGO_PROFILE_RELEASE_LTO", "fat"),
    ("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "1"),
    ("CARGO_PROFILE_RELEASE_PANIC", "abort"),
    ("CARGO_PROFILE_RELEASE_DEBUG", "false"),
    ("CARGO_PROFILE_RELEASE_STRIP", "debuginfo"),
];

pub(super) fn build(output: OutputFormat, build: &BuildArgs) -> Result<()> {
    let project = &build.path;
    let toml = project.join(MANIFEST);
    let language = Language::of_project(project);
    if language == Some(Language::Js) && build.module.is_none() {
        bail!("a script needs no build: give its file to `kuorum plugin test` or `load`");
    }
    let text = kuorum_base::files::text::read(&toml).with_context(|| {
        format!(
            "can't read {} (name a plugin project with --path, or create one with `kuorum plugin new`)",
            toml.display()
        )
    })?;
    let (manifest, section) =
        Manifest::parse_toml(&text).map_err(|problem| anyhow!("{}: {problem}", toml.display()))?;
    wildcard::check_manifest(&manifest);

    let scratch;
    let module = match (&build.module, language) {
        (Some(module), _) => module.clone(),
        (None, Some(language @ (Language::Go | Language::Python))) => {
            output::say(&format!("compiling {}", manifest.name));
            scratch = ScratchDir::new()?;
            let module = scratch.0.join("module.wasm");
            language.compile(project, &module).map(|()| module)?
        }
        (None, _) => compile(project, &manifest.name)?,
    };
    let bytes = read(&module)?;
    let component = make_component(&bytes, &section).map_err(|problem| anyhow!("{}: {problem}", module.display()))?;
    let (_, kinds) = describe_component(&component).map_err(|problem| anyhow!("{}: {problem}", project.display()))?;
    let out = build.out.clone().unwrap_or_else(|| project.join(format!("{}.wasm", manifest.name)));
    fs::write(&out, &component).with_context(|| out.display().to_string())?;
    unmatched::warn(&component, &manifest, "");

    let kinds: Vec<&str> = kinds.into_iter().map(PolicyKind::as_str).collect();
    let sha256 = hex(&Sha256::digest(&component));
    // Without the "./" of the default.
    let shown = out.strip_prefix(".").unwrap_or(&out);
    match output {
        OutputFormat::Json => output::json(&json!({
            "name": manifest.name,
            "version": manifest.version,
            "kinds": kinds,
            "file": shown,
            "bytes": component.len(),
            "sha256": sha256,
        })),
        OutputFormat::Table => {
            let kinds = kinds.join(", ");
            output::line(&format!("{}: {} {}, {kinds}", shown.display(), manifest.name, manifest.version));
            output::line(&format!("  {} bytes, sha256 {sha256}", component.len()));
        }
    }
    Ok(())
}

/// Compiles the project's core module with cargo. Returns its path.
fn compile(project: &Path, name: &str) -> Result<PathBuf> {
    if !project.join("Cargo.toml").is_file() {
        bail!(
            "{} has no Cargo.toml, go.mod or app.py: for another language, name the compiled core module with \
             --module",
            project.display()
        );
    }
    let toolchain = Toolchain::find(project)?;
    output::say(&format!("compiling {name} for {TARGET}"));
    let mut cargo = toolchain::cargo(project);
    // The crate's other type, rlib, would disable LTO.
    cargo.args(["rustc", "--release", "--lib", "--crate-type", "cdylib", "--target", TARGET]);
    cargo.args(["--message-format", "json-render-diagnostics"]);
    if !io::stderr().is_terminal() {
        cargo.arg("--quiet");
    }
    for (variable, value) in PROFILE {
        if std::env::var_os(variable).is_none() {
            cargo.env(variable, value);
        }
    }
    toolchain.set(&mut cargo, project);
    if let Some(facade) = std_facade::build(project, &toolchain)? {
        // These flags apply only to the project's own crate.
        cargo.args(["--", "--extern"]).arg(facade);
    }
    let output =
        cargo.stderr(Stdio::inherit()).output().context("cargo does not start: install Rust from rustup.rs")?;
    if !output.status.success() {
        bail!("cargo did not build {} ({}); see its output above{}", project.display(), output.status, advice(project));
    }
    module_of(&String::from_utf8_lossy(&output.stdout))
        .with_context(|| format!("cargo built no module of {}: its Cargo.toml needs a [lib]", project.display()))
}

/// Returns a remark for a project with a crate that refuses to compile without a source of randomness. Otherwise empty.
fn advice(project: &Path) -> String {
    let locked = fs::read_to_string(project.join("Cargo.lock")).unwrap_or_default();
    let found = ["getrandom", "uuid"].into_iter().find(|name| locked.contains(&format!("name = \"{name}\"")));
    let advice = |name| {
        format!(
            ". If the error is about randomness or {name}: do not turn on the feature js or wasm_js, since a plugin \
             has no JavaScript. Turn off the feature that needs randomness (`{}` shows it), and use the seed in a \
             call's ctx",
            kuorum_base::command::Command::CargoFeatures { package: name }
        )
    };
    found.map(advice).unwrap_or_default()
}

/// Returns the file of the last module in cargo's messages. That is the project's own, since its dependencies come
/// first.
fn module_of(messages: &str) -> Option<PathBuf> {
    let messages = messages.lines().rev().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let mut files = messages.filter(|message| message["reason"] == "compiler-artifact").flat_map(|message| {
        let files = message["filenames"].as_array().cloned().unwrap_or_default();
        files.into_iter().filter_map(|file| Some(PathBuf::from(file.as_str()?)))
    });
    files.find(|file| file.extension().is_some_and(|ending| ending == "wasm"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(build: &BuildArgs) -> String {
        let refusal = format!("{:#}", super::build(OutputFormat::Table, build).unwrap_err());
        assert!(!refusal.contains('\n'), "{refusal}");
        refusal
    }

    #[test]
    fn the_last_module_is_the_projects() {
        let messages = r#"{"reason":"compiler-artifact","filenames":["/t/dependency.wasm"]}
{"reason":"build-script-executed"}
{"reason":"compiler-artifact","filenames":["/t/project.wasm","/t/project.d"]}
{"reason":"build-finished","success":true}"#;
        assert_eq!(module_of(messages), Some("/t/project.wasm".into()));
        assert_eq!(module_of("no json\n"), None);
    }

    #[test]
    fn missing_parts_of_a_project_are_reported() {
        let project = tempfile::tempdir().unwrap();
        let path = |name: &str| project.path().join(name);
        let mut build = BuildArgs { path: project.path().to_owned(), out: None, module: None };
        assert!(refusal(&build).contains("plugin.toml (name a plugin project with --path"));
        fs::write(path(MANIFEST), "name = \"a\"\nversion = 1\n").unwrap();
        assert!(refusal(&build).contains("plugin.toml: line 2: invalid type"), "{}", refusal(&build));
        fs::write(path(MANIFEST), "name = \"a\"\nversion = \"1\"\n").unwrap();
        assert!(refusal(&build).contains("has no Cargo.toml"));
        build.module = Some(path("m.wasm"));
        assert!(refusal(&build).contains("m.wasm"));
        fs::write(path("m.wasm"), b"\0asm\x01\0\0\0").unwrap();
        assert!(refusal(&build).contains("does not export kuorum:policy/lifecycle"), "{}", refusal(&build));
        // A component that exports nothing.
        fs::write(path("m.wasm"), b"\0asm\x0d\0\x01\0").unwrap();
        assert!(refusal(&build).contains("does not export kuorum:policy/lifecycle"), "{}", refusal(&build));
    }
}
