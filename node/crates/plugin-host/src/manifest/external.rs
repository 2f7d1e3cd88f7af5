//! The servers and directories that a manifest requests, and the check that grants match them.

use std::collections::BTreeSet;

use kuorum_base::bounds::EXTERNAL_GRANTS_MAX;
use kuorum_base::bounds::check_plugin_name;
use kuorum_external::{BaseUrl, NoticeFormat};
use kuorum_proto::kuorum::v1::{PluginHttpGrant, PluginOutside};
use serde::Deserialize;

use super::Manifest;
use crate::PolicyKind;
use crate::error::ManifestError;

/// The methods that a plugin may request. CONNECT would open a tunnel, and TRACE would reflect credentials.
const METHODS: [&str; 14] = [
    "GET",
    "HEAD",
    "PUT",
    "POST",
    "PATCH",
    "DELETE",
    "OPTIONS",
    "PROPFIND",
    "PROPPATCH",
    "MKCOL",
    "COPY",
    "MOVE",
    "LOCK",
    "UNLOCK",
];

const RECEIVERS: &str = "notices go to a grant named webhook or alertmanager";

/// A server that a plugin requests. The operator's grant decides the fields that are missing here.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RequestedServer {
    /// The name that the plugin uses in its requests.
    pub(crate) name: String,
    pub(crate) methods: Vec<String>,
    #[serde(default)]
    pub(crate) scheme: Option<String>,
    #[serde(default)]
    pub(crate) host: Option<String>,
    #[serde(default)]
    pub(crate) port: Option<u16>,
    /// The required prefix of all paths.
    #[serde(default)]
    pub(crate) path_prefix: Option<String>,
}

/// A directory that a plugin requests.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RequestedDirectory {
    /// The name that the plugin uses for it.
    pub name: String,
}

impl Manifest {
    pub(super) fn check_external(&self) -> Result<(), ManifestError> {
        for (table, count) in [("http", self.http.len()), ("files", self.files.len())] {
            if count > EXTERNAL_GRANTS_MAX {
                return Err(ManifestError::Invalid(format!(
                    "there are {count} tables [[{table}]], and the limit is {EXTERNAL_GRANTS_MAX}"
                )));
            }
        }
        self.http.iter().try_for_each(RequestedServer::check)?;
        for requested in &self.files {
            check_plugin_name(&requested.name).map_err(|problem| ManifestError::Invalid(problem).within("files"))?;
        }
        let duplicate = first_duplicate(self.http.iter().map(|requested| &requested.name));
        match duplicate.or_else(|| first_duplicate(self.files.iter().map(|requested| &requested.name))) {
            Some(name) => Err(ManifestError::Invalid(format!("{name:?} is asked for twice"))),
            None => Ok(()),
        }
    }

    /// Checks that the manifest requests every granted server and directory. A receiver of notices needs no request.
    pub fn allow_external(&self, granted: &PluginOutside) -> Result<(), ManifestError> {
        for grant in &granted.http {
            let requested = self.http.iter().find(|requested| requested.name == grant.name);
            match (requested, NoticeFormat::of(grant)) {
                (Some(requested), _) => requested.admits(&BaseUrl::parse(&grant.url)?)?,
                (None, Some(_)) => drop(BaseUrl::parse(&grant.url)?),
                (None, None) if self.http.is_empty() => {
                    return Err(ManifestError::Invalid(format!(
                        "the plugin asks for no server {:?}: {RECEIVERS}",
                        grant.name
                    )));
                }
                (None, None) => {
                    return Err(ManifestError::Invalid(format!("the plugin asks for no server {:?}", grant.name)));
                }
            }
        }
        for grant in &granted.files {
            if !self.files.iter().any(|requested| requested.name == grant.name) {
                return Err(ManifestError::Invalid(format!("the plugin asks for no directory {:?}", grant.name)));
            }
        }
        let duplicate = first_duplicate(granted.http.iter().map(|grant| &grant.name));
        match duplicate.or_else(|| first_duplicate(granted.files.iter().map(|grant| &grant.name))) {
            Some(name) if NoticeFormat::named(name) == Some(NoticeFormat::Alertmanager) => Err(ManifestError::Invalid(
                format!("{name:?} is granted twice: name further ones alertmanager-2, alertmanager-3 and so on"),
            )),
            Some(name) => Err(ManifestError::Invalid(format!("{name:?} is granted twice"))),
            None => Ok(()),
        }
    }

