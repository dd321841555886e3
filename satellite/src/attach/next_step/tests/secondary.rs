//= docs/dev/replication.md#H6
//! Tests for secondary attachments and their promotion to primary.

use super::*;

const SECONDARY: Access = Access {
    transport: TransportKind::Fuse,
    read_only: false,
    secondary: true,
};

fn forwarding_engine(attachment: u64) -> Engine {
    Engine::Running {
        epoch: Epoch(0),
        serving: true,
        stopping: None,
        ended: false,
        forwards: Some(attachment),
    }
}

/// State of a secondary with attachment number 40. The primary is k2, at epoch 3.
fn secondary_facts(goal: Goal, now: Instant) -> Facts {
    let mut facts = facts(goal, 3, 2, now);
    facts.attachment = 40;
    facts.row.as_mut().unwrap().owner = Some("k2".to_owned());
    facts
}

#[test]
fn secondary_engine_needs_no_epoch() {
    let now = Instant::now();
    let rest = Step::Wait(None);
    let access = Access {
        transport: TransportKind::Socket,
        ..SECONDARY
    };
    assert_steps(
        &secondary_facts(Goal::Serve(access), now),
        now,
        &[
            ("no engine is running", |_, _| {}, Step::Spawn { epoch: Epoch(3) }),
            (
                "the epoch was already used on this node",
                |f, _| f.used = Epoch(9),
                Step::Spawn { epoch: Epoch(3) },
            ),
            (
                "secondary engine is running",
                |f, _| f.engine = forwarding_engine(40),
                rest,
            ),
            (
                "secondary engine is running and the epoch has advanced",
                |f, _| {
                    f.engine = forwarding_engine(40);
                    f.row.as_mut().unwrap().view.epoch = Epoch(9);
                },
                rest,
            ),
            (
                "engine belongs to an earlier attachment",
                |f, _| f.engine = forwarding_engine(39),
                Step::StopEngine,
            ),
            (
                "this node still runs its old primary engine",
                |f, _| f.engine = running(3, None),
                Step::StopEngine,
            ),
            (
                "adopted engine has not sent its hello",
                |f, now| {
                    f.engine = running(3, None);
                    f.hello_deadline = Some(now + SHORT_GRACE);
                },
                Step::Wait(Some(now + SHORT_GRACE)),
            ),
        ],
    );
}

#[test]
fn secondary_is_promoted_when_its_node_becomes_primary() {
    let now = Instant::now();
    let mut facts = secondary_facts(SERVE, now);
    facts.engine = forwarding_engine(40);
    let ours: fn(&mut Facts, Instant) = |f, _| f.row.as_mut().unwrap().owner = Some("k1".to_owned());
    assert_steps(
        &facts,
        now,
        &[
            ("another node is still the primary", |_, _| {}, Step::Wait(None)),
            ("a new epoch", ours, Step::Promote { epoch: Epoch(3) }),
            (
                "an epoch that may have been used already",
                |f, _| {
                    f.row.as_mut().unwrap().owner = Some("k1".to_owned());
                    f.used = Epoch(3);
                },
                Step::RequestRestart { expect: Epoch(3) },
            ),
        ],
    );
}

#[test]
fn secondary_is_promoted_in_order_to_stop_gracefully() {
    let now = Instant::now();
    let mut facts = secondary_facts(Goal::Stop(FUSE), now);
    facts.row.as_mut().unwrap().owner = Some("k1".to_owned());
    (facts.engine, facts.device.state) = (forwarding_engine(40), Device::Attached);
    assert_eq!(next(&facts, now), Step::Promote { epoch: Epoch(3) });
}

#[test]
fn secondary_that_becomes_primary_while_stopping_detaches() {
    let now = Instant::now();
    let access = Access {
        transport: TransportKind::Socket,
        ..FUSE
    };
    let mut facts = secondary_facts(Goal::Stop(access), now);
    let row = facts.row.as_mut().unwrap();
    (row.owner, row.clean_before) = (Some("k1".to_owned()), true);
    let detach = |clean| Step::RequestDetach {
        expect: Epoch(3),
        clean,
    };
    assert_steps(
        &facts,
        now,
        &[
            (
                "engine waits for a response and no primary is left",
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
            ("no writes since the last clean stop", |_, _| {}, detach(true)),
            (
                "the previous engine crashed",
                |f, _| f.row.as_mut().unwrap().clean_before = false,
                detach(false),
            ),
            (
                "an engine already ran at this epoch",
                |f, _| f.used = Epoch(3),
                detach(false),
            ),
        ],
    );
}

#[test]
fn secondary_device_lives_as_long_as_its_attachment() {
    let now = Instant::now();
    let mut facts = secondary_facts(Goal::Serve(SECONDARY), now);
    (facts.device.state, facts.device.connection) = (Device::Mounted, true);
    (facts.device.attachment, facts.device.connection_epoch) = (Some(40), Some(Epoch(0)));
    assert_steps(
        &facts,
        now,
        &[
            ("engine crashed", |_, _| {}, Step::Spawn { epoch: Epoch(3) }),
            (
                "this node became primary after other nodes",
                |f, _| {
                    f.goal = SERVE_FUSE;
                    let row = f.row.as_mut().unwrap();
                    (row.owner, row.view.epoch) = (Some("k1".to_owned()), Epoch(7));
                },
                Step::Spawn { epoch: Epoch(7) },
            ),
            (
                "the volume was reattached",
                |f, _| f.attachment = 41,
                Step::DropConnection,
            ),
            (
                "device belonged to the primary engine of the previous epoch",
                |f, _| (f.device.attachment, f.device.connection_epoch) = (None, Some(Epoch(2))),
                Step::DropConnection,
            ),
        ],
    );
}

#[test]
fn h6_mutation_is_detected() {
    assert!(Mutation::DeviceOutlives.fails(secondary_device_lives_as_long_as_its_attachment));
}

#[test]
fn secondary_detaches_only_its_own_attachment() {
    let now = Instant::now();
    assert_steps(
        &secondary_facts(Goal::Stop(SECONDARY), now),
        now,
        &[
            (
                "engine is running",
                |f, _| f.engine = forwarding_engine(40),
                Step::StopEngine,
            ),
            (
                "engine stopped cleanly",
                |f, _| f.clean = Some(Epoch(0)),
                Step::RequestDetach {
                    expect: Epoch(40),
                    clean: true,
                },
            ),
            (
                "engine was killed with requests in flight",
                |_, _| {},
                Step::RequestDetach {
                    expect: Epoch(40),
                    clean: false,
                },
            ),
            (
                "detach was confirmed",
                |f, _| f.released = Some(Epoch(40)),
                Step::Wait(None),
            ),
        ],
    );
}
