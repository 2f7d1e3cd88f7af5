//! The simulated operator: adds, promotes and removes members, and activates plugin revisions, while the cluster
//! serves.

use bytes::Bytes;
use crossbeam_channel::Receiver;
use kuorum_proto::kuorum::v1::{
    PluginAck, PluginAcknowledge, PluginChunk, PluginLoad, PluginMode, PluginRevision, PluginRollback, PluginSetMode,
    PrefixLimit, QuotaDecision, plugin_command, quota_command,
};
use kuorum_state::admission::Admitter;
use kuorum_state::apply::ProposalResult;
use kuorum_state::cluster::{Member, MemberChange, MemberId};

use crate::checker::{Checker, Violation};
use crate::client::TargetMember;
use crate::member::{ProcessId, peer_urls};
use crate::random::Random;

/// The operator keeps the number of voters within these bounds. One of two voters must not be removed: the other may
/// lose the commit of the removal in a power failure, and then has no quorum. The count may be off by one, since a
/// change with an unknown outcome may still be applied.
const VOTERS: (usize, usize) = (3, 6);
/// How long the operator removes no member after a change with an unknown outcome.
const CAUTION_MS: u64 = 10_000;
const LEARNERS_MAX: usize = 1;
/// The number of different components of the plugin.
const COMPONENTS: u64 = 6;
const PLUGIN: &str = "p";
/// How many plugin steps in a thousand are quota decisions.
const QUOTA_PERMILLE: u64 = 200;
/// The upper bounds of random key and byte limits, about what the clients fill.
const KEYS_MAX: u64 = 8;
const BYTES_MAX: u64 = 600;
/// The operator's command numbers begin here, above those of all clients.
const FIRST_NUMBER: u64 = 1 << 60;

pub(super) struct Operator {
    /// The id of the next member added.
    next_id: u64,
    next_number: u64,
    /// No member is removed before this time.
    cautious_until_ms: u64,
    asked: Option<PendingRequest>,
}

struct PendingRequest {
    to: ProcessId,
    request: OperatorRequest,
    answer: Receiver<ProposalResult>,
}

enum OperatorRequest {
    CaughtUp { learner: u64 },
    Change { number: u64 },
}

impl Operator {
    pub(super) fn new(members: u64) -> Self {
        Self { next_id: members + 1, next_number: FIRST_NUMBER, cautious_until_ms: 0, asked: None }
    }

    /// The member whose reply is pending.
    pub(super) fn waits_for(&self) -> Option<u64> {
        self.asked.as_ref().map(|asked| asked.to.member)
    }

    /// Requests a change through this member, given the current members and policy epoch. If `members` is empty, the
    /// membership stays unchanged. Returns a short description of the request.
    pub(super) fn ask(
        &mut self,
        peer: &TargetMember<'_>,
        members: &[Member],
        epoch: u64,
        plugins_permille: u64,
        random: &mut Random,
    ) -> Option<String> {
        if random.permille(plugins_permille) {
            return self.change_plugin(peer, epoch, random);
        }
        if members.is_empty() {
            return None;
        }
        let voters: Vec<u64> = members.iter().filter(|member| !member.is_learner).map(|member| member.id.0).collect();
        let learner = members.iter().find(|member| member.is_learner).map(|member| member.id.0);
        if let Some(learner) = learner
            && random.permille(600)
        {
            // Only the leader knows. Any other member refuses.
            let answer = peer.process.ask_caught_up(learner);
            self.wait(peer, OperatorRequest::CaughtUp { learner }, answer);
            return Some(format!("whether m{learner} has caught up"));
        }
        let grows = voters.len() <= VOTERS.0 || (voters.len() < VOTERS.1 && random.permille(500));
        let change = if grows {
            let id = self.next_id;
            self.next_id += 1;
            let is_learner = random.permille(500);
            MemberChange::Add { id: MemberId(id), peer_urls: peer_urls(id), is_learner, learners_max: LEARNERS_MAX }
        } else if peer.now_ms < self.cautious_until_ms {
            return None;
        } else {
            MemberChange::Remove(MemberId(random.pick(&voters)))
        };
        Some(self.propose(peer, change))
    }

