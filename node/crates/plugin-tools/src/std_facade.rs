//! Compiles the SDK's facade of `std`, through which a plugin's `println!` reaches its log.
//!
//! On wasm32-unknown-unknown the standard output discards everything, and stable Rust can't redirect it. So the plugin's
//! crate is compiled with `--extern std=FACADE`. The facade re-exports `std`, except for the macros that print. That needs
//! no line in the plugin's source, and a macro of the plugin's own still takes precedence.

use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use kuorum_client::scratch_dir::ScratchDir;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use super::sdk::SDK;
use super::toolchain::{self, TARGET, Toolchain, output_of, short_hash};

/// The facade's source, below the SDK's directory.
const SOURCE: &str = "src/print/std_facade.rs";
/// The name by which that source refers to the SDK.
const SDK_CRATE: &str = "kuorum_plugin_sdk";

/// The parts of `cargo metadata` that lead to the project's SDK.
#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
    resolve: Resolve,
    target_directory: PathBuf,
}

#[derive(Deserialize)]
struct Package {
    id: String,
    name: String,
    manifest_path: PathBuf,
}

#[derive(Deserialize)]
struct Resolve {
    root: Option<String>,
    nodes: Vec<Node>,
}

#[derive(Deserialize)]
struct Node {
    id: String,
    deps: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    /// The name of the crate in the dependent's source. Its Cargo.toml may have renamed it.
    name: String,
    pkg: String,
}

/// Compiles the facade of the project's SDK. Returns the value for `--extern`, or `None` if there is no facade.
pub(super) fn build(project: &Path, toolchain: &Toolchain) -> Result<Option<OsString>> {
    // If cargo can't resolve the dependencies, the build reports why.
    let Some(metadata) = Metadata::of(project) else { return Ok(None) };
    let Some((sdk, crate_name)) = metadata.sdk() else { return Ok(None) };
    let path = sdk.manifest_path.with_file_name(SOURCE);
    // An older SDK has no facade.
    if !path.exists() {
        return Ok(None);
    }
    let source = fs::read_to_string(&path).with_context(|| path.display().to_string())?.replace(SDK_CRATE, crate_name);

    // Cargo does not watch the library. So its name changes with its content, which makes cargo compile the plugin again.
    let compiler = output_of(toolchain.rustc(project).args(["--print", "sysroot"]));
    let version = output_of(toolchain.rustc(project).arg("-vV"));
    let hash = short_hash(&Sha256::digest(format!("{compiler:?} {version:?} {source}")));
    let directory = metadata.target_directory.join(TARGET);
    let library = directory.join(format!("libkuorum_std-{hash}.rlib"));
    if !library.exists() {
        fs::create_dir_all(&directory).with_context(|| directory.display().to_string())?;
        compile(project, toolchain, &source, &library).with_context(|| format!("can't compile {}", path.display()))?;
    }
    let mut flag = OsString::from("std=");
    flag.push(library);
    Ok(Some(flag))
}

fn compile(project: &Path, toolchain: &Toolchain, source: &str, library: &Path) -> Result<()> {
    let scratch = ScratchDir::new()?;
    let file = scratch.0.join("facade.rs");
    fs::write(&file, source)?;
    // Another build may look for the library meanwhile, and must not find half of it.
    let unfinished = library.with_extension(format!("{}.tmp", std::process::id()));
    let mut rustc = toolchain.rustc(project);
    rustc.args(["--edition=2024", "--crate-type=rlib", "--crate-name=kuorum_std", "--cap-lints=allow"]);
    // A source on standard input has no path, which would make the component depend on the machine.
    let status = rustc.arg("-o").arg(&unfinished).arg("-").stdin(File::open(&file)?).status()?;
    ensure!(status.success(), "rustc failed ({status}); see its output above");
    Ok(fs::rename(&unfinished, library)?)
}

impl Metadata {
    fn of(project: &Path) -> Option<Self> {
        let mut cargo = toolchain::cargo(project);
        cargo.args(["metadata", "--format-version", "1", "--filter-platform", TARGET]).stderr(Stdio::null());
        serde_json::from_str(&output_of(&mut cargo)?).ok()
    }

    /// Returns the SDK that the project depends on directly, and the name of its crate in the project's source.
    fn sdk(&self) -> Option<(&Package, &str)> {
        let project = self.resolve.nodes.iter().find(|node| Some(&node.id) == self.resolve.root.as_ref())?;
        project.deps.iter().find_map(|dependency| {
            let sdk = self.packages.iter().find(|package| package.id == dependency.pkg && package.name == SDK)?;
            Some((sdk, dependency.name.as_str()))
        })
    }
}
