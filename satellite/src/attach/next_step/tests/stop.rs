//! Tests for graceful and immediate shutdown.

use super::*;

#[test]
fn stop_removes_device_then_stops_engine_then_detaches() {
    let now = Instant::now();
    let rest = Step::Wait(None);
    assert_steps(
        &facts(Goal::Stop(FUSE), 3, 3, now),
        now,
        &[
            (
                "the device is removed first",
                |f, _| (f.engine, f.device.state) = (running(3, None), Device::Attached),
                Step::TakeDown { force: false },
            ),
            (
                "then the engine is stopped",
                |f, _| f.engine = running(3, None),
                Step::StopEngine,
            ),
            (
                "the engine gets time to drain",
                |f, now| f.engine = running(3, Some(now)),
                Step::Wait(Some(now + LONG_GRACE)),
            ),
            (
                "short grace period after the engine reported its stop",
                |f, now| {
                    f.engine = Engine::Running {
                        epoch: Epoch(3),
                        serving: true,
                        stopping: now.checked_sub(SHORT_GRACE),
                        ended: true,
                        forwards: None,
                    }
                },
                Step::Kill,
            ),
            (
                "engine stopped cleanly",
                |f, _| f.clean = Some(Epoch(3)),
                Step::RequestDetach {
                    expect: Epoch(3),
                    clean: true,
                },
            ),
            (
                "engine crashed",
                |_, _| {},
                Step::RequestDetach {
                    expect: Epoch(3),
                    clean: false,
                },
            ),
            (
                "only an older engine stopped cleanly",
                |f, _| f.clean = Some(Epoch(2)),
                Step::RequestDetach {
                    expect: Epoch(3),
                    clean: false,
                },
            ),
            ("detach request is pending", |f, _| f.request_pending = true, rest),
            (
                "volume is detached",
                |f, _| f.row.as_mut().unwrap().owner = None,
                rest,
            ),
            (
                "attachment was released or never held",
                |f, _| f.released = Some(Epoch(3)),
                rest,
            ),
            // Writes that are still in the kernel need an engine to receive them.
            (
                "engine crashed while its device was attached",
                |f, _| (f.device.state, f.device.connection) = (Device::Attached, true),
                Step::RequestRestart { expect: Epoch(3) },
            ),
            (
                "device has no FUSE connection",
                |f, _| f.device.state = Device::Attached,
                Step::TakeDown { force: true },
            ),
        ],
    );
}

#[test]
fn cleanup_stops_engine_then_removes_device_and_state() {
    let now = Instant::now();
    assert_steps(
        &facts(Goal::Nothing, 3, 3, now),
        now,
        &[
            (
                "the engine is stopped first",
                |f, _| {
                    (f.engine, f.device.state, f.device.connection) =
                        (running(3, None), Device::Attached, true);
                },
                Step::StopEngine,
            ),
            (
                "the engine gets only the short grace period",
                |f, now| f.engine = running(3, Some(now)),
                Step::Wait(Some(now + SHORT_GRACE)),
            ),
            (
                "then the FUSE connection is closed",
                |f, _| (f.device.state, f.device.connection) = (Device::Attached, true),
                Step::DropConnection,
            ),
            (
                "then the device is removed",
                |f, _| f.device.state = Device::Attached,
                Step::TakeDown { force: true },
            ),
            (
                "device removal is in progress",
                |f, _| f.device.busy = true,
                Step::Wait(None),
            ),
            ("then the state files are removed", |_, _| {}, Step::Forget),
            ("cleanup needs no volume row", |f, _| f.row = None, Step::Forget),
        ],
    );
}

#[test]
fn halt_stops_the_engine_but_keeps_the_attachment() {
    let now = Instant::now();
    assert_steps(
        &facts(Goal::Halt, 3, 3, now),
        now,
        &[
            (
                "the device is removed first",
                |f, _| (f.engine, f.device.state) = (running(3, None), Device::Attached),
                Step::TakeDown { force: false },
            ),
            (
                "then the engine is stopped",
                |f, _| f.engine = running(3, None),
                Step::StopEngine,
            ),
            ("the attachment is kept", |_, _| {}, Step::Wait(None)),
            (
                "a device without an engine stays for the next agent",
                |f, _| f.device.state = Device::Attached,
                Step::Wait(None),
            ),
        ],
    );
}
