//! Policy scripts: JavaScript files with their manifest in a comment at the top.
//!
//! The cluster stores the script itself as the plugin's file, so signatures, exports and backups cover it. Each member runs it in
//! the engine that its binary carries, which is compiled once for all scripts. That engine's source is in `plugin-sdk/js/engine`.

use std::io::Read as _;
use std::sync::LazyLock;

use serde_json::{Value, json};

use super::{Manifest, PolicyKind};

pub const SCRIPT_MARK: &str = "/* kuorum";
const SCRIPT_BYTES_MAX: usize = 1 << 20;
/// The default limits of a script that no request waits for. Its input may list thousands of backups.
const PERIODIC_LIMITS: [(&str, u64); 3] = [("fuel", 2_000_000_000), ("memory_bytes", 64 << 20), ("deadline_ms", 5_000)];

pub(super) static ENGINE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let (compressed, mut component) = (include_bytes!("../script/engine.wasm.gz"), Vec::new());
    flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut component).expect("`make builtins` has written it");
    component
});

pub(super) struct Script<'a> {
    source: &'a str,
    pub(super) kind: PolicyKind,
    /// The same JSON as in a component's section.
    pub(super) manifest: Value,
}

pub fn is_script(file: &[u8]) -> bool {
    file.strip_prefix("\u{feff}".as_bytes()).unwrap_or(file).trim_ascii_start().starts_with(SCRIPT_MARK.as_bytes())
}

impl<'a> Script<'a> {
    /// Reads the manifest of a file for which [`is_script`] holds. The error is one sentence.
    pub(super) fn parse(file: &'a [u8]) -> Result<Self, String> {
        if file.len() > SCRIPT_BYTES_MAX {
            return Err(format!("the script has {} bytes, {SCRIPT_BYTES_MAX} at most", file.len()));
        }
        let no_text = |at: usize| {
            format!("line {} is not UTF-8 text: save the script so", file[..at].split(|byte| *byte == b'\n').count())
        };
        let source = str::from_utf8(file).map_err(|error| no_text(error.valid_up_to()))?;
        source.find('\0').map_or(Ok(()), |at| Err(no_text(at)))?;
        let source = source.trim_start_matches('\u{feff}');
        let (header, _) =
            source.split_once("*/").ok_or("the manifest at the top of the script has no end: close it with */")?;
        // The lines keep their numbers.
        let header = header.replacen(SCRIPT_MARK, "", 1).replace("\r\n", "\n").replace('\r', "\n");
        let mut manifest: serde_json::Map<String, Value> =
            toml::from_str(&header).map_err(|error| Manifest::toml_error(&header, &error))?;
        let named = manifest.remove("kind").unwrap_or_default();
        let kind = PolicyKind::ALL.into_iter().find(|kind| named == kind.as_str() && *kind != PolicyKind::BackupTarget);
        let kind = kind
            .ok_or(r#"the script's manifest needs kind = "admission", "compaction", "quota" or "backup-schedule""#)?;
        manifest.entry("version").or_insert(json!("0"));
        if let Some(limits) =
            manifest.entry("limits").or_insert(json!({})).as_object_mut().filter(|_| kind != PolicyKind::Admission)
        {
            for (name, limit) in PERIODIC_LIMITS {
                limits.entry(name).or_insert(json!(limit));
            }
        }
        let manifest = Value::Object(manifest);
        // An error of the JSON text would name a place that is not in the file.
        serde_json::from_value::<Manifest>(manifest.clone())
            .map_err(|error| format!("the script's manifest: {error}"))?;
        Ok(Self { source, kind, manifest })
    }

    /// A script has no imports that would tell. The engine offers that call only if this holds.
    pub(super) fn counts_deletes(&self) -> bool {
        self.source.contains("deleteImpact")
    }

    /// The engine's configuration, which has the script and the script's own.
    pub(super) fn engine_config(&self, name: &str, config: &str) -> String {
        let (file, kind, counts_deletes) = (format!("{name}.js"), self.kind.as_str(), self.counts_deletes());
        json!({ "file": file, "kind": kind, "source": self.source, "config": config, "counts_deletes": counts_deletes })
            .to_string()
    }
}

#[cfg(test)]
mod tests {
    use crate::{PolicyKind, describe_component};

    #[test]
    fn a_manifest_is_read_however_the_file_is_saved_and_its_faults_are_named() {
        let script = "/* kuorum\nname = \"a\"\nkind = \"quota\"\n*/\n";
        for saved in [script.to_owned(), format!("\u{feff}\n{}", script.replace('\n', "\r\n"))] {
            assert_eq!(describe_component(saved.as_bytes()).unwrap().1, [PolicyKind::Quota]);
        }
        for (from, to, why) in [
            ("\"quota\"", "quota", "line 3"),
            ("quota", "backup-target", "needs kind ="),
            ("quota", "admission", "has no [admission]"),
            ("name", "nmae", "unknown field `nmae`"),
            ("*/", "", "has no end"),
            ("*/", "*/\n\0", "line 5 is not UTF-8"),
            ("kuorum", "", "a script begins with"),
        ] {
            let refusal = describe_component(script.replace(from, to).as_bytes()).unwrap_err();
            assert!(refusal.contains(why), "{refusal}");
        }
    }
}
