//= docs/dev/replication.md#R3
//! Joint acknowledgement: from the proposal of an addition until its outcome is known, the joining replica
//! must also acknowledge writes.

use stor_replication::engine::{Event, Request};
use stor_replication::volume_row::Change;
use stor_replication::wire::{Kind, flags};

use super::bench::{A, B, C, Rig, SIZE, Sent, block, row, view};

fn with_pending_addition() -> Rig {
    let mut rig = Rig::serving(row(&[A], &[B], 1));
    rig.run(3000);
    let add = Change::Add {
        expect: view(3, 1),
        member: B,
        size: Some(SIZE),
    };
    assert_eq!(
        rig.proposed
            .iter()
            .map(|(_, change)| change.clone())
            .collect::<Vec<_>>(),
        [add]
    );
    rig
}

#[test]
fn write_waits_for_joining_replica_while_outcome_is_unknown() {
    let mut rig = with_pending_addition();
    rig.write(1, block(0));
    assert_eq!(rig.waiting(Kind::Write), [A, B]);
    rig.respond_if(|sent| sent.replica == A);
    assert!(
        !rig.is_done(1),
        "the write must wait for B, which may already be in sync"
    );
    rig.respond_if(|sent| sent.header.kind == Kind::Write);
    assert_eq!(rig.done[&1], Ok(None));
}

#[test]
fn read_needs_the_lease_of_the_joining_replica() {
    let mut rig = with_pending_addition();
    rig.run_if(2000, |sent| sent.replica == A);
    rig.submit(1, Request::Read(block(0)));
    rig.run_if(100, |sent| sent.replica == A);
    assert!(
        !rig.is_done(1),
        "the read must wait for the lease of B, which may already be in sync"
    );
    rig.respond_if(|_| true);
    assert!(rig.is_done(1));
}

#[test]
fn rejected_addition_aborts_the_resync_and_completes_writes() {
    let mut rig = with_pending_addition();
    rig.write(1, block(0));
    rig.respond_if(|sent| sent.replica == A);
    // The row was changed concurrently, so the addition is rejected.
    rig.row.revision += 1;
    let rejection = Some(stor_replication::volume_row::Rejection::NoSuchReplica { replica: B });
    let (proposal, _) = rig.proposed.remove(0);
    let row = rig.row.clone();
    rig.step(Event::Outcome {
        proposal,
        row,
        rejection,
    });
    assert_eq!(rig.done[&1], Ok(None));
    assert!(
        rig.closed.contains(&B),
        "the connection must be closed so that no request reaches the disk later"
    );
}

#[test]
fn addition_is_proposed_only_after_drain_and_flush() {
    let far = block(3 * 256);
    for held in [Kind::Write, Kind::Flush] {
        let mut rig = Rig::new(row(&[A], &[B], 1), true, None);
        // A client writes while some out-of-sync blocks are still to be copied.
        rig.dirty.insert(B, u64::from(held == Kind::Write));
        rig.run_if(300, |sent| {
            sent.replica != B || ![Kind::Write, Kind::Flush].contains(&sent.header.kind)
        });
        rig.write(1, far);
        let copy = |sent: &Sent| held == Kind::Write && sent.header.offset != far.offset;
        rig.run_if(5000, |sent| {
            sent.replica != B || sent.header.kind != held || copy(sent)
        });
        assert!(rig.waiting(held).contains(&B), "B must have a pending {held:?}");
        assert_eq!(
            rig.proposed,
            [],
            "the addition must wait until B has acknowledged the {held:?}"
        );
        rig.run(2000);
        assert_eq!(rig.proposed.len(), 1);
    }
}

#[test]
fn flush_before_a_join_does_not_cover_the_new_replica() {
    let mut rig = Rig::new(row(&[A], &[B], 1), true, None);
    rig.offline.push(B);
    rig.run(200);
    rig.write(1, block(0));
    rig.run(20);
    rig.submit(2, Request::Flush);
    rig.run(20);
    assert_eq!(rig.done[&2], Ok(None));
    rig.bring_online(B);
    rig.run(3000);
    rig.decide();
    let withheld = |sent: &Sent| [Kind::Flush, Kind::Clean].contains(&sent.header.kind);
    rig.run_if(7000, |sent| !withheld(sent));
    assert_eq!(
        rig.waiting(Kind::Clean),
        [],
        "no region may be declared clean before the new replica is flushed"
    );
    assert_eq!(rig.waiting(Kind::Flush), [A, B]);
}

#[test]
fn joining_replica_stores_the_current_view_before_its_addition() {
    let mut rig = Rig::new(row(&[A, C], &[B], 1), true, None);
    // C is removed before B's addition is proposed. If all nodes crash after the addition, B's stored view
    // alone must show that it is in sync.
    let is_join_view = |sent: &Sent| {
        sent.replica == B && sent.header.kind == Kind::StoreView && sent.header.flags & flags::IN_SYNC != 0
    };
    rig.run_if(3000, |sent| !is_join_view(sent));
    rig.take_offline(C);
    rig.run_if(1000, |sent| !is_join_view(sent));
    assert_eq!(rig.proposed.len(), 1, "the removal of C must be proposed");
    rig.respond_if(is_join_view);
    rig.decide();
    let before = rig.row.view;
    let stored = |sent: &Sent| is_join_view(sent) && sent.header.view == before;
    rig.run_if(500, |sent| !stored(sent));
    assert_eq!(
        rig.proposed,
        [],
        "the addition must wait until B has stored the new view"
    );
    rig.run(500);
    let add = Change::Add {
        expect: before,
        member: B,
        size: Some(SIZE),
    };
    assert_eq!(rig.proposed.first().map(|(_, change)| change), Some(&add));
}
