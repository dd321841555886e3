//! Devices of a driver that keeps them without an engine: nbd and ublk.

use super::*;

const NBD: Access = Access {
    transport: TransportKind::Nbd,
    read_only: false,
    guest: false,
};

/// An nbd device that was connected to the engine of an epoch.
fn nbd(facts: &mut Facts, device: Device, epoch: u64) {
    facts.device = device;
    facts.waits = Some(TransportKind::Nbd);
    facts.connection_epoch = Some(Epoch(epoch));
    facts.loop_read_only = Some(false);
}

#[test]
fn an_nbd_device_goes_from_one_engine_to_the_next() {
    let now = Instant::now();
    let rest = Step::Rest(None);
    let spawn = Step::Spawn { epoch: Epoch(3) };
    let cut = Step::TakeDown { force: true };
    steps(
        &facts(Goal::Serve(NBD), 3, 2, now),
        now,
        &[
            ("nothing is there", |_, _| {}, spawn),
            ("of the epoch before", |f, _| nbd(f, Device::Mounted, 2), spawn),
            ("with an epoch in between", |f, _| nbd(f, Device::Mounted, 1), cut),
            (
                "cut off, and still mounted",
                |f, _| {
                    nbd(f, Device::Mounted, 2);
                    f.cut_off = true;
                },
                cut,
            ),
            (
                "of an epoch nobody knows",
                |f, _| nbd(f, Device::Mounted, u64::MAX),
                cut,
            ),
            (
                "made read-only",
                |f, _| {
                    nbd(f, Device::Mounted, 2);
                    f.loop_read_only = Some(true);
                },
                cut,
            ),
            (
                "of the other transport",
                |f, _| {
                    f.device = Device::Mounted;
                    f.connection = true;
                },
                Step::DropConnection,
            ),
            (
                "the engine does not serve yet",
                |f, _| {
                    nbd(f, Device::Mounted, 3);
                    f.engine = running(3, None);
                },
                rest,
            ),
            (
                "it serves",
                |f, _| {
                    nbd(f, Device::Mounted, 3);
                    (f.engine, f.ready) = (running(3, None), true);
                },
                Step::Attach,
            ),
            (
                "it serves, and there is no device",
                |f, _| (f.engine, f.ready) = (running(3, None), true),
                Step::Attach,
            ),
            (
                "all is there",
                |f, _| {
                    nbd(f, Device::Attached, 3);
                    (f.engine, f.ready) = (running(3, None), true);
                },
                rest,
            ),
            (
                "the volume has grown",
                |f, _| {
                    nbd(f, Device::Attached, 3);
                    (f.engine, f.ready, f.device_behind) = (running(3, None), true, true);
                },
                Step::Resize,
            ),
            (
                "the volume has grown and I/O waits",
                |f, _| {
                    nbd(f, Device::Attached, 3);
                    (f.engine, f.device_behind) = (running(3, None), true);
                },
                rest,
            ),
        ],
    );
    steps(
        &facts(Goal::Serve(FUSE), 3, 2, now),
        now,
        &[("wanted by FUSE now", |f, _| nbd(f, Device::Mounted, 2), cut)],
    );
}

#[test]
fn what_was_written_to_an_nbd_device_reaches_an_engine_before_it_goes() {
    let now = Instant::now();
    let spawn = Step::Spawn { epoch: Epoch(3) };
    let without_engine: Case = ("no engine", |f, _| nbd(f, Device::Mounted, 2), spawn);
    let running_cases: [Case; 3] = [
        (
            "it serves",
            |f, _| {
                nbd(f, Device::Attached, 3);
                (f.engine, f.ready) = (running(3, None), true);
            },
            Step::WriteOut,
        ),
        (
            "it is not connected",
            |f, _| {
                nbd(f, Device::Mounted, 3);
                (f.engine, f.ready) = (running(3, None), true);
            },
            Step::Attach,
        ),
        (
            "it is not connected and I/O waits",
            |f, _| {
                nbd(f, Device::Mounted, 3);
                f.engine = running(3, None);
            },
            Step::Rest(None),
        ),
    ];
    steps(&facts(Goal::Stop(NBD), 3, 2, now), now, &[without_engine]);
    steps(&facts(Goal::Stop(NBD), 3, 2, now), now, &running_cases);
    steps(&facts(Goal::Halt, 3, 2, now), now, &running_cases);
    steps(
        &facts(Goal::Nothing, 3, 2, now),
        now,
        &[(
            "not wanted any more",
            |f, _| nbd(f, Device::Mounted, 2),
            Step::TakeDown { force: true },
        )],
    );
}

const UBLK: Access = Access {
    transport: TransportKind::Ublk,
    read_only: false,
    guest: false,
};

/// A ublk device that the engine of an epoch had.
fn ublk(facts: &mut Facts, device: Device, epoch: u64) {
    nbd(facts, device, epoch);
    facts.waits = Some(TransportKind::Ublk);
}

