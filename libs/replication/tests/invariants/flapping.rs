//! Resync backoff: a flapping replica waits longer before each resync, because every resync adds load to its
//! volume.

use stor_replication::engine::Event;
use stor_replication::wire::{Kind, Status};

use super::bench::{A, B, Rig, block, row};

/// Has B removed from the in-sync set and reconnects it immediately. Returns the seconds until it rejoins.
fn seconds_until_rejoin(rig: &mut Rig) -> u64 {
    rig.take_offline(B);
    rig.run(700);
    rig.decide();
    rig.bring_online(B);
    for second in 0..2000 {
        rig.run(1000);
        if !rig.proposed.is_empty() {
            rig.decide();
            assert!(rig.row.in_sync().any(|replica| replica == B));
            return second;
        }
    }
    panic!("the replica never rejoined the in-sync set");
}

#[test]
fn resync_backoff_doubles_after_each_failure() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    let waits: Vec<u64> = (0..9).map(|_| seconds_until_rejoin(&mut rig)).collect();
    assert!(waits[0] <= 1, "{waits:?}");
    for (wait, expected) in waits[1..].iter().zip([10, 20, 40, 80, 160, 320, 600, 600]) {
        assert!((expected - 1..=expected + 2).contains(wait), "{waits:?}");
    }
    // The backoff is reset after the replica has been stable for five minutes.
    rig.run(301_000);
    assert!(seconds_until_rejoin(&mut rig) <= 1);
}

#[test]
fn delay_is_reported_and_can_be_ended() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    for _ in 0..4 {
        seconds_until_rejoin(&mut rig);
    }
    rig.write(1, block(0));
    rig.run_if(15_000, |sent| sent.replica == A);
    rig.decide();
    rig.run(10_000);
    let delays = rig.engine.resync_delays(rig.now);
    assert!(
        matches!(delays[..], [(B, left)] if (50..=70).contains(&left.as_secs())),
        "{delays:?}"
    );
    assert_eq!(rig.engine.replica_faults(rig.now), []);
    rig.step(Event::ResyncNow);
    rig.run(2000);
    rig.decide();
    assert!(rig.row.in_sync().any(|replica| replica == B));
}

#[test]
fn waiting_for_free_space_does_not_increase_the_backoff() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    let reject_no_space = |rig: &mut Rig, kind| {
        let request = rig.take(kind, B);
        rig.reject(&request, Status::NoSpace);
        rig.run_if(1200, |sent| sent.replica == A);
    };
    rig.write(1, block(0));
    reject_no_space(&mut rig, Kind::Write);
    rig.decide();
    rig.run_if(1200, |sent| sent.replica == A);
    for _ in 0..100 {
        rig.sent.retain(|sent| sent.header.kind == Kind::Open);
        reject_no_space(&mut rig, Kind::Open);
    }
    assert!(rig.is_done(1) && rig.proposed.is_empty());
    rig.run(2000);
    rig.decide();
    assert!(rig.row.in_sync().any(|replica| replica == B));
}
