//! Wait reasons: a starting or suspended engine reports which replicas it waits for.

use stor_replication::engine::State;

use super::bench::{A, B, C, Rig, block, lost, row};

fn wait_reason(rig: &Rig) -> String {
    rig.engine.wait_reason(rig.now).unwrap_or_default()
}

#[test]
fn unclean_start_reports_offline_replica_and_remaining_time() {
    let mut row = row(&[A, B], &[], 1);
    row.clean_before = false;
    let node = row.replicas[&B].node.clone();
    let mut rig = Rig::new(row, false, None);
    rig.info.get_mut(&A).unwrap().loss = lost(3);
    rig.offline.push(B);
    rig.run(6000);
    assert_eq!(
        wait_reason(&rig),
        format!("waiting up to 24 s for {node}: in sync but unreachable after an unclean shutdown")
    );
    rig.run(25_000);
    assert!(
        wait_reason(&rig).ends_with("removal from the in-sync set is pending"),
        "{}",
        wait_reason(&rig)
    );
    rig.decide();
    rig.run(100);
    assert_eq!(
        (rig.engine.state(rig.now), wait_reason(&rig)),
        (State::Serving, String::new())
    );
}

#[test]
fn start_reports_that_the_only_in_sync_replica_is_unreachable() {
    let mut rig = Rig::new(row(&[A], &[B], 1), false, None);
    rig.offline.push(A);
    rig.run(40_000);
    assert!(
        wait_reason(&rig).ends_with("the only in-sync replica is unreachable"),
        "{}",
        wait_reason(&rig)
    );
}

#[test]
fn start_reports_too_few_reachable_replicas() {
    let mut rig = Rig::new(row(&[A, B, C], &[], 2), false, None);
    rig.offline.extend([B, C]);
    rig.run(40_000);
    assert!(
        wait_reason(&rig).ends_with("1 of 3 in-sync replicas are reachable, 2 required"),
        "{}",
        wait_reason(&rig)
    );
}

#[test]
fn suspended_engine_reports_the_minimum_in_sync() {
    let mut rig = Rig::new(row(&[A, B], &[], 2), false, None);
    rig.run(1000);
    rig.take_offline(B);
    rig.write(1, block(0));
    rig.run(5000);
    match rig.engine.state(rig.now) {
        State::Suspended(reason) => assert!(
            reason.ends_with("removing it would leave 1 in sync, below the minimum of 2"),
            "{reason}"
        ),
        other => panic!("{other:?}"),
    }
}
