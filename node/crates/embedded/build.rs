//! Lists the files of the built-in plugins and of the SDK.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// The parts of the SDK that a project gets. The docs of its modules include the examples.
const SDK_PARTS: [&str; 8] =
    ["Cargo.toml", "LICENSE", "REFERENCE.md", "examples", "src", "support/Cargo.toml", "support/src", "wit"];
/// The same for the other languages, with their templates.
const LANGUAGE_PARTS: [&str; 5] = ["go", "js/jsconfig.json", "js/kuorum.d.ts", "js/templates", "python"];

fn main() -> io::Result<()> {
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets it"));
    fs::write(out.join("builtins.rs"), builtins()?)?;
    fs::write(
        out.join("languages.rs"),
        sdk(&LANGUAGE_PARTS, &[".go", ".js", ".md", ".mod", ".py", ".txt", ".typed"])?,
    )?;
    fs::write(out.join("sdk.rs"), sdk(&SDK_PARTS, &[".rs", ".wit"])?)
}

/// A slice with a `BuiltinFiles` for each component that `make builtins` has written.
fn builtins() -> io::Result<String> {
    let entry = |file: &String| {
        let name = file.strip_prefix("../../builtin/")?.strip_suffix(".wasm.gz")?;
        let compressed = in_package(file);
        let readme = in_package(&format!("../../../plugins/{name}/README.md"));
        Some(format!(
            "BuiltinFiles {{ name: {name:?}, compressed: include_bytes!({compressed}), \
             readme: include_str!({readme}) }},\n"
        ))
    };
    Ok(format!("&[{}]", files_of("../../builtin")?.iter().filter_map(entry).collect::<String>()))
}

/// A slice with the path and the text of each file of the SDK.
fn sdk(parts: &[&str], endings: &[&str]) -> io::Result<String> {
    let mut entries = String::new();
    for &part in parts {
        for file in files_of(&format!("../../../plugin-sdk/{part}"))? {
            let below = file.trim_start_matches("../../../plugin-sdk/");
            if below == part || endings.iter().any(|ending| below.ends_with(ending)) {
                entries.push_str(&format!("({below:?}, include_str!({})),\n", in_package(&file)));
            }
        }
    }
    Ok(format!("&[{entries}]"))
}

/// An expression for the full path of a file.
fn in_package(file: &str) -> String {
    format!("concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/\", {file:?})")
}

/// The files at or below a path, sorted and without hidden ones. A change to them runs this script again.
fn files_of(path: &str) -> io::Result<Vec<String>> {
    println!("cargo:rerun-if-changed={path}");
    if !Path::new(path).is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        if let Some(name) = entry?.file_name().to_str().filter(|name| !name.starts_with('.')) {
            files.extend(files_of(&format!("{path}/{name}"))?);
        }
    }
    files.sort();
    Ok(files)
}
