//! `kuorum member replace`: takes the steps that [`Plan`] chooses, and reports them.
//!
//! Each step starts from a new view of the cluster. So a call with an unknown outcome, a second run at the same time
//! and a run after an interruption need no special case.

use std::ops::ControlFlow;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use kuorum_base::clock::{Stopwatch, unix_ms};
use kuorum_base::command::{Command, shell_word};
use kuorum_base::error_text::MembershipRefusal;
use kuorum_client::access::ClusterFlags;
use kuorum_client::connection::ClusterEndpoints;
use kuorum_client::output::{self, OutputFormat};
use kuorum_client::usage::redact;
use kuorum_proto::etcdserverpb::cluster_client::ClusterClient;
use kuorum_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kuorum_proto::etcdserverpb::{AlarmRequest, Member, MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest};
use serde_json::json;

use super::cluster::{CallError, Cluster};
use super::learner::{self, NotReadyReason, WaitProgress};
use super::new_member::NewMember;
use super::plan::{Plan, Step, View, label, labels};

/// The pause between steps. It also lets the members apply a change: none accepts leadership before that.
const STEP_PAUSE: Duration = Duration::from_millis(250);
/// How long calls may fail in a row. It covers an election, and the 5 s for which members must have been connected.
const FAILING_TIME_MAX: Duration = Duration::from_secs(30);

#[derive(Args, Debug)]
#[command(mut_arg("timeout", |flag| {
    flag.default_value("30m").help("The time to wait for the new member to be ready: seconds, or a duration such as 2h")
}))]
pub(in crate::cli) struct ReplaceArgs {
    /// The voter to replace: its name, or its ID in hex.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    old: String,
    /// The new member, such as d=http://10.0.0.4:2380. It may reuse OLD's name. If OLD is down, it may reuse OLD's
    /// peer URL too.
    #[arg(long, value_name = "NAME=PEER_URL", value_parser = NewMember::parse)]
    with: NewMember,
    /// The new member's data directory, for the start command that is printed.
    #[arg(long, value_name = "DIR", value_parser = NonEmptyStringValueParser::new())]
    data_dir: Option<String>,
    /// The output format. JSON has one line with the new member's flags, and one with the result.
    #[arg(long, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
    #[command(flatten)]
    cluster: ClusterFlags,
}

pub(super) fn execute(ReplaceArgs { old, with, data_dir, output, cluster }: ReplaceArgs) -> Result<()> {
    let members @ ClusterEndpoints { timeout, .. } = cluster.resolve()?;
    kuorum_client::block_on(async {
        let mut cluster = Cluster::open(members).await.map_err(|error| {
            let advice = if error.is_refused { "; set --endpoints to a running member other than OLD" } else { "" };
            anyhow!("{error}{advice}")
        })?;
        let view = cluster.view().await?;
        let plan = Plan::new(&old, with.in_place_among(&view.members), &view, unix_ms() / 1_000)?;
        let mut replacement = Replacement {
            cluster,
            plan,
            typed: redact(&old),
            data_dir,
            format: output,
            timeout,
            started: Stopwatch::start(),
            progress: WaitProgress::default(),
            learner_id: None,
            has_changed: false,
        };
        let outcome = tokio::select! {
            // The signal handler must be in place before the first step.
            biased;
            Ok(()) = tokio::signal::ctrl_c() => Err(anyhow!("interrupted")),
            outcome = replacement.run(view) => outcome,
        };
        outcome.map_err(|error| replacement.with_advice(&error))
    })
}

struct Replacement {
    cluster: Cluster,
    plan: Plan,
    /// OLD as the user typed it, for messages.
    typed: String,
    data_dir: Option<String>,
    format: OutputFormat,
    timeout: Duration,
    started: Stopwatch,
    progress: WaitProgress,
    /// The new member's id while it is a learner.
    learner_id: Option<u64>,
    has_changed: bool,
}

impl Replacement {
    /// Takes steps until the replacement is done. A failed call is retried for [`FAILING_TIME_MAX`], unless it is
    /// final.
    async fn run(&mut self, first: View) -> Result<()> {
        self.announce(&first)?;
        let mut first = Some(first);
        let mut failing = None::<Stopwatch>;
        loop {
            let view = match first.take() {
                Some(view) => Ok(view),
                None => self.cluster.view().await,
            };
            let outcome = match view {
                Ok(view) => self.step(&view).await,
                Err(error) => Err(error.into()),
            };
            match outcome {
                Ok(ControlFlow::Break(())) => return Ok(()),
                Ok(ControlFlow::Continue(())) => failing = None,
                Err(error) if error.downcast_ref::<CallError>().is_none_or(CallError::is_final) => return Err(error),
                Err(error) if failing.is_some_and(|since| since.elapsed() > FAILING_TIME_MAX) => return Err(error),
                Err(_) if failing.is_some() => {}
                Err(error) => {
                    failing = Some(Stopwatch::start());
                    if MembershipRefusal::classify(&error.to_string()) == MembershipRefusal::UnhealthyCluster {
                        self.say("waiting: the voters must have been connected for five seconds");
                    } else {
                        self.say(&format!("trying again: {error}"));
                    }
                }
            }
            tokio::time::sleep(STEP_PAUSE).await;
        }
    }

