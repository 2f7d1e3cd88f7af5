//! The compiler for wasm32-unknown-unknown on this machine.
//!
//! The author's own toolchain is used if it has the target. The fallback is Debian's `rustc-web`. It can compile for
//! the target and has the source of the standard library, but not the compiled library. So the library is built once,
//! and cached.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail};
use kuorum_base::hex;
use kuorum_client::output;
use kuorum_client::{path_variable, user_cache_dir};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

pub(super) const TARGET: &str = "wasm32-unknown-unknown";

const DEBIAN_RUSTC: &str = "/usr/bin/rustc";
const DEBIAN_LINKER: &str = "/usr/bin/wasm-ld";
/// The directory of a target's libraries below a compiler's sysroot.
const LIBRARIES: &str = "lib/rustlib/wasm32-unknown-unknown/lib";
/// Bytes of the hashes in the names of cached sysroots.
const NAME_HASH_BYTES: usize = 8;
/// The version of the library's build recipe. Changing it forces a rebuild.
const LIBRARY_BUILD: &str = "2";
/// Cargo's directory for the sources from its default registry.
const CRATES_IO: &str = "index.crates.io-1949cf8c6b5b557f";
const FLAG_SEPARATOR: &str = "\x1f";

/// Variables that would change cargo's compiler flags, wrapper or target.
const FOREIGN_VARIABLES: [&str; 9] = [
    "RUSTFLAGS",
    "CARGO_ENCODED_RUSTFLAGS",
    "CARGO_BUILD_RUSTFLAGS",
    "CARGO_BUILD_TARGET",
    "CARGO_BUILD_RUSTC_WRAPPER",
    "CARGO_BUILD_RUSTC_WORKSPACE_WRAPPER",
    "RUSTC_WRAPPER",
    "RUSTC_WORKSPACE_WRAPPER",
    "CARGO_TARGET_WASM32_UNKNOWN_UNKNOWN_RUSTFLAGS",
];

pub(super) enum Toolchain {
    /// The author's own toolchain, which has the target.
    Own,
    Debian {
        sysroot: PathBuf,
    },
}

/// Creates a `cargo` command for this directory, without the author's variables for other builds.
pub(super) fn cargo(directory: &Path) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo")));
    command.current_dir(directory).stdin(Stdio::null());
    for name in FOREIGN_VARIABLES {
        command.env_remove(name);
    }
    command
}

impl Toolchain {
    /// Finds a toolchain for the project. May build the standard library for it.
    pub(super) fn find(project: &Path) -> Result<Self> {
        if has_target(project) {
            return Ok(Self::Own);
        }
        if has_debian() {
            return Ok(Self::Debian { sysroot: find_or_build_sysroot()? });
        }
        bail!(
            "no compiler here has the target {TARGET}: run `{}`, or on Debian \
             `apt-get install rustc-web cargo-web rust-web-src lld`",
            kuorum_base::command::Command::AddRustTarget { target: TARGET }
        )
    }

    /// Configures a `cargo` command to compile the project with this toolchain.
    pub(super) fn set(&self, cargo: &mut Command, project: &Path) {
        let mut flags = RustcFlags::default();
        self.flags().into_iter().for_each(|flag| flags.push(flag));
        if let Self::Debian { .. } = self {
            cargo.env("RUSTC", DEBIAN_RUSTC).env("CARGO_TARGET_WASM32_UNKNOWN_UNKNOWN_LINKER", DEBIAN_LINKER);
        }
        flags.remap_paths(project);
        flags.set(cargo);
    }

    /// Creates a command for the compiler that cargo uses for the project.
    pub(super) fn rustc(&self, project: &Path) -> Command {
        let mut command = Command::new(match self {
            Self::Own => own_rustc(),
            Self::Debian { .. } => DEBIAN_RUSTC.into(),
        });
        command.current_dir(project).args(["--target", TARGET]).args(self.flags());
        command
    }

    /// Returns the flags that the compiler needs for the target.
    fn flags(&self) -> Vec<&OsStr> {
        match self {
            Self::Own => Vec::new(),
            Self::Debian { sysroot } => vec!["-Cpanic=abort".as_ref(), "--sysroot".as_ref(), sysroot.as_ref()],
        }
    }
}

/// Flags for rustc, in addition to those that cargo passes.
#[derive(Default)]
struct RustcFlags(OsString);

impl RustcFlags {
    fn push(&mut self, flag: impl AsRef<OsStr>) {
        if !self.0.is_empty() {
            self.0.push(FLAG_SEPARATOR);
        }
        self.0.push(flag);
    }

