//! Reads the public keys of `--plugin-trusted-keys` at startup. An unreadable key prevents the start, so that the
//! member never accepts a plugin that it should refuse.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use kuorum_base::files;
use kuorum_state::policy::plugins::{TrustedKeys, parse_public_keys};

pub(super) fn read(files: &[PathBuf]) -> Result<TrustedKeys> {
    let mut keys = Vec::new();
    for file in files {
        let named = || format!("--plugin-trusted-keys names {}", file.display());
        let text = files::named::read_text(file).with_context(named)?;
        keys.extend(parse_public_keys(&text).with_context(named)?);
    }
    Ok(TrustedKeys::new(keys))
}