#[test]
fn a_ublk_device_is_there_before_its_engine_and_goes_to_the_next() {
    let now = Instant::now();
    let rest = Step::Rest(None);
    let spawn = Step::Spawn { epoch: Epoch(3) };
    let cut = Step::TakeDown { force: true };
    let free = |f: &mut Facts, epoch| {
        ublk(f, Device::Mounted, epoch);
        f.free = true;
    };
    steps(
        &facts(Goal::Serve(UBLK), 3, 2, now),
        now,
        &[
            ("nothing is there", |_, _| {}, Step::Mount),
            ("it is being made", |f, _| f.device_busy = true, rest),
            (
                "it could not be made just now",
                |f, now| f.device_not_before = now + LONG_GRACE,
                Step::Rest(Some(now + LONG_GRACE)),
            ),
            (
                "of the epoch before",
                |f, _| ublk(f, Device::Mounted, 2),
                Step::Mount,
            ),
            (
                "with an epoch in between",
                |f, _| ublk(f, Device::Mounted, 1),
                cut,
            ),
            (
                "made read-only",
                |f, _| {
                    ublk(f, Device::Mounted, 2);
                    f.loop_read_only = Some(true);
                },
                cut,
            ),
            ("of the other driver", |f, _| nbd(f, Device::Mounted, 2), cut),
            (
                "its engine does not serve yet",
                |f, _| {
                    ublk(f, Device::Mounted, 3);
                    f.engine = running(3, None);
                },
                rest,
            ),
            (
                "it serves",
                |f, _| {
                    ublk(f, Device::Mounted, 3);
                    (f.engine, f.ready) = (running(3, None), true);
                },
                Step::Attach,
            ),
            (
                "it serves, and the device is gone",
                |f, _| (f.engine, f.ready) = (running(3, None), true),
                Step::StopEngine,
            ),
            (
                "all is there",
                |f, _| {
                    ublk(f, Device::Attached, 3);
                    (f.engine, f.ready) = (running(3, None), true);
                },
                rest,
            ),
            (
                "the volume has grown",
                |f, _| {
                    ublk(f, Device::Attached, 3);
                    (f.engine, f.ready, f.device_behind) = (running(3, None), true, true);
                },
                Step::Resize,
            ),
        ],
    );
    let mut ready = facts(Goal::Serve(UBLK), 3, 2, now);
    free(&mut ready, 2);
    steps(&ready, now, &[("it waits for this engine", |_, _| {}, spawn)]);
    let fuse = facts(Goal::Serve(FUSE), 3, 2, now);
    steps(
        &fuse,
        now,
        &[("wanted by FUSE now", |f, _| ublk(f, Device::Mounted, 2), cut)],
    );
}

#[test]
fn what_was_written_to_a_ublk_device_reaches_an_engine_before_it_goes() {
    let now = Instant::now();
    let waits: Case = ("no engine", |f, _| ublk(f, Device::Mounted, 2), Step::Mount);
    let served: [Case; 2] = [
        (
            "it serves",
            |f, _| {
                ublk(f, Device::Attached, 3);
                (f.engine, f.ready) = (running(3, None), true);
            },
            Step::WriteOut,
        ),
        (
            "it is not connected",
            |f, _| {
                ublk(f, Device::Mounted, 3);
                (f.engine, f.ready) = (running(3, None), true);
            },
            Step::Attach,
        ),
    ];
    steps(&facts(Goal::Stop(UBLK), 3, 2, now), now, &[waits]);
    steps(&facts(Goal::Stop(UBLK), 3, 2, now), now, &served);
    steps(&facts(Goal::Halt, 3, 2, now), now, &served);
    let cut: Case = (
        "not wanted any more",
        |f, _| ublk(f, Device::Mounted, 2),
        Step::TakeDown { force: true },
    );
    steps(&facts(Goal::Nothing, 3, 2, now), now, &[cut]);
}

/// What is written out waits for an engine when the one it went to dies, and that engine for the device.
#[test]
fn writing_out_holds_up_neither_the_next_engine_nor_force() {
    let now = Instant::now();
    for (transport, to_recover) in [(NBD, Step::Spawn { epoch: Epoch(4) }), (UBLK, Step::Mount)] {
        let of = |epoch, written| {
            let mut facts = facts(Goal::Stop(transport), epoch, 3, now);
            nbd(&mut facts, Device::Attached, 3);
            facts.waits = Some(transport.transport);
            (facts.engine, facts.ready, facts.written) = (running(3, None), true, written);
            facts
        };
        let dead = |f: &mut Facts| {
            f.device = Device::Mounted;
            f.engine = Engine::Absent {
                not_before: f.device_not_before,
            };
        };
        let under_way = of(3, Written::UnderWay);
        assert_eq!(
            next(&under_way, now),
            Step::Rest(None),
            "it takes as long as it takes"
        );
        let mut unlinked = under_way.clone();
        unlinked.device = Device::Mounted;
        assert_eq!(next(&unlinked, now), Step::Attach, "its connections were lost");
        let mut died = under_way.clone();
        dead(&mut died);
        assert_eq!(next(&died, now), Step::AskRestart { expect: Epoch(3) });
        let mut restarted = of(4, Written::UnderWay);
        dead(&mut restarted);
        assert_eq!(next(&restarted, now), to_recover);

        let out = of(3, Written::Out);
        assert_eq!(next(&out, now), Step::TakeDown { force: false });
        let mut halts = out.clone();
        halts.goal = Goal::Halt;
        assert_eq!(next(&halts, now), Step::TakeDown { force: false });
        let mut later = out.clone();
        dead(&mut later);
        assert_eq!(
            next(&later, now),
            Step::GiveBack,
            "it was to an engine that is gone"
        );
        let mut wanted = out.clone();
        wanted.goal = Goal::Serve(transport);
        assert_eq!(next(&wanted, now), Step::GiveBack, "it is to stay after all");

        let mut forced = under_way.clone();
        dead(&mut forced);
        forced.goal = Goal::Nothing;
        assert_eq!(next(&forced, now), Step::TakeDown { force: true });
        forced.written = Written::Out;
        assert_eq!(next(&forced, now), Step::GiveBack, "nobody may have it open");
    }
}
