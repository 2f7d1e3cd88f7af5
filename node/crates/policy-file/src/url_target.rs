//! The backup-target plugin that a URL stands for, with its configuration and the narrowest grant.

mod values;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Error, Result, bail, ensure};
use bytes::Bytes;
use kuorum_config::place::{BackupUrl, Place, Service};
use kuorum_external::{AwsSettings, ExternalConfig, Provider};
use kuorum_plugin_host::{Manifest, PluginScope, PluginSource, PolicyKind};
use kuorum_proto::kuorum::v1::{PluginFilesGrant, PluginHttpGrant, PluginLimits, PluginOutside};
use kuorum_state::policy::plugins::TrustedKeys;
use serde_json::{Map, Value};

use super::{builtin, content};

/// The name of the server in the manifests of the built-in targets.
const STORE: &str = "store";

/// A plugin that is ready to be prepared.
#[derive(Clone)]
pub struct UrlTarget {
    pub source: PluginSource,
    /// The credentials and directories for this plugin alone.
    pub external: ExternalConfig,
}

/// The parameters of a URL. Those that are left in the end configure the plugin.
struct Parameters(BTreeMap<String, String>);

/// A built-in plugin with its server.
struct BuiltinTarget<'a> {
    name: &'static str,
    server: String,
    provider: Provider<'a>,
    /// The fields that follow from the URL's path.
    config: &'a [(&'static str, &'a String)],
}

impl UrlTarget {
    /// Returns the target that `source` names. `None` unless `source` is a URL of a plugin. Compiles nothing, and may
    /// ask only instance metadata. `external` has the credentials file. The error names the URL.
    pub fn of(source: &Path, external: &ExternalConfig, trusted_keys: &TrustedKeys) -> Result<Option<Self>> {
        let Place::Url(url) = Place::parse(source).map_err(Error::msg)? else { return Ok(None) };
        Self::of_url(&url, external, trusted_keys).with_context(|| url.to_string()).map(Some)
    }

    fn of_url(url: &BackupUrl, external: &ExternalConfig, trusted_keys: &TrustedKeys) -> Result<Self> {
        let mut parameters = Parameters(values::checked(url)?);
        match &url.service {
            Service::S3 { bucket, prefix } => {
                let has_entry = parameters.0.contains_key("credentials");
                let aws = if has_entry { AwsSettings::default() } else { AwsSettings::load().map_err(Error::msg)? };
                let region = &parameters.take("region").unwrap_or_else(|| aws.region());
                let endpoint = parameters.take("endpoint").or_else(|| aws.custom_endpoint());
                if endpoint.is_none() && aws.needs_virtual_host() {
                    parameters.0.entry("virtual_host".to_owned()).or_insert_with(|| "true".to_owned());
                }
                let is_virtual_host = parameters.0.get("virtual_host").is_some_and(|value| value == "true");
                let endpoint = endpoint.map_or_else(|| aws.aws_endpoint(region), Ok).map_err(Error::msg)?;
                values::check_s3_endpoint(&endpoint, bucket)?;
                let server = match is_virtual_host {
                    true => endpoint.replacen("://", &format!("://{bucket}."), 1),
                    false => format!("{}/{bucket}", endpoint.trim_end_matches('/')),
                };
                let config = &[("bucket", bucket), ("prefix", prefix)];
                let provider = Provider::Aws { region };
                Self::of_builtin(BuiltinTarget { name: "backup-s3", server, provider, config }, parameters, external)
            }
            Service::Azure { account, container, prefix } => {
                let endpoint = parameters.take("endpoint");
                let endpoint = endpoint.unwrap_or_else(|| format!("https://{account}.blob.core.windows.net"));
                // An endpoint may end with the account's name.
                if container != account {
                    values::check_endpoint_path(&endpoint, container)?;
                }
                let server = format!("{}/{container}", endpoint.trim_end_matches('/'));
                let config = &[("prefix", prefix)];
                let provider = Provider::Azure { account, container };
                Self::of_builtin(BuiltinTarget { name: "backup-azure", server, provider, config }, parameters, external)
            }
            Service::WebDav { collection_url } => {
                let server = collection_url.clone();
                let target = BuiltinTarget { name: "backup-webdav", server, provider: Provider::WebDav, config: &[] };
                Self::of_builtin(target, parameters, external)
            }
            Service::Plugin { component } => Self::of_file(component, parameters, external, trusted_keys),
        }
    }

