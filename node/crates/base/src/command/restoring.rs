//! The commands that bring back keys or a whole cluster. `kuorum keys log` and the console print them.

use super::Line;
use crate::hex;
use crate::logging::escaped;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Keys<'a> {
    One(&'a [u8]),
    /// An empty prefix stands for all keys.
    Below(&'a [u8]),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PastPoint<'a> {
    Revision(i64),
    Time(&'a str),
}

/// The writes of a span of revisions that are undone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteKinds {
    Both,
    Deletes,
    Puts,
}

/// The command that prints the plan of a restore of keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeysRestore<'a> {
    pub keys: Keys<'a>,
    pub point: PastPoint<'a>,
    /// For rows of the log: their last revision, and their writes.
    pub through: Option<(i64, WriteKinds)>,
    pub overwrites: bool,
    /// Without it, the command deletes no key.
    pub deletes_new: bool,
    /// The words that name the source and the cluster.
    pub rest: &'a [String],
}

/// The start of a member from backups, as the manual has it. The words in capitals are placeholders.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterRestore<'a> {
    pub source: BackupSource<'a>,
    pub is_encrypted: bool,
    /// `None` restores the newest write, which may be in the tail.
    pub point: Option<PastPoint<'a>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackupSource<'a> {
    /// A URL or a directory, and the members' flag that names it.
    Place {
        flag: &'a str,
        place: &'a str,
    },
    Plugin {
        component: &'a str,
    },
}

impl KeysRestore<'_> {
    pub(super) fn line(self) -> Line {
        let kinds = self.through.map(|(_, kinds)| kinds);
        let mut line = Line::of("kuorum keys restore")
            .keys(self.keys)
            .switch("--deletes", kinds == Some(WriteKinds::Deletes))
            .switch("--puts", kinds == Some(WriteKinds::Puts));

        line = match self.point {
            PastPoint::Revision(revision) => line.words(&["--revision", &revision.to_string()]),
            PastPoint::Time(time) => line.words(&["--time", time]),
        };
        if let Some((through, kinds)) = self.through {
            let keeps_new = kinds != WriteKinds::Deletes && !self.deletes_new;
            line = line.words(&["--through", &through.to_string()]).switch("--keep-new", keeps_new);
        }

        line.switch("--overwrite", self.overwrites).switch("--delete-new", self.deletes_new).words(self.rest)
    }
}

impl ClusterRestore<'_> {
    pub(super) fn line(self) -> Line {
        let source = match self.source {
            BackupSource::Place { flag, place } => [flag, place, "--restore-from", place],
            BackupSource::Plugin { component } => ["--restore-from", component, "--restore-settings", "POLICY_FILE"],
        };
        let mut line = Line::of("kuorum").words(&source);

        if self.is_encrypted {
            line = line.words(&["--restore-identity", "KEY_FILE"]);
        }
        line = match self.point {
            Some(PastPoint::Revision(revision)) => line.words(&["--restore-revision", &revision.to_string()]),
            Some(PastPoint::Time(time)) => line.words(&["--restore-time", time]),
            None => line,
        };

        line.word("--notify-clients")
    }
}

impl Line {
    pub(super) fn keys(self, keys: Keys<'_>) -> Self {
        match keys {
            Keys::One(key) => self.word(&key_argument(key)),
            Keys::Below([]) => self.word("--all"),
            Keys::Below(prefix) => self.words(&["--prefix", &key_argument(prefix)]),
        }
    }
}

/// Spells a key in hex if a terminal or a clipboard may change it, or if it could be taken for a flag.
pub fn key_argument(key: &[u8]) -> String {
    match str::from_utf8(key) {
        Ok(text) if is_plain_key(text) => text.to_owned(),
        Ok(_) | Err(_) => format!("hex:{}", hex(key)),
    }
}

fn is_plain_key(text: &str) -> bool {
    let is_ambiguous = text.starts_with('-') || text.starts_with("hex:");
    let has_odd_space = text.contains(|character: char| character.is_whitespace() && character != ' ');
    let has_combining_accent = text.contains(|character| ('\u{300}'..='\u{36f}').contains(&character));
    escaped(text) == text && !is_ambiguous && !has_odd_space && !has_combining_accent
}
