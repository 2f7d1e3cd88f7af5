//! `export`: copies a component from a cluster, or from this binary, into a file.
//!
//! Nothing is written until the bytes have the digest that the cluster recorded at `load`.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use bytes::{Bytes, BytesMut};
use clap::Args;
use kuorum_base::hex;
use kuorum_client::access::ClusterFlags;
use kuorum_client::connection::MemberConnection;
use kuorum_client::output::{self, OutputFormat};
use kuorum_client::units::positive;
use kuorum_policy_file::builtin;
use kuorum_proto::kuorum::v1::{Plugin, PluginExportRequest, PluginInspectRequest, PluginRevision};
use serde_json::json;
use sha2::{Digest as _, Sha256};

/// The value of --out that stands for standard output.
const STDOUT: &str = "-";

#[derive(Args, Debug)]
pub(super) struct ExportArgs {
    /// The name of a plugin in the cluster, or builtin:NAME, which needs no cluster.
    name: String,
    /// The revision (default: the current one, or else the candidate).
    #[arg(long, value_name = "N", value_parser = positive)]
    revision: Option<u64>,
    /// The file to write, or - for standard output (default: NAME.wasm or NAME.js; if that file exists with other
    /// content, the command fails).
    #[arg(long, short, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Also write the revision's signature, for `load --signature`.
    #[arg(long, value_name = "FILE")]
    signature_out: Option<PathBuf>,
    /// Also write the revision's configuration, for `load --config`.
    #[arg(long, value_name = "FILE")]
    config_out: Option<PathBuf>,
}

pub(super) fn export(cluster: &ClusterFlags, output: OutputFormat, export: &ExportArgs) -> Result<()> {
    let ExportArgs { name, revision, signature_out, config_out, .. } = export;
    if !name.starts_with(builtin::SCHEME) {
        let (revision, component) = cluster.run(async |member| download(member, export).await)?;
        return write(output, export, name, Some(&revision), &component);
    }
    if revision.is_some() || signature_out.is_some() || config_out.is_some() {
        bail!(
            "{name} has no revision, signature or configuration: for the plugin in the cluster, leave out \"builtin:\""
        );
    }
    let builtin = builtin::find(name)?;
    write(output, export, builtin.name(), None, &builtin.component()?)
}

async fn download(connection: &mut MemberConnection, export: &ExportArgs) -> Result<(PluginRevision, Bytes)> {
    let name = &export.name;
    let request =
        |serializable| PluginInspectRequest { name: name.clone(), serializable, ..PluginInspectRequest::default() };
    let plugin =
        connection.read(async |client, serializable| client.inspect(request(serializable)).await).await?.plugin;
    let revision = choose(plugin.context("the member's response has no plugin")?, export.revision)?;
    if export.signature_out.is_some() && revision.signature.is_empty() {
        bail!("revision {} of {name} is not signed: leave out --signature-out", revision.number);
    }
    let component = component_of(connection, name, &revision).await?;
    Ok((revision, component))
}

/// Downloads the component of a revision, and checks its digest.
pub(super) async fn component_of(
    connection: &mut MemberConnection,
    name: &str,
    revision: &PluginRevision,
) -> Result<Bytes> {
    let request = PluginExportRequest { name: name.to_owned(), revision: revision.number };
    let mut chunks = connection.call(async |client| client.export(request).await).await?;
    let _token = connection.keep_token_alive();
    let mut component = BytesMut::new();
    while component.len() as u64 <= revision.component_bytes
        && let Some(next) = chunks.message().await.map_err(|status| connection.error_of(&status))?
    {
        component.extend_from_slice(&next.chunk);
    }
    if Sha256::digest(&component).as_slice() != revision.sha256 {
        bail!(
            "{} sent a component that does not match the SHA-256 of revision {} of {name}, so nothing is written: try \
             another member",
            connection.endpoint,
            revision.number
        );
    }
    Ok(component.freeze())
}

fn choose(plugin: Plugin, wanted: Option<u64>) -> Result<PluginRevision> {
    let kept: Vec<PluginRevision> = [plugin.current, plugin.candidate, plugin.previous].into_iter().flatten().collect();
    let found = kept.iter().find(|revision| wanted.is_none_or(|wanted| revision.number == wanted));
    found.cloned().with_context(|| {
        let kept: Vec<String> = kept.iter().map(|revision| revision.number.to_string()).collect();
        format!("plugin {} has no revision {}; the cluster keeps {}", plugin.name, wanted.unwrap_or(0), kept.join(", "))
    })
}

/// Returns one path for all spellings of a file, which need not exist yet.
fn place_of(file: &Path) -> PathBuf {
    let whole = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    let in_parent = || Some(fs::canonicalize(whole.parent()?).ok()?.join(whole.file_name()?));
    fs::canonicalize(&whole).ok().or_else(in_parent).unwrap_or(whole)
}

/// Writes the files, and reports them. A built-in plugin has no revision.
fn write(
    output: OutputFormat,
    export: &ExportArgs,
    name: &str,
    revision: Option<&PluginRevision>,
    component: &[u8],
) -> Result<()> {
    let ending = if kuorum_plugin_host::is_script(component) { "js" } else { "wasm" };
    let out = export.out.clone().unwrap_or_else(|| format!("{name}.{ending}").into());
    // `build` writes a file of the same name.
    if export.out.is_none() && out.exists() && !fs::read(&out).is_ok_and(|there| there == component) {
        bail!("{} exists and has other content: name the file to write with --out", out.display());
    }
    let mut files = vec![(&out, component)];
    if let Some(revision) = revision {
        files.extend(export.signature_out.iter().map(|file| (file, &revision.signature[..])));
        files.extend(export.config_out.iter().map(|file| (file, revision.config.as_bytes())));
    }
    let places: Vec<PathBuf> = files.iter().map(|(file, _)| place_of(file)).collect();
    if let Some(twice) = places.iter().find(|place| places.iter().filter(|other| other == place).count() > 1) {
        bail!("{} is named twice: give --out, --signature-out and --config-out different files", twice.display());
    }
    for (file, content) in &files {
        let written = match *file == Path::new(STDOUT) {
            true => io::stdout().write_all(content).and_then(|()| io::stdout().flush()),
            false => fs::write(file, content),
        };
        written.with_context(|| file.display().to_string())?;
    }

    let sha256 = hex(&Sha256::digest(component));
    let what =
        revision.map_or_else(|| export.name.clone(), |revision| format!("revision {} of {name}", revision.number));
    let text = format!("{}: {what}, {} bytes, sha256 {sha256}", out.display(), component.len());
    let shown = |file: &Option<PathBuf>| file.as_ref().map(|file| file.display().to_string());
    let value = json!({
        "name": name,
        "revision": revision.map(|revision| revision.number),
        "source": revision.map_or(&export.name, |revision| &revision.source),
        "file": out.display().to_string(),
        "bytes": component.len(),
        "sha256": sha256,
        "signature_file": shown(&export.signature_out),
        "config_file": shown(&export.config_out),
    });
    match files.iter().any(|(file, _)| *file == Path::new(STDOUT)) {
        true => output::say(&text),
        false => output::json_or_line(output, &value, &text),
    }
    Ok(())
}