    /// Builds the target for a built-in plugin, which needs no signature here: it is a part of the program that the
    /// operator has started.
    fn of_builtin(target: BuiltinTarget<'_>, mut parameters: Parameters, external: &ExternalConfig) -> Result<Self> {
        let BuiltinTarget { name, server, provider, config } = target;
        let external = external.with_directories(BTreeMap::new());
        let entry = parameters.take("credentials");
        let external = match entry {
            Some(_) => external,
            None => external.with_environment(&server, provider).map_err(Error::msg)?,
        };
        let grant = PluginHttpGrant { name: STORE.to_owned(), url: server, credentials: entry.unwrap_or_default() };
        let mut fields = parameters.into_config()?;
        fields.extend(config.iter().map(|(name, value)| ((*name).to_owned(), Value::from(value.as_str()))));
        let granted = PluginOutside { http: vec![grant], files: Vec::new() };
        Self::checked(builtin::find(name)?.component()?, fields, granted, external)
    }

    /// Builds the target for a plugin in a file. A parameter with the name of a server or a directory in the manifest
    /// grants that.
    fn of_file(
        path: &Path,
        mut parameters: Parameters,
        external: &ExternalConfig,
        trusted_keys: &TrustedKeys,
    ) -> Result<Self> {
        let component = content::read(path)?;
        let signature = parameters.take("signature").map(|file| content::read_signature(Path::new(&file)));
        trusted_keys.check(&component, &signature.transpose()?.unwrap_or_default()).map_err(Error::msg)?;
        let manifest = Manifest::of_file(&component).map_err(Error::msg)?;
        let is_target = PluginScope::of(&component).map_err(Error::msg)?.declares(PolicyKind::BackupTarget);
        ensure!(is_target, "{} is not a backup target", manifest.name);
        let credentials = parameters.take("credentials").unwrap_or_default();
        let mut granted = PluginOutside::default();
        for name in manifest.server_names() {
            let Some(url) = parameters.take(name) else { continue };
            // An entry is for one server, and a login may be at another server than the storage.
            let credentials = parameters.take(&format!("credentials.{name}")).unwrap_or_else(|| credentials.clone());
            granted.http.push(PluginHttpGrant { name: name.to_owned(), url, credentials });
        }
        let mut directories = BTreeMap::new();
        for name in manifest.files.iter().map(|asked| &asked.name) {
            let Some(directory) = parameters.take(name) else { continue };
            directories.insert(directory.clone(), PathBuf::from(&directory));
            granted.files.push(PluginFilesGrant { name: name.clone(), directory });
        }
        if let Some(name) = manifest.external_not_granted(&granted).first()
            && granted == PluginOutside::default()
        {
            bail!("{} asks for the server or directory {name:?}: add ?{name}=URL or ?{name}=PATH", manifest.name);
        }
        ensure!(
            credentials.is_empty() || !granted.http.is_empty(),
            "the URL has credentials, but grants no server: remove the parameter credentials"
        );
        Self::checked(component, parameters.into_config()?, granted, external.with_directories(directories))
    }

    fn checked(
        component: Bytes,
        config: Map<String, Value>,
        granted: PluginOutside,
        external: ExternalConfig,
    ) -> Result<Self> {
        let manifest = Manifest::of_file(&component).map_err(Error::msg)?;
        manifest.allow_external(&granted).map_err(Error::msg)?;
        // A directory may be mounted later.
        let servers = PluginOutside { files: Vec::new(), ..granted.clone() };
        external.resolve(&servers, &manifest.requested_methods()).map_err(Error::msg)?;
        let config = Value::from(config).to_string();
        let source = content::source(&manifest, component, config, granted, PluginLimits::default());
        Ok(Self { source: PluginSource { grants: Vec::new(), ..source }, external })
    }
}

