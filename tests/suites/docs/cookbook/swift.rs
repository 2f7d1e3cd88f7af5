//! The recipe of a backup target that logs in first, against a mock of OpenStack Swift.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use kuorum_tests::guide::{self, pin_dependencies};
use kuorum_tests::http_mock::{Asked, Mock, Reply};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::{Printed, ask, metrics, run_with};
use kuorum_tests::s3::write_private;
use kuorum_tests::subject::{Subject, workspace};
use kuorum_tests::{eventually, files, kv};

use crate::plugin::POLL;
use crate::plugin::languages::built;

/// The beginning of each key. No encoding changes it.
const PLANTED: &str = "pl4nted";
/// A stored value. A scan that finds it would find a key too.
const SAVED: &str = "s4vedvalue";
const CONTAINER: &str = "/v1/AUTH_ops/backups";
const PAGE_NAMES_MAX: usize = 100;

/// One server for logins, and one for objects.
struct Swift {
    auth: Mock,
    store: Mock,
    account: Arc<Mutex<Account>>,
}

#[derive(Default)]
struct Account {
    /// The number of the valid key, and of its token.
    generation: u32,
    objects: BTreeMap<String, Vec<u8>>,
}

/// Runs commands, and keeps all that they print.
#[derive(Default)]
struct Terminal(String);

#[tokio::test]
#[ignore = "needs Rust's Wasm target"]
async fn no_key_leaks_through_a_load_a_rotation_a_rollback_and_a_restore() {
    let home = tempfile::tempdir().unwrap();
    let path = |name: &str| home.path().join(name).display().to_string();
    let component = build(home.path()).display().to_string();
    let (swift, mut terminal) = (Swift::start(), Terminal::default());
    let (auth, store) =
        (format!("auth={}/auth/v1.0", swift.auth.url()), format!("store={}{CONTAINER}", swift.store.url()));
    let credentials = path("credentials.toml");
    swift.write_credentials(credentials.as_ref());

    let credentials_flag = format!("--plugin-credentials={credentials}");
    let member = Member::started(&Subject::kuorum(), &[&credentials_flag, "--log-level=debug"]).await;
    let endpoints = format!("--endpoints={}", member.endpoint());
    let load = ["load", &component, "--config-json={}", "--http", &auth, "--http", &store, "--credentials=auth=swift"];
    let misdirected = terminal.keep(ask(&member, &[&load[..], &["--credentials=store=swift"]].concat()));
    assert!(misdirected.refusal().contains("its credentials are for"), "{misdirected:?}");
    // The rollback needs two revisions.
    for limit in ["--deadline-ms=10000", "--deadline-ms=9999"] {
        terminal.keep(ask(&member, &[&load[..], &[limit]].concat())).json();
        terminal.keep(ask(&member, &["activate", "probe"])).json();
    }
    member.client().put("first", SAVED).await.unwrap();
    terminal.succeed(&["backup", "now", &endpoints]);

    // The server revokes the key and its token before the operator has changed the file.
    swift.account.lock().unwrap().generation += 1;
    member.client().put("second", SAVED).await.unwrap();
    let refused = terminal.run(&["backup", "now", &endpoints]);
    assert!(refused.code == 1 && refused.err.contains("401 Unauthorized"), "{refused:?}");
    // The operator forgets the quotes around the new key.
    write_private(credentials.as_ref(), &format!("[swift]\nbearer = {PLANTED}\n"));
    let names_file =
        |terminal: &mut Terminal| terminal.run(&["status", "--verbose", &endpoints]).out.contains("toml: line 2");
    eventually!(every = POLL, names_file(&mut terminal), "status does not name the invalid file");
    swift.write_credentials(credentials.as_ref());
    eventually!(every = POLL, !names_file(&mut terminal), "status still names the corrected file");
    // The command may first get the outcome of an attempt with the old key.
    eventually!(terminal.run(&["backup", "now", &endpoints]).code == 0, "{}", member.log_tail());

    terminal.keep(ask(&member, &["rollback", "probe"])).json();
    member.client().put("third", SAVED).await.unwrap();
    terminal.succeed(&["backup", "now", "--full", &endpoints]);
    terminal.keep(ask(&member, &["inspect", "probe"])).json();
    terminal.succeed(&["snapshot", "save", &path("snapshot.db"), &endpoints]);
    terminal.0 += &metrics(&member);
    let mut stored = scan(member);

    // A bare machine has only the component and the credentials file.
    let place = format!("plugin://{component}?{auth}&{store}");
    let with_key = terminal.run(&["backup", "list", &format!("{place}&key={PLANTED}")]);
    let advice = ["credentials.SERVER=ENTRY", "--plugin-credentials", "--credentials-file"];
    assert!(with_key.code != 0 && advice.iter().all(|part| with_key.err.contains(part)), "{with_key:?}");
    let url = format!("{place}&credentials.auth=swift");
    terminal.succeed(&["backup", "verify", &url, "--credentials-file", &credentials]);
    let restored = Member::started(&Subject::kuorum(), &["--restore-from", &url, &credentials_flag]).await;
    assert_eq!(restored.client().kv.range(kv::range("a", "z")).await.unwrap().into_inner().count, 3);
    stored.extend(scan(restored));

    let backups = swift.account.lock().unwrap().objects.values().flatten().copied().collect::<Vec<u8>>();
    let snapshot = fs::read(path("snapshot.db")).unwrap();
    for (name, bytes) in [("members", &stored), ("backups", &backups), ("snapshot", &snapshot)] {
        assert!(contains(bytes, SAVED) && !contains(bytes, PLANTED), "{name}");
    }
    assert!(!terminal.0.contains(PLANTED), "{}", terminal.0);
    assert!(swift.store.asked().iter().all(|asked| !format!("{} {:?}", asked.target, asked.headers).contains(PLANTED)));
}

