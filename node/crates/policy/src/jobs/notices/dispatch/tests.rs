use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// Returns a source with notices such as `full warning 80%`. `None` is a plugin that has not answered.
fn source(receiver: &str, notices: Option<&[&str]>) -> Source {
    let notice = |words: &&str| {
        let [name, severity, text] = Vec::from_iter(words.split(' ').map(str::to_owned)).try_into().unwrap();
        PluginNotice { name, severity, text }
    };
    let receivers = Some(vec![PluginHttpGrant { name: receiver.to_owned(), ..PluginHttpGrant::default() }]);
    let (is_complete, notices) = (notices.is_some(), notices.into_iter().flatten().map(notice).collect());
    Source { plugin: "p".to_owned(), kind: "quota", receivers, notices, is_complete }
}

fn words(posted: &OutgoingNotice) -> String {
    let PluginNotice { name, severity, text } = posted.notice.as_ref().unwrap();
    format!("{name} {severity} {text}")
}

#[track_caller]
fn check(dispatch: &mut Dispatch, source: impl Into<Option<Source>>, now_ms: u64, expected: &[&str]) {
    dispatch.follow(source.into().as_slice(), now_ms);
    let posts = Vec::from_iter(dispatch.due(now_ms).into_iter().flat_map(|batch| batch.notices));
    posts.iter().for_each(|posted| dispatch.delivered(posted, now_ms));
    let text = |posted: &OutgoingNotice| format!("{}{}", if posted.ended_ms > 0 { "end " } else { "" }, words(posted));
    assert_eq!(Vec::from_iter(posts.iter().map(text)), expected);
}

#[test]
fn only_news_is_posted_and_only_evidence_ends_a_notice() {
    let (dispatch, hook) = (&mut Dispatch::default(), |notices| source("webhook", notices));
    check(dispatch, hook(Some(&["a warning 80%"])), 1, &["a warning 80%"]);
    check(dispatch, hook(Some(&["a warning 80%"])), 9 * NEW_FIGURES_MS, &[]);
    let dispatch = &mut Dispatch::resume(dispatch.outbox().clone());
    check(dispatch, hook(None), 1, &[]);
    check(dispatch, hook(Some(&["a warning 82%"])), 2, &[]);
    check(dispatch, hook(Some(&["a critical 95%"])), 3, &["a critical 95%"]);
    check(dispatch, hook(Some(&["a critical full"])), 4, &["a critical full"]);
    check(dispatch, None, 5, &["end a critical full"]);
    assert_eq!(dispatch.outbox().notices, []);
}

#[test]
fn other_figures_wait_for_an_hour_and_another_name_does_not() {
    let (dispatch, hook) = (&mut Dispatch::default(), |notices| source("webhook", Some(notices)));
    check(dispatch, hook(&["a warning 80%"]), 1, &["a warning 80%"]);
    check(dispatch, hook(&["a warning 81.5%"]), NEW_FIGURES_MS, &[]);
    check(dispatch, hook(&["a warning 95%"]), NEW_FIGURES_MS + 1, &["a warning 95%"]);
    check(dispatch, hook(&["a warning 96%"]), NEW_FIGURES_MS + 2, &[]);
    check(dispatch, hook(&["a warning etcd-1"]), NEW_FIGURES_MS + 3, &["a warning etcd-1"]);
    check(dispatch, hook(&["a warning etcd-2"]), NEW_FIGURES_MS + 4, &["a warning etcd-2"]);
}

#[test]
fn an_alert_is_renewed_and_another_severity_is_another_alert() {
    let (dispatch, alerts) = (&mut Dispatch::default(), |notices| source("alertmanager", Some(notices)));
    check(dispatch, alerts(&["a warning x"]), 1, &["a warning x"]);
    check(dispatch, alerts(&["a warning x"]), RENEWAL_MS, &[]);
    check(dispatch, alerts(&["a warning x"]), RENEWAL_MS + 1, &["a warning x"]);
    check(dispatch, alerts(&["a warning x"]), RENEWAL_MS + 2, &[]);
    check(dispatch, alerts(&["a critical x"]), RENEWAL_MS + 3, &["end a warning x", "a critical x"]);
}

