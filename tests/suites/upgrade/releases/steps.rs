//! The steps of a transcript. Their answers leave out what differs from run to run, such as terms and remaining TTLs.
//!
//! | step | effect or answer |
//! |---|---|
//! | `unpack NAME`, `remove DIR` | unpacks an archive of the release; removes a directory |
//! | `touch DIR` | makes the files in a directory new, so that none has expired |
//! | `start FLAG...`, `stop` | runs a member on the directory `data` |
//! | `peer FLAG...`, `await-peers` | runs another member, whose flags name its directory; waits until all of them have a leader |
//! | `await KEY`, `exists PATH` | waits until the member reads the key; whether a file exists |
//! | `login USER PASSWORD` | makes the following calls as this user, until the member stops |
//! | `keys REVISION`, `hash REVISION` | all keys, or their hash. Revision 0 is the current one. |
//! | `events REVISION` | all events from that revision on |
//! | `leases`, `members`, `users` | leases with their keys; members; users and roles with their permissions |
//! | `get KEY`, `put KEY BYTES`, `revoke LEASE` | one request |
//! | `compact REVISION`, `defragment` | a physical compaction; a defragmentation, which also collects the garbage of value files |
//! | `kuorum WORD... [-> POINTER...]` | the exit code, and these fields of each line of JSON |
//!
//! Paths are relative to a temporary directory, in which `golden` leads to tests/data/golden.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use futures::future::join_all;
use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::mvccpb::KeyValue;
use kuorum_tests::client::CALL_TIMEOUT;
use kuorum_tests::hang;
use kuorum_tests::login::log_in_when_ready;
use kuorum_tests::member::Member;
use kuorum_tests::subject::{Subject, isolated, workspace};
use kuorum_tests::{eventually, files, raw};
use prost::Message;
use serde_json::Value;
use tonic::Status;

const STOPPED_WITHIN: Duration = Duration::from_secs(60);

/// The lines of an answer.
type Answer = Result<Vec<String>, Status>;

/// The member and the files of one transcript.
pub(super) struct Stage {
    release: PathBuf,
    /// These end before the member's directory is removed, which holds their data.
    peers: Vec<Member>,
    member: Member,
    login: Option<Login>,
}

struct Login {
    /// The name and password, as `KUORUM_USER` takes them.
    user: String,
    token: String,
}

impl Stage {
    pub(super) fn new(release: &Path) -> Stage {
        let mut member = Member::new(&Subject::kuorum(), &[]);
        member.wrapper = vec!["env".into(), "--chdir".into(), member.home().into()];
        std::os::unix::fs::symlink(workspace().join("tests/data/golden"), member.home().join("golden")).unwrap();
        Stage { release: release.to_owned(), peers: Vec::new(), member, login: None }
    }

