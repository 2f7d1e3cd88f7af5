//! The command line of `kuorum plugin`.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use kuorum_client::access::ClusterFlags;
use kuorum_client::consent::ConsentFlag;
use kuorum_client::output::OutputFormat;
use kuorum_client::units::{duration, positive};
use kuorum_client::usage::{UsageError, prefix};
use kuorum_plugin_host::PolicyKind;
use kuorum_policy_file::content::{ComponentLocation, ConfigFlags, location};
use kuorum_policy_file::preflight::PreflightFlags;
use kuorum_policy_file::preview::{DryRunFlag, LossFlag};
use kuorum_policy_file::registry::Reference;
use kuorum_policy_file::rollout::wait;
use kuorum_proto::kuorum::v1::PluginLimits;

use super::apply::ApplyArgs;
use super::configure::ConfigureArgs;
use super::grants::{GrantFlags, LocalGrants};

#[derive(Args, Debug)]
pub struct PluginArgs {
    /// The output format.
    #[arg(long, global = true, value_name = "FORMAT", default_value = "table")]
    pub(super) output: OutputFormat,
    #[command(subcommand)]
    pub(super) command: PluginCommand,
}

#[derive(Subcommand, Debug)]
pub(super) enum PluginCommand {
    /// Create a project with a small working plugin.
    New(NewArgs),
    /// Compile a plugin's project into a WebAssembly component.
    Build(BuildArgs),
    /// Replace a project's copy of the SDK with the one that this binary carries.
    Sdk(super::sdk::SdkArgs),
    /// List the plugins that this binary carries, or print the documentation of one.
    ///
    /// Every command that takes a component's file also takes builtin:NAME.
    #[command(alias = "builtin")]
    Builtins(super::builtins::BuiltinsArgs),
    /// Push a component to an OCI registry, with the credentials of `docker login`.
    Push(PushArgs),
    /// Check that a component loads, and that repeated calls give the same answers.
    ///
    /// Each input goes to two new instances and to a reused one. The test fails if their answers differ. The plugin
    /// gets a temporary directory for each one that it requests and --files does not name.
    Test {
        #[command(flatten)]
        test: TestArgs,
        #[command(flatten)]
        target: super::target_test::TargetTestFlags,
    },
    /// Copy the newest backup and its bases from a backup-target plugin into a directory.
    #[command(hide = true, mut_arg("questions", |flag| flag.hide(true)))]
    Fetch {
        #[command(flatten)]
        from: TestArgs,
        /// The directory to copy to. `kuorum snapshot restore --from DIR` reads it.
        #[arg(long, value_name = "DIR")]
        to: PathBuf,
    },
    /// Measure the time, fuel and memory of a call, in new instances and in a reused one.
    #[command(hide = true)]
    Bench(BenchArgs),
    /// Run a compaction, quota or backup-schedule plugin on a virtual clock, within a member's safety limits.
    ///
    /// Shows what happened, which actions the safety limits blocked, and the history, size, alarms and restore points
    /// over time. Fails if a call fails.
    Simulate(Box<super::simulate::SimulateArgs>),
    /// Run a component on the requests of a recording, and show those that it decides differently.
    ///
    /// The exit code is 0 if no verdict differs, 1 if some do, and 2 after an error.
    Replay(ReplayArgs),
    /// Load a plugin into the cluster as a candidate, and wait until every member has prepared it.
    ///
    /// A plugin that is loaded already keeps its configuration, grants and limits, unless others are given. Shows the
    /// diff, and runs a preflight check, which has no effects.
    Load(Box<OnCluster<LoadArgs>>),
    /// Make the cluster match a policy file: plugins, configurations, grants, modes and the quota.
    ///
    /// Shows the diff first. No mode changes until the members have prepared every plugin. A second run changes
    /// nothing.
    Apply(OnCluster<ApplyArgs>),
    /// Replace a plugin's configuration, and keep its component, grants, limits and mode.
    ///
    /// The new revision replaces a pending candidate. If the plugin is enforced, `rollback` undoes the change.
    Configure(OnCluster<ConfigureArgs>),
    /// List all plugins.
    List(ClusterFlags),
    /// Show one plugin: its revisions, which members have prepared them, and its last decisions.
    Inspect(OnCluster<PluginName>),
    /// Copy a plugin's component from the cluster, or a built-in one from this binary, into a file.
    Export(OnCluster<super::export::ExportArgs>),
    /// Call the candidate, or else the current revision, and record its answers without enforcing them.
    ///
    /// A `load` that changes nothing or is refused makes no candidate. Directly after such a load, and always below
    /// feature level 4, an enforced revision stays enforced unless --revision names it.
    Shadow(OnCluster<SetModeArgs>),
    /// Enforce the candidate, or else the current revision.
    ///
    /// First calls the plugin without acting on its answer, and shows what it would do: up to which store revision it
    /// would compact, which backups it would delete, or which of the existing keys it would refuse.
    Activate(OnCluster<ActivateArgs>),
    /// Stop calling a plugin.
    ///
    /// The history that a compaction plugin has kept stays until you accept its loss, or the store nears its quota. The
    /// backups that a schedule has kept stay for one day, and then --backup-keep applies to them.
    Off(OnCluster<OffArgs>),
    /// Replace the current revision with the previous one.
    Rollback(OnCluster<RollbackArgs>),
    /// Remove a plugin that is off.
    Remove(OnCluster<RemoveArgs>),
    /// Follow a plugin's decisions and log lines.
    Tail(OnCluster<TailArgs>),
    /// Record requests for `replay`.
    ///
    /// Records the requests that admission plugins see or could see, and the inputs of other plugins, on all members
    /// that --endpoints names.
    Record(OnCluster<RecordArgs>),
}

