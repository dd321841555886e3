//! A replica that fails again and again is taken back later each time: every resync costs its volume something.

use stor_replication::wire::{Kind, Status};

use super::bench::{A, B, Rig, block, row};

/// It leaves the set, and can be reached again at once. After how many seconds it is to join.
fn seconds_out(rig: &mut Rig) -> u64 {
    rig.lose(B);
    rig.run(700);
    rig.decide();
    rig.back(B);
    for second in 0..2000 {
        rig.run(1000);
        if !rig.proposed.is_empty() {
            rig.decide();
            assert!(rig.row.in_sync().any(|replica| replica == B));
            return second;
        }
    }
    panic!("it is never taken back");
}

#[test]
fn each_time_it_waits_twice_as_long() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    let waits: Vec<u64> = (0..9).map(|_| seconds_out(&mut rig)).collect();
    assert!(waits[0] <= 1, "{waits:?}");
    for (wait, held) in waits[1..].iter().zip([10, 20, 40, 80, 160, 320, 600, 600]) {
        assert!((held - 1..=held + 2).contains(wait), "{waits:?}");
    }
    // Steady for long enough, it is no nuisance any more.
    rig.run(301_000);
    assert!(seconds_out(&mut rig) <= 1);
}

#[test]
fn waiting_for_room_is_no_flapping() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    let no_room = |rig: &mut Rig, kind| {
        let asked = rig.take(kind, B);
        rig.refuse(&asked, Status::NoSpace);
        rig.run_if(1200, |sent| sent.replica == A);
    };
    rig.write(1, block(0));
    no_room(&mut rig, Kind::Write);
    rig.decide();
    rig.run_if(1200, |sent| sent.replica == A);
    for _ in 0..100 {
        rig.sent.retain(|sent| sent.header.kind == Kind::Open);
        no_room(&mut rig, Kind::Open);
    }
    assert!(rig.is_done(1) && rig.proposed.is_empty());
    rig.run(2000);
    rig.decide();
    assert!(rig.row.in_sync().any(|replica| replica == B));
}
