//! `new`: writes a project with a small plugin that works, and its tests.
//!
//! The plugin is the SDK's example of that kind. So its source exists once, and the SDK's own tests run it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail};
use kuorum_client::output::{self, OutputFormat};
use kuorum_plugin_host::{PolicyKind, SCRIPT_MARK};
use serde_json::json;

use super::arguments::NewArgs;
use super::build::MANIFEST;
use super::language::{self, Language};
use super::sdk::{self, SDK};

const SDK_DIRECTORY: &str = "plugin-sdk";
/// The path from a project in Kuorum's workspace to the SDK.
const SDK_OF_MEMBER: &str = "../../plugin-sdk";
/// Names that cargo or the project itself reserves.
const RESERVED_NAMES: [&str; 6] = ["alloc", "core", "proc-macro", "serde", "std", SDK];
/// Rust keywords that would be valid plugin names. Cargo refuses them as package names.
const KEYWORDS: &str = "abstract as async await become box break const continue crate do dyn else enum extern false \
    final fn for gen if impl in let loop macro match mod move mut override priv pub ref return self static struct \
    super test trait true try type typeof unsafe unsized use virtual where while yield";

/// The parts of a new project that depend on the kind.
struct Template {
    source: &'static str,
    config: &'static str,
    /// The part of `plugin.toml` after name, version and description.
    manifest: &'static str,
}

const ADMISSION_MANIFEST: &str = r#"
# Keys that the plugin may read, if an operator grants them.
# kv_read = ["/limits/"]

# The requests that the plugin checks. Each rule names operations and a prefix of their keys. An empty prefix stands for
# all keys.
#   "put"           every put
#   "plain-delete"  every delete, also `etcdctl del` and those of Kubernetes
#   "delete"        only the deletes of a transaction that also puts a key or deletes a range
#   "lease-grant"   every lease grant; it has no key, and so needs a rule without a prefix
[[admission.match]]
ops = ["put"]
prefix = ""

[admission]
# How much of each value the plugin gets: "none", "all" or { first = 64 }.
value = "none"
# If the plugin does not answer, "closed" refuses the request and "open" lets it pass.
on_failure = "closed"
"#;

const INLINE_VALUE: &str =
    "# How much of each value the plugin gets: \"none\", \"all\" or { first = 64 }.\nvalue = \"none\"\n";

const SOME_DELETES: &str =
    "#   \"delete\"        only the deletes of a transaction that also puts a key or deletes a range\n";

const QUOTA_MANIFEST: &str = r#"
# Keys that the plugin may read, if an operator grants them.
# kv_read = ["/limits/"]

# Prefixes whose key count and size the plugin gets.
[quota]
prefixes = []
"#;

const TARGET_MANIFEST: &str = r#"
# Directories that the plugin works in. An operator says where they are: `kuorum plugin load --files backups=DIR`.
[[files]]
name = "backups"

# For long lists of backups.
[limits]
memory_bytes = 268435456
fuel = 5000000000
deadline_ms = 10000
"#;

/// The end of a Cargo.toml. Cargo reads profiles only in the root of a workspace.
const WORKSPACE_TABLES: &str = r#"
# An integer overflow fails the call. Without the check it would wrap, and the plugin would decide on a wrong number.
[profile.release]
overflow-checks = true

# Dependencies are compiled as usual.
[profile.release.package."*"]
overflow-checks = false

# This project belongs to no workspace around it.
[workspace]
"#;