    /// Warns if the run starts in the middle. The arguments may then be a mistake, which only the user can judge.
    fn announce(&mut self, view: &View) -> Result<()> {
        let typed = self.typed.clone();
        let members = labels(view.members.iter());
        match (self.plan.next(view)?, self.plan.old.is_some()) {
            (Step::Done(new), _) if new.name == typed => self.warn(format!(
                "{} already runs at the peer URL in --with, so it is assumed to be the new member. To replace \
                 it, stop it first",
                label(new)
            )),
            (_, false) => self.warn(format!(
                "'{typed}' is not a member, so it is assumed to be removed already. Check for a typo: the \
                 members are {members}"
            )),
            (Step::Remove(_), true) if self.plan.new_id.is_some() => {
                self.say(&format!("{} is a voter already", self.plan.new.name));
            }
            (_, true) => {}
        }
        Ok(())
    }

    /// Takes one step. Breaks after the last.
    async fn step(&mut self, view: &View) -> Result<ControlFlow<()>> {
        self.learner_id.take_if(|id| view.member(*id).is_none_or(|member| !member.is_learner));
        let mut step = self.plan.next(view)?;
        if let Step::Await(learner) = step {
            if self.learner_id.replace(learner.id).is_none() && learner.name.is_empty() {
                self.print_start(learner, view);
            }
            match learner::not_ready(&mut self.cluster, learner, view).await? {
                Some(not_ready) => self.wait(&not_ready)?,
                None => step = self.plan.when_ready(learner, view)?,
            }
        }
        match step {
            Step::Add => self.add(view).await?,
            Step::Await(_) => {}
            Step::Promote(learner) => self.promote(learner).await?,
            Step::Remove(old) => return self.remove(old, view).await,
            Step::Done(new) => {
                self.finish(new, view).await;
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    async fn add(&mut self, view: &View) -> Result<()> {
        let request = MemberAddRequest { peer_ur_ls: vec![self.plan.new.peer_url.to_string()], is_learner: true };
        let added =
            self.cluster.voter.call(async |service| ClusterClient::new(service).member_add(request.clone()).await);
        let added = match added.await {
            // If the view has no learner, the next one shows whose it is.
            Err(error)
                if MembershipRefusal::classify(&error.text) == MembershipRefusal::TooManyLearners
                    && view.learners().next().is_some() =>
            {
                bail!(
                    "--max-learners does not allow another learner: first promote or remove {}",
                    labels(view.learners())
                )
            }
            added => added?,
        };
        let learner = added.member.unwrap_or_default();
        self.plan.new_id = Some(learner.id);
        self.learner_id = Some(learner.id);
        self.has_changed = true;
        self.say(&format!("added {} ({:x}) as a learner", self.plan.new.name, learner.id));
        self.print_start(&learner, &View { members: added.members, ..View::default() });
        Ok(())
    }

    /// Shows why the learner is not ready yet. Fails once --timeout has passed.
    fn wait(&mut self, not_ready: &NotReadyReason) -> Result<()> {
        if self.started.elapsed() >= self.timeout {
            bail!("timed out after {} s (--timeout): {} {not_ready}", self.timeout.as_secs(), self.plan.new.name);
        }
        self.progress.show(&self.plan.new.name, not_ready);
        Ok(())
    }

    async fn promote(&mut self, learner: &Member) -> Result<()> {
        let request = MemberPromoteRequest { id: learner.id };
        let promoted =
            self.cluster.voter.call(async |service| ClusterClient::new(service).member_promote(request).await);
        match promoted.await {
            Err(error) if MembershipRefusal::classify(&error.text) == MembershipRefusal::LearnerNotInSync => {
                return self.wait(&NotReadyReason::Data(None));
            }
            promoted => promoted?,
        };
        self.learner_id = None;
        self.has_changed = true;
        self.say(&format!("promoted {}", label(learner)));
        Ok(())
    }

    /// Removes the old member, or first transfers leadership away from it. Breaks if the removal was the last step.
    async fn remove(&mut self, old: &Member, view: &View) -> Result<ControlFlow<()>> {
        let new = self.plan.new_id.and_then(|id| view.member(id)).filter(|new| !new.is_learner);
        // The new member is the last choice. Writes wait during a transfer until the target has the whole log.
        let targets = view.voters().filter(|voter| voter.id != old.id && view.responds(voter));
        let target = targets.min_by_key(|voter| Some(voter.id) == self.plan.new_id);
        if view.leader == old.id
            && let Some(target) = target
            && self.cluster.move_leader(old, target.id).await?
        {
            self.say(&format!("moved leadership to {}", label(target)));
            return Ok(ControlFlow::Continue(()));
        }

        self.cluster.avoid(old.id).await;
        let request = MemberRemoveRequest { id: old.id };
        let removed = self.cluster.voter.call(async |service| ClusterClient::new(service).member_remove(request).await);
        let members = removed.await?.members;
        self.has_changed = true;
        let note = match (view.responds(old), view.leader == old.id) {
            (false, _) => ", which does not respond",
            (true, true) => ", which is not reachable from here and transfers leadership by itself",
            (true, false) => "",
        };
        self.say(&format!("removed {}{note}", label(old)));
        // No further view is needed, and the old member may have been the only reachable one.
        let Some(new) = new else { return Ok(ControlFlow::Continue(())) };
        self.finish(new, &View { members, responding: view.responding.clone(), ..View::default() }).await;
        Ok(ControlFlow::Break(()))
    }

    /// Prints the command that starts the new member, and the same settings as environment variables.
    fn print_start(&mut self, learner: &Member, view: &View) {
        let mut flags = self.plan.new.flags(learner, &view.members);
        flags.extend(self.data_dir.iter().map(|dir| format!("--data-dir={dir}")));
        let variable = |(flag, value): (&str, &str)| {
            format!("ETCD_{}={}", flag[2..].to_uppercase().replace('-', "_"), shell_word(value))
        };
        let variables = Vec::from_iter(flags.iter().filter_map(|flag| flag.split_once('=')).map(variable));
        let command = Command::Server { flags: &flags }.to_string();
        let name = self.plan.new.name.clone();
        self.say(&format!(
            "start {name} with an empty data directory. Check the client URLs, and add the other members' flags for \
             TLS, tokens, plugins and backups:"
        ));
        let id = format!("{:x}", learner.id);
        output::json_or_line(
            self.format,
            &json!({
                "event": "start",
                "id": id,
                "name": name,
                "flags": flags,
                "command": command,
                "variables": variables
            }),
            &command,
        );
        if self.data_dir.is_none() {
            self.say(&format!("add --data-dir=DIR, or the data goes to {name}.etcd in the working directory"));
        }
        self.say("for kuorum.service, put these lines into /etc/default/kuorum instead:");
        for line in &variables {
            self.say(line);
        }
    }

    /// Prints the result, after warnings about an even number of voters, silent voters and active alarms.
    async fn finish(&mut self, new: &Member, view: &View) {
        if view.has_even_voters() {
            self.warn(
                "the number of voters is even. An odd number with one voter fewer tolerates as many failures"
                    .to_owned(),
            );
        }
        if view.silent_voters().next().is_some() {
            self.warn(format!("no response from {}", labels(view.silent_voters())));
        }
        let list = self
            .cluster
            .voter
            .call(async |service| MaintenanceClient::new(service).alarm(AlarmRequest::default()).await);
        // This fails if the removed member was the only reachable one. The replacement is complete all the same.
        for alarm in list.await.map(|listed| listed.alarms).unwrap_or_default() {
            let kind = alarm.alarm().as_str_name();
            let id = alarm.member_id;
            self.warn(format!("the {kind} alarm of member {id:x} is active; `etcdctl alarm disarm` clears it"));
        }
        let shown = |member: &Member| {
            let id = format!("{:x}", member.id);
            json!({ "id": id, "name": member.name, "peer_urls": member.peer_ur_ls, "client_urls": member.client_ur_ls })
        };
        let result = json!({
            "event": "done",
            "changed": self.has_changed,
            "old": self.plan.old.as_ref().map(shown),
            "new": shown(new),
            "voters": view.voters().map(shown).collect::<Vec<_>>(),
        });
        let summary = match (&self.plan.old, self.has_changed) {
            (Some(old), _) => format!("Replaced {} with {}", label(old), label(new)),
            (None, true) => format!("{} is now a voter, and this run removed no member", label(new)),
            (None, false) => format!("Nothing left to do: {} is a voter already", label(new)),
        };
        output::json_or_line(self.format, &result, &format!("{summary}. The voters are {}.", labels(view.voters())));
    }

    /// Adds advice on how to continue to an error, if the replacement has begun.
    fn with_advice(&self, error: &anyhow::Error) -> anyhow::Error {
        let text = kuorum_base::logging::escaped(&format!("{error:#}")).into_owned();
        match self.learner_id {
            Some(id) => anyhow!(
                "{text}. Run the command again to continue, or remove the learner with `{}`",
                Command::MemberRemove { id }
            ),
            None if self.has_changed || self.plan.new_id.is_some() => {
                anyhow!("{text}. Run the command again to continue")
            }
            None => anyhow!("{text}"),
        }
    }

    fn say(&mut self, text: &str) {
        self.progress.clear();
        output::say(text);
    }

    fn warn(&mut self, fact: String) {
        self.progress.clear();
        output::warn(&[fact]);
    }
}
