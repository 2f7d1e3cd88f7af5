//! Words the problem `no-quorum`. [`advise`] decides what is to be done, and [`advice::steps`] in which order.

use kuorum_base::clock::date;
use kuorum_base::command::{self, Command};
use kuorum_lifecycle::advice::{self, Addition, Advice, Comparison, Step, Survivor, advise};
use kuorum_member::member_state::{BackupEnd, BackupSource, MemberState, Phase};
use kuorum_proto::kuorum::v1::Severity::Critical;
use kuorum_proto::kuorum::v1::{MemberStatus, Problem};

use crate::codes::problem;
use crate::pods;
use crate::quorum::voters;
use crate::remedies::{IN_FILE, Remedies};
use crate::standby::sign_of_life;
use crate::state_json::state_of;

/// It keeps revisions from being used twice, and makes watchers list again.
const NOTIFY_FLAG: &str = "--notify-clients";
/// The same for an older build.
const BUMP_FLAGS: &str = "--bump-revision=1000000000 --mark-compacted";
const MOVED_SUFFIX: &str = ".before-restore";
/// With authentication on, a member tells its target only to root, who can't log in without a quorum.
const HIDDEN_TARGET: &str = "the cluster's backup target (see --backup-to or its plugin)";
const EMPTY_TARGET: &str =
    " (the backup target has no backups of this cluster: if it had some, mount or repair it first, and ask again)";
const MOUNT: &str =
    "if a volume is only unmounted, stop its member, mount it, and start the member, which loses nothing";

pub(crate) fn describe(remedies: &Remedies<'_>) -> Problem {
    let status = remedies.status;
    let states = Vec::from_iter(status.members.iter().filter_map(state_of));
    let reached = voters(status).filter(|member| member.is_reachable).count();
    let all = voters(status).count();
    let mut text = match status.member_id {
        0 => "no member that answers has a quorum: requests fail".to_owned(),
        _ => format!("this member reaches {reached} of {all} voters, which is no quorum: its requests fail"),
    };
    let empty =
        Vec::from_iter(states.iter().filter(|state| state.phase == Phase::NoData).map(|state| state.name.as_str()));
    match empty[..] {
        [] => {}
        [name] => text += &format!("; {name} runs without data, so starting it does not help"),
        _ => text += &format!("; {} run without data, so starting them does not help", empty.join(", ")),
    }
    let advice = advise(&states);
    if let Advice::Force(survivor) | Advice::BringBack { otherwise: survivor, .. } = &advice
        && has_missed_force(&states)
    {
        let advice = format!(
            "force none of these members: another one was forced, as in a failover, and may have later writes than {}; \
             run `kuorum status` with its endpoint; only if its data is lost too, follow \"Recover from quorum loss\" \
             or \"Undo a failover\" in the manual",
            survivor.name
        );
        return problem(Critical, "no-quorum", text, advice);
    }
    let steps = match &advice {
        Advice::Force(survivor) | Advice::BringBack { otherwise: survivor, .. } => {
            steps_of(remedies, survivor, &states)
        }
        Advice::HasQuorum(_) | Advice::Wait(_) | Advice::ChooseHistory(_) | Advice::Salvage(_) | Advice::Restore => {
            Vec::new()
        }
    };
    let advice = failover_text(remedies, &advice)
        .or_else(|| pods::quorum_advice(&advice, &states))
        .unwrap_or_else(|| advice_text(remedies, &advice));
    Problem { steps, ..problem(Critical, "no-quorum", text, advice) }
}

fn steps_of(remedies: &Remedies<'_>, survivor: &Survivor, states: &[MemberState]) -> Vec<String> {
    let steps = advice::steps(survivor, states);
    let word = |step| step_text(remedies, survivor, step);
    let Some((state, pod)) = pods::of_survivor(survivor, states) else { return steps.iter().map(word).collect() };

    // The steps of a failover that concern the first site and the clients are the same for a pod.
    let mut texts = Vec::from_iter(steps.iter().filter(|step| matches!(step, Step::Fence(_))).map(word));
    texts.extend(pods::quorum_steps(state, pod, states));
    texts.extend(steps.iter().filter(|step| matches!(step, Step::MoveClients)).map(word));
    texts
}