impl Template {
    fn of(kind: PolicyKind) -> Self {
        let (source, config, manifest) = match kind {
            PolicyKind::Admission => (
                include_str!("../../../../plugin-sdk/examples/tiny_admission.rs"),
                r#"{"value_bytes_max": 1024}"#,
                ADMISSION_MANIFEST,
            ),
            PolicyKind::Compaction => {
                (include_str!("../../../../plugin-sdk/examples/tiny_compaction.rs"), r#"{"revisions": 10000}"#, "")
            }
            PolicyKind::Quota => {
                (include_str!("../../../../plugin-sdk/examples/tiny_quota.rs"), r#"{"percent": 90}"#, QUOTA_MANIFEST)
            }
            PolicyKind::BackupSchedule => {
                let source = include_str!("../../../../plugin-sdk/examples/tiny_backup_schedule.rs");
                (source, r#"{"full": "daily at 02:00 in UTC", "keep": "7 daily"}"#, "")
            }
            PolicyKind::BackupTarget => {
                (include_str!("../../../../plugin-sdk/examples/tiny_backup_target.rs"), "{}", TARGET_MANIFEST)
            }
        };
        Self { source, config, manifest }
    }

    /// Returns the first line of the source, which says what the plugin does.
    fn description(&self) -> &'static str {
        let first = self.source.lines().next().unwrap_or_default();
        first.trim_start_matches("//!").trim().trim_end_matches('.')
    }
}

pub(super) fn create(output: OutputFormat, new: &NewArgs) -> Result<()> {
    let NewArgs { name, kind, lang, path, sdk } = new;
    let path = path.as_deref().unwrap_or(Path::new(name));
    kuorum_base::bounds::check_plugin_name(name).map_err(|problem| anyhow!(problem))?;
    let (sdk, files) = match lang {
        Language::Rust => for_rust(new, path)?,
        _ if sdk.is_some() => bail!("--sdk is for Rust: a project in another language always gets a copy"),
        Language::Js if *kind == PolicyKind::BackupTarget => {
            bail!("a script can't be a backup target: use --lang go, python or rust")
        }
        Language::Js => {
            refuse_non_empty(path)?;
            sdk::write_file(&path.join(format!("{name}.js")), &script(name, *kind))?;
            (
                path.join(lang.write_sdk(path)?),
                vec![("jsconfig.json", language::text_of("js/jsconfig.json").to_owned())],
            )
        }
        Language::Go | Language::Python => {
            refuse_non_empty(path)?;
            let copy = lang.write_sdk(path)?;
            (path.join(copy), [files(name, *kind, *lang, copy), lang.sources(name, *kind)].concat())
        }
    };
    files.iter().try_for_each(|(file, text)| sdk::write_file(&path.join(file), text))?;
    match (output, lang) {
        (OutputFormat::Json, _) => {
            output::json(&json!({ "name": name, "kind": kind.as_str(), "path": path, "sdk": sdk }))
        }
        (OutputFormat::Table, Language::Js) => {
            let file = path.join(format!("{name}.js")).display().to_string();
            output::line(&format!("{file}: a script of the kind {}", kind.as_str()));
            output::line(&format!("  {} {file}  runs it on this machine", lang.test_command()));
            output::line(&format!("  kuorum plugin load {file}  loads it into a cluster"));
        }
        (OutputFormat::Table, _) => {
            output::line(&format!("{}: a project of the kind {}", path.display(), kind.as_str()));
            output::line(&format!("  {:19}  runs it on this machine", lang.test_command()));
            output::line("  kuorum plugin build  makes the component");
        }
    }
    Ok(())
}

fn script(name: &str, kind: PolicyKind) -> String {
    let template = Template::of(kind);
    let kind = kind.as_str();
    // A script reads values on demand, and a strict one has one word for all deletes.
    let settings = template
        .manifest
        .replace(INLINE_VALUE, "")
        .replace(SOME_DELETES, "")
        .replace("\"plain-delete\"", "\"delete\"      ");
    let description = template.description();
    let source = language::text_of(&format!("js/templates/{kind}.js"));
    format!(
        "{SCRIPT_MARK}\nname = {name:?}\nkind = {kind:?}\nstrict = true\ndescription = \
         {description:?}\n{settings}*/\n{source}"
    )
}

/// Provides the SDK. Returns its path, and the project's files.
fn for_rust(NewArgs { name, kind, sdk, .. }: &NewArgs, path: &Path) -> Result<(PathBuf, Vec<(&'static str, String)>)> {
    if RESERVED_NAMES.contains(&name.as_str()) || KEYWORDS.split_whitespace().any(|keyword| keyword == name) {
        bail!("{name:?} can't be the name of a crate: choose another");
    }
    refuse_non_empty(path)?;
    let project = std::path::absolute(path).with_context(|| path.display().to_string())?;
    let (sdk, dependency) = match (sdk.as_deref().map(check_sdk).transpose()?, sdk_of_workspace(&project)) {
        (Some(named), own) if own.as_ref() != Some(&named) => {
            let text = named.to_str().with_context(|| format!("{} is not UTF-8", named.display()))?.to_owned();
            (named, text)
        }
        (_, Some(own)) => (own, SDK_OF_MEMBER.to_owned()),
        (_, None) => {
            sdk::write(path)?;
            (project.join(sdk::DIRECTORY), sdk::DIRECTORY.to_owned())
        }
    };
    let template = Template::of(*kind);
    let mut files = files(name, *kind, Language::Rust, &dependency);
    files.extend([
        ("Cargo.toml", package(name, template.description(), &dependency)),
        ("src/lib.rs", template.source.to_owned()),
    ]);
    Ok((sdk, files))
}

fn refuse_non_empty(path: &Path) -> Result<()> {
    match fs::read_dir(path).map(|mut entries| entries.next().is_none()) {
        Ok(true) => Ok(()),
        Ok(false) => bail!("{} exists and is not empty: name another directory with --path", path.display()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).with_context(|| path.display().to_string()),
    }
}

/// Checks that the directory has the SDK. Returns its full path.
fn check_sdk(directory: &Path) -> Result<PathBuf> {
    let package = directory.join("Cargo.toml");
    let text = kuorum_base::files::text::read(&package).with_context(|| format!("--sdk: {}", package.display()))?;
    if !text.contains(&format!("name = \"{SDK}\"")) {
        bail!("--sdk: {} is not the package {SDK}", package.display());
    }
    fs::canonicalize(directory).with_context(|| directory.display().to_string())
}

/// Returns the SDK of Kuorum's source, if the project is in its directory `plugins`. That makes it a member of Kuorum's
/// workspace.
fn sdk_of_workspace(project: &Path) -> Option<PathBuf> {
    let plugins = project.parent().filter(|parent| parent.ends_with("plugins"))?;
    check_sdk(&plugins.with_file_name(SDK_DIRECTORY)).ok()
}

/// Returns the files that a project has in any language with a build. `sdk` is the path by which it depends on the SDK.
fn files(name: &str, kind: PolicyKind, language: Language, sdk: &str) -> Vec<(&'static str, String)> {
    let template = Template::of(kind);
    let description = template.description();
    let test = language.test_command();
    let manifest =
        format!("name = \"{name}\"\nversion = \"0.1.0\"\ndescription = {description:?}\n{}", template.manifest);
    // Only this kind needs a directory.
    let granted = if kind == PolicyKind::BackupTarget { " --files backups=DIR" } else { "" };
    let kind = kind.as_str();
    let readme = format!(
        "# {name}\n\n{description}. A Kuorum plugin of the kind {kind}.\n\n`config.json` is an example configuration. \
         `plugin.toml` says when the plugin is called, and what it may do.\n\n```sh\n{test}\nkuorum plugin \
         build\nkuorum plugin test {name}.wasm --config config.json\nkuorum plugin load {name}.wasm --config \
         config.json{granted}\n```\n"
    );
    let (manual, ignored) = match language {
        Language::Rust => ("REFERENCE", "/target\n"),
        Language::Python => ("README", "__pycache__\n/.venv\n"),
        Language::Js | Language::Go => ("README", ""),
    };
    let about_sdk = match language != Language::Rust || sdk == sdk::DIRECTORY {
        true => format!(
            "\n`{sdk}` is a copy of Kuorum's SDK, with its [reference]({sdk}/{manual}.md). Commit it with the project. \
             After an upgrade of Kuorum,\n`kuorum plugin sdk` replaces it with the newer one.\n"
        ),
        false => String::new(),
    };
    vec![
        (MANIFEST, manifest),
        ("config.json", format!("{}\n", template.config)),
        ("README.md", readme + &about_sdk),
        (".gitignore", format!("{ignored}/*.wasm\n")),
    ]
}

fn package(name: &str, description: &str, sdk: &str) -> String {
    let workspace = match sdk {
        SDK_OF_MEMBER => "",
        _ => WORKSPACE_TABLES,
    };
    format!(
        "[package]\nname = \"{name}\"\ndescription = {description:?}\nversion = \"0.1.0\"\nedition = \"2024\"\n\n\
         # cdylib is the component, rlib is for tests in tests/.\n[lib]\ncrate-type = [\"cdylib\", \"rlib\"]\n\n\
         [dependencies]\n{SDK} = {{ path = {sdk:?} }}\n\
         serde = {{ version = \"1\", features = [\"derive\"] }}\n\
         {workspace}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new(name: &str, kind: PolicyKind, path: &Path) -> NewArgs {
        let sdk = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../plugin-sdk");
        NewArgs { name: name.to_owned(), kind, lang: Language::Rust, path: Some(path.to_owned()), sdk: Some(sdk) }
    }

    #[test]
    fn a_project_of_each_kind_has_a_valid_manifest() {
        let directory = tempfile::tempdir().unwrap();
        for kind in PolicyKind::ALL {
            let path = directory.path().join(kind.as_str());
            create(OutputFormat::Json, &new("a-plugin", kind, &path)).unwrap();
            let text = fs::read_to_string(path.join(MANIFEST)).unwrap();
            let (manifest, _) = kuorum_plugin_host::Manifest::parse_toml(&text).unwrap();
            assert_eq!(
                (manifest.name.as_str(), manifest.admission.is_some()),
                ("a-plugin", kind == PolicyKind::Admission)
            );
            assert!(manifest.description.len() > 10, "{}", manifest.description);
            let package: toml::Table = fs::read_to_string(path.join("Cargo.toml")).unwrap().parse().unwrap();
            let sdk = package["dependencies"][SDK]["path"].as_str().unwrap();
            assert!(Path::new(sdk).join("Cargo.toml").is_file(), "{sdk}");
            let config = fs::read_to_string(path.join("config.json")).unwrap();
            serde_json::from_str::<serde_json::Value>(&config).unwrap();
            assert!(fs::read_to_string(path.join("src/lib.rs")).unwrap().contains("kuorum_plugin_sdk::export!"));
        }
    }

    #[test]
    fn a_project_gets_a_copy_of_the_sdk_unless_it_is_in_kuorums_workspace() {
        let source = tempfile::tempdir().unwrap();
        sdk::write_file(&source.path().join("plugin-sdk/Cargo.toml"), &format!("name = \"{SDK}\"")).unwrap();
        for (path, dependency, is_alone) in
            [("a", "sdk", true), ("b/plugins/a", "sdk", true), ("plugins/a", SDK_OF_MEMBER, false)]
        {
            let path = source.path().join(path);
            create(OutputFormat::Json, &NewArgs { sdk: None, ..new("a", PolicyKind::Quota, &path) }).unwrap();
            let package: toml::Table = fs::read_to_string(path.join("Cargo.toml")).unwrap().parse().unwrap();
            assert_eq!(package["dependencies"][SDK]["path"].as_str(), Some(dependency));
            assert_eq!((package.contains_key("workspace"), path.join("sdk/src/lib.rs").exists()), (is_alone, is_alone));
        }
    }

    #[test]
    fn a_bad_name_and_a_non_empty_directory_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("p");
        let refusal = |new: &NewArgs| create(OutputFormat::Json, new).unwrap_err().to_string();
        for name in ["A", "", "a_b", "../a", "-a"] {
            assert!(refusal(&new(name, PolicyKind::Quota, &path)).contains("must be a lower-case letter"), "{name}");
        }
        for name in ["core", "match", "kuorum-plugin-sdk"] {
            assert!(refusal(&new(name, PolicyKind::Quota, &path)).contains("can't be the name of a crate"), "{name}");
        }
        fs::create_dir(&path).unwrap();
        fs::write(path.join("x"), "").unwrap();
        let occupied = refusal(&new("a", PolicyKind::Quota, &path));
        assert!(occupied.ends_with("exists and is not empty: name another directory with --path"), "{occupied}");
        fs::remove_file(path.join("x")).unwrap();
        let wrong = NewArgs { sdk: Some(path.clone()), ..new("a", PolicyKind::Quota, &path) };
        assert!(refusal(&wrong).starts_with("--sdk: "));
        assert_eq!(fs::read_dir(&path).unwrap().count(), 0, "nothing is written of what is refused");
        create(OutputFormat::Json, &new("a", PolicyKind::Quota, &path)).unwrap();
    }
}