    /// Remaps a local directory in the paths that the module keeps for its panics. So a plugin does not reveal who
    /// built it, and its hash does not depend on the build directory.
    fn remap(&mut self, directory: &Path, name: &str) {
        let mut renamed = directory.as_os_str().to_owned();
        renamed.push("=");
        renamed.push(name);
        self.push("--remap-path-prefix");
        self.push(renamed);
    }

    /// Remaps the author's directories. The last match for a path wins.
    fn remap_paths(&mut self, project: &Path) {
        // Cargo keeps the sources that it downloads there.
        if let Some(home) = path_variable("CARGO_HOME").or_else(|| Some(path_variable("HOME")?.join(".cargo"))) {
            self.remap(&home, "cargo");
            // The directory of a mirror has its host name.
            let registries = fs::read_dir(home.join("registry/src")).into_iter().flatten().flatten();
            for mirror in registries.filter(|registry| registry.file_name() != CRATES_IO && registry.path().is_dir()) {
                self.remap(&mirror.path(), &format!("cargo/registry/src/{CRATES_IO}"));
            }
        }
        // With the component rust-src, rustc names the local copy of the standard library in place of `/rustc/COMMIT`.
        if let (Some(sysroot), Some(version)) =
            (query_rustc(project, &["--print", "sysroot"]), query_rustc(project, &["-vV"]))
            && let Some(commit) = version.lines().find_map(|line| line.strip_prefix("commit-hash: "))
        {
            self.remap(&Path::new(sysroot.trim_end()).join("lib/rustlib/src/rust"), &format!("/rustc/{commit}"));
        }
        let arguments = ["metadata", "--no-deps", "--offline", "--format-version", "1"];
        // If this fails, the build reports why.
        let metadata = output_of(cargo(project).args(arguments).stderr(Stdio::null()));
        let metadata = metadata.and_then(|text| serde_json::from_str::<Value>(&text).ok()).unwrap_or_default();
        if let Some(root) = metadata["workspace_root"].as_str() {
            self.remap(Path::new(root), ".");
        }
        // Code that is generated during the build. It may lie in the workspace or elsewhere.
        if let Some(target) = metadata["target_directory"].as_str() {
            self.remap(Path::new(target), "target");
        }
        let packages = metadata["packages"].as_array().into_iter().flatten();
        for dependency in packages.flat_map(|package| package["dependencies"].as_array().into_iter().flatten()) {
            if let (Some(path), Some(name)) = (dependency["path"].as_str(), dependency["name"].as_str()) {
                self.remap(Path::new(path), name);
            }
        }
    }

    /// Sets the flags in the variable that overrides all other sources of flags, including the author's cargo
    /// configuration. It does not apply to build scripts and procedural macros.
    fn set(&self, cargo: &mut Command) {
        cargo.env("CARGO_ENCODED_RUSTFLAGS", &self.0);
    }
}

/// Returns the output of the compiler that cargo starts in this directory.
fn query_rustc(project: &Path, arguments: &[&str]) -> Option<String> {
    output_of(Command::new(own_rustc()).current_dir(project).args(arguments))
}

fn own_rustc() -> OsString {
    std::env::var_os("RUSTC").unwrap_or_else(|| OsString::from("rustc"))
}

/// Returns whether the compiler that cargo starts in this directory has the target's library.
fn has_target(project: &Path) -> bool {
    let Some(libraries) = query_rustc(project, &["--print", "target-libdir", "--target", TARGET]) else { return false };
    let Ok(entries) = fs::read_dir(libraries.trim_end()) else { return false };
    entries.flatten().any(|entry| entry.file_name().to_string_lossy().starts_with("libstd-"))
}

/// Runs a command. Returns its output if it succeeded.
pub(super) fn output_of(command: &mut Command) -> Option<String> {
    let output = command.stdin(Stdio::null()).output().ok().filter(|output| output.status.success())?;
    String::from_utf8(output.stdout).ok()
}

/// Returns whether Debian's compiler, the source of its standard library, and the linker are there.
fn has_debian() -> bool {
    let Some(sysroot) = output_of(Command::new(DEBIAN_RUSTC).args(["--print", "sysroot"])) else { return false };
    let library = Path::new(sysroot.trim_end()).join("lib/rustlib/src/rust/library");
    library.join("std").is_dir() && Path::new(DEBIAN_LINKER).is_file()
}