impl Parameters {
    fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    /// Converts the parameters to a configuration. A dot in a name leads into an object. A value is JSON if it can be
    /// read as that, and otherwise a string.
    fn into_config(self) -> Result<Map<String, Value>> {
        let mut config = Map::new();
        for (path, text) in self.0 {
            let mut names: Vec<&str> = path.split('.').collect();
            let last = names.pop().expect("a split has a part");
            let mut object = &mut config;
            for name in names {
                let inner = object.entry(name).or_insert_with(|| Map::new().into()).as_object_mut();
                object =
                    inner.with_context(|| format!("{name} is both a value and a part of {path}: leave one out"))?;
            }
            object.insert(last.to_owned(), serde_json::from_str(&text).unwrap_or(Value::String(text)));
        }
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use serde_json::json;

    use super::*;

    /// Returns the server that a URL is granted, and its configuration. An entry stands in for the environment.
    fn resolve(url: &str, server: &str) -> Result<(String, Value)> {
        let home = tempfile::tempdir()?;
        let file = home.path().join("credentials.toml");
        std::fs::write(&file, format!("[own]\nserver = {server:?}\nbearer = \"a\"\n"))?;
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600))?;
        let external = ExternalConfig::open(Some(&file), BTreeMap::new()).map_err(Error::msg)?;
        let url = format!("{url}&credentials=own");
        let UrlTarget { source, .. } = UrlTarget::of(Path::new(&url), &external, &TrustedKeys::default())?.unwrap();
        assert!(source.grants.is_empty() && source.external.files.is_empty() && source.external.http.len() == 1);
        Ok((source.external.http[0].url.clone(), serde_json::from_str(&source.config)?))
    }

    #[test]
    fn a_url_grants_one_bucket_container_or_collection() {
        for (url, server, config) in [
            (
                "s3://bbb/1?endpoint=http://127.0.0.1:9/v1/s3/&lock.days=30&lock.mode=GOVERNANCE",
                "http://127.0.0.1:9/v1/s3/bbb",
                json!({"bucket": "bbb", "prefix": "1/", "lock": {"days": 30, "mode": "governance"}}),
            ),
            (
                "s3://123?endpoint=http://s3.test&virtual_host=true",
                "http://123.s3.test",
                json!({"bucket": "123", "prefix": "", "virtual_host": true}),
            ),
            ("azure://a/c/p?endpoint=http://127.0.0.1:9/a", "http://127.0.0.1:9/a/c", json!({"prefix": "p/"})),
            ("webdav+http://127.0.0.1:9/a/?", "http://127.0.0.1:9/a", json!({})),
            (
                "plugin://builtin:backup-webdav?store=http://127.0.0.1:9/a&folder=b",
                "http://127.0.0.1:9/a",
                json!({"folder": "b"}),
            ),
        ] {
            assert_eq!(resolve(url, server).unwrap(), (server.to_owned(), config), "{url}");
        }
    }

    #[test]
    fn a_url_that_can_not_work_is_refused_at_once() {
        for (url, words) in [
            ("s3://bbb?endpoint=http://127.0.0.1:8", "its credentials are for http://127.0.0.1:9"),
            ("s3://bbb?endpoint=127.0.0.1:9", "begins with https://"),
            ("s3://bbb?endpoint=https://bbb.s3.amazonaws.test", "remove \"bbb.\" from the endpoint"),
            ("plugin://builtin:backup-webdav?", "add ?store=URL"),
            ("plugin://builtin:admission-guard?", "is not a backup target"),
        ] {
            let refusal = format!("{:#}", resolve(url, "http://127.0.0.1:9").unwrap_err());
            assert!(refusal.contains(words), "{url}: {refusal}");
        }
    }
}