/// Returns a TOML block of the recipe, by its position.
fn toml_block(index: usize) -> &'static str {
    let page = include_str!("../../../../plugin-sdk/README.md");
    let recipe = guide::section(page, "## A backup target that logs in");
    recipe.split("```toml\n").nth(index + 1).unwrap().split_once("```").unwrap().0
}

fn build(home: &Path) -> PathBuf {
    built(home, "rust", "backup-target", |project| {
        pin_dependencies(project);
        fs::copy(workspace().join("plugin-sdk/examples/swift.rs"), project.join("src/lib.rs")).unwrap();
        let manifest = fs::read_to_string(project.join("plugin.toml")).unwrap();
        let manifest = manifest.replace("[[files]]\nname = \"backups\"\n", toml_block(0));
        fs::write(project.join("plugin.toml"), manifest).unwrap();
    })
}

/// Stops a member, and returns its log and the content of its data directory.
fn scan(mut member: Member) -> Vec<u8> {
    member.stop();
    let mut parts = Vec::from_iter(files::contents(member.data_dir()).into_values());
    // Most of a WAL segment is preallocated, and unoptimized code would search those zeros for seconds.
    for part in &mut parts {
        while part.ends_with(&[0; 4096]) {
            part.truncate(part.len() - 4096);
        }
    }
    parts.push(member.log().into_bytes());
    parts.concat()
}

fn contains(bytes: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(bytes).contains(text)
}

impl Terminal {
    fn keep(&mut self, printed: Printed) -> Printed {
        self.0.extend([printed.out.as_str(), &printed.err]);
        printed
    }

    fn run(&mut self, words: &[&str]) -> Printed {
        self.keep(run_with(&[], words))
    }

    fn succeed(&mut self, words: &[&str]) {
        let printed = self.run(words);
        assert_eq!(printed.code, 0, "{words:?}: {printed:?}");
    }
}

impl Swift {
    fn start() -> Self {
        let account = Arc::<Mutex<Account>>::default();
        let serve = |answer: fn(&mut Account, &Asked) -> Reply| {
            let account = Arc::clone(&account);
            Mock::start(move |asked| answer(&mut account.lock().unwrap(), asked))
        };
        Self { auth: serve(Account::log_in), store: serve(Account::store), account }
    }

    /// Writes the recipe's credentials file, with the valid key.
    fn write_credentials(&self, path: &Path) {
        let text = toml_block(1).replace("https://swift.example.com", &self.auth.url());
        write_private(path, &text.replace("...", &self.account.lock().unwrap().key()));
    }
}

impl Account {
    fn key(&self) -> String {
        format!("{PLANTED}/{}", self.generation)
    }

    fn token(&self) -> String {
        format!("AUTH_tk{}", self.generation)
    }

    /// Answers a login, and echoes its key.
    fn log_in(&mut self, asked: &Asked) -> Reply {
        let key = asked.header("x-auth-key");
        let is_valid = asked.target == "/auth/v1.0" && asked.header("x-auth-user") == "ops:kuorum" && key == self.key();
        let reply =
            if is_valid { Reply::new(200, key).with("x-auth-token", self.token()) } else { Reply::new(401, key) };
        reply.with("x-echo", key)
    }

    fn store(&mut self, asked: &Asked) -> Reply {
        if asked.header("x-auth-token") != self.token() {
            return Reply::new(401, "");
        }
        let below = asked.target.strip_prefix(CONTAINER).unwrap();
        let Some(name) = below.strip_prefix('/').map(decode) else { return self.list(below) };
        match (asked.method.as_str(), self.objects.get(&name)) {
            ("PUT", _) => {
                self.objects.insert(name, asked.body.clone());
                Reply::new(201, "")
            }
            (_, None) => Reply::new(404, ""),
            ("DELETE", Some(_)) => {
                self.objects.remove(&name);
                Reply::new(204, "")
            }
            (_, Some(object)) => {
                let (first, last) = asked.header("range").strip_prefix("bytes=").unwrap().split_once('-').unwrap();
                let (first, last) = (first.parse().unwrap(), last.parse::<usize>().unwrap().min(object.len() - 1));
                let range = format!("bytes {first}-{last}/{}", object.len());
                Reply::new(206, &object[first..=last]).with("content-range", range)
            }
        }
    }

    fn list(&self, query: &str) -> Reply {
        let (marker, prefix) = query.strip_prefix("?marker=").unwrap().split_once("&prefix=").unwrap();
        let (marker, prefix) = (decode(marker), decode(prefix));
        let names = self.objects.keys().filter(|name| **name > marker && name.starts_with(&prefix));
        Reply::new(200, names.take(PAGE_NAMES_MAX).map(|name| format!("{name}\n")).collect::<String>())
    }
}

/// Decodes the only two characters of a blob's name that a URL escapes.
fn decode(name: &str) -> String {
    name.replace("%40", "@").replace("%25", "%")
}