/// Returns the sysroot with the standard library for Debian's compiler. It is built if it is missing. Its name holds
/// hashes of the compiler's version and of the library, so cargo notices a new build.
fn find_or_build_sysroot() -> Result<PathBuf> {
    let cache = cache_dir()?;
    let version = output_of(Command::new(DEBIAN_RUSTC).arg("-vV"));
    let version = version.with_context(|| format!("{DEBIAN_RUSTC} does not report its version"))?;
    let compiler = short_hash(&Sha256::new().chain_update(version).chain_update(LIBRARY_BUILD).finalize());
    fs::create_dir_all(&cache).with_context(|| cache.display().to_string())?;
    for entry in fs::read_dir(&cache).with_context(|| cache.display().to_string())? {
        let entry = entry.with_context(|| cache.display().to_string())?;
        if entry.file_name().to_string_lossy().starts_with(&compiler) {
            return Ok(entry.path());
        }
    }

    let building = cache.join(format!(".building-{}", std::process::id()));
    let built = build_library(&building).and_then(|sysroot| {
        let cached = cache.join(format!("{compiler}-{}", library_hash(&sysroot)?));
        // Another process may have won the race. Its result is the same.
        match fs::rename(&sysroot, &cached) {
            Err(_) if cached.is_dir() => Ok(cached),
            renamed => renamed.with_context(|| cached.display().to_string()).map(|()| cached),
        }
    });
    // If the build directory stays, it does no harm: the next build uses another name.
    fs::remove_dir_all(&building).ok();
    built.context("can't build Rust's standard library for wasm32-unknown-unknown")
}

fn cache_dir() -> Result<PathBuf> {
    let caches =
        user_cache_dir().context("there is nowhere to keep the standard library: set HOME or XDG_CACHE_HOME")?;
    Ok(caches.join("wasm-std"))
}

/// Builds the standard library through an empty crate. Returns a sysroot with the result.
fn build_library(directory: &Path) -> Result<PathBuf> {
    output::say(&format!("building Rust's standard library for {TARGET}, once: about a minute"));
    let source = directory.join("src");
    fs::create_dir_all(&source).with_context(|| source.display().to_string())?;
    let package =
        "[package]\nname = \"empty\"\nedition = \"2021\"\n[profile.release]\npanic = \"abort\"\n[workspace]\n";
    fs::write(directory.join("Cargo.toml"), package)?;
    fs::write(source.join("lib.rs"), "#![no_std]\n")?;
    let target = directory.join("target");
    let mut flags = RustcFlags::default();
    // Plugins need the bitcode for LTO.
    flags.push("-Cembed-bitcode=yes");
    flags.remap_paths(directory);
    let mut cargo = cargo(directory);
    flags.set(&mut cargo);
    let status = cargo
        .args(["build", "--quiet", "--release", "-Zbuild-std=std,panic_abort", "--target", TARGET])
        .env("RUSTC", DEBIAN_RUSTC)
        .env("RUSTC_BOOTSTRAP", "1")
        .env("CARGO_TARGET_DIR", &target)
        .env("CARGO_TARGET_WASM32_UNKNOWN_UNKNOWN_LINKER", DEBIAN_LINKER)
        .stdout(Stdio::null())
        .status()
        .context("cargo does not start")?;
    if !status.success() {
        bail!("cargo failed ({status}); see its output above");
    }
    let libraries = directory.join("sysroot").join(LIBRARIES);
    fs::create_dir_all(&libraries)?;
    copy_libraries(&target.join(TARGET).join("release"), &libraries)?;
    Ok(directory.join("sysroot"))
}

/// Copies the compiled crates from anywhere below a directory. Their place depends on the version of Cargo.
fn copy_libraries(from: &Path, to: &Path) -> Result<()> {
    for entry in fs::read_dir(from)? {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name()))?;
        let is_library = path.extension().is_some_and(|ending| ending == "rlib");
        if path.is_dir() {
            copy_libraries(&path, to)?;
        } else if is_library && !name.to_string_lossy().starts_with("libempty") {
            fs::copy(&path, to.join(name))?;
        }
    }
    Ok(())
}

fn library_hash(sysroot: &Path) -> Result<String> {
    let mut files = fs::read_dir(sysroot.join(LIBRARIES))?.collect::<Result<Vec<_>, _>>()?;
    files.sort_by_key(fs::DirEntry::file_name);
    let mut hash = Sha256::new();
    for file in files {
        hash.update(fs::read(file.path())?);
    }
    Ok(short_hash(&hash.finalize()))
}

pub(super) fn short_hash(hash: &[u8]) -> String {
    hex(&hash[..NAME_HASH_BYTES])
}
