//! The format of a policy file. Parsing reads no other file.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};

use anyhow::{Error, Result, anyhow, bail};
use bytes::Bytes;
use kuorum_client::units;
use kuorum_plugin_host::ManifestKey;
use kuorum_proto::kuorum::v1::{PluginFilesGrant, PluginHttpGrant, PluginLimits, PluginMode, PluginOutside, QuotaSize};
use kuorum_state::policy::plugins::check_name;
use kuorum_state::policy::quota::check_size;
use serde::Deserialize;
use serde_json::Value;
use toml::Spanned;

use super::builtin;
use super::content::{ComponentLocation, location};

/// A parsed file, whose paths are resolved.
#[derive(Debug)]
pub(crate) struct PolicyFile {
    /// The plugins, sorted by name.
    pub plugins: Vec<PluginEntry>,
    /// The wanted quota. `None` leaves the quota as it is.
    pub quota: Option<QuotaSize>,
    /// Why the file may be truncated, if there is a sign of that.
    pub doubt: Option<String>,
}

#[derive(Debug)]
pub(crate) struct PluginEntry {
    pub name: String,
    /// The file, the line and the name, which begin each error about the plugin.
    pub place: String,
    pub component: ComponentLocation,
    pub mode: PluginMode,
    pub config: Option<EntryConfig>,
    pub kv_read: Vec<Bytes>,
    pub outside: PluginOutside,
    pub limits: PluginLimits,
    pub signature: Option<PathBuf>,
}

#[derive(Debug, PartialEq)]
pub(crate) enum EntryConfig {
    Json(String),
    File(PathBuf),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FileTable {
    quota: Option<Spanned<toml::Value>>,
    plugins: Option<Spanned<BTreeMap<Spanned<String>, PluginTable>>>,
}

/// One plugin's table in the file. Its keys are named like the flags of `load`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table [plugins.NAME]")]
struct PluginTable {
    component: Spanned<String>,
    mode: Mode,
    config: Option<Spanned<toml::Value>>,
    #[serde(alias = "config-file")]
    config_file: Option<PathBuf>,
    #[serde(default, alias = "kv-read")]
    kv_read: Vec<Spanned<ManifestKey>>,
    #[serde(default)]
    http: BTreeMap<String, String>,
    #[serde(default)]
    credentials: BTreeMap<Spanned<String>, String>,
    #[serde(default)]
    files: BTreeMap<String, String>,
    #[serde(default)]
    limits: LimitsTable,
    signature: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Mode {
    #[serde(alias = "active")]
    Enforce,
    Shadow,
    Off,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table of limits")]
struct LimitsTable {
    fuel: Option<NonZeroU64>,
    #[serde(alias = "memory-bytes")]
    memory_bytes: Option<NonZeroU64>,
    #[serde(alias = "deadline-ms")]
    deadline_ms: Option<NonZeroU64>,
}

/// Parses the text of the file at `path`. An error begins with the path and the line.
pub(crate) fn parse(path: &Path, text: &str) -> Result<PolicyFile> {
    let source = Source { path, text };
    let FileTable { quota, plugins } = toml::from_str(text).map_err(|error| match error.span() {
        Some(span) => anyhow!("{}: {}", source.place(span.start), error.message().trim()),
        None => anyhow!("{}: {}", path.display(), error.message().trim()),
    })?;
    let quota = quota.map(|size| quota_size(size.get_ref()).map_err(|problem| source.error(&size, &problem)));
    let quota = quota.transpose()?;
    let says_none = plugins.as_ref().is_some_and(|plugins| source.is_inline(plugins));
    let tables = plugins.map(Spanned::into_inner).unwrap_or_default();
    let names_none = format!("{} names no plugin", path.display());
    let doubt = match (tables.is_empty() && !says_none, quota) {
        (true, None) => bail!("{names_none} and no quota: add a table [plugins.NAME], or write `plugins = {{}}`"),
        (true, Some(_)) => Some(format!("{names_none}; write `plugins = {{}}` if that is meant")),
        (false, _) => (!text.ends_with('\n')).then(|| format!("{} does not end with a line break", path.display())),
    };
    let plugins = tables.into_iter().map(|(name, table)| source.entry(name, table)).collect::<Result<_>>()?;
    Ok(PolicyFile { plugins, quota, doubt })
}

struct Source<'a> {
    path: &'a Path,
    text: &'a str,
}

impl Source<'_> {
    fn entry(&self, name: Spanned<String>, table: PluginTable) -> Result<PluginEntry> {
        check_name(name.get_ref()).map_err(|problem| self.error(&name, &problem.to_string()))?;
        let config = match (table.config, table.config_file) {
            (Some(config), Some(_)) => return Err(self.error(&config, "give config or config_file, not both")),
            (Some(config), None) if config.get_ref() == &toml::Value::Table(toml::Table::new()) => {
                self.is_inline(&config).then(|| EntryConfig::Json("{}".to_owned()))
            }
            (Some(config), None) => {
                Some(EntryConfig::Json(config_json(config.get_ref()).map_err(|problem| self.error(&config, problem))?))
            }
            (None, path) => path.map(|path| EntryConfig::File(self.resolve(&path))),
        };
        let mut seen = BTreeSet::new();
        if let Some(twice) = table.kv_read.iter().find(|prefix| !seen.insert(prefix.get_ref())) {
            return Err(self.error(twice, &format!("kv_read has {:?} twice", twice.get_ref())));
        }
        let server = |(name, url)| PluginHttpGrant { name, url, credentials: String::new() };
        let mut http: Vec<PluginHttpGrant> = table.http.into_iter().map(server).collect();
        for (server, entry) in table.credentials {
            let unknown =
                format!("credentials names the server {:?}, which is not in the table http", server.get_ref());
            let grant = http.iter_mut().find(|grant| grant.name == *server.get_ref());
            grant.ok_or_else(|| self.error(&server, &unknown))?.credentials = entry;
        }
        let files = table.files.into_iter().map(|(name, directory)| PluginFilesGrant { name, directory }).collect();
        let limits = [table.limits.fuel, table.limits.memory_bytes, table.limits.deadline_ms];
        let [fuel, memory_bytes, deadline_ms] = limits.map(|limit| limit.map_or(0, NonZeroU64::get));
        Ok(PluginEntry {
            place: format!("{}: plugin {}", self.place(name.span().start), name.get_ref()),
            name: name.into_inner(),
            component: self.component(&table.component)?,
            mode: match table.mode {
                Mode::Enforce => PluginMode::Enforce,
                Mode::Shadow => PluginMode::Shadow,
                Mode::Off => PluginMode::Off,
            },
            config,
            kv_read: table.kv_read.into_iter().map(|prefix| prefix.into_inner().0.into()).collect(),
            outside: PluginOutside { http, files },
            limits: PluginLimits { fuel, memory_bytes, deadline_ms },
            signature: table.signature.map(|path| self.resolve(&path)),
        })
    }

