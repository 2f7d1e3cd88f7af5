//! Policy scripts: JavaScript files with their manifest in a comment at the top.
//!
//! The cluster stores the script itself as the plugin's file, so signatures, exports and backups cover it. Each member
//! runs it in the engine that its binary carries, which is compiled once for all scripts. That engine's source is in
//! `plugin-sdk/js/engine`.

mod lint;
mod tokens;

use std::io::Read as _;
use std::sync::LazyLock;

use kuorum_plugin_support::{calendar, spelling};
use serde_json::{Value, json};

use self::tokens::Tokens;
use super::host_calls::diagnostics::Warning;
use super::{Manifest, PolicyKind};
use crate::error::{FileError, ManifestError};

pub const SCRIPT_MARK: &str = "/* kuorum";
const SCRIPT_BYTES_MAX: usize = 1 << 20;
/// The engine's instructions for a unit of a script's fuel. The write barrier adds a fifth to most work, and two thirds
/// to a loop that only stores. So a script gets as far with its fuel as in the engine of 0.2.0, which had no barrier.
pub(super) const INSTRUCTIONS_PER_FUEL: u64 = 2;
/// An instance may exceed a script's memory limit by that limit divided by this. The barrier's tables and alignment
/// take up to a tenth, which the engine of 0.2.0 did not need.
pub(super) const MEMORY_OVERHEAD_DIVISOR: u64 = 8;

pub(super) static ENGINE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let (compressed, mut component) = (include_bytes!("../script/engine.wasm.gz"), Vec::new());
    flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut component).expect("`make builtins` has written it");
    component
});

pub(super) struct Script<'a> {
    source: &'a str,
    tokens: Tokens<'a>,
    /// Whether a script warning fails the call, and "delete" matches every delete.
    is_strict: bool,
    has_comment_above: bool,
    pub(super) kind: PolicyKind,
    /// The same JSON as in a component's section.
    pub(super) manifest: Value,
}

pub fn is_script(file: &[u8]) -> bool {
    manifest_start(file).is_some()
}

/// Returns the position of the manifest. Only other comments may stand above it, such as a licence.
fn manifest_start(file: &[u8]) -> Option<usize> {
    let mut rest = file.strip_prefix("\u{feff}".as_bytes()).unwrap_or(file).trim_ascii_start();
    while !rest.starts_with(SCRIPT_MARK.as_bytes()) {
        let comment_bytes = match rest {
            [b'/', b'/', ..] => rest.iter().position(|byte| matches!(byte, b'\n' | b'\r'))?,
            [b'/', b'*', inside @ ..] => inside.windows(2).position(|pair| pair == b"*/")? + "/**/".len(),
            _ => return None,
        };
        rest = rest[comment_bytes..].trim_ascii_start();
    }
    Some(file.len() - rest.len())
}

/// Returns whether a text is a window such as `Fri 16:00-Mon 06:00`. No other window has three words before its zone.
fn spans_days(text: &str) -> bool {
    let words = text.replace(", ", ",").split_whitespace().take_while(|word| *word != "in").count();
    words == 3 && calendar::calls::within(text, 0).is_ok()
}

/// Lets the rules of a manifest that name "delete" match every delete.
fn widen_deletes(manifest: &mut Value) {
    let rules = manifest.pointer_mut("/admission/match").and_then(Value::as_array_mut).into_iter().flatten();
    let ops = rules.filter_map(|rule| rule.get_mut("ops")?.as_array_mut()).flatten();
    ops.filter(|op| *op == "delete").for_each(|op| *op = json!("plain-delete"));
}