    /// Returns whether the host posts the notices of a plugin of these kinds to a granted server.
    pub fn is_receiver(&self, grant: &PluginHttpGrant, kinds: &[PolicyKind]) -> bool {
        let is_targets_own =
            kinds.contains(&PolicyKind::BackupTarget) && self.server_names().any(|name| name == grant.name);
        NoticeFormat::of(grant).is_some() && kinds.iter().any(|kind| kind.is_periodic()) && !is_targets_own
    }

    /// Returns the requests and grants that a plugin of these kinds can't use, each with its name and a sentence.
    pub(crate) fn unusable<'a>(&'a self, granted: &'a PluginOutside, kinds: &[PolicyKind]) -> Vec<(&'a str, String)> {
        let (is_periodic, mut all) = (kinds.iter().any(|kind| kind.is_periodic()), Vec::new());
        if !kinds.contains(&PolicyKind::BackupTarget) {
            for name in self.server_names().filter(|name| !is_periodic || NoticeFormat::named(name).is_none()) {
                let advice = if is_periodic { RECEIVERS } else { "remove it from the manifest" };
                all.push((
                    name,
                    format!("the http grant {name} can't be used, since only a backup target sends requests: {advice}"),
                ));
            }
            for RequestedDirectory { name } in &self.files {
                all.push((name, format!("the files grant {name} can't be used, since only a backup target has files")));
            }
        }
        for PluginHttpGrant { name, .. } in
            granted.http.iter().filter(|grant| !is_periodic && self.server_names().all(|name| name != grant.name))
        {
            all.push((
                name,
                format!(
                    "the http grant {name} can't be used, since only a compaction, quota or backup-schedule plugin has \
                     notices"
                ),
            ));
        }
        all
    }

    /// Returns the names of the requested servers and directories that are not granted.
    pub fn external_not_granted(&self, granted: &PluginOutside) -> Vec<&str> {
        let servers = self.server_names().filter(|name| !granted.http.iter().any(|grant| grant.name == *name));
        let directories = self.files.iter().map(|requested| requested.name.as_str());
        servers.chain(directories.filter(|name| !granted.files.iter().any(|grant| grant.name == *name))).collect()
    }

    /// Returns the names of the servers that the plugin asks to reach.
    pub fn server_names(&self) -> impl Iterator<Item = &str> {
        self.http.iter().map(|requested| requested.name.as_str())
    }
}

fn first_duplicate<'a>(mut names: impl Iterator<Item = &'a String>) -> Option<&'a String> {
    let mut seen = BTreeSet::new();
    names.find(|name| !seen.insert(*name))
}

impl RequestedServer {
    fn check(&self) -> Result<(), ManifestError> {
        check_plugin_name(&self.name).map_err(|problem| ManifestError::Invalid(problem).within("http"))?;
        self.check_fields().map_err(|error| error.within(format!("the server {:?}", self.name)))
    }

    fn check_fields(&self) -> Result<(), ManifestError> {
        if self.methods.is_empty() {
            return Err(ManifestError::Invalid("methods is empty".to_owned()));
        }
        if let Some(other) = self.methods.iter().find(|method| !METHODS.contains(&method.as_str())) {
            return Err(ManifestError::Invalid(format!("methods may have {}, not {other:?}", METHODS.join(", "))));
        }
        let (scheme, host) = (self.scheme.as_deref().unwrap_or("https"), self.host.as_deref().unwrap_or("host"));
        let path = self.path_prefix.as_deref().unwrap_or_default();
        let base_url = BaseUrl::parse(&format!("{scheme}://{host}{path}"))?;
        match is_host(host, &base_url) {
            true => Ok(()),
            false => Err(ManifestError::Invalid(format!("{host:?} is not a valid host"))),
        }
    }

