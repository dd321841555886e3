//! Tests for starting engines, for their epochs, and for states in which nothing may be changed.

use super::*;

#[test]
fn serve_runs_one_engine_per_unused_epoch() {
    let now = Instant::now();
    let later = now + Duration::from_secs(5);
    let rest = Step::Wait(None);
    assert_steps(
        &facts(SERVE, 3, 2, now),
        now,
        &[
            ("a new epoch", |_, _| {}, Step::Spawn { epoch: Epoch(3) }),
            ("the key is missing", |f, _| f.locked = true, rest),
            (
                "a used epoch",
                |f, _| f.used = Epoch(3),
                Step::RequestRestart { expect: Epoch(3) },
            ),
            (
                "epoch file is unreadable",
                |f, _| f.used = Epoch(u64::MAX),
                Step::RequestRestart { expect: Epoch(3) },
            ),
            (
                "request is pending",
                |f, _| (f.used, f.request_pending) = (Epoch(3), true),
                rest,
            ),
            (
                "backoff after a rejection",
                |f, now| (f.used, f.request_not_before) = (Epoch(3), now + Duration::from_secs(5)),
                Step::Wait(Some(later)),
            ),
            (
                "backoff after a crash",
                |f, now| {
                    f.engine = Engine::Absent {
                        not_before: now + Duration::from_secs(5),
                    }
                },
                Step::Wait(Some(later)),
            ),
            (
                "volume is attached on another node",
                |f, _| f.row.as_mut().unwrap().owner = Some("k2".to_owned()),
                rest,
            ),
            (
                "volume is not attached",
                |f, _| f.row.as_mut().unwrap().owner = None,
                rest,
            ),
            ("no row", |f, _| f.row = None, rest),
            ("engine is running", |f, _| f.engine = running(3, None), rest),
            (
                "engine's epoch is newer than the row",
                |f, _| f.engine = running(4, None),
                rest,
            ),
            (
                "engine of an older epoch is running",
                |f, _| f.engine = running(2, None),
                Step::StopEngine,
            ),
            (
                "older engine is stopping",
                |f, now| f.engine = running(2, Some(now)),
                Step::Wait(Some(now + SHORT_GRACE)),
            ),
            (
                "older engine did not stop in time",
                |f, now| f.engine = running(2, now.checked_sub(SHORT_GRACE)),
                Step::Kill,
            ),
        ],
    );
}

/// A failed device lookup must not cause an engine to be stopped or a device to be removed.
#[test]
fn failed_device_lookup_is_retried() {
    let now = Instant::now();
    let cases: &[Case] = &[
        ("no engine", |_, _| {}, Step::Find),
        ("an engine", |f, _| f.engine = running(3, None), Step::Find),
        (
            "backoff before the retry",
            |f, now| f.device.not_before = now + LONG_GRACE,
            Step::Wait(Some(now + LONG_GRACE)),
        ),
    ];
    for goal in [SERVE, SERVE_FUSE, Goal::Stop(FUSE)] {
        let mut facts = facts(goal, 3, 2, now);
        facts.device.state = Device::Unknown;
        assert_steps(&facts, now, cases);
    }
    let cases: &[Case] = &[
        (
            "the engine is stopped first",
            |f, _| f.engine = running(3, None),
            Step::StopEngine,
        ),
        (
            "then the FUSE connection is closed",
            |f, _| f.device.connection = true,
            Step::DropConnection,
        ),
        ("then the device is looked up", |_, _| {}, Step::Find),
    ];
    let mut cleanup = facts(Goal::Nothing, 3, 3, now);
    cleanup.device.state = Device::Unknown;
    assert_steps(&cleanup, now, cases);
    let cases: &[Case] = &[
        ("an engine", |f, _| f.engine = running(3, None), Step::Find),
        ("no engine", |_, _| {}, Step::Wait(None)),
    ];
    cleanup.goal = Goal::Halt;
    assert_steps(&cleanup, now, cases);
}

#[test]
fn nothing_changes_until_the_desired_state_is_known() {
    let now = Instant::now();
    assert_steps(
        &facts(Goal::Unknown, 3, 2, now),
        now,
        &[
            ("no engine", |_, _| {}, Step::Wait(None)),
            ("an engine", |f, _| f.engine = running(1, None), Step::Wait(None)),
            (
                "a device",
                |f, _| f.device.state = Device::Attached,
                Step::Wait(None),
            ),
        ],
    );
}
