//! Tests for nbd and ublk devices, which the kernel keeps while no engine runs.

use super::*;

const NBD: Access = Access {
    transport: TransportKind::Nbd,
    read_only: false,
    secondary: false,
};

/// Adds an nbd device that was last connected to the engine of `epoch`.
fn nbd(facts: &mut Facts, device: Device, epoch: u64) {
    facts.device.state = device;
    facts.device.queueing_driver = Some(TransportKind::Nbd);
    facts.device.connection_epoch = Some(Epoch(epoch));
    facts.device.read_only = Some(false);
}

#[test]
fn nbd_device_is_handed_to_the_next_engine() {
    let now = Instant::now();
    let rest = Step::Wait(None);
    let spawn = Step::Spawn { epoch: Epoch(3) };
    let force_remove = Step::TakeDown { force: true };
    assert_steps(
        &facts(Goal::Serve(NBD), 3, 2, now),
        now,
        &[
            ("no engine and no device", |_, _| {}, spawn),
            (
                "device from the previous epoch",
                |f, _| nbd(f, Device::Mounted, 2),
                spawn,
            ),
            (
                "device skipped an epoch",
                |f, _| nbd(f, Device::Mounted, 1),
                force_remove,
            ),
            (
                "device is fenced but still mounted",
                |f, _| {
                    nbd(f, Device::Mounted, 2);
                    f.device.fenced = true;
                },
                force_remove,
            ),
            (
                "device from an unknown epoch",
                |f, _| nbd(f, Device::Mounted, u64::MAX),
                force_remove,
            ),
            (
                "device is read-only",
                |f, _| {
                    nbd(f, Device::Mounted, 2);
                    f.device.read_only = Some(true);
                },
                force_remove,
            ),
            (
                "device uses another transport",
                |f, _| {
                    f.device.state = Device::Mounted;
                    f.device.connection = true;
                },
                Step::DropConnection,
            ),
            (
                "engine is not serving yet",
                |f, _| {
                    nbd(f, Device::Mounted, 3);
                    f.engine = running(3, None);
                },
                rest,
            ),
            (
                "engine is serving",
                |f, _| {
                    nbd(f, Device::Mounted, 3);
                    (f.engine, f.ready) = (running(3, None), true);
                },
                Step::Attach,
            ),
            (
                "engine is serving without a device",
                |f, _| (f.engine, f.ready) = (running(3, None), true),
                Step::Attach,
            ),
            (
                "engine is serving and device is attached",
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
                    (f.engine, f.ready, f.device.needs_resize) = (running(3, None), true, true);
                },
                Step::Resize,
            ),
            (
                "the volume has grown while I/O is suspended",
                |f, _| {
                    nbd(f, Device::Attached, 3);
                    (f.engine, f.device.needs_resize) = (running(3, None), true);
                },
                rest,
            ),
        ],
    );
    assert_steps(
        &facts(Goal::Serve(FUSE), 3, 2, now),
        now,
        &[(
            "transport changed to FUSE",
            |f, _| nbd(f, Device::Mounted, 2),
            force_remove,
        )],
    );
}

#[test]
fn nbd_device_is_flushed_to_an_engine_before_removal() {
    let now = Instant::now();
    let spawn = Step::Spawn { epoch: Epoch(3) };
    let without_engine: Case = ("no engine", |f, _| nbd(f, Device::Mounted, 2), spawn);
    let running_cases: [Case; 3] = [
        (
            "engine is serving",
            |f, _| {
                nbd(f, Device::Attached, 3);
                (f.engine, f.ready) = (running(3, None), true);
            },
            Step::Flush,
        ),
        (
            "device is not connected",
            |f, _| {
                nbd(f, Device::Mounted, 3);
                (f.engine, f.ready) = (running(3, None), true);
            },
            Step::Attach,
        ),
        (
            "device is not connected and I/O is suspended",
            |f, _| {
                nbd(f, Device::Mounted, 3);
                f.engine = running(3, None);
            },
            Step::Wait(None),
        ),
    ];
    assert_steps(&facts(Goal::Stop(NBD), 3, 2, now), now, &[without_engine]);
    assert_steps(&facts(Goal::Stop(NBD), 3, 2, now), now, &running_cases);
    assert_steps(&facts(Goal::Halt, 3, 2, now), now, &running_cases);
    assert_steps(
        &facts(Goal::Nothing, 3, 2, now),
        now,
        &[(
            "volume left the desired state",
            |f, _| nbd(f, Device::Mounted, 2),
            Step::TakeDown { force: true },
        )],
    );
}

const UBLK: Access = Access {
    transport: TransportKind::Ublk,
    read_only: false,
    secondary: false,
};

/// Adds a ublk device that was last served by the engine of `epoch`.
fn ublk(facts: &mut Facts, device: Device, epoch: u64) {
    nbd(facts, device, epoch);
    facts.device.queueing_driver = Some(TransportKind::Ublk);
}