    /// Takes the next step with the plugin, based on this member's view of it.
    fn change_plugin(&mut self, peer: &TargetMember<'_>, epoch: u64, random: &mut Random) -> Option<String> {
        let revision = peer.process.registry.enforced_revision(PLUGIN);
        let (command, shown) = match revision.filter(|_| random.permille(QUOTA_PERMILLE)) {
            Some(revision) => {
                let decision = decision(revision, random);
                let shown = format!("{:?}", decision.limits);
                (Admitter::quota(quota_command::Change::Decide(decision)), shown)
            }
            None => {
                let change = plugin_change(peer, epoch, random);
                let shown = show(&change);
                // Only a full disk refuses the command here, and there is enough space.
                (peer.process.admitter.plugin(change, None).ok()?, shown)
            }
        };
        self.next_number += 1;
        let answer = peer.process.propose(command, self.next_number);
        self.wait(peer, OperatorRequest::Change { number: self.next_number }, answer);
        Some(shown)
    }

    fn propose(&mut self, peer: &TargetMember<'_>, change: MemberChange) -> String {
        let shown = format!("{change:?}");
        self.next_number += 1;
        let answer = peer.process.propose(Admitter::membership(change), self.next_number);
        self.wait(peer, OperatorRequest::Change { number: self.next_number }, answer);
        shown
    }

    fn wait(&mut self, peer: &TargetMember<'_>, request: OperatorRequest, answer: Receiver<ProposalResult>) {
        self.asked = Some(PendingRequest { to: ProcessId { member: peer.member, boot: peer.boot }, request, answer });
    }

    /// Polls for the reply. Promotes a learner that has caught up.
    pub(super) fn poll(
        &mut self,
        peer: Option<&TargetMember<'_>>,
        checker: &mut Checker,
        now_ms: u64,
    ) -> Result<Option<String>, Violation> {
        let Some(asked) = &self.asked else { return Ok(None) };
        let Some(peer) = peer.filter(|peer| peer.boot == asked.to.boot) else {
            self.asked = None;
            self.cautious_until_ms = now_ms + CAUTION_MS;
            return Ok(Some("connection lost".to_owned()));
        };
        let Ok(answer) = asked.answer.try_recv() else { return Ok(None) };
        let shown = answer.as_ref().map_or_else(ToString::to_string, |_| "done".to_owned());
        match self.asked.take().map(|asked| asked.request) {
            Some(OperatorRequest::CaughtUp { learner }) if answer.is_ok() => {
                Ok(Some(self.propose(peer, MemberChange::Promote(MemberId(learner)))))
            }
            Some(OperatorRequest::Change { number }) => {
                if answer.is_err() {
                    self.cautious_until_ms = now_ms + CAUTION_MS;
                }
                checker.answered(number, &answer).map(|()| Some(shown))
            }
            _ => Ok(Some(shown)),
        }
    }
}