    pub(super) async fn take(&mut self, step: &str) -> Answer {
        let words: Vec<&str> = step.split(' ').collect();
        match words[..] {
            ["keys", revision] => return self.range("\0", "\0", number(revision)).await,
            ["get", key] => return self.range(key, "", 0).await,
            ["hash", revision] => return self.hash(number(revision)).await,
            ["events", revision] => return self.events(number(revision)).await,
            ["leases"] => return self.leases().await,
            ["members"] => return self.members().await,
            ["users"] => return self.users().await,
            ["put", key, bytes] => return self.put(key, bytes.parse().unwrap()).await,
            ["kuorum", ref words @ ..] => return Ok(self.command(words)),
            ["exists", path] => return Ok(vec![self.member.home().join(path).exists().to_string()]),
            ["await", key] => eventually!(self.read(key, "", 0).await.is_ok(), "{}", self.member.log_tail()),
            ["await-peers"] => drop(join_all(self.peers.iter_mut().map(Member::ready)).await),
            ["peer", ref flags @ ..] => {
                let mut peer = Member::new(&self.member.subject, flags);
                peer.wrapper = self.member.wrapper.clone();
                peer.start();
                self.peers.push(peer);
            }
            ["revoke", lease] => {
                let request = pb::LeaseRevokeRequest { id: number(lease) };
                let _: pb::LeaseRevokeResponse = self.call("/etcdserverpb.Lease/LeaseRevoke", request).await?;
            }
            ["compact", revision] => {
                let request = pb::CompactionRequest { revision: number(revision), physical: true };
                let _: pb::CompactionResponse = self.call("/etcdserverpb.KV/Compact", request).await?;
            }
            ["defragment"] => {
                let request = pb::DefragmentRequest {};
                let _: pb::DefragmentResponse = self.call("/etcdserverpb.Maintenance/Defragment", request).await?;
            }
            ["login", name, password] => {
                let token = log_in_when_ready(&self.member.client().channel, name, password).await;
                self.login = Some(Login { user: format!("{name}:{password}"), token });
            }
            ["unpack", name] => {
                let archive = self.release.join(format!("{name}.tar.gz"));
                let status = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(self.member.home()).status();
                assert!(status.unwrap().success(), "{step}");
            }
            ["remove", directory] => std::fs::remove_dir_all(self.member.home().join(directory)).unwrap(),
            ["touch", directory] => {
                let touched = Command::new("touch").args(files::below(&self.member.home().join(directory))).status();
                assert!(touched.unwrap().success(), "{step}");
            }
            ["start", ref flags @ ..] => {
                self.member.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
                self.member.start();
                self.member.ready().await;
            }
            ["stop"] => {
                self.login = None;
                self.member.signal("TERM");
                self.member.exited_within(STOPPED_WITHIN).expect("a member stops");
            }
            _ => panic!("{step:?} is no step"),
        }
        Ok(Vec::new())
    }

    fn token(&self) -> Option<&str> {
        self.login.as_ref().map(|login| login.token.as_str())
    }

    async fn call<T: Message + Default>(&self, method: &'static str, request: impl Message) -> Result<T, Status> {
        let answer = raw::call_as(&self.member.client().channel, method, request.encode_to_vec(), self.token()).await?;
        Ok(T::decode(answer).unwrap())
    }

    async fn read(&self, key: &str, end: &str, revision: i64) -> Result<pb::RangeResponse, Status> {
        let key = key.to_owned().into();
        let range_end = end.to_owned().into();
        self.call("/etcdserverpb.KV/Range", pb::RangeRequest { key, range_end, revision, ..Default::default() }).await
    }

    async fn range(&self, key: &str, end: &str, revision: i64) -> Answer {
        Ok(self.read(key, end, revision).await?.kvs.iter().map(pair).collect())
    }

    async fn put(&self, key: &str, bytes: usize) -> Answer {
        let put = pb::PutRequest { key: key.to_owned().into(), value: vec![b'v'; bytes].into(), ..Default::default() };
        let put: pb::PutResponse = self.call("/etcdserverpb.KV/Put", put).await?;
        Ok(vec![format!("revision {}", put.header.unwrap().revision)])
    }

    async fn hash(&self, revision: i64) -> Answer {
        let hash: pb::HashKvResponse =
            self.call("/etcdserverpb.Maintenance/HashKV", pb::HashKvRequest { revision }).await?;
        Ok(vec![hash.hash.to_string()])
    }