/// Whether a member knows that `--force-new-cluster` has dropped it, and no member of the forced cluster has answered.
fn has_missed_force(states: &[MemberState]) -> bool {
    let dropped =
        states.iter().filter(|state| state.wait_report.as_ref().is_some_and(|wait_report| wait_report.is_dropped));
    let told = || states.iter().filter_map(|state| state.data.as_ref());
    let mut ids = dropped.filter_map(|state| Some(state.data.as_ref()?.member));
    ids.any(|id| told().all(|data| !data.history.removed.contains(&id)))
}

/// The state of the survivor, if that is a standby.
fn standby_of(remedies: &Remedies<'_>, survivor: &Survivor) -> Option<MemberState> {
    let own = remedies.status.members.iter().find(|member| member.id == survivor.member.0)?;
    state_of(own).filter(advice::is_standby)
}

/// `None` unless the best survivor is a standby.
fn failover_text(remedies: &Remedies<'_>, advice: &Advice) -> Option<String> {
    let (first, survivor) = match advice {
        Advice::Force(survivor) => (MOUNT.to_owned(), survivor),
        Advice::BringBack { absent, otherwise } => {
            let names = absent.join(", ");
            let first = "which loses nothing; they may still serve behind a partition";
            (format!("if you can, start {names} or restore the network, {first}"), otherwise)
        }
        _ => return None,
    };
    let (name, revision) = (&survivor.name, survivor.revision);
    let state = standby_of(remedies, survivor)?;
    let first = match sign_of_life(&state) {
        Some(sign) => format!("{sign}; restore the network if you can, which loses nothing"),
        None => first,
    };
    let known = state.standby?;
    let loss = match known.current_at_ms.zip(known.lag_ms) {
        Some((at_ms, lag_ms)) => format!(
            "it has revision {revision}, and every write that was acknowledged before {}, by its clock {} s ago; \
             later writes may be lost",
            date::exact(at_ms),
            lag_ms.div_ceil(1_000)
        ),
        None => format!("it has never caught up, so all writes after revision {revision} may be lost"),
    };
    let remark = match &survivor.backups {
        Comparison::Ahead(end) => &format!(
            " (the backups have some of those, up to revision {}; after the failover, the warning backup-ahead says \
             how to put them back)",
            end.revision
        ),
        Comparison::NoBackups => "",
        Comparison::NotAhead => " (the backups have none of those)",
        Comparison::Unknown => " (the backups may have some, and are not listed yet)",
        Comparison::EmptyTarget => EMPTY_TARGET,
    };
    Some(format!(
        "{first}; otherwise fail over to the standby {name}: {loss}{remark}; take these steps of \"Fail over\" in the \
         manual"
    ))
}

fn advice_text(remedies: &Remedies<'_>, advice: &Advice) -> String {
    let status = remedies.status;
    let ask_all = remedies.at(voters(status), Command::Status);
    let untold =
        Vec::from_iter(voters(status).filter(|voter| voter.state_json.is_empty()).map(|voter| voter.name.clone()));
    match advice {
        Advice::HasQuorum(name) => {
            format!(
                "{name} has a leader with a quorum, so change no member; check the network, and ask all with {ask_all}"
            )
        }
        Advice::Wait(names) => format!(
            "wait for {}: a start or an election takes a moment; if this lasts, check the network between the peer \
             URLs, and the members' logs",
            names.join(", ")
        ),
        Advice::BringBack { absent, otherwise } => format!(
            "{}; only if that data is lost for good, {}",
            bring_back(remedies, absent, &format!("may have later writes than {}", otherwise.name)),
            continue_with(otherwise)
        ),
        Advice::Force(survivor) => format!("{MOUNT}; otherwise {}", continue_with(survivor)),
        Advice::ChooseHistory(survivors) => {
            let side = |survivor: &Survivor| format!("{} at revision {}", survivor.name, survivor.revision);
            format!(
                "the members have data of different histories: {}; keep all data directories, and follow \"Recover \
                 from two histories\" in the manual",
                Vec::from_iter(survivors.iter().map(side)).join(", and ")
            )
        }
        Advice::Salvage(_) | Advice::Restore if !untold.is_empty() => format!(
            "{}; only if that data is lost for good, follow \"Recover from quorum loss\" in the manual",
            bring_back(remedies, &untold, "may have the only intact data")
        ),
        Advice::Salvage(names) => format!(
            "no member that answers can start on its data; {MOUNT}; otherwise keep the data directories of {}, and \
             follow \"Salvage a damaged member\" in the manual",
            names.join(", ")
        ),
        Advice::Restore => format!(
            "no member that answers has data; name all members in --endpoints, and get back those that did not answer, \
             since one with data is newer than any backup; {MOUNT}; only if all data is lost, follow \"Restore the \
             cluster from backups\" in the manual"
        ),
    }
}