/// The next plugin change. Simulated members prepare nothing, so the operator sends their acknowledgements.
fn plugin_change(peer: &TargetMember<'_>, epoch: u64, random: &mut Random) -> plugin_command::Change {
    let registry = &peer.process.registry;
    let plugin = registry.get(PLUGIN).unwrap_or_default();
    let slots = [&plugin.candidate, &plugin.current, &plugin.previous];
    let kept: Vec<&PluginRevision> = slots.into_iter().flatten().collect();
    let component = u8::try_from(random.below(COMPONENTS)).expect("a handful of components");
    let sha256 = Bytes::from(vec![component; 32]);
    if kept.is_empty() || random.permille(200) {
        return match registry.has_component(&sha256) {
            true => {
                plugin_command::Change::Load(PluginLoad { name: PLUGIN.to_owned(), sha256, ..PluginLoad::default() })
            }
            false => plugin_command::Change::Chunk(PluginChunk {
                sha256,
                upload: random.next(),
                component_bytes: 1,
                number: 0,
                data: Bytes::from_static(b"c"),
            }),
        };
    }
    let members = peer.process.members().list();
    let is_missing = |(revision, member): &(&PluginRevision, u64)| !is_acknowledged(revision, *member);
    let pairs = kept.iter().flat_map(|revision| members.iter().map(|member| (*revision, member.id.0)));
    let missing: Vec<_> = pairs.filter(is_missing).collect();
    if !missing.is_empty() && random.permille(600) {
        let (revision, member_id) = random.pick(&missing);
        let failure = if random.permille(100) { "scripted".to_owned() } else { String::new() };
        return plugin_command::Change::Acknowledge(PluginAcknowledge {
            name: PLUGIN.to_owned(),
            revision: revision.number,
            identity: revision.identity.clone(),
            ack: Some(PluginAck { member_id, failure, ..PluginAck::default() }),
        });
    }
    let name = PLUGIN.to_owned();
    let allow_missing_members = random.permille(700);
    let expected_policy_epoch = random.permille(900).then_some(epoch);
    if random.permille(200) {
        return plugin_command::Change::Rollback(PluginRollback {
            name,
            expected_policy_epoch,
            allow_missing_members,
            holds_history_to: 0,
            replaces: None,
        });
    }
    let enforce = PluginMode::Enforce;
    let shadow = PluginMode::Shadow;
    let off = PluginMode::Off;
    let mode = random.pick(&[enforce, enforce, enforce, shadow, off]).into();
    let revision = if random.permille(700) { 0 } else { random.pick(&kept).number };
    plugin_command::Change::SetMode(PluginSetMode {
        holds_history_to: 0,
        replaces: None,
        name,
        mode,
        revision,
        expected_policy_epoch,
        allow_missing_members,
    })
}

/// A quota decision with a few overlapping limits, or none.
fn decision(revision: u64, random: &mut Random) -> QuotaDecision {
    let limit = |random: &mut Random| PrefixLimit {
        prefix: random.pick(&["", "k", "k1", "k2", "k10"]).into(),
        max_keys: random.permille(400).then(|| random.below(KEYS_MAX)),
        max_bytes: random.permille(600).then(|| random.below(BYTES_MAX)),
    };
    let limits = (0..random.below(4)).map(|_| limit(random)).collect();
    QuotaDecision { plugin: PLUGIN.to_owned(), revision, limits, ..QuotaDecision::default() }
}

fn is_acknowledged(revision: &PluginRevision, member: u64) -> bool {
    revision.acks.iter().any(|ack| ack.member_id == member)
}

fn show(change: &plugin_command::Change) -> String {
    use plugin_command::Change;
    match change {
        Change::Chunk(chunk) => format!("component {}", chunk.sha256[0]),
        Change::Load(load) => format!("load {}", load.sha256[0]),
        Change::Acknowledge(acknowledge) => {
            let PluginAck { member_id, failure, .. } = acknowledge.ack.clone().unwrap_or_default();
            format!(
                "m{member_id} on revision {}: {}",
                acknowledge.revision,
                if failure.is_empty() { "ready" } else { &failure }
            )
        }
        Change::SetMode(set) => {
            format!("revision {} {:?} after {:?}", set.revision, set.mode(), set.expected_policy_epoch)
        }
        Change::Rollback(rollback) => format!("rollback after {:?}", rollback.expected_policy_epoch),
        Change::Remove(_) => "remove".to_owned(),
        Change::RevocableLoad(_) | Change::Withdraw(_) => unreachable!("the simulated operator withdraws no load"),
        Change::ReleaseHistory(_) | Change::SetState(_) => {
            unreachable!("the simulated plugins are guards, which keep no history and no state")
        }
    }
}
