use super::*;

const STEP_MS: u64 = 5_000;
const B: MemberId = MemberId(2);
const C: MemberId = MemberId(3);

/// The first of three voters with these priorities leads. All have run for an hour.
fn view(priorities: [u32; 3]) -> View {
    let voter = |(id, priority)| Voter {
        id: MemberId(id),
        name: format!("m{id}"),
        priority,
        fitness: Fitness::CaughtUp,
        uptime_ms: 3_600_000,
    };
    View {
        now_ms: 3_600_000,
        leads_in: Some(2),
        leader: Some(MemberId(1)),
        own: MemberId(1),
        voters: (1..).zip(priorities).map(voter).collect(),
    }
}

/// Lets at most so many seconds pass. Returns the decision that ended them, and the seconds that have passed.
fn run(preference: &mut Preference, view: &mut View, seconds: u64) -> (Decision, u64) {
    let start_ms = view.now_ms;
    loop {
        let (decision, passed) = (preference.decide(view), (view.now_ms - start_ms) / 1_000);
        if matches!(decision, Decision::Transfer(_)) || passed >= seconds {
            return (decision, passed);
        }
        view.now_ms += STEP_MS;
        view.voters.iter_mut().for_each(|voter| voter.uptime_ms += STEP_MS);
    }
}

fn waits(preferred: MemberId, cause: Cause) -> Decision {
    Decision::Wait(Delay { preferred, cause })
}

#[test]
fn only_a_higher_priority_gets_leadership_and_the_highest_first() {
    let check = |priorities| run(&mut Preference::default(), &mut view(priorities), 60);
    assert_eq!(check([0, 0, 0]).0, Decision::Stay);
    assert_eq!(check([5, 5, 1]).0, Decision::Stay);
    assert_eq!(check([0, 5, 9]), (Decision::Transfer(C), 15));
    let follower = &mut View { leads_in: None, ..view([0, 5, 9]) };
    assert_eq!(run(&mut Preference::default(), follower, 60).0, Decision::Stay);
}

#[test]
fn a_member_that_is_unfit_or_behind_is_passed_over() {
    for (fitness, cause) in [(Fitness::Unfit, Cause::Unfit), (Fitness::Behind, Cause::Behind)] {
        for (second, expected) in [(0, waits(C, cause)), (5, Decision::Transfer(B))] {
            let view = &mut view([0, second, 9]);
            view.voters[2].fitness = fitness;
            assert_eq!(run(&mut Preference::default(), view, 60).0, expected);
        }
    }
}

#[test]
fn a_restart_between_two_views_begins_the_wait_anew() {
    let (preference, view) = (&mut Preference::default(), &mut view([0, 0, 9]));
    run(preference, view, 10);
    view.voters[2].uptime_ms = 0;
    assert_eq!(run(preference, view, 60), (Decision::Transfer(C), 15));
}

#[test]
fn a_new_leader_counts_the_time_that_it_has_seen_but_not_for_the_last_leader() {
    for (second, expected) in [(0, (Decision::Transfer(C), 15)), (10, (Decision::Transfer(B), 0))] {
        let preference = &mut Preference::default();
        let view = &mut View { leads_in: None, leader: Some(C), ..view([0, second, 9]) };
        run(preference, view, 600);
        (view.leads_in, view.leader) = (Some(3), Some(view.own));
        assert_eq!(run(preference, view, 60), expected);
    }
}

#[test]
fn each_leader_in_turn_leaves_a_member_that_flaps_alone_for_longer() {
    let (mut preference, view) = (Preference::default(), &mut view([0, 0, 9]));
    for (term, seconds) in (2..).zip([15, 30, 120, 480, 1_920, 1_920]) {
        view.leads_in = Some(term);
        let reported = preference.transfers(view.now_ms);
        preference = Preference::default();
        preference.learn(&reported, view.now_ms);
        assert_eq!(run(&mut preference, view, 3_600), (Decision::Transfer(C), seconds));
    }
    view.now_ms += MEMORY_MS;
    assert_eq!(preference.transfers(view.now_ms), []);
}

#[test]
fn the_transfers_to_all_members_share_one_limit() {
    let (preference, view) = (&mut Preference::default(), &mut view([0, 0, 9]));
    let mut times = Vec::new();
    for name in ["p", "q", "r", "s"] {
        (view.voters[2].name, view.voters[2].uptime_ms) = (name.to_owned(), 0);
        times.push(run(preference, view, 3_600).1);
    }
    assert_eq!(times, [15, 15, 15, 575]);
}

#[test]
fn a_move_by_hand_holds_until_a_restart_an_election_or_a_change_of_the_voters() {
    let ends: [fn(&mut View); 3] =
        [|view| view.voters[2].uptime_ms = 0, |view| view.leads_in = Some(3), |view| drop(view.voters.remove(1))];
    for end in ends {
        let (preference, view) = (&mut Preference::default(), &mut view([0, 0, 9]));
        preference.choose(Choice { term: 1, at_ms: view.now_ms, voters: vec![MemberId(1), B, C] });
        assert_eq!(run(preference, view, 86_400).0, waits(C, Cause::MovedByHand));
        end(view);
        assert_eq!(run(preference, view, 15).0, Decision::Transfer(C));
    }
}

#[test]
fn a_leader_steps_down_for_the_next_priority() {
    let successor = |view: &View| Preference::default().successor(view);
    assert_eq!(successor(&view([9, 5, 0])), Some(B));
    assert_eq!(successor(&view([9, 0, 0])), None);
    let mut behind = view([9, 5, 0]);
    behind.voters[1].fitness = Fitness::Behind;
    assert_eq!(successor(&behind), None);
}

#[test]
fn a_cause_of_a_later_build_is_read() {
    assert_eq!(serde_json::from_str::<Cause>(r#"{"kind":"far_away","km":7}"#).unwrap(), Cause::Unknown);
}
