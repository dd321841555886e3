//= docs/dev/replication.md#R8
//! A large repair compares digests first, and copies only the blocks that may differ.

use stor_replication::digest::Unit;
use stor_replication::wire::{Kind, Status};

use super::bench::{A, B, Rig, SIZE, Sent, block, cache, lost, row};

/// Returns an engine that has to repair its whole volume. B has lost its write cache, so A is the source.
fn repairing() -> Rig {
    let mut rig = Rig::new(row(&[A, B], &[], 2), true, None);
    rig.engine.compare_repairs_above(0);
    rig.dirty.insert(A, 0xff);
    rig.info.get_mut(&B).unwrap().loss = lost(3);
    rig
}

fn is_digest(sent: &Sent) -> bool {
    sent.header.kind == Kind::Digest
}

#[test]
fn repair_copies_only_blocks_that_differ() {
    let mut rig = repairing();
    for replica in [A, B] {
        for sector in (0..1024).step_by(16) {
            rig.set_sector(replica, sector, Unit::of(b"same"));
        }
        rig.set_sector(replica, 1500, Unit::Unreadable);
    }
    rig.set_sector(A, 100, Unit::of(b"new"));
    rig.set_sector(B, 1900, Unit::of(b"unacknowledged"));
    rig.run(200);
    assert_eq!(rig.copied_to, [B; 3]);
    assert_eq!(
        (rig.engine.divergent_bytes(), rig.engine.counters().repaired_bytes),
        (0, SIZE)
    );
}

#[test]
fn read_waits_for_the_digests_of_all_replicas() {
    let mut rig = repairing();
    rig.read(1, block(200));
    rig.run_if(200, |sent| !is_digest(sent) || sent.replica == A);
    assert!(!rig.is_done(1));
    rig.run(50);
    assert!(rig.is_done(1) && rig.copied_to.is_empty());
}

#[test]
fn repair_copies_if_digests_are_rejected() {
    let mut rig = repairing();
    rig.run_if(200, |sent| !is_digest(sent));
    let request = rig.take(Kind::Digest, B);
    rig.reject(&request, Status::Invalid);
    rig.run(200);
    assert_eq!((rig.engine.divergent_bytes(), &rig.copied_to[..]), (0, &[B][..]));
    assert_eq!(rig.closed, []);
}

#[test]
fn digests_from_before_a_cache_loss_are_not_trusted() {
    let mut rig = repairing();
    for replica in [A, B] {
        rig.set_sector(replica, 0, Unit::of(b"unflushed"));
    }
    let from_source = |sent: &Sent| is_digest(sent) && sent.replica == A;
    rig.run_if(200, |sent| !from_source(sent));
    rig.take_offline(B);
    rig.set_sector(B, 0, Unit::Zeroes);
    let info = rig.info.get_mut(&B).unwrap();
    (info.cache, info.loss) = (cache(9), lost(7));
    rig.bring_online(B);
    rig.run_if(1000, |sent| !from_source(sent));
    rig.run(200);
    assert_eq!(rig.engine.divergent_bytes(), 0);
    assert!(rig.copied_to.contains(&B), "the lost block must be copied");
}
