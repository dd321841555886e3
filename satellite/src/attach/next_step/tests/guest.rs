//= docs/replication.md#H6
//! Volumes that another node serves, and that become this one's.

use super::*;

const GUEST: Access = Access {
    transport: TransportKind::Fuse,
    read_only: false,
    guest: true,
};

fn forwards(attachment: u64) -> Engine {
    Engine::Running {
        epoch: Epoch(0),
        serving: true,
        stopping: None,
        ended: false,
        forwards: Some(attachment),
    }
}

/// Served by k2 under epoch 3; this node has it as a guest by attachment 40.
fn guest(goal: Goal, now: Instant) -> Facts {
    let mut facts = facts(goal, 3, 2, now);
    facts.attachment = 40;
    facts.row.as_mut().unwrap().owner = Some("k2".to_owned());
    facts
}

#[test]
fn it_needs_no_epoch() {
    let now = Instant::now();
    let rest = Step::Rest(None);
    let access = Access {
        transport: TransportKind::Socket,
        ..GUEST
    };
    steps(
        &guest(Goal::Serve(access), now),
        now,
        &[
            ("none runs", |_, _| {}, Step::Spawn { epoch: Epoch(3) }),
            (
                "the epoch was used here",
                |f, _| f.used = Epoch(9),
                Step::Spawn { epoch: Epoch(3) },
            ),
            ("it runs", |f, _| f.engine = forwards(40), rest),
            (
                "it runs, and another serves",
                |f, _| {
                    f.engine = forwards(40);
                    f.row.as_mut().unwrap().view.epoch = Epoch(9);
                },
                rest,
            ),
            (
                "it is of an attachment before",
                |f, _| f.engine = forwards(39),
                Step::StopEngine,
            ),
            (
                "the volume's engine runs, of when this node had the right",
                |f, _| f.engine = running(3, None),
                Step::StopEngine,
            ),
            (
                "one was found and has not said what it is",
                |f, now| {
                    f.engine = running(3, None);
                    f.unheard = Some(now + SHORT_GRACE);
                },
                Step::Rest(Some(now + SHORT_GRACE)),
            ),
        ],
    );
}

#[test]
fn it_becomes_the_volumes_engine() {
    let now = Instant::now();
    let mut facts = guest(SERVE, now);
    facts.engine = forwards(40);
    let ours: fn(&mut Facts, Instant) = |f, _| f.row.as_mut().unwrap().owner = Some("k1".to_owned());
    steps(
        &facts,
        now,
        &[
            ("not yet", |_, _| {}, Step::Rest(None)),
            ("a new epoch", ours, Step::Promote { epoch: Epoch(3) }),
            (
                "one that it may have been given before",
                |f, _| {
                    f.row.as_mut().unwrap().owner = Some("k1".to_owned());
                    f.used = Epoch(3);
                },
                Step::AskRestart { expect: Epoch(3) },
            ),
        ],
    );
}

#[test]
fn it_becomes_one_to_end_in_order() {
    let now = Instant::now();
    let mut facts = guest(Goal::Stop(FUSE), now);
    facts.row.as_mut().unwrap().owner = Some("k1".to_owned());
    (facts.engine, facts.device) = (forwards(40), Device::Attached);
    assert_eq!(next(&facts, now), Step::Promote { epoch: Epoch(3) });
}

#[test]
fn it_has_the_volume_when_it_has_ended_already() {
    let now = Instant::now();
    let access = Access {
        transport: TransportKind::Socket,
        ..FUSE
    };
    let mut facts = guest(Goal::Stop(access), now);
    let row = facts.row.as_mut().unwrap();
    (row.owner, row.clean_before) = (Some("k1".to_owned()), true);
    let asks = |clean| Step::AskDetach {
        expect: Epoch(3),
        clean,
    };
    steps(
        &facts,
        now,
        &[
            (
                "it waits for an answer that nobody can give",
                |f, now| {
                    f.engine = Engine::Running {
                        epoch: Epoch(0),
                        serving: true,
                        stopping: now.checked_sub(SHORT_GRACE),
                        ended: false,
                        forwards: Some(40),
                    }
                },
                Step::Kill,
            ),
            ("nothing was written since", |_, _| {}, asks(true)),
            (
                "the engine before had died",
                |f, _| f.row.as_mut().unwrap().clean_before = false,
                asks(false),
            ),
            (
                "an engine of this epoch ran",
                |f, _| f.used = Epoch(3),
                asks(false),
            ),
        ],
    );
}

#[test]
fn its_device_lives_as_long_as_its_attachment() {
    let now = Instant::now();
    let mut facts = guest(Goal::Serve(GUEST), now);
    (facts.device, facts.connection) = (Device::Mounted, true);
    (facts.device_of, facts.connection_epoch) = (Some(40), Some(Epoch(0)));
    steps(
        &facts,
        now,
        &[
            ("its engine died", |_, _| {}, Step::Spawn { epoch: Epoch(3) }),
            (
                "the node has the right now, after others had it",
                |f, _| {
                    f.goal = SERVE_FUSE;
                    let row = f.row.as_mut().unwrap();
                    (row.owner, row.view.epoch) = (Some("k1".to_owned()), Epoch(7));
                },
                Step::Spawn { epoch: Epoch(7) },
            ),
            (
                "it was attached anew",
                |f, _| f.attachment = 41,
                Step::DropConnection,
            ),
            (
                "it was the volume's engine's, of the epoch before",
                |f, _| (f.device_of, f.connection_epoch) = (None, Some(Epoch(2))),
                Step::DropConnection,
            ),
        ],
    );
}

#[test]
fn without_the_rule_a_test_fails() {
    assert!(Defect::DeviceOutlives.fails(its_device_lives_as_long_as_its_attachment));
}

#[test]
fn it_gives_its_attachment_up_and_not_the_volume() {
    let now = Instant::now();
    steps(
        &guest(Goal::Stop(GUEST), now),
        now,
        &[
            ("it runs", |f, _| f.engine = forwards(40), Step::StopEngine),
            (
                "it has ended",
                |f, _| f.clean = Some(Epoch(0)),
                Step::AskDetach {
                    expect: Epoch(40),
                    clean: true,
                },
            ),
            (
                "it was killed with requests under way",
                |_, _| {},
                Step::AskDetach {
                    expect: Epoch(40),
                    clean: false,
                },
            ),
            (
                "that is known",
                |f, _| f.given_up = Some(Epoch(40)),
                Step::Rest(None),
            ),
        ],
    );
}