/// The advice for voters whose data is unknown. One that is reachable runs a build that does not tell its state.
fn bring_back(remedies: &Remedies<'_>, absent: &[String], claim: &str) -> String {
    let status = remedies.status;
    let is_down =
        |voter: &&MemberStatus| absent.contains(&voter.name) && !voter.is_reachable && voter.state_json.is_empty();
    let start = match Vec::from_iter(voters(status).filter(is_down).map(|voter| voter.name.as_str())).join(", ") {
        down if down.is_empty() => String::new(),
        down => format!("start {down}, or restore the network; "),
    };
    format!(
        "{start}{} told no last index, and {claim}, or serve behind a partition, so change no member \
        before {} has asked them all",
        absent.join(", "),
        remedies.at(voters(status), Command::Status)
    )
}

fn continue_with(Survivor { name, last_term, last_index, revision, backups, .. }: &Survivor) -> String {
    let survivor = format!("{name}, the best survivor (term {last_term}, last index {last_index})");
    let remark = match backups {
        Comparison::Ahead(end) => {
            return format!(
                "restore the backups, which loses least: they reach revision {}, and have writes that {survivor}, \
                 lacks at revision {revision}; take these steps",
                end.revision
            );
        }
        Comparison::NoBackups => "",
        Comparison::NotAhead => " (the backups have none of those)",
        Comparison::Unknown => " (the backups may have some, and are not listed yet: ask again, or check their target)",
        Comparison::EmptyTarget => EMPTY_TARGET,
    };
    format!(
        "continue with {survivor}, which loses the writes that it lacks{remark}: take these steps of \"Recover from \
         quorum loss\" in the manual"
    )
}

fn step_text(remedies: &Remedies<'_>, survivor: &Survivor, step: &Step) -> String {
    let name = &survivor.name;
    let own = remedies.status.members.iter().filter(|member| member.id == survivor.member.0);
    let state = own.clone().find_map(state_of).unwrap_or_default();
    let notify = if state.takes_notify_clients { NOTIFY_FLAG } else { BUMP_FLAGS };
    let suffix = copy_suffix(survivor, &state);
    let for_each = |paths: &[String], command: &dyn Fn(&str, &str) -> String| {
        Vec::from_iter(paths.iter().map(|path| command(path, path.trim_end_matches('/')))).join(" && ")
    };
    match step {
        Step::Fence(names) => fence_text(name, &names.join(", ")),
        Step::MoveClients => format!(
            "give the clients the endpoint {}; their watches end with \"compacted\", and they list again",
            Vec::from_iter(own.flat_map(|member| member.client_urls.clone())).join(",")
        ),
        Step::Stop(names) => format!("stop {}, and delete no member's data", names.join(", ")),
        Step::KeepCopy(paths) => {
            let copy = for_each(paths, &|from, stem| {
                Command::CopyDir { from, to: &format!("{stem}.before-force{suffix}") }.to_string()
            });
            match &state.force_flag_file {
                None => format!("keep a copy of the data of {name}; on its machine: `{copy}`"),
                Some(path) => format!(
                    "keep a copy of the data of {name}, and allow it a second forced start; on its machine: \
                     `{copy} && {}`",
                    Command::RemoveFile { path }
                ),
            }
        }
        Step::MoveAside(paths) => {
            let moved = for_each(paths, &|from, stem| {
                Command::MoveContent { from, to: &format!("{stem}{MOVED_SUFFIX}{suffix}") }.to_string()
            });
            format!("move the data of {name} aside; on its machine: `{moved}`")
        }
        Step::Salvage(corrupt) => {
            format!("save the corrupt data of {corrupt}, which may have later writes: see \"Salvage a damaged member\"")
        }
        Step::Force => {
            format!("start {name} once with its usual flags and `--force-new-cluster {notify}`{IN_FILE}")
        }
        Step::Verify(backups) => verify_text(name, backups),
        Step::Restore { backups, peer_urls } => {
            restore_text(survivor, &state, backups, &bootstrap_flags(name, peer_urls, notify))
        }
        Step::RemoveFlags => {
            let status = remedies.at(own, Command::Status);
            let restores = matches!(survivor.backups, Comparison::Ahead(_)) && standby_of(remedies, survivor).is_none();
            let flags = if restores { "go back to its usual flags" } else { "remove these flags again" };
            format!("when {status} shows it as the leader, {flags}")
        }
        Step::Add(Addition { name, peer_urls, is_learner, may_have_data }) => {
            let first =
                if *may_have_data { "move its data directory and any --wal-dir aside, and keep them; " } else { "" };
            let add = remedies.at(own, Command::MemberAdd { name, peer_urls, is_learner: *is_learner });
            let caution = if *is_learner { "" } else { ", since writes may stop until it runs" };
            format!(
                "add {name}: {first}with --auto-join it joins by itself once it runs; otherwise, once its machine is \
                 ready, run {add} until it succeeds, and at once start it with the settings that this prints{caution}"
            )
        }
        Step::LeaveOut(peer_urls) => format!(
            "do not add the member at {} again as it was, since it has never started; if it is wanted, check its URL, \
             and follow \"Add a member\" in the manual",
            peer_urls.join(",")
        ),
    }
}

