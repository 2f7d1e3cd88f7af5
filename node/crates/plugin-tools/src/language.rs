//! Projects in JavaScript, Go and Python: their files, and the commands that build them.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use clap::ValueEnum;
use kuorum_embedded::{OTHER_SDKS, RUST_SDK};
use kuorum_plugin_host::PolicyKind;

use super::sdk::{self, write_file};

/// The file that marks a copy of the SDK. Only a directory with this file is ever replaced.
const MARK: (&str, &str) =
    ("DO-NOT-EDIT", "A copy of Kuorum's SDK. `kuorum plugin sdk` replaces this whole directory.\n");
const DECLARATIONS: &str = "kuorum.d.ts";

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Language {
    Rust,
    #[value(alias = "javascript")]
    Js,
    Go,
    #[value(alias = "py")]
    Python,
}

/// Returns the files below a directory, by their paths from there.
fn below(directory: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    OTHER_SDKS.iter().filter_map(move |(file, text)| Some((file.strip_prefix(directory)?, *text)))
}

pub(super) fn text_of(file: &str) -> &'static str {
    OTHER_SDKS.iter().chain(RUST_SDK).find(|(path, _)| *path == file).expect("the binary carries it").1
}

impl Language {
    pub(super) fn of_project(project: &Path) -> Option<Self> {
        let marks =
            [("Cargo.toml", Self::Rust), ("go.mod", Self::Go), ("app.py", Self::Python), (DECLARATIONS, Self::Js)];
        marks.into_iter().find(|(file, _)| project.join(file).is_file()).map(|(_, language)| language)
    }

    /// Returns the source, the tests and the package description of a new project in Go or Python.
    pub(super) fn sources(self, name: &str, kind: PolicyKind) -> Vec<(&'static str, String)> {
        let (directory, package) = match self {
            Self::Go => (
                "go",
                (
                    "go.mod",
                    format!(
                        "module plugins/{name}\n\ngo 1.27\n\nrequire kuorum/sdk v0.0.0\n\nreplace kuorum/sdk => ./sdk\n"
                    ),
                ),
            ),
            _ => ("python", ("requirements.txt", text_of("python/requirements.txt").to_owned())),
        };
        let templates = format!("{directory}/templates/{}/", kind.as_str());
        below(&templates).map(|(file, text)| (file, text.to_owned())).chain([package]).collect()
    }

    /// Returns the command that runs a project's own tests.
    pub(super) fn test_command(self) -> &'static str {
        match self {
            Self::Rust => "cargo test",
            Self::Js => "kuorum plugin test",
            Self::Go => "go test",
            Self::Python => "python3 -m unittest",
        }
    }

    /// Writes this binary's SDK into a project, in the place of an earlier copy. Returns its path there.
    pub(super) fn write_sdk(self, project: &Path) -> Result<&'static str> {
        let (directory, files) = match self {
            Self::Rust => return sdk::write(project).map(|()| sdk::DIRECTORY),
            Self::Js => {
                return write_file(&project.join(DECLARATIONS), text_of("js/kuorum.d.ts")).map(|()| DECLARATIONS);
            }
            Self::Go => (
                sdk::DIRECTORY,
                Vec::from_iter(
                    below("go/").filter(|(file, _)| !file.starts_with("templates/") && !file.ends_with("_test.go")),
                ),
            ),
            Self::Python => {
                let more = [("wit/policy.wit", text_of("wit/policy.wit")), ("README.md", text_of("python/README.md"))];
                ("kuorum_sdk", below("python/kuorum_sdk/").chain(more).collect())
            }
        };
        let copy = project.join(directory);
        if copy.exists() {
            ensure!(copy.join(MARK.0).is_file(), "{} is not a copy of the SDK: move it away", copy.display());
            fs::remove_dir_all(&copy).with_context(|| copy.display().to_string())?;
        }
        let mut all = [MARK, ("LICENSE", text_of("LICENSE"))].into_iter().chain(files);
        all.try_for_each(|(file, text)| write_file(&copy.join(file), text)).map(|()| directory)
    }

    /// Builds a project in Go or Python to a file without a manifest.
    pub(super) fn compile(self, project: &Path, out: &Path) -> Result<()> {
        let (program, arguments, needed) = match self {
            Self::Go => (
                "go",
                &["build", "-buildmode=c-shared", "-trimpath", "-buildvcs=false", "-ldflags=-s", "-o"][..],
                "Go 1.27",
            ),
            _ => ("python3", &["-B", "-m", "kuorum_sdk.build"][..], "Python 3.15"),
        };
        let mut command = Command::new(program);
        command.args(arguments).arg(std::path::absolute(out)?).current_dir(project.join(".")).stdout(std::io::stderr());
        let status = command.envs([("GOOS", "wasip1"), ("GOARCH", "wasm"), ("CGO_ENABLED", "0")]).status();
        match status.with_context(|| format!("{program} does not start: install {needed} or newer"))? {
            status if status.success() => Ok(()),
            status => bail!("{program} did not build {} ({status}); see its output above", project.display()),
        }
    }
}
