//! Makes plugin files from the built ones in `golden/`. They get another manifest, a larger size or other content.

use std::path::{Path, PathBuf};

use ed25519_dalek::{Signer as _, SigningKey};
use serde_json::Value;

/// The start of the sections with the interface of a core module.
const INTERFACE: &[u8] = b"component-type:";
/// The section with the plugin's manifest.
const MANIFEST: &[u8] = b"kuorum-manifest";
/// The size of the bytes before the first section.
const HEAD_BYTES: usize = 8;

/// The path of a built component. `name` has no extension.
pub fn golden_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("data/golden").join(format!("{name}.wasm"))
}

/// The file of a plugin.
#[derive(Clone)]
pub struct PluginFile(Vec<u8>);

impl PluginFile {
    /// Reads a file from `golden/`.
    pub fn golden(name: &str) -> PluginFile {
        let path = golden_path(name);
        PluginFile(std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display())))
    }

    /// Takes any bytes, whether they are a plugin or not.
    pub fn of(bytes: Vec<u8>) -> PluginFile {
        PluginFile(bytes)
    }

    /// Makes an admission plugin of a core module. The module must have the exports of such a plugin.
    pub fn of_module(module: &[u8], manifest: &Value) -> PluginFile {
        let golden = PluginFile::golden("core-admission");
        let interface = golden.sections().filter(|(name, _)| name.starts_with(INTERFACE));
        PluginFile([module, &interface.flat_map(|(_, section)| section).copied().collect::<Vec<u8>>()].concat())
            .with_manifest(manifest)
    }

    /// Replaces the manifest.
    pub fn with_manifest(self, manifest: &Value) -> PluginFile {
        let mut changed = PluginFile(self.0[..HEAD_BYTES].to_vec());
        for (_, section) in self.sections().filter(|(name, _)| !name.starts_with(MANIFEST)) {
            changed.0.extend_from_slice(section);
        }
        changed.add_section(MANIFEST, manifest.to_string().as_bytes());
        changed
    }

    /// All sections, each with the bytes behind its size. For a custom section these begin with its name.
    fn sections(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = &self.0[HEAD_BYTES..];
        std::iter::from_fn(move || {
            let id = *rest.first()?;
            let (size, at) = leb128(&rest[1..]);
            let (section, behind) = rest.split_at(1 + at + size);
            rest = behind;
            // The length of the name takes one byte.
            let name = if id == 0 { &section[1 + at + 1..] } else { &[] };
            Some((name, section))
        })
    }

    /// Makes the file larger by at least `bytes` bytes, in a section that nobody reads.
    pub fn with_ballast(mut self, bytes: usize) -> PluginFile {
        self.add_section(b"ballast", &vec![b'.'; bytes]);
        self
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Signs the whole file, like `openssl pkeyutl -sign -rawin`.
    pub fn signed_by(&self, key: &Key) -> Vec<u8> {
        SigningKey::from_bytes(&key.secret).sign(&self.0).to_bytes().to_vec()
    }

    fn add_section(&mut self, name: &[u8], content: &[u8]) {
        let length = u8::try_from(name.len()).expect("the name of a section is short");
        let section = [&[length], name, content].concat();
        self.0.push(0);
        // The size is LEB128 in five bytes.
        self.0.extend((0..5).map(|place| {
            let seven = u8::try_from((section.len() >> (7 * place)) & 0x7f).expect("seven bits fit");
            if place < 4 { seven | 0x80 } else { seven }
        }));
        self.0.extend(section);
    }
}

/// A key that signs plugins.
pub struct Key {
    secret: [u8; 32],
    /// The public key in the format of `openssl pkey -pubout`.
    pub public_pem: &'static str,
}

pub const KEY: Key = Key {
    secret: [1; 32],
    public_pem: "-----BEGIN PUBLIC KEY-----\nMCowBQYDK2VwAyEAiojj3XQJ8ZX9UtstPLpdcspnCb8dlBIb83SIAbQPb1w=\n-----END PUBLIC KEY-----\n",
};
pub const OTHER_KEY: Key = Key {
    secret: [2; 32],
    public_pem: "-----BEGIN PUBLIC KEY-----\nMCowBQYDK2VwAyEAgTl3Dqh9F19Wo1Rmw0x+zMuNipG07jeiXfYPW4/Js5Q=\n-----END PUBLIC KEY-----\n",
};

/// Reads a number. Also returns its size in bytes.
fn leb128(bytes: &[u8]) -> (usize, usize) {
    let mut rest = bytes;
    let number = prost::decode_length_delimiter(&mut rest).expect("a whole file has whole numbers");
    (number, bytes.len() - rest.len())
}
