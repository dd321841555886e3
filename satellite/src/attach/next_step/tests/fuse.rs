//! Tests for the FUSE mount and its loop device.

use super::*;

#[test]
fn serve_mounts_fuse_then_spawns_engine_then_attaches_loop_device() {
    let now = Instant::now();
    let rest = Step::Wait(None);
    assert_steps(
        &facts(SERVE_FUSE, 3, 2, now),
        now,
        &[
            ("no engine and no device", |_, _| {}, Step::Mount),
            ("being mounted", |f, _| f.device.busy = true, rest),
            (
                "mounted",
                |f, _| (f.device.state, f.device.connection) = (Device::Mounted, true),
                Step::Spawn { epoch: Epoch(3) },
            ),
            (
                "mount has no FUSE connection",
                |f, _| f.device.state = Device::Attached,
                Step::TakeDown { force: true },
            ),
            (
                "a used epoch is replaced first",
                |f, _| (f.used, f.device.state) = (Epoch(3), Device::Attached),
                Step::RequestRestart { expect: Epoch(3) },
            ),
            (
                "engine is serving",
                |f, _| {
                    (f.engine, f.device.state, f.device.connection) =
                        (running(3, None), Device::Mounted, true);
                },
                Step::Attach,
            ),
            (
                "engine is serving and device is attached",
                |f, _| {
                    (f.engine, f.device.state, f.device.connection) =
                        (running(3, None), Device::Attached, true);
                },
                rest,
            ),
            (
                "the mount was removed under the engine",
                |f, _| f.engine = running(3, None),
                Step::StopEngine,
            ),
            (
                "engine is not serving yet",
                |f, _| {
                    f.engine = Engine::Running {
                        epoch: Epoch(3),
                        serving: false,
                        stopping: None,
                        ended: false,
                        forwards: None,
                    };
                    f.device.state = Device::Mounted;
                },
                rest,
            ),
        ],
    );
}

fn connected(facts: &mut Facts, last: Option<u64>) {
    (facts.device.state, facts.device.connection) = (Device::Attached, true);
    facts.device.connection_epoch = last.map(Epoch);
}

#[test]
fn device_is_reused_only_across_consecutive_epochs() {
    let now = Instant::now();
    let spawn = Step::Spawn { epoch: Epoch(7) };
    let mut facts = facts(SERVE_FUSE, 7, 5, now);
    connected(&mut facts, Some(5));
    let cases: &[Case] = &[
        ("device skipped an epoch", |_, _| {}, Step::DropConnection),
        (
            "the engine of the old epoch is still running",
            |f, _| f.engine = running(5, None),
            Step::StopEngine,
        ),
        (
            "a device operation is blocked on the connection",
            |f, _| f.device.busy = true,
            Step::DropConnection,
        ),
        (
            "connection was closed",
            |f, _| f.device.connection = false,
            Step::TakeDown { force: true },
        ),
        (
            "device was removed",
            |f, _| (f.device.state, f.device.connection) = (Device::None, false),
            Step::Mount,
        ),
        (
            "new mount",
            |f, _| (f.device.state, f.device.connection_epoch) = (Device::Mounted, None),
            Step::Spawn { epoch: Epoch(7) },
        ),
        (
            "device from the previous epoch",
            |f, _| (f.used, f.device.connection_epoch) = (Epoch(6), Some(Epoch(6))),
            spawn,
        ),
        (
            "epoch file is missing",
            |f, _| f.device.connection_epoch = Some(Epoch(0)),
            Step::DropConnection,
        ),
        (
            "epoch file is unreadable",
            |f, _| f.device.connection_epoch = Some(Epoch(u64::MAX)),
            Step::DropConnection,
        ),
        (
            "the mount was removed",
            |f, _| (f.device.state, f.device.connection_epoch) = (Device::None, Some(Epoch(6))),
            Step::DropConnection,
        ),
    ];
    assert_steps(&facts, now, cases);
    // A graceful stop would write out the device's pending I/O first, so the same rule applies.
    facts.goal = Goal::Stop(FUSE);
    assert_steps(
        &facts,
        now,
        &[
            ("device skipped an epoch", |_, _| {}, Step::DropConnection),
            (
                "connection was closed",
                |f, _| f.device.connection = false,
                Step::TakeDown { force: true },
            ),
            (
                "device from the previous epoch",
                |f, _| (f.used, f.device.connection_epoch) = (Epoch(6), Some(Epoch(6))),
                spawn,
            ),
        ],
    );
}

#[test]
fn device_is_removed_when_transport_or_access_mode_changes() {
    let now = Instant::now();
    let mut facts = facts(SERVE, 6, 5, now);
    connected(&mut facts, Some(5));
    facts.device.read_only = Some(false);
    let no_connection: Case = (
        "connection was closed",
        |f, _| f.device.connection = false,
        Step::TakeDown { force: true },
    );
    let serve: &[Case] = &[
        (
            "the engine of the old attachment is still running",
            |f, _| f.engine = running(5, None),
            Step::StopEngine,
        ),
        (
            "a new epoch is requested first",
            |f, _| f.used = Epoch(6),
            Step::RequestRestart { expect: Epoch(6) },
        ),
        ("pending I/O is failed", |_, _| {}, Step::DropConnection),
        no_connection,
    ];
    for access in [SOCKET, FUSE_READ_ONLY] {
        facts.goal = Goal::Serve(access);
        assert_steps(&facts, now, serve);
        // The access mode changed and a stop was requested: no engine could serve the pending I/O.
        facts.goal = Goal::Stop(access);
        let stop: &[Case] = &[
            ("pending I/O is failed", |_, _| {}, Step::DropConnection),
            no_connection,
        ];
        assert_steps(&facts, now, stop);
    }
    facts.goal = SERVE;
    let removed: &[Case] = &[(
        "device was removed",
        |f, _| (f.device.state, f.device.connection, f.device.read_only) = (Device::None, false, None),
        Step::Spawn { epoch: Epoch(6) },
    )];
    assert_steps(&facts, now, removed);
    facts.goal = SERVE_FUSE;
    let same: &[Case] = &[
        (
            "same transport and access mode",
            |_, _| {},
            Step::Spawn { epoch: Epoch(6) },
        ),
        (
            "no loop device yet",
            |f, _| (f.device.state, f.device.read_only) = (Device::Mounted, None),
            Step::Spawn { epoch: Epoch(6) },
        ),
    ];
    assert_steps(&facts, now, same);
}