    async fn events(&self, start_revision: i64) -> Answer {
        let end = self.read("\0", "", 0).await?.header.unwrap().revision;
        let all =
            pb::WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), start_revision, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(all)) };
        let requests = tokio_stream::once(bytes::Bytes::from(request.encode_to_vec()));
        let requests = tokio_stream::StreamExt::chain(requests, tokio_stream::pending());
        let channel = self.member.client().channel;
        let token = self.token().map(|token| ("token", token));
        let mut stream = raw::open(&channel, "/etcdserverpb.Watch/Watch", requests, token).await?;
        let mut lines = Vec::new();
        let mut reached = 0;
        while reached < end {
            let response = hang::timeout(CALL_TIMEOUT, stream.message()).await.expect("all events come")?;
            let response = pb::WatchResponse::decode(response.expect("the stream goes on")).unwrap();
            assert!(!response.canceled, "{response:?}");
            for event in &response.events {
                let kv = event.kv.as_ref().unwrap();
                lines.push(format!("{} {}", event.r#type().as_str_name(), pair(kv)));
                reached = kv.mod_revision;
            }
        }
        Ok(lines)
    }

    async fn leases(&self) -> Answer {
        let all: pb::LeaseLeasesResponse =
            self.call("/etcdserverpb.Lease/LeaseLeases", pb::LeaseLeasesRequest {}).await?;
        let mut lines = Vec::new();
        for pb::LeaseStatus { id } in all.leases {
            let request = pb::LeaseTimeToLiveRequest { id, keys: true };
            let mut lease: pb::LeaseTimeToLiveResponse =
                self.call("/etcdserverpb.Lease/LeaseTimeToLive", request).await?;
            lease.keys.sort();
            lines.push(format!("{id} ttl={} keys={:?}", lease.granted_ttl, lease.keys));
        }
        lines.sort();
        Ok(lines)
    }

    async fn members(&self) -> Answer {
        let list: pb::MemberListResponse =
            self.call("/etcdserverpb.Cluster/MemberList", pb::MemberListRequest::default()).await?;
        let members = list.members.iter().map(|member| format!("{:x} {:?}", member.id, member.peer_ur_ls));
        Ok(members.chain([format!("cluster {:x}", list.header.unwrap().cluster_id)]).collect())
    }

    async fn users(&self) -> Answer {
        let status: pb::AuthStatusResponse =
            self.call("/etcdserverpb.Auth/AuthStatus", pb::AuthStatusRequest {}).await?;
        let mut lines = vec![format!("enabled={} revision={}", status.enabled, status.auth_revision)];
        let users: pb::AuthUserListResponse =
            self.call("/etcdserverpb.Auth/UserList", pb::AuthUserListRequest {}).await?;
        for name in users.users {
            let request = pb::AuthUserGetRequest { name: name.clone() };
            let user: pb::AuthUserGetResponse = self.call("/etcdserverpb.Auth/UserGet", request).await?;
            lines.push(format!("user {name} {:?}", user.roles));
        }
        let roles: pb::AuthRoleListResponse =
            self.call("/etcdserverpb.Auth/RoleList", pb::AuthRoleListRequest {}).await?;
        for name in roles.roles {
            let request = pb::AuthRoleGetRequest { role: name.clone() };
            let role: pb::AuthRoleGetResponse = self.call("/etcdserverpb.Auth/RoleGet", request).await?;
            lines.push(format!("role {name}"));
            lines.extend(role.perm.iter().map(|permission| {
                format!("  {} {:?}..{:?}", permission.perm_type().as_str_name(), permission.key, permission.range_end)
            }));
        }
        Ok(lines)
    }

    fn command(&self, words: &[&str]) -> Vec<String> {
        let mut parts = words.split(|word| *word == "->");
        let arguments = parts.next().unwrap();
        let pointers = parts.next().unwrap_or_default();
        let mut command = isolated(&self.member.subject.binary);
        command.current_dir(self.member.home()).env("KUORUM_ENDPOINTS", self.member.endpoint()).args(arguments);
        command.env("XDG_CACHE_HOME", self.member.home().join("cache"));
        let output = command.envs(self.login.iter().map(|login| ("KUORUM_USER", &login.user))).output().unwrap();
        eprint!("{}", String::from_utf8_lossy(&output.stderr));
        let mut lines = vec![format!("exit code {}", output.status.code().expect("a command ends by itself"))];
        for line in String::from_utf8_lossy(&output.stdout).lines().filter(|_| !pointers.is_empty()) {
            let json: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
            let fields = pointers.iter().filter_map(|pointer| Some(format!("{pointer}={}", json.pointer(pointer)?)));
            lines.push(fields.collect::<Vec<String>>().join(" "));
        }
        lines
    }
}

pub(super) fn refusal(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

fn pair(kv: &KeyValue) -> String {
    let KeyValue { key, value, create_revision, mod_revision, version, lease } = kv;
    let key = key.escape_ascii();
    let value = value.escape_ascii();
    format!("{key}={value} create={create_revision} mod={mod_revision} version={version} lease={lease}")
}

fn number(word: &str) -> i64 {
    word.parse().unwrap_or_else(|_| panic!("{word:?} is no number"))
}