    /// Checks that a granted URL meets the manifest's constraints.
    fn admits(&self, base_url: &BaseUrl) -> Result<(), ManifestError> {
        let describe = |what: &str, requested: &str| {
            Err(ManifestError::Invalid(format!("the server {:?} must have the {what} {requested}", self.name)))
        };
        match self {
            Self { scheme: Some(scheme), .. } if scheme != base_url.scheme() => describe("scheme", scheme),
            Self { host: Some(host), .. } if !is_host(host, base_url) => describe("host", host),
            Self { port: Some(port), .. } if *port != base_url.port() => describe("port", &port.to_string()),
            Self { path_prefix: Some(prefix), .. } if !base_url.is_below(prefix) => describe("path", prefix),
            _ => Ok(()),
        }
    }
}

/// Compares hosts. An IPv6 address may be in brackets.
fn is_host(host: &str, base_url: &BaseUrl) -> bool {
    host.trim_matches(['[', ']']).eq_ignore_ascii_case(base_url.host())
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::{PluginFilesGrant, PluginHttpGrant};

    use super::*;

    fn manifest(tables: &str) -> Result<Manifest, ManifestError> {
        Manifest::parse_toml(&format!("name = \"a\"\nversion = \"1\"\n{tables}")).map(|(manifest, _)| manifest)
    }

    fn http(name: &str, url: &str) -> PluginOutside {
        let grant = PluginHttpGrant { name: name.to_owned(), url: url.to_owned(), credentials: String::new() };
        PluginOutside { http: vec![grant], files: Vec::new() }
    }

    #[test]
    fn a_grant_fits_what_was_asked_for() {
        let open =
            manifest("[[http]]\nname = \"store\"\nmethods = [\"GET\"]\n[[files]]\nname = \"backups\"\n").unwrap();
        open.allow_external(&http("store", "https://s3.example/bucket")).unwrap();
        let directory = PluginFilesGrant { name: "backups".to_owned(), directory: "archive".to_owned() };
        let files = PluginOutside { http: Vec::new(), files: vec![directory.clone()] };
        open.allow_external(&files).unwrap();
        assert_eq!(open.external_not_granted(&files), ["store"]);
        let duplicate = PluginOutside { http: Vec::new(), files: vec![directory.clone(), directory] };
        assert_eq!(open.allow_external(&duplicate).unwrap_err().to_string(), "\"backups\" is granted twice");
        let other = open.allow_external(&http("other", "https://s3.example")).unwrap_err().to_string();
        assert_eq!(other, "the plugin asks for no server \"other\"");

        let table = "[[http]]\nname = \"hook\"\nmethods = [\"POST\"]\nscheme = \"https\"\nhost = \"api.example\"\nport \
                     = 8443\n\
                     path_prefix = \"/v1\"\n";
        let closed = manifest(table).unwrap();
        closed.allow_external(&http("hook", "https://API.example.:8443/v1/alerts")).unwrap();
        for (url, what) in [
            ("http://api.example:8443/v1", "scheme https"),
            ("https://api.example.evil:8443/v1", "host api.example"),
            ("https://api.example/v1", "port 8443"),
            ("https://api.example:8443/v10", "path /v1"),
        ] {
            let refused = closed.allow_external(&http("hook", url)).unwrap_err().to_string();
            assert_eq!(refused, format!("the server \"hook\" must have the {what}"));
        }
    }

    #[test]
    fn wrong_tables_are_refused() {
        for (table, part) in [
            ("[[http]]\nname = \"a\"\nmethods = []\n", "methods is empty"),
            ("[[http]]\nname = \"a\"\nmethods = [\"CONNECT\"]\n", "methods may have GET, HEAD"),
            ("[[http]]\nname = \"A\"\nmethods = [\"GET\"]\n", "http: name \"A\" must be"),
            ("[[http]]\nname = \"a\"\nmethods = [\"GET\"]\nhost = \"a/b@c\"\n", "the server \"a\": "),
            ("[[files]]\nname = \"b\"\n[[files]]\nname = \"b\"\n", "\"b\" is asked for twice"),
        ] {
            let problem = manifest(table).unwrap_err().to_string();
            assert!(problem.contains(part), "{problem}");
        }
    }
}
