//! The SDK's source, which this binary carries, and `sdk`, which writes it into a project.
//!
//! The SDK is on no registry. With its own copy, a project builds wherever it is moved.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kuorum_base::files;
use kuorum_client::output::{self, OutputFormat};
use kuorum_embedded::{RUST_SDK, WORKSPACE};
use serde_json::json;

use super::build::MANIFEST;
use super::language::Language;

pub(super) const SDK: &str = "kuorum-plugin-sdk";
/// The directory of the copy in a project.
pub(super) const DIRECTORY: &str = "sdk";
const PACKAGE: &str = "Cargo.toml";
/// The first line of a copy's Cargo.toml. Only a directory with it is ever replaced.
const MARK: &str = "# A copy of Kuorum's SDK. Do not edit it: `kuorum plugin sdk` replaces this whole directory.\n";

#[derive(Args, Debug)]
pub(super) struct SdkArgs {
    /// The directory of the project.
    #[arg(long, value_name = "DIR", default_value = ".")]
    path: PathBuf,
}

pub(super) fn update(output: OutputFormat, SdkArgs { path: project }: &SdkArgs) -> Result<()> {
    let is_project = |language: &Language| *language == Language::Js || project.join(MANIFEST).is_file();
    if let Some(language) =
        Language::of_project(project).filter(|language| *language != Language::Rust).filter(is_project)
    {
        let copy = project.join(language.write_sdk(project)?).display().to_string();
        output::json_or_line(
            output,
            &json!({ "sdk": copy, "is_used": true }),
            &format!("{copy}: wrote the SDK of this binary"),
        );
        return Ok(());
    }
    let package = project.join(PACKAGE);
    if !project.join(MANIFEST).is_file() {
        bail!("{} has no {MANIFEST}: name a plugin's project with --path", project.display());
    }
    let package_text = files::text::read(&package).with_context(|| package.display().to_string())?;
    let copy = project.join(DIRECTORY);
    if copy.exists() {
        if !files::text::read(&copy.join(PACKAGE)).is_ok_and(|text| text.starts_with(MARK.trim_end())) {
            bail!("{} is not a copy of the SDK: move it away", copy.display());
        }
        fs::remove_dir_all(&copy).with_context(|| copy.display().to_string())?;
    }
    write(project)?;
    let is_used =
        [format!("\"{DIRECTORY}\""), format!("\"./{DIRECTORY}\"")].iter().any(|path| package_text.contains(path));
    let text = match is_used {
        true => format!("{}: wrote the SDK of this binary", copy.display()),
        false => format!(
            "{}: wrote the SDK of this binary. To use it, write in {}: {SDK} = {{ path = \"{DIRECTORY}\" }}",
            copy.display(),
            package.display()
        ),
    };
    output::json_or_line(output, &json!({ "sdk": copy.to_string_lossy(), "is_used": is_used }), &text);
    Ok(())
}

/// Writes the SDK into a project. Cargo.toml comes first, so that an interrupted copy can be replaced.
pub(super) fn write(project: &Path) -> Result<()> {
    RUST_SDK.iter().try_for_each(|&(file, text)| {
        let path = project.join(DIRECTORY).join(file);
        if file.ends_with(PACKAGE) { write_file(&path, &without_workspace(text)) } else { write_file(&path, text) }
    })
}

/// Writes a file, and creates its directories.
pub(super) fn write_file(file: &Path, text: &str) -> Result<()> {
    if let Some(directory) = file.parent() {
        fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
    }
    fs::write(file, text).with_context(|| file.display().to_string())
}

/// Returns the package, features and dependencies of a Cargo.toml of the SDK, with the workspace's line for each
/// `KEY.workspace = true`.
fn without_workspace(package: &str) -> String {
    let mut text = MARK.to_owned();
    let mut table = "";
    for line in package.lines() {
        if line.starts_with('[') {
            table = line;
        }
        let inherited = line.strip_suffix(".workspace = true").and_then(|key| {
            let mut lines = WORKSPACE.lines().skip_while(|line| *line != table.replace('[', "[workspace."));
            lines.find(|line| line.split_once(" = ").is_some_and(|(name, _)| name == key))
        });
        if ["[package]", "[features]", "[dependencies]"].contains(&table) || table.ends_with(".dependencies]") {
            text.extend([inherited.unwrap_or(line), "\n"]);
        }
        if line == "[package]" {
            text.push_str("autoexamples = false\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_inherits_nothing_and_lacks_no_table() {
        let project = tempfile::tempdir().unwrap();
        write(project.path()).unwrap();
        let text = fs::read_to_string(project.path().join("sdk/Cargo.toml")).unwrap();
        assert!(!text.contains("workspace") && !text.contains("../"), "{text}");
        let support = fs::read_to_string(project.path().join("sdk/support/Cargo.toml")).unwrap();
        assert!(!support.contains("workspace") && !support.contains("path ="), "{support}");
        let copy: toml::Table = text.parse().unwrap();
        let workspace: toml::Table = WORKSPACE.parse().unwrap();
        assert_eq!(copy["package"]["edition"], workspace["workspace"]["package"]["edition"]);
        assert_eq!(copy["dependencies"]["wit-bindgen"], workspace["workspace"]["dependencies"]["wit-bindgen"]);
        assert_eq!(RUST_SDK[0].0, PACKAGE);
        let original: toml::Table = RUST_SDK[0].1.parse().unwrap();
        let left_out: Vec<&String> = original.keys().filter(|table| !copy.contains_key(*table)).collect();
        assert!(
            left_out.iter().all(|table| ["example", "lints", "dev-dependencies"].contains(&table.as_str())),
            "{left_out:?}"
        );
    }

    #[test]
    fn only_a_copy_is_replaced() {
        let project = tempfile::tempdir().unwrap();
        let path = |name: &str| project.path().join(name);
        let update = || update(OutputFormat::Json, &SdkArgs { path: project.path().to_owned() });
        assert!(update().unwrap_err().to_string().contains("has no plugin.toml"));
        for file in [MANIFEST, PACKAGE, "sdk/mine.rs"] {
            write_file(&path(file), "").unwrap();
        }
        assert!(update().unwrap_err().to_string().contains("is not a copy of the SDK"));
        assert!(path("sdk/mine.rs").exists());
        write_file(&path("sdk/Cargo.toml"), &MARK.replace('\n', "\r\n")).unwrap();
        update().unwrap();
        assert!(!path("sdk/mine.rs").exists() && path("sdk/wit/policy.wit").exists());
    }
}
