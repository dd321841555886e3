//= docs/dev/replication.md#G4
//! The resync window grows while clients are idle and copies are fast, and shrinks otherwise.

use stor_replication::range::ByteRange;

use super::bench::{A, block};
use super::full_resync::{FullResync, MIB};

const SIZE: u64 = 1024 * MIB;

/// Returns a resync of a volume without holes, after it has reached the largest window.
fn at_full_speed() -> FullResync {
    let mut resync = FullResync::new(SIZE, &[A], &[ByteRange::new(0, SIZE)]);
    assert_eq!(most_jobs(&mut resync, 1, |_, _| {}), 32);
    resync
}

/// Runs 40 round trips of `millis` each. Returns the largest number of jobs in the second half.
fn most_jobs(resync: &mut FullResync, millis: u64, mut client: impl FnMut(&mut FullResync, u64)) -> usize {
    let jobs = (0..40).map(|round| {
        client(resync, round);
        resync.round(millis);
        resync.jobs()
    });
    jobs.collect::<Vec<_>>().into_iter().skip(20).max().unwrap()
}

#[test]
fn window_shrinks_under_client_load_and_recovers() {
    let mut resync = at_full_speed();
    let reader = |resync: &mut FullResync, round| resync.rig.read(round, block(0));
    assert_eq!(most_jobs(&mut resync, 1, reader), 2);
    assert_eq!(most_jobs(&mut resync, 1, |_, _| {}), 32);
}

#[test]
fn single_client_request_halves_the_window_only_once() {
    let mut resync = at_full_speed();
    resync.rig.read(1, block(0));
    for _ in 0..4 {
        resync.round(1);
        assert!(resync.jobs() >= 15, "{}", resync.jobs());
    }
}

#[test]
fn slow_copies_shrink_the_window() {
    let mut resync = at_full_speed();
    assert_eq!(most_jobs(&mut resync, 80, |_, _| {}), 4);
}

#[test]
fn copies_on_a_full_link_run_alone_with_pauses() {
    let mut resync = at_full_speed();
    (0..40).for_each(|_| resync.round(300));
    let jobs = [(); 12].map(|()| {
        resync.round(300);
        resync.jobs()
    });
    assert!(jobs.contains(&0) && jobs.iter().max() == Some(&1), "{jobs:?}");
    assert!(most_jobs(&mut resync, 45, |_, _| {}) >= 4);
}

#[test]
fn idle_volume_is_copied_in_few_round_trips() {
    let size = 256 * MIB;
    let mut resync = FullResync::new(size, &[A], &[ByteRange::new(0, size)]);
    let mut rounds = 0;
    while !resync.is_finished() {
        resync.round(1);
        rounds += 1;
        // A fixed window of four jobs needs 512 round trips.
        assert!(rounds < 128);
    }
}