impl<'a> Script<'a> {
    /// Reads the manifest of a file for which [`is_script`] holds.
    pub(super) fn parse(file: &'a [u8]) -> Result<Self, FileError> {
        if file.len() > SCRIPT_BYTES_MAX {
            return Err(FileError::Invalid(format!(
                "the script has {} bytes, and the limit is {SCRIPT_BYTES_MAX}",
                file.len()
            )));
        }
        let no_text = |at: usize| {
            let line = file[..at].split(|byte| *byte == b'\n').count();
            FileError::Invalid(format!("line {line} is not UTF-8 text: save the script as UTF-8"))
        };
        let source = str::from_utf8(file).map_err(|error| no_text(error.valid_up_to()))?;
        source.find('\0').map_or(Ok(()), |at| Err(no_text(at)))?;
        let source = source.trim_start_matches('\u{feff}');
        let (above, rest) = source.split_at(manifest_start(source.as_bytes()).unwrap_or(0));
        let (header, _) = rest.split_once("*/").ok_or_else(|| {
            FileError::Invalid("the manifest at the top of the script has no end: close it with */".to_owned())
        })?;
        // The lines keep their numbers.
        let header =
            above.replace(|character| !matches!(character, '\n' | '\r'), " ") + &header.replacen(SCRIPT_MARK, "", 1);
        let header = header.replace("\r\n", "\n").replace('\r', "\n");
        let mut manifest: serde_json::Map<String, Value> =
            toml::from_str(&header).map_err(|error| ManifestError::of_toml(&header, error))?;
        let named = manifest.remove("kind").unwrap_or_default();
        let kind = PolicyKind::ALL.into_iter().find(|kind| named == kind.as_str() && *kind != PolicyKind::BackupTarget);
        let kind = kind.ok_or_else(|| {
            FileError::Invalid(
                r#"the script's manifest needs kind = "admission", "compaction", "quota" or "backup-schedule""#
                    .to_owned(),
            )
        })?;
        let is_strict = manifest.remove("strict").map_or(Some(false), |strict| strict.as_bool());
        let is_strict = is_strict
            .ok_or_else(|| FileError::Invalid("the script's manifest: strict must be true or false".to_owned()))?;
        if let Some(name) = manifest.keys().find(|name| spelling::nearest(name, &["strict"]).is_some()) {
            return Err(FileError::Invalid(format!(
                "the script's manifest: {}",
                spelling::unknown("field", name, &["strict"])
            )));
        }
        manifest.entry("version").or_insert(json!("0"));
        let mut manifest = Value::Object(manifest);
        if is_strict {
            widen_deletes(&mut manifest);
        }
        // An error of the JSON text would name a place that is not in the file.
        serde_json::from_value::<Manifest>(manifest.clone())
            .map_err(|error| ManifestError::Json(error).within("the script's manifest"))?;
        Ok(Self {
            source,
            tokens: Tokens::of(source),
            is_strict,
            has_comment_above: !above.trim().is_empty(),
            kind,
            manifest,
        })
    }

    /// Returns whether the script uses anything that the engine of 0.2.0 does not have.
    pub(super) fn uses_helpers(&self) -> bool {
        let has_call = ["backups", "within", "localTime", "ms", "lastVerifiedBackup"]
            .iter()
            .any(|name| self.tokens.has(&["kuorum", ".", name]));
        let has_method = ["touches", "kubernetes"].iter().any(|name| self.tokens.has(&[".", name, "("]));
        let has_input = self.tokens.has(&["revisionAgo"]) && !self.tokens.declares("revisionAgo");
        self.is_strict || self.has_comment_above || has_call || has_method || has_input || self.raises_notices()
    }

    /// Returns whether the script uses anything that members of feature level 6 do not have. A name that is its own
    /// does not count.
    pub(super) fn uses_lease_helpers(&self) -> bool {
        let Self { tokens, kind, .. } = self;
        let is_field = |at: &usize| tokens.near(*at, -1) == "." && tokens.near(*at, -2) != "config";
        let has_ttl = tokens.places_of("leaseTtlS").iter().any(is_field) && !tokens.has(&["leaseTtlS", ":"]);
        let has_backup = *kind == PolicyKind::Compaction && tokens.has(&["kuorum", ".", "lastVerifiedBackup"]);
        let mut texts = (0..tokens.all.len()).filter_map(|at| tokens.string(at));
        let has_long_window = tokens.has(&["within", "("]) && texts.any(spans_days);
        has_ttl || has_backup || has_long_window || tokens.has(&["kuorum", ".", "quotaShare"])
    }

    /// Returns whether the script plainly reads its state, or a schedule's members. Its preflight check finds any other
    /// use.
    pub(super) fn uses_state(&self) -> bool {
        match self.kind {
            PolicyKind::Compaction => self.reads_input("planCompaction", "state"),
            PolicyKind::Quota => self.reads_input("evaluate", "state"),
            PolicyKind::BackupSchedule => {
                self.reads_input("planBackup", "state") || self.reads_input("planBackup", "members")
            }
            PolicyKind::Admission | PolicyKind::BackupTarget => false,
        }
    }