#[test]
fn ublk_device_is_created_first_and_handed_to_the_next_engine() {
    let now = Instant::now();
    let rest = Step::Wait(None);
    let spawn = Step::Spawn { epoch: Epoch(3) };
    let force_remove = Step::TakeDown { force: true };
    let free = |f: &mut Facts, epoch| {
        ublk(f, Device::Mounted, epoch);
        f.device.ublk_prepared = true;
    };
    assert_steps(
        &facts(Goal::Serve(UBLK), 3, 2, now),
        now,
        &[
            ("no engine and no device", |_, _| {}, Step::Mount),
            ("device is being created", |f, _| f.device.busy = true, rest),
            (
                "backoff after device creation failed",
                |f, now| f.device.not_before = now + LONG_GRACE,
                Step::Wait(Some(now + LONG_GRACE)),
            ),
            (
                "device from the previous epoch",
                |f, _| ublk(f, Device::Mounted, 2),
                Step::Mount,
            ),
            (
                "device skipped an epoch",
                |f, _| ublk(f, Device::Mounted, 1),
                force_remove,
            ),
            (
                "device is read-only",
                |f, _| {
                    ublk(f, Device::Mounted, 2);
                    f.device.read_only = Some(true);
                },
                force_remove,
            ),
            (
                "device belongs to the nbd driver",
                |f, _| nbd(f, Device::Mounted, 2),
                force_remove,
            ),
            (
                "engine is not serving yet",
                |f, _| {
                    ublk(f, Device::Mounted, 3);
                    f.engine = running(3, None);
                },
                rest,
            ),
            (
                "engine is serving",
                |f, _| {
                    ublk(f, Device::Mounted, 3);
                    (f.engine, f.ready) = (running(3, None), true);
                },
                Step::Attach,
            ),
            (
                "engine is serving but its device was removed",
                |f, _| (f.engine, f.ready) = (running(3, None), true),
                Step::StopEngine,
            ),
            (
                "engine is serving and device is attached",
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
                    (f.engine, f.ready, f.device.needs_resize) = (running(3, None), true, true);
                },
                Step::Resize,
            ),
        ],
    );
    let mut ready = facts(Goal::Serve(UBLK), 3, 2, now);
    free(&mut ready, 2);
    assert_steps(
        &ready,
        now,
        &[("device is ready for a new engine", |_, _| {}, spawn)],
    );
    let fuse = facts(Goal::Serve(FUSE), 3, 2, now);
    assert_steps(
        &fuse,
        now,
        &[(
            "transport changed to FUSE",
            |f, _| ublk(f, Device::Mounted, 2),
            force_remove,
        )],
    );
}

#[test]
fn ublk_device_is_flushed_to_an_engine_before_removal() {
    let now = Instant::now();
    let without_engine: Case = ("no engine", |f, _| ublk(f, Device::Mounted, 2), Step::Mount);
    let served: [Case; 2] = [
        (
            "engine is serving",
            |f, _| {
                ublk(f, Device::Attached, 3);
                (f.engine, f.ready) = (running(3, None), true);
            },
            Step::Flush,
        ),
        (
            "device is not connected",
            |f, _| {
                ublk(f, Device::Mounted, 3);
                (f.engine, f.ready) = (running(3, None), true);
            },
            Step::Attach,
        ),
    ];
    assert_steps(&facts(Goal::Stop(UBLK), 3, 2, now), now, &[without_engine]);
    assert_steps(&facts(Goal::Stop(UBLK), 3, 2, now), now, &served);
    assert_steps(&facts(Goal::Halt, 3, 2, now), now, &served);
    let force_remove: Case = (
        "volume left the desired state",
        |f, _| ublk(f, Device::Mounted, 2),
        Step::TakeDown { force: true },
    );
    assert_steps(&facts(Goal::Nothing, 3, 2, now), now, &[force_remove]);
}

/// If the engine crashes during writeback, the writeback waits for the next engine, which needs a device
/// operation first. Writeback must therefore not block other steps.
#[test]
fn writeback_blocks_neither_engine_restart_nor_forced_removal() {
    let now = Instant::now();
    for (transport, to_recover) in [(NBD, Step::Spawn { epoch: Epoch(4) }), (UBLK, Step::Mount)] {
        let facts_at = |epoch, written| {
            let mut facts = facts(Goal::Stop(transport), epoch, 3, now);
            nbd(&mut facts, Device::Attached, 3);
            facts.device.queueing_driver = Some(transport.transport);
            (facts.engine, facts.ready, facts.device.flush) = (running(3, None), true, written);
            facts
        };
        let crash_engine = |f: &mut Facts| {
            f.device.state = Device::Mounted;
            f.engine = Engine::Absent {
                not_before: f.device.not_before,
            };
        };
        let in_progress = facts_at(3, FlushState::Flushing);
        assert_eq!(
            next(&in_progress, now),
            Step::Wait(None),
            "writeback has no timeout"
        );
        let mut unlinked = in_progress.clone();
        unlinked.device.state = Device::Mounted;
        assert_eq!(
            next(&unlinked, now),
            Step::Attach,
            "the device lost its connections"
        );
        let mut died = in_progress.clone();
        crash_engine(&mut died);
        assert_eq!(next(&died, now), Step::RequestRestart { expect: Epoch(3) });
        let mut restarted = facts_at(4, FlushState::Flushing);
        crash_engine(&mut restarted);
        assert_eq!(next(&restarted, now), to_recover);

        let flushed = facts_at(3, FlushState::Flushed);
        assert_eq!(next(&flushed, now), Step::TakeDown { force: false });
        let mut halts = flushed.clone();
        halts.goal = Goal::Halt;
        assert_eq!(next(&halts, now), Step::TakeDown { force: false });
        let mut later = flushed.clone();
        crash_engine(&mut later);
        assert_eq!(
            next(&later, now),
            Step::ReleaseClaim,
            "the writeback went to an engine that has exited"
        );
        let mut wanted = flushed.clone();
        wanted.goal = Goal::Serve(transport);
        assert_eq!(next(&wanted, now), Step::ReleaseClaim, "the stop was cancelled");

        let mut forced = in_progress.clone();
        crash_engine(&mut forced);
        forced.goal = Goal::Nothing;
        assert_eq!(next(&forced, now), Step::TakeDown { force: true });
        forced.device.flush = FlushState::Flushed;
        assert_eq!(
            next(&forced, now),
            Step::ReleaseClaim,
            "the claim must be released before a forced removal"
        );
    }
}
