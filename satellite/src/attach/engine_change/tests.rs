//! Table-driven tests of the next step of an engine change.

use super::*;

/// A test case: its label, a change to the base state and its engine, and the expected step.
type Case = (&'static str, fn(&mut Facts<'static>, &mut Engine), Step);

fn impossible(start: &str) -> Step {
    Step::Impossible(start.to_owned())
}

fn revert(start: &str) -> Step {
    Step::Revert(start.to_owned())
}

fn facts(stage: Stage) -> Facts<'static> {
    Facts {
        stage,
        target: Target::Current,
        has_request: false,
        is_detaching: false,
        engine: None,
        has_previous_build: true,
        obstacle: None,
        work: None,
        prepared: Some(Ok(())),
        failure: None,
    }
}

/// Runs the cases on the upgrade of a healthy old engine that started at `since`. An expected reason is a prefix.
fn assert_steps(stage: Stage, since: Instant, now: Instant, cases: &[Case]) {
    for (label, change, expected) in cases {
        let mut facts = facts(stage);
        let mut engine = Engine {
            is_target: false,
            since,
            progressed_at: since,
            has_served: true,
            is_serving: true,
            is_flushing: false,
            is_ending: false,
            is_unresponsive: false,
            can_hand_over: true,
            can_be_killed: true,
        };
        change(&mut facts, &mut engine);
        facts.engine = Some(engine);
        match (next(&facts, now), expected) {
            (Step::Impossible(reason), Step::Impossible(start))
            | (Step::Revert(reason), Step::Revert(start)) => {
                assert!(reason.starts_with(start), "{label}: {reason}");
            }
            (step, expected) => assert_eq!(step, *expected, "{label}"),
        }
    }
}

#[test]
#[rustfmt::skip]
fn change_begins_only_when_it_is_safe() {
    let now = Instant::now();
    let until = now + OBSTACLE_TIMEOUT;
    let (prepare, wait) = (Step::Prepare { until }, Step::Wait(Some(until)));
    assert_steps(Stage::Waiting { until }, now, now, &[
        ("healthy", |_, _| {}, prepare.clone()),
        ("nothing to do", |_, e| e.is_target = true, Step::Done),
        ("detach", |f, _| f.is_detaching = true, impossible("the volume is being detached")),
        ("suspended", |_, e| e.is_serving = false, wait.clone()),
        ("resync", |f, _| f.work = Some("resync"), wait.clone()),
        ("old kernel", |_, e| e.can_be_killed = false, prepare.clone()),
        ("old kernel, no control link", |_, e| (e.can_be_killed, e.can_hand_over) = (false, false), impossible("the engine cannot")),
        ("rollback during a resync", |f, _| (f.target, f.work) = (Target::Previous, Some("resync")), prepare.clone()),
        ("rollback of a hung engine", |f, e| (f.target, e.is_unresponsive) = (Target::Previous, true), prepare),
        ("rollback during a resize", |f, _| (f.target, f.obstacle) = (Target::Previous, Some("resize")), wait),
        ("rollback without a copy", |f, _| (f.target, f.has_previous_build) = (Target::Previous, false), impossible("the satellite has no")),
    ]);
    assert_steps(Stage::Waiting { until }, now, until, &[("long resync", |f, _| f.work = Some("resync"), impossible("resync"))]);
    assert_steps(Stage::Preparing { until }, now, now, &[
        ("ready", |_, _| {}, Step::Switch { orderly: true }),
        ("no control link", |_, e| e.can_hand_over = false, Step::Switch { orderly: false }),
        ("running", |f, _| f.prepared = None, Step::Wait(None)),
        ("no leader", |f, _| f.prepared = Some(Err("no leader")), impossible("no leader")),
        ("new obstacle", |f, _| f.work = Some("snapshot"), Step::Retry { until }),
    ]);
}

#[test]
#[rustfmt::skip]
fn old_engine_is_killed_only_if_it_has_drained_or_is_rolled_back() {
    let since = Instant::now();
    let (stage, late) = (Stage::Switching { since: Some(since) }, since + HANDOVER_TIMEOUT);
    assert_steps(stage, since, since, &[("the next change waits", |f, _| f.has_request = true, Step::Wait(Some(late)))]);
    assert_steps(stage, since, late, &[
        ("not drained", |_, _| {}, impossible("the engine's requests")),
        ("flushing", |_, e| e.is_flushing = true, Step::Wait(Some(since + LONG_GRACE))),
        ("killed", |_, e| e.is_ending = true, Step::Wait(None)),
        ("rollback", |f, _| f.target = Target::Previous, Step::Kill),
        ("rollback, old kernel", |f, e| (f.target, e.can_be_killed) = (Target::Previous, false), impossible("")),
    ]);
    assert_steps(stage, since, since + LONG_GRACE, &[("stuck", |_, e| e.is_flushing = true, Step::Kill)]);
    let retry = Step::Retry { until: late + OBSTACLE_TIMEOUT };
    assert_steps(Stage::Switching { since: None }, since, late, &[("after an agent restart", |_, _| {}, retry)]);
    assert_eq!(next(&facts(stage), since + 10 * LONG_GRACE), Step::Wait(None), "waiting for an epoch");
}

#[test]
#[rustfmt::skip]
fn new_engine_must_serve_in_time_and_pass_probation() {
    let since = Instant::now();
    assert_steps(Stage::Switching { since: Some(since) }, since, since + UPGRADE_START_TIMEOUT, &[
        ("serves", |_, e| e.is_target = true, Step::BeginProbation),
        ("too slow", |_, e| (e.is_target, e.has_served) = (true, false), revert("the new engine did not serve")),
        ("exits", |f, _| f.failure = Some("exited"), revert("the new engine exited")),
        ("rollback serves", |f, e| (f.target, e.is_target) = (Target::Previous, true), Step::Done),
        ("slow rollback", |f, e| (f.target, e.is_target, e.has_served) = (Target::Previous, true, false), Step::Wait(Some(since + ROLLBACK_START_TIMEOUT))),
    ]);
    let until = since + PROBATION;
    assert_steps(Stage::Probation { until }, since, since, &[
        ("healthy", |_, _| {}, Step::Wait(Some(until))),
        ("hangs", |_, e| e.is_unresponsive = true, revert("the new engine stopped responding")),
        ("exits before the next change", |f, _| (f.failure, f.has_request) = (Some("exited"), true), revert("")),
        ("next change", |f, _| f.has_request = true, Step::Accept),
    ]);
    assert_steps(Stage::Probation { until }, since, until, &[("passed", |_, _| {}, Step::Done)]);
    assert_steps(Stage::Idle, since, until, &[("later crash", |f, _| f.failure = Some("exited"), Step::Wait(None))]);
}
