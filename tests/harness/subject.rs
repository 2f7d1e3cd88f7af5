//! The binary under test, and the real etcd for comparison.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// The variable with the path of the binary under test. Without it, the suites use the one that Cargo built with them.
const BINARY_VARIABLE: &str = "KUORUM_BIN";
/// The variable that is `etcd` when the binary under test is a real etcd. The suites themselves are then tested.
const IDENTITY_VARIABLE: &str = "KUORUM_BIN_IS";
/// The variable with the directory of etcd, etcdctl and etcdutl.
const ORACLE_VARIABLE: &str = "KUORUM_ORACLE_DIR";
/// The variable that is `small` when all members of Kuorum are to get [`SMALL_LIMITS`].
const LIMITS_VARIABLE: &str = "KUORUM_LIMITS";
/// Shrinks a member's batches and turns, so that a few requests cross their bounds. Members have the shipped limits otherwise.
pub const SMALL_LIMITS: &str = "--test-small-limits";
/// Keeps a member's background work at normal priority, so that other tests do not starve it.
pub(crate) const NORMAL_PRIORITY: &str = "--test-normal-priority";
/// Does the same if it is `1`, for members whose command line the harness does not write.
pub const NORMAL_PRIORITY_VARIABLE: &str = "KUORUM_TEST_NORMAL_PRIORITY";
/// The variable that names the directory in which members and commands share compiled plugins. etcd and a release
/// binary ignore it.
pub(crate) const CODE_CACHE_VARIABLE: &str = "KUORUM_TEST_CODE_CACHE";

#[derive(Clone, Debug)]
pub struct Subject {
    pub binary: PathBuf,
    /// The name in messages, "kuorum" or "etcd".
    pub name: &'static str,
    /// True when the binary answers like etcd even where etcd is wrong.
    pub is_etcd: bool,
    /// Whether its members get [`SMALL_LIMITS`]. etcd has none.
    pub has_small_limits: bool,
    pub compilation: Compilation,
    pub priority: Priority,
}

/// The priority of a member's background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The shipped priorities.
    Low,
    Normal,
}

/// Who compiles a member's plugins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compilation {
    /// The member itself, as shipped.
    Own,
    /// The first process of any test that needs the plugin.
    Shared,
}

impl Subject {
    pub fn kuorum() -> Subject {
        let binary = match std::env::var_os(BINARY_VARIABLE) {
            Some(path) => PathBuf::from(path),
            None => profile_dir().join("kuorum"),
        };
        require(&binary, "cargo test --workspace --no-run");
        // etcd and older releases refuse the flag.
        static HAS_FLAG: OnceLock<bool> = OnceLock::new();
        let has_flag = *HAS_FLAG.get_or_init(|| {
            Command::new(&binary).args([NORMAL_PRIORITY, "--version"]).output().is_ok_and(|ran| ran.status.success())
        });
        Subject {
            binary,
            name: "kuorum",
            is_etcd: std::env::var(IDENTITY_VARIABLE).is_ok_and(|identity| identity == "etcd"),
            has_small_limits: match std::env::var(LIMITS_VARIABLE).unwrap_or_default().as_str() {
                "" | "shipped" => false,
                "small" => true,
                other => panic!("{LIMITS_VARIABLE}={other} is neither shipped nor small"),
            },
            compilation: Compilation::Shared,
            priority: if has_flag { Priority::Normal } else { Priority::Low },
        }
    }

    /// Kuorum for measurements: its members work as shipped.
    pub fn shipped() -> Subject {
        Subject::kuorum().with_own_compilation().with_low_priority()
    }

    pub fn etcd() -> Subject {
        Subject { is_etcd: true, ..Subject::other("etcd", oracle("etcd")) }
    }

    /// A binary that gets none of the switches for tests.
    pub fn other(name: &'static str, binary: PathBuf) -> Subject {
        Subject {
            binary,
            name,
            is_etcd: false,
            has_small_limits: false,
            compilation: Compilation::Own,
            priority: Priority::Low,
        }
    }

    /// Fails a test that needs a test variable, if the binary would ignore that variable.
    #[track_caller]
    pub fn require_test_variable(&self, name: &str) {
        let search = Command::new("grep").args(["-qF", name]).arg(&self.binary).status();
        assert!(
            search.expect("grep(1) runs").success(),
            "this test needs {name}, but {} was built without the feature `testing` and ignores that variable: unset \
             {BINARY_VARIABLE}, and run `make test` or `cargo test --workspace`",
            self.binary.display()
        );
    }

    /// For tests that need the compiler process, or the time that it takes.
    pub fn with_own_compilation(self) -> Subject {
        Subject { compilation: Compilation::Own, ..self }
    }

    /// For tests of priorities, such as those that bound a latency beside long work.
    pub fn with_low_priority(self) -> Subject {
        Subject { priority: Priority::Low, ..self }
    }
}

/// The path of a real etcd binary: etcd, etcdctl or etcdutl.
pub fn oracle(program: &str) -> PathBuf {
    let directory = match std::env::var_os(ORACLE_VARIABLE) {
        Some(path) => PathBuf::from(path),
        None => target_dir().join("oracle"),
    };
    let binary = directory.join(program);
    require(&binary, "make oracle");
    binary
}

/// Keeps a process away from instance metadata, and from the profiles in `~/.aws`.
pub const NO_CLOUD_IDENTITY: [(&str, &str); 4] = [
    ("AWS_EC2_METADATA_DISABLED", "true"),
    // For a build that ignores the line above.
    ("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://127.0.0.1:1"),
    ("AWS_CONFIG_FILE", "/dev/null"),
    ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null"),
];

/// Makes a command without this machine's AWS, Azure and proxy variables, so that no test uses its identity or leaves it.
/// It shares compiled plugins with all tests.
pub fn isolated(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env(CODE_CACHE_VARIABLE, code_cache_dir());
    for (name, _) in std::env::vars_os() {
        let upper = name.to_string_lossy().to_ascii_uppercase();
        if upper.starts_with("AWS_") || upper.starts_with("AZURE_") || upper.ends_with("_PROXY") {
            command.env_remove(name);
        }
    }
    command.envs(NO_CLOUD_IDENTITY);
    command
}

/// The root of the workspace.
pub fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the package lies in the workspace").to_path_buf()
}

/// The directory for builds and reports.
pub fn target_dir() -> PathBuf {
    match std::env::var_os("CARGO_TARGET_DIR") {
        Some(path) => PathBuf::from(path),
        None => workspace().join("target"),
    }
}

/// The directory of the compiled plugins that tests share. Kuorum bounds it, and keys each entry by its own binary.
pub(crate) fn code_cache_dir() -> PathBuf {
    std::path::absolute(target_dir().join("test-code")).expect("a test has a working directory")
}

/// The directory of the Cargo profile that this program was built with. A test lies below it, in `build/PACKAGE/HASH/out`.
pub fn profile_dir() -> PathBuf {
    let program = std::env::current_exe().expect("a process has a binary");
    let dir = program.parent().expect("a file has a directory");
    let levels = if dir.ends_with("out") { 4 } else { 0 };
    dir.ancestors().nth(levels).expect("Cargo has built this program").to_path_buf()
}

fn require(binary: &Path, command: &str) {
    assert!(binary.is_file(), "{} is missing: run `{command}` first", binary.display());
}