#[test]
fn retries_and_the_outbox_are_bounded() {
    let (mut dispatch, mut attempts, week_ms) = (Dispatch::default(), 0, 7 * 86_400_000);
    for now_ms in (1..week_ms).step_by(60_000) {
        dispatch.follow(&[source("webhook", Some(&["a info x"]))], now_ms);
        for batch in dispatch.due(now_ms) {
            attempts += 1;
            assert_eq!(dispatch.failed(&batch.receiver, now_ms), attempts < ATTEMPTS_MAX);
        }
    }
    assert_eq!(attempts, ATTEMPTS_MAX);
    check(&mut dispatch, source("webhook", Some(&["a info x", "b info x"])), week_ms, &["b info x", "a info x"]);
    (0..2 * OUTBOX_MAX)
        .for_each(|number| dispatch.follow(&[source("webhook", Some(&[&format!("n{number} info x")]))], week_ms));
    assert_eq!(dispatch.outbox().notices.len(), OUTBOX_MAX);
}

/// Leaders die before they record a post, answers get lost, and the plugin changes its mind during a post.
#[test]
fn a_receiver_comes_to_know_what_stands() {
    for seed in 0..300 {
        let (mut random, mut dispatch, mut firing) =
            (StdRng::seed_from_u64(seed), Dispatch::default(), BTreeSet::new());
        let (mut raised, mut under_way) = (Vec::new(), None::<Batch>);
        for minute in 1..100 {
            let (now_ms, mut happens) = (minute * 60_000, |chance| minute < 80 && random.random_bool(chance));
            if happens(0.3) {
                raised = ["a info x", "b info x", "c info x"].into_iter().filter(|_| happens(0.5)).collect();
            }
            dispatch.follow(&[source("webhook", (!happens(0.2)).then_some(&raised[..]))], now_ms);
            let recorded = dispatch.outbox().clone();
            let Some(batch) = under_way.take() else {
                under_way = dispatch.due(now_ms).pop();
                continue;
            };
            for posted in &batch.notices {
                let has_arrived = !happens(0.2);
                if has_arrived {
                    _ = if posted.ended_ms == 0 { firing.insert(words(posted)) } else { firing.remove(&words(posted)) };
                }
                if !has_arrived || happens(0.2) {
                    dispatch.failed(&batch.receiver, now_ms);
                    break;
                }
                dispatch.delivered(posted, now_ms);
            }
            if happens(0.2) {
                dispatch = Dispatch::resume(recorded);
            }
        }
        assert_eq!(Vec::from_iter(firing), raised, "seed {seed}");
    }
}

#[test]
fn the_end_of_an_alert_is_repeated_while_the_alert_could_live_and_by_the_next_leader() {
    let (dispatch, alerts) = (&mut Dispatch::default(), |notices| source("alertmanager-2", Some(notices)));
    check(dispatch, alerts(&["a warning x"]), 1, &["a warning x"]);
    check(dispatch, alerts(&[]), 2, &["end a warning x"]);
    check(dispatch, alerts(&[]), 3, &[]);
    check(dispatch, alerts(&[]), RENEWAL_MS + 1, &["end a warning x"]);
    let dispatch = &mut Dispatch::resume(dispatch.outbox().clone());
    check(dispatch, None, RENEWAL_MS + 2, &["end a warning x"]);
    check(dispatch, None, ALERT_LIFE_MS + 1, &["end a warning x"]);
    check(dispatch, None, ALERT_LIFE_MS + RENEWAL_MS + 1, &[]);
    assert_eq!(dispatch.outbox().notices, []);
}