    /// Returns whether a function reads a field of its first parameter. A variable or a setting of that name does not
    /// count.
    fn reads_input(&self, function: &str, field: &str) -> bool {
        let tokens = &self.tokens;
        let head = ["function", function, "("];
        let Some(start) = tokens.find(&head) else { return false };
        let parameter = start + head.len();
        if tokens.near(parameter, 0) != "{" {
            return tokens.has(&[tokens.near(parameter, 0), ".", field]);
        }
        let mut pattern = parameter..tokens.closing(parameter);
        pattern.any(|at| tokens.near(at, 0) == field && matches!(tokens.near(at, -1), "{" | ","))
    }

    /// Returns whether a result may have the field `notice`.
    pub(super) fn raises_notices(&self) -> bool {
        let fields = [
            &["notice", ":"][..],
            &["'notice'", ":"],
            &["\"notice\"", ":"],
            &[".", "notice", "="],
            &[",", "notice", "}"],
            &[",", "notice", ","],
            &["{", "notice"],
        ];
        self.kind.is_periodic() && fields.iter().any(|field| self.tokens.has(field))
    }

    /// Returns the likely mistakes that the script's text shows.
    pub(super) fn lint(&self, manifest: &Manifest) -> Vec<Warning> {
        lint::warnings(&self.tokens, self.kind, manifest)
    }

    /// Returns the first line with this quoted text, or 0.
    pub(super) fn line_of(&self, text: &str) -> u32 {
        (1..)
            .zip(self.source.lines())
            .find(|(_, line)| line.split(['"', '\'']).any(|part| part == text))
            .map_or(0, |(number, _)| number)
    }

    /// Returns whether the script mentions `deleteImpact`. A script has no imports that would show it. The engine
    /// offers that call only if this holds.
    pub(super) fn counts_deletes(&self) -> bool {
        self.source.contains("deleteImpact")
    }

    /// Returns the engine's configuration, which has the script and the script's own.
    pub(super) fn engine_config(&self, name: &str, config: &str) -> String {
        let (file, kind, counts_deletes) = (format!("{name}.js"), self.kind.as_str(), self.counts_deletes());
        json!({ "file": file, "kind": kind, "source": self.source, "config": config, "counts_deletes": counts_deletes,
            "is_strict": self.is_strict })
        .to_string()
    }
}

#[cfg(test)]
mod tests {
    use crate::{PolicyKind, describe_component};

    #[test]
    fn only_the_state_of_the_input_needs_a_feature_level() {
        for (code, uses_state) in [
            ("({ ctx, state = {} }) {}", true),
            ("(input) { input.state?.count }", true),
            ("(input, { state }) { const { members } = input; config.state }", false),
            ("({ members, raised: state }) { log({ state }) }", false),
        ] {
            let file = format!("/* kuorum\nname = 'a'\nkind = 'quota'\n*/ export function evaluate{code}");
            assert_eq!(super::Script::parse(file.as_bytes()).unwrap().uses_state(), uses_state, "{code}");
        }
    }

    #[test]
    fn a_manifest_is_read_however_the_file_is_saved_and_its_faults_are_named() {
        let script = "/* kuorum\nname = \"a\"\nkind = \"quota\"\n*/\n";
        for saved in [
            script.to_owned(),
            format!("// Copyright\n/* Licence\n */\n{script}"),
            format!("\u{feff}\n{}", script.replace('\n', "\r\n")),
        ] {
            assert_eq!(describe_component(saved.as_bytes()).unwrap().1, [PolicyKind::Quota]);
        }
        for (from, to, why) in [
            ("\"quota\"", "quota", "line 3"),
            ("quota", "backup-target", "needs kind ="),
            ("quota", "admission", "has no [admission]"),
            ("kind", "strict = 1\nkind", "true or false"),
            ("/* kuorum\nname =", "/* a\n*/ // b\n/* kuorum\nname", "line 4"),
            ("kind", "strikt = true\nkind", "did you mean strict?"),
            ("name", "nmae", "unknown field `nmae`"),
            ("*/", "", "has no end"),
            ("*/", "*/\n\0", "line 5 is not UTF-8"),
            ("kuorum", "", "a script begins with"),
        ] {
            let refusal = describe_component(script.replace(from, to).as_bytes()).unwrap_err().to_string();
            assert!(refusal.contains(why), "{refusal}");
        }
    }
}