    fn component(&self, text: &Spanned<String>) -> Result<ComponentLocation> {
        Ok(match location(text.get_ref()).map_err(|problem| self.error(text, &problem))? {
            ComponentLocation::File(path) if !builtin::is_named(&path) => ComponentLocation::File(self.resolve(&path)),
            elsewhere => elsewhere,
        })
    }

    /// Returns whether a table is written in braces. An empty one is then meant, while a bare heading may be where the
    /// file was truncated.
    fn is_inline<T>(&self, table: &Spanned<T>) -> bool {
        self.text[table.span()].starts_with('{')
    }

    fn resolve(&self, path: &Path) -> PathBuf {
        self.path.parent().unwrap_or(Path::new("")).join(path)
    }

    fn place(&self, offset: usize) -> String {
        let line = self.text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1;
        format!("{}: line {line}", self.path.display())
    }

    fn error<T>(&self, value: &Spanned<T>, problem: &str) -> Error {
        anyhow!("{}: {problem}", self.place(value.span().start))
    }
}

fn quota_size(value: &toml::Value) -> Result<QuotaSize, String> {
    let bytes = match value {
        toml::Value::String(text) if text == "reset" => return Ok(QuotaSize { bytes: None }),
        toml::Value::String(text) => units::size(&text.replace(' ', "")).ok(),
        toml::Value::Integer(bytes) => u64::try_from(*bytes).ok(),
        _ => None,
    };
    let expected = r#"quota is a number of bytes, a whole number of KiB, MiB, GiB or TiB as in "8GiB", or "reset""#;
    let size = QuotaSize { bytes: Some(bytes.ok_or(expected)?) };
    check_size(size).map(|()| size)
}

fn config_json(config: &toml::Value) -> Result<String, &'static str> {
    if !config.is_table() {
        return Err("config must be a table; to use a JSON file, name it with config_file");
    }
    json_of(config).map(|value| value.to_string())
}