fn fence_text(standby: &str, voters: &str) -> String {
    format!(
        "make sure that no client writes to {voters} any more: stop them if you can, or else their clients; with \
         their data, they take no writes once they reach {standby} again; without it, start them only with \
         --initial-cluster-state=existing"
    )
}

/// Ends the name of a directory that a step makes. That of an earlier recovery may still be there.
fn copy_suffix(survivor: &Survivor, state: &MemberState) -> String {
    let was_forced = state.data.as_ref().is_some_and(|data| !data.history.forced_out.is_empty());
    let was_bumped = survivor.revision.unsigned_abs() > survivor.last_index;
    if state.standby.is_some() || was_forced || was_bumped { format!("-{}", survivor.revision) } else { String::new() }
}

fn verify_text(name: &str, backups: &BackupEnd) -> String {
    let check = match &backups.source {
        BackupSource::Directory(source) => {
            format!("run `{}`", Command::BackupVerify { source })
        }
        BackupSource::Plugin(plugin) => {
            format!("run `kuorum backup verify` with the component and the settings of {plugin}")
        }
        BackupSource::Hidden => {
            format!("run `kuorum backup verify` with {HIDDEN_TARGET}, and for encrypted backups with --identity")
        }
    };
    let key = if backups.is_encrypted { ", with the file of the secret age key in --identity" } else { "" };
    format!(
        "check the backups; on the machine of {name}, {check}{key}; if the newest can't be restored, force {name} \
         instead, as \"Recover from quorum loss\" in the manual says"
    )
}

/// The flags with which a member founds a cluster of one.
fn bootstrap_flags(name: &str, peer_urls: &[String], notify: &str) -> String {
    let alone = Vec::from_iter(peer_urls.iter().map(|url| format!("{name}={url}"))).join(",");
    format!("{} --initial-cluster-state=new {notify}", command::flag("initial-cluster", &alone))
}

/// The backups may have been in a directory that an earlier step has emptied.
fn restore_text(survivor: &Survivor, state: &MemberState, backups: &BackupEnd, bootstrap_flags: &str) -> String {
    let name = &survivor.name;
    let suffix = copy_suffix(survivor, state);
    let flags = format!("--restore-cluster={:x} {bootstrap_flags}", backups.history);
    let added = match &backups.source {
        BackupSource::Directory(dir) => {
            let in_moved = |path: &String| {
                let stem = path.trim_end_matches('/');
                Some(format!("{stem}{MOVED_SUFFIX}{suffix}/{}", dir.strip_prefix(stem)?.strip_prefix('/')?))
            };
            let dir = state.paths.iter().find_map(in_moved).unwrap_or_else(|| dir.clone());
            format!("`{} {flags}`{IN_FILE}", command::flag("restore-from", &dir))
        }
        BackupSource::Plugin(plugin) => format!(
            "`{flags}`{IN_FILE}, with the component of the plugin {plugin} in --restore-from, and with its policy file \
             in --restore-settings"
        ),
        BackupSource::Hidden => format!(
            "`{flags}`{IN_FILE}, with {HIDDEN_TARGET} in --restore-from, and for encrypted backups with \
             --restore-identity"
        ),
    };
    let key = if backups.is_encrypted { ", and with the file of the secret age key in --restore-identity" } else { "" };
    format!(
        "start {name} once with its usual flags, followed by {added}{key}; from now on, let no other member start with \
         its old data, since those could elect a leader of their own"
    )
}
