//! A value of each [`Command`], for the tests that give them to real parsers.

use super::{
    BackupAction, BackupSource, ClusterRestore, Command, Keys, KeysRestore, PastPoint, PluginAction, PodName,
    WriteKinds,
};

/// It needs every kind of quoting.
const PATH: &str = "/it's a `dir`/$x";
const URL: &str = "http://[::1]:2380";

impl Command<'_> {
    /// The line of each example. Those that call a cluster name this endpoint.
    pub fn examples(endpoint: &str) -> Vec<String> {
        let flags = [format!("--data-dir={PATH}"), "--name=a b".to_owned()];
        let (arguments, peer_urls) = (["--prefix".to_owned(), PATH.to_owned()], [URL.to_owned()]);
        let (mut lines, mut next) = (Vec::new(), Some(Command::Server { flags: &flags }));
        while let Some(command) = next {
            lines.push(if command.calls_cluster() { command.at(&[endpoint]) } else { command.to_string() });
            next = successor(command, &flags, &arguments, &peer_urls);
        }
        lines
    }

    fn calls_cluster(self) -> bool {
        let is_local = matches!(
            self,
            Self::Server { .. }
                | Self::ClusterRestore(_)
                | Self::CheckDisk { .. }
                | Self::BackupVerify { .. }
                | Self::Salvage { .. }
                | Self::MemberRebuild { .. }
                | Self::MemberForceNewCluster
        );
        !is_local && ["kuorum ", "etcdctl "].iter().any(|program| self.to_string().starts_with(program))
    }
}

/// The examples form a chain, so that a new variant does not compile until it has its place there.
fn successor<'a>(
    command: Command<'a>,
    flags: &'a [String],
    arguments: &'a [String],
    peer_urls: &'a [String],
) -> Option<Command<'a>> {
    let plugin = |action| Command::Plugin { action, name: "guard" };
    Some(match command {
        Command::Server { .. } => Command::Status,
        Command::Status => Command::Top,
        Command::Top => Command::CheckDisk { dir: "-d" },
        Command::CheckDisk { .. } => Command::UpgradeStatus,
        Command::UpgradeStatus => Command::QuotaShow,
        Command::QuotaShow => Command::QuotaSet { bytes: 8 << 30 },
        Command::QuotaSet { .. } => Command::QuotaSetMib { mebibytes: 8 },
        Command::QuotaSetMib { .. } => Command::PluginList,
        Command::PluginList => plugin(PluginAction::Inspect),
        Command::Plugin { action, .. } => match action {
            PluginAction::Inspect => plugin(PluginAction::Activate(Some(2))),
            PluginAction::Activate(_) => plugin(PluginAction::Shadow(Some(2))),
            PluginAction::Shadow(_) => plugin(PluginAction::Rollback),
            PluginAction::Rollback => plugin(PluginAction::Off),
            PluginAction::Off => plugin(PluginAction::AcceptLoss),
            PluginAction::AcceptLoss => plugin(PluginAction::EndHold(Some(2))),
            PluginAction::EndHold(_) => Command::PluginExport { plugin: "guard", config_out: Some(PATH) },
        },
        Command::PluginExport { .. } => Command::PluginConfigure { name: "guard", config: PATH },
        Command::PluginConfigure { .. } => Command::Backup(BackupAction::Now),
        Command::Backup(action) => match action {
            BackupAction::Now => Command::Backup(BackupAction::Full),
            BackupAction::Full => Command::Backup(BackupAction::AcceptLoss),
            BackupAction::AcceptLoss => Command::Backup(BackupAction::AcceptRetention),
            BackupAction::AcceptRetention => Command::Backup(BackupAction::AcceptHistory),
            BackupAction::AcceptHistory => Command::Backup(BackupAction::List),
            BackupAction::List => Command::BackupVerify { source: PATH, cluster: Some(0xab) },
        },
        Command::BackupVerify { .. } => Command::Salvage { file: "a b.db", data_dir: PATH, wal_dir: Some(PATH) },
        Command::Salvage { .. } => Command::KeysDiff { from: PATH },
        Command::KeysDiff { .. } => Command::KeysLog { keys: Keys::One(b"-\xff"), is_deletes_only: true, source: &[] },
        Command::KeysLog { .. } => Command::KeysRestore(KeysRestore {
            keys: Keys::Below(PATH.as_bytes()),
            point: PastPoint::Revision(1),
            through: Some((7, WriteKinds::Puts)),
            overwrites: true,
            deletes_new: false,
            rest: &[],
        }),
        Command::KeysRestore(_) => Command::ClusterRestore(ClusterRestore {
            source: BackupSource::Plugin { component: "builtin:backup-s3" },
            is_encrypted: true,
            point: Some(PastPoint::Time("2026-12-24T18:00:00.000Z")),
        }),
        Command::ClusterRestore(_) => Command::MemberRebuild { flags },
        Command::MemberRebuild { .. } => Command::MemberForceNewCluster,
        Command::MemberForceNewCluster => Command::MemberReplace { old: u64::MAX, name: "it's", peer_url: URL },
        Command::MemberReplace { .. } => Command::Retyped { path: ["keys", "log"], arguments },
        Command::Retyped { .. } => Command::MemberAdd { name: "a b", peer_urls, is_learner: true },
        Command::MemberAdd { .. } => Command::MemberRemove { id: u64::MAX },
        Command::MemberRemove { .. } => Command::MemberUpdate { id: u64::MAX, peer_urls },
        Command::MemberUpdate { .. } => Command::MemberPromote { id: u64::MAX },
        Command::MemberPromote { .. } => Command::MoveLeader { id: u64::MAX },
        Command::MoveLeader { .. } => Command::Compact { revision: 7 },
        Command::Compact { .. } => Command::Defragment,
        Command::Defragment => Command::AlarmDisarm,
        Command::AlarmDisarm => Command::RoleAdd { role: "a b" },
        Command::RoleAdd { role } => Command::RoleGrant { user: "it's me", role },
        Command::RoleGrant { .. } => Command::SnapshotSave { file: "a b.db" },
        Command::SnapshotSave { .. } => Command::CopyDir { from: PATH, to: PATH },
        Command::CopyDir { .. } => Command::MoveContent { from: PATH, to: PATH },
        Command::MoveContent { .. } => Command::RemoveFile { path: PATH },
        Command::RemoveFile { .. } => Command::DeleteNamespace { name: "shop" },
        Command::DeleteNamespace { .. } => Command::DeleteDefinition { name: "widgets.example.com" },
        Command::DeleteDefinition { .. } => Command::DescribeDefinition { name: "widgets.example.com" },
        Command::DescribeDefinition { .. } => Command::DescribeNamespace { name: "shop" },
        Command::DescribeNamespace { .. } => {
            Command::DescribePod(PodName { namespace: Some("shop"), name: "kuorum-0" })
        }
        Command::DescribePod(pod) => Command::PodLogs(pod),
        Command::PodLogs(_) => Command::AddRustTarget { target: "wasm32-unknown-unknown" },
        Command::AddRustTarget { .. } => Command::CargoFeatures { package: "getrandom" },
        Command::CargoFeatures { .. } => return None,
    })
}