fn json_of(value: &toml::Value) -> Result<Value, &'static str> {
    Ok(match value {
        toml::Value::String(text) => text.as_str().into(),
        toml::Value::Integer(number) => (*number).into(),
        toml::Value::Float(number) if number.is_finite() => (*number).into(),
        toml::Value::Float(_) => return Err("config has nan or inf, which JSON does not support"),
        toml::Value::Boolean(flag) => (*flag).into(),
        toml::Value::Datetime(_) => {
            return Err("config has a date or a time, which JSON does not support: put it in quotes");
        }
        toml::Value::Array(items) => Value::Array(items.iter().map(json_of).collect::<Result<_, _>>()?),
        toml::Value::Table(table) => {
            let fields = table.iter().map(|(key, value)| json_of(value).map(|value| (key.clone(), value)));
            Value::Object(fields.collect::<Result<_, _>>()?)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "[plugins.a]\ncomponent = \"a.wasm\"\nmode = \"enforce\"\n";

    fn parsed(text: &str) -> Result<PolicyFile> {
        parse(Path::new("etc/p.toml"), text)
    }

    #[test]
    fn every_key_is_read_and_paths_are_relative_to_the_file() {
        let text = format!(
            "quota = \"8GiB\"\n{HEAD}kv_read = [\"/a/\", \"hex:00ff\"]\nhttp.s = \"https://h/b\"\ncredentials.s = \
             \"key\"\n\
             files.d = \"archive\"\nlimits.fuel = 5\nsignature = \"/keys/a.sig\"\n\
             [[plugins.a.config.rules]]\nmax = 1.5\n\
             [plugins.b]\ncomponent = \"builtin:b\"\nmode = \"off\"\nconfig_file = \"b.json\"\n"
        );
        let file = parsed(&text).unwrap();
        assert_eq!((file.quota, file.doubt), (Some(QuotaSize { bytes: Some(8 << 30) }), None));
        let [a, b] = &file.plugins[..] else { panic!("{:?}", file.plugins) };
        assert_eq!([a, b].map(|entry| entry.component.to_string()), ["etc/a.wasm", "builtin:b"]);
        assert_eq!((a.mode, b.mode), (PluginMode::Enforce, PluginMode::Off));
        assert_eq!(a.config, Some(EntryConfig::Json(r#"{"rules":[{"max":1.5}]}"#.into())));
        assert_eq!(b.config, Some(EntryConfig::File("etc/b.json".into())));
        assert_eq!(a.kv_read, [&b"/a/"[..], b"\0\xff"]);
        assert_eq!(
            a.outside.http,
            [PluginHttpGrant { name: "s".into(), url: "https://h/b".into(), credentials: "key".into() }]
        );
        assert_eq!(a.outside.files, [PluginFilesGrant { name: "d".into(), directory: "archive".into() }]);
        assert_eq!((a.limits.fuel, a.signature.clone()), (5, Some("/keys/a.sig".into())));
        assert_eq!(a.place, "etc/p.toml: line 2: plugin a");
    }

    #[test]
    fn a_mistake_is_refused_with_its_line() {
        for (rest, expected) in [
            ("colour = 1", "line 4: unknown field `colour`"),
            ("mode = \"off\"", "line 4: duplicate key"),
            ("[plugins.a]", "line 4: duplicate key"),
            ("kv_read = \"/a/\"", "line 4: invalid type"),
            ("kv_read = [\"a\",\n\"hex:61\"]", "line 5: kv_read has \"a\" twice"),
            ("limits.fuel = 0", "line 4: invalid value"),
            ("credentials.s = \"key\"", "line 4: credentials names the server \"s\""),
            ("config = \"c.json\"", "line 4: config must be a table"),
            ("config = {}\nconfig_file = \"c.json\"", "line 4: give config or config_file"),
            ("config.at = 03:00:00", "line 4: config has a date or a time"),
            ("config.max = nan", "line 4: config has nan"),
            ("[plugins.b]\ncomponent = \"b\"", "line 4: missing field `mode`"),
            ("[plugins.b]\nmode = \"on\"", "line 5: unknown variant `on`"),
            ("[plugins.B]\ncomponent = \"b\"\nmode = \"off\"", "line 4: \"B\" is not a valid plugin name"),
            ("[quota]\nsize = 1", "line 4: quota is a number of bytes"),
        ] {
            let error = parsed(&format!("{HEAD}{rest}\n")).unwrap_err().to_string();
            assert!(error.starts_with(&format!("etc/p.toml: {expected}")), "{rest}: {error}");
        }
        assert!(parsed("quota = 8\n").unwrap_err().to_string().contains("line 1: a quota has"));
    }

    #[test]
    fn an_empty_file_is_refused_and_one_that_may_be_cut_off_is_marked() {
        for empty in ["", "# policies\n", "[plugins]\n"] {
            assert!(parsed(empty).unwrap_err().to_string().contains("names no plugin and no quota"), "{empty}");
        }
        let is_doubted = |text: &str| parsed(text).unwrap().doubt.is_some();
        assert!(is_doubted("quota = \"reset\"\n") && is_doubted(HEAD.trim_end()));
        assert!(!is_doubted("plugins = {}\n") && !is_doubted(HEAD));
        let config = |rest: &str| parsed(&format!("{HEAD}{rest}\n")).unwrap().plugins.remove(0).config;
        assert_eq!((config("[plugins.a.config]"), config("config = {}")), (None, Some(EntryConfig::Json("{}".into()))));
    }
}