#[derive(Args, Debug)]
pub(super) struct NewArgs {
    /// The name of the plugin.
    pub(super) name: String,
    /// The kind of plugin.
    #[arg(long, default_value = "admission", value_parser = kind())]
    pub(super) kind: PolicyKind,
    /// The language. A script in js needs no compiler.
    #[arg(long, default_value = "rust")]
    pub(super) lang: super::language::Language,
    /// The directory of the project (default: ./NAME).
    #[arg(long, value_name = "DIR")]
    pub(super) path: Option<PathBuf>,
    /// For Rust: use the SDK in DIR, which is plugin-sdk in a clone of Kuorum's source (default: the project gets a
    /// copy of this binary's SDK).
    #[arg(long, value_name = "DIR")]
    pub(super) sdk: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(super) struct BuildArgs {
    /// The directory of the project.
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub(super) path: PathBuf,
    /// The component to write (default: DIR/NAME.wasm).
    #[arg(long, value_name = "FILE")]
    pub(super) out: Option<PathBuf>,
    /// Use this core module or component instead of building one, for a plugin in another language.
    #[arg(long, value_name = "FILE")]
    pub(super) module: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(super) struct PushArgs {
    /// The component: a file, or builtin:NAME.
    #[arg(value_name = "FILE")]
    pub(super) component: PathBuf,
    /// The destination, as oci://REGISTRY/NAME:TAG.
    #[arg(value_name = "REFERENCE", value_parser = reference)]
    pub(super) to: Reference,
}

#[derive(Args, Debug)]
pub(super) struct TestArgs {
    /// The component: a file, builtin:NAME, or oci://REGISTRY/NAME:TAG.
    #[arg(value_name = "FILE", value_parser = location)]
    pub(super) component: ComponentLocation,
    /// The test cases, in JSON (default: derived from the manifest).
    #[arg(long, value_name = "FILE")]
    pub(super) questions: Option<PathBuf>,
    #[command(flatten)]
    pub(super) setup: PluginSetup,
}

/// The configuration, grants and limits of a plugin that runs locally.
#[derive(Args, Default, PartialEq, Debug)]
pub struct PluginSetup {
    #[command(flatten)]
    pub(super) config: ConfigFlags,
    #[command(flatten)]
    grants: GrantFlags,
    /// The credentials file, in the format of the server's --plugin-credentials, whose name works too.
    #[arg(long, alias = "plugin-credentials", value_name = "FILE")]
    credentials_file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) limits: LimitFlags,
}

impl PluginSetup {
    pub(super) fn local_grants(&self) -> Result<LocalGrants, UsageError> {
        Ok(LocalGrants { granted: self.grants.granted()?, credentials: self.credentials_file.clone() })
    }
}

#[derive(Args, Clone, Copy, Default, PartialEq, Debug)]
pub(super) struct LimitFlags {
    /// The fuel limit of one call (default: from the manifest).
    #[arg(long, value_name = "N", value_parser = positive)]
    fuel: Option<u64>,
    /// The memory limit of one instance of the plugin (default: from the manifest).
    #[arg(long, value_name = "N", value_parser = positive)]
    memory_bytes: Option<u64>,
    /// The time limit of one call (default: from the manifest).
    #[arg(long, value_name = "N", value_parser = positive)]
    deadline_ms: Option<u64>,
}

impl From<LimitFlags> for PluginLimits {
    fn from(flags: LimitFlags) -> Self {
        let limits = [flags.fuel, flags.memory_bytes, flags.deadline_ms];
        let [fuel, memory_bytes, deadline_ms] = limits.map(Option::unwrap_or_default);
        Self { fuel, memory_bytes, deadline_ms }
    }
}

/// A component that runs locally, without servers or directories.
#[derive(Args, Debug)]
pub(super) struct LocalPlugin {
    /// The component: a file, builtin:NAME, or oci://REGISTRY/NAME:TAG.
    #[arg(value_name = "FILE", value_parser = location)]
    pub(super) component: ComponentLocation,
    #[command(flatten)]
    pub(super) config: ConfigFlags,
    #[command(flatten)]
    pub(super) limits: LimitFlags,
}

#[derive(Args, Debug)]
pub(super) struct BenchArgs {
    #[command(flatten)]
    pub(super) tried: LocalPlugin,
    /// Use the requests of this recording (default: inputs derived from the manifest).
    #[arg(long, value_name = "FILE")]
    pub(super) recording: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(super) struct ReplayArgs {
    /// The recording.
    #[arg(value_name = "FILE")]
    pub(super) recording: PathBuf,
    /// The component to run: a file, builtin:NAME, or oci://REGISTRY/NAME:TAG.
    #[arg(long, value_name = "COMPONENT", value_parser = location)]
    new: ComponentLocation,
    /// The name of the plugin in the recording (default: the manifest's).
    #[arg(long = "as", value_name = "NAME")]
    pub(super) alias: Option<String>,
    /// Compare with this component instead of the recorded outcomes.
    #[arg(long, value_name = "COMPONENT", value_parser = location)]
    old: Option<ComponentLocation>,
    #[command(flatten)]
    config: ConfigFlags,
    /// The old component's configuration, if it differs. Without --old, the new component runs with both
    /// configurations, and its verdicts are compared.
    #[arg(long, value_name = "FILE")]
    old_config: Option<PathBuf>,
    /// The old component's configuration, inline.
    #[arg(long, value_name = "TEXT", conflicts_with = "old_config")]
    old_config_json: Option<String>,
    #[command(flatten)]
    limits: LimitFlags,
}

impl ReplayArgs {
    /// Returns the new plugin and the old one. Without an old one, the recorded outcomes are compared.
    pub(super) fn plugins(&self) -> (LocalPlugin, Option<LocalPlugin>) {
        let new = LocalPlugin { component: self.new.clone(), config: self.config.clone(), limits: self.limits };
        let old_config = ConfigFlags { config: self.old_config.clone(), config_json: self.old_config_json.clone() };
        let old_config = Some(old_config).filter(|config| *config != ConfigFlags::default());
        let old = (self.old.is_some() || old_config.is_some()).then(|| LocalPlugin {
            component: self.old.as_ref().unwrap_or(&self.new).clone(),
            config: old_config.unwrap_or_else(|| self.config.clone()),
            limits: self.limits,
        });
        (new, old)
    }
}

/// The arguments of a command that calls a cluster.
#[derive(Args, Debug)]
pub(super) struct OnCluster<T: Args> {
    #[command(flatten)]
    pub(super) args: T,
    #[command(flatten)]
    pub(super) cluster: ClusterFlags,
}

#[derive(Args, Debug)]
pub(super) struct LoadArgs {
    /// A file, builtin:NAME, or oci://REGISTRY/NAME:TAG. Members need no access to the registry.
    #[arg(value_parser = location)]
    pub(super) component: ComponentLocation,
    /// Refuse the component if its manifest has another name.
    #[arg(long)]
    pub(super) name: Option<String>,
    /// Load the plugin under this name, with a configuration, a mode and a history of its own (default: the
    /// manifest's).
    #[arg(long = "as", value_name = "NAME")]
    pub(super) alias: Option<String>,
    #[command(flatten)]
    pub(super) config: ConfigFlags,
    /// Let the plugin read keys with this prefix, which its manifest must request. Write bytes as hex:00ff. Repeatable.
    #[arg(long, value_name = "PREFIX", value_parser = |text: &str| prefix("--kv-read", text))]
    pub(super) kv_read: Vec<Bytes>,
    #[command(flatten)]
    pub(super) grants: GrantFlags,
    #[command(flatten)]
    pub(super) limits: LimitFlags,
    /// Do not carry over the configuration, grants and limits of the revision that is already loaded.
    #[arg(long)]
    pub(super) reset: bool,
    /// The component's Ed25519 signature, for members that require one.
    #[arg(long, value_name = "FILE")]
    pub(super) signature: Option<PathBuf>,
    /// The time to wait for the members to prepare the plugin, at most 600.
    #[arg(long, value_name = "SECONDS", default_value = "60", value_parser = wait)]
    pub(super) wait: Duration,
    #[command(flatten)]
    pub(super) preflight: PreflightFlags,
    #[command(flatten)]
    pub(super) run: DryRunFlag,
}

#[derive(Args, Debug)]
pub(super) struct RemoveArgs {
    /// The name of the plugin.
    pub(super) name: String,
    #[command(flatten)]
    pub(super) run: DryRunFlag,
}

#[derive(Args, Debug)]
pub(super) struct OffArgs {
    /// The name of the plugin.
    pub(super) name: String,
    /// The revision to switch off (default: all).
    #[arg(long, value_name = "N", value_parser = positive)]
    pub(super) revision: Option<u64>,
    /// Refuse the change unless this policy epoch is active.
    #[arg(long, value_name = "N")]
    pub(super) expected_epoch: Option<u64>,
    /// Let the flags or the next plugin compact the history that this plugin has kept, even if it is off or removed.
    #[arg(long)]
    pub(super) accept_loss: bool,
    #[command(flatten)]
    pub(super) run: DryRunFlag,
}

#[derive(Args, Debug)]
pub(super) struct TailArgs {
    /// The name of the plugin.
    pub(super) name: String,
    /// First show the lines of all members from this long ago, such as 90s, 10m or 24h. Allowed writes are not kept.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(super) since: Option<Duration>,
}

#[derive(Args, Debug)]
pub(super) struct PluginName {
    /// The name of the plugin.
    pub(super) name: String,
}

#[derive(Args, Debug)]
pub(super) struct SetModeArgs {
    /// The revision to change (default: the newest).
    #[arg(long, value_name = "N", value_parser = positive)]
    pub(super) revision: Option<u64>,
    #[command(flatten)]
    pub(super) change: ChangeArgs,
}

#[derive(Args, Debug)]
pub(super) struct ActivateArgs {
    #[command(flatten)]
    pub(super) set: SetModeArgs,
    #[command(flatten)]
    pub(super) preflight: PreflightFlags,
    #[command(flatten)]
    pub(super) loss: LossFlag,
    #[command(flatten)]
    pub(super) consent: ConsentFlag,
}

#[derive(Args, Debug)]
pub(super) struct RollbackArgs {
    #[command(flatten)]
    pub(super) change: ChangeArgs,
    #[command(flatten)]
    pub(super) loss: LossFlag,
    #[command(flatten)]
    pub(super) consent: ConsentFlag,
}

#[derive(Args, Debug)]
pub(super) struct ChangeArgs {
    /// The name of the plugin.
    pub(super) name: String,
    /// Refuse the change unless this policy epoch is active (default: the one that is active when the command starts).
    #[arg(long, value_name = "N")]
    pub(super) expected_epoch: Option<u64>,
    /// Proceed even if not every voter has prepared the revision, as long as one has.
    #[arg(long)]
    pub(super) allow_missing_members: bool,
    #[command(flatten)]
    pub(super) run: DryRunFlag,
}

#[derive(Args, Debug)]
pub(super) struct RecordArgs {
    /// The file to write.
    #[arg(long, value_name = "FILE")]
    pub(super) out: PathBuf,
    /// The time to record for, such as 90s, 10m or 1h.
    #[arg(long = "for", value_name = "TIME", default_value = "1h", value_parser = duration)]
    pub(super) duration: Duration,
    /// Stop when the file reaches this size. The default is 1 GiB.
    #[arg(long, value_name = "N", default_value_t = 1 << 30, hide_default_value = true, value_parser = positive)]
    pub(super) max_bytes: u64,
    /// Record only requests that touch keys with this prefix. Repeatable.
    #[arg(long = "prefix", value_name = "PREFIX", value_parser = |text: &str| prefix("--prefix", text))]
    pub(super) prefixes: Vec<Bytes>,
    /// Also save the keys with this prefix as they are at the start, for plugins that read them. Repeatable.
    #[arg(long, value_name = "PREFIX", value_parser = |text: &str| prefix("--kv-read", text))]
    pub(super) kv_read: Vec<Bytes>,
    /// Leave out the values that requests write. Values under --kv-read are kept.
    #[arg(long)]
    pub(super) redact: bool,
}

fn kind() -> impl TypedValueParser<Value = PolicyKind> {
    let named = |name: String| PolicyKind::ALL.into_iter().find(|kind| kind.as_str() == name).ok_or("unknown kind");
    PossibleValuesParser::new(PolicyKind::ALL.map(PolicyKind::as_str)).try_map(named)
}

fn reference(text: &str) -> Result<Reference, String> {
    Reference::parse(text).unwrap_or_else(|| Err("expected oci://REGISTRY/NAME:TAG".to_owned()))
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;
    use kuorum_client::flag_values::configure_argument;
    use kuorum_proto::kuorum::v1::{PluginFilesGrant, PluginHttpGrant, PluginOutside};

    use super::*;

    fn command(line: &str) -> PluginCommand {
        let tree = PluginArgs::augment_args(clap::Command::new("plugin").no_binary_name(true));
        let tree = tree.mut_subcommands(|command| command.mut_args(configure_argument));
        PluginArgs::from_arg_matches(&tree.try_get_matches_from(line.split(' ')).unwrap()).unwrap().command
    }

    #[test]
    fn load_takes_grants_limits_and_endpoints() {
        let line = "load x.wasm --kv-read /a/ --kv-read hex:00ff --fuel 5 --wait=2m --http s=https://h/b \
                    --credentials s=key --files d=archive --endpoints a:1,https://b:2 --timeout 3";
        let PluginCommand::Load(load) = command(line) else { panic!("not a load") };
        let OnCluster { args, cluster } = *load;
        let granted = PluginOutside {
            http: vec![PluginHttpGrant { name: "s".into(), url: "https://h/b".into(), credentials: "key".into() }],
            files: vec![PluginFilesGrant { name: "d".into(), directory: "archive".into() }],
        };
        assert_eq!(args.grants.granted().unwrap(), granted);
        assert_eq!(args.kv_read, [&b"/a/"[..], b"\0\xff"]);
        assert_eq!(PluginLimits::from(args.limits), PluginLimits { fuel: 5, ..PluginLimits::default() });
        let members = cluster.resolve().unwrap();
        assert_eq!(members.endpoints, ["http://a:1", "https://b:2"]);
        assert_eq!((args.wait.as_secs(), members.timeout.as_secs()), (120, 3));
    }

    #[test]
    fn any_tls_flag_selects_https() {
        for (flags, url) in [
            ("--insecure-transport --cacert=", "http://a:1"),
            ("--cacert ca.pem", "https://a:1"),
            ("--cert c.pem --key c.key", "https://a:1"),
            ("--insecure-skip-tls-verify", "https://a:1"),
            ("--insecure-transport=false", "https://a:1"),
        ] {
            let line = format!("list --endpoints a:1,http://b:2 {flags}");
            let PluginCommand::List(cluster) = command(&line) else { panic!("not a list") };
            assert_eq!(cluster.resolve().unwrap().endpoints, [url, "http://b:2"], "{flags}");
        }
    }

    #[test]
    fn replay_compares_with_another_component_or_another_configuration_or_neither() {
        for (flags, expected) in [
            ("--config c", None),
            ("--old o --config c", Some(("o".into(), Some("c".into())))),
            ("--old-config d", Some(("n".into(), Some("d".into())))),
            ("--old o --old-config d --config c", Some(("o".into(), Some("d".into())))),
        ] {
            let PluginCommand::Replay(replay) = command(&format!("replay r --new n {flags}")) else {
                panic!("{flags}")
            };
            let old = replay.plugins().1.map(|old| (old.component.to_string(), old.config.config));
            assert_eq!(old, expected, "{flags}");
        }
    }
}
