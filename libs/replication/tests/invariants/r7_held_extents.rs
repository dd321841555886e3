//= docs/dev/replication.md#R7
//! Held extents: a busy writer does not wait for dirty bits, and the bits that this adds are limited.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use stor_replication::body::Body;
use stor_replication::range::{ByteRange, REGION};
use stor_replication::replica::HoldPolicy;
use stor_replication::wire::Kind;

use super::bench::{A, B, Bench, Rig, cache, disk, row, view};
use crate::simulation::rng::Rng;

/// Regions per GiB.
const GIB: u64 = 1024;

fn opened(regions: u64) -> Bench {
    let mut bench = Bench::with_size(regions * REGION);
    bench.open(1, view(1, 0), &[]);
    bench
}

/// Writes to `regions` concurrently. Returns the number of writes that waited for a dirty bit.
fn write(bench: &mut Bench, regions: impl IntoIterator<Item = u64>) -> usize {
    let mut out = Vec::new();
    for region in regions {
        out.extend(
            bench
                .write(1, view(1, 0), ByteRange::new(region * REGION, 4096), 7)
                .1,
        );
    }
    let waited = disk(&bench.stored());
    for (op, _) in disk(&out).iter().chain(&waited) {
        bench.disk_done(*op, Ok(None));
    }
    waited.len()
}

fn clean(bench: &mut Bench, regions: impl IntoIterator<Item = u64>) {
    let listed = regions.into_iter().map(|region| u32::try_from(region).unwrap());
    let header = bench.header(Kind::Clean, view(1, 0));
    bench.request(
        1,
        header,
        Body::Bytes(listed.flat_map(u32::to_le_bytes).collect()),
    );
}

fn wait(bench: &mut Bench, seconds: u64) {
    for _ in 0..seconds {
        bench.tick(1000);
        bench.stored();
    }
}

/// Returns the number of regions that a repair would cover if the replica crashed now.
fn dirty_on_disk(bench: &Bench) -> u64 {
    Bench::load(bench.meta.clone(), cache(2), bench.now)
        .replica
        .dirty_regions()
}

#[test]
fn random_writes_over_64_gib_stop_waiting_for_dirty_bits() {
    let mut bench = opened(64 * GIB);
    let mut seed = 1_u64;
    let mut random = || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        seed >> 48
    };
    // Each round has five seconds of 1,000 writes. Then the regions of the round before it are cleaned.
    let mut previous = BTreeSet::new();
    let mut waits = Vec::new();
    for _ in 0..6 {
        let (mut written, mut waited) = (BTreeSet::new(), 0);
        for _ in 0..100 {
            let regions: Vec<u64> = (0..50).map(|_| random()).collect();
            written.extend(regions.iter().copied());
            bench.tick(50);
            waited += write(&mut bench, regions);
        }
        clean(&mut bench, previous.difference(&written).copied());
        previous = written;
        waits.push(waited);
    }
    assert!(waits[3..].iter().all(|waited| *waited < 50), "{waits:?}");
    assert!(
        bench.replica.dirty_regions() < 10 * GIB,
        "an engine crash repairs only written regions"
    );
    clean(&mut bench, previous);
    wait(&mut bench, 11);
    assert_eq!((dirty_on_disk(&bench), bench.replica.deadline()), (0, None));
}

#[test]
fn sequential_writer_waits_only_at_its_start() {
    let mut bench = opened(GIB);
    let waited: usize = (0..GIB).map(|region| write(&mut bench, [region])).sum();
    assert_eq!(waited, 4);
}

#[test]
fn few_or_distant_writes_hold_no_extent() {
    for (count, distance) in [(63, 22), (300, 200)] {
        let mut bench = opened(64 * GIB);
        write(&mut bench, (0..count).map(|index| index * distance));
        assert_eq!(dirty_on_disk(&bench), count);
    }
}

#[test]
fn slow_scattered_writer_rarely_waits_and_its_extents_end_with_it() {
    let (mut bench, mut rng) = (opened(32 * GIB), Rng::new(1));
    // 150 writes per second for three minutes. A region is cleaned after 8 s.
    let (mut recent, mut waited) = (VecDeque::new(), 0);
    for _ in 0..180 {
        let regions: Vec<u64> = (0..150).map(|_| rng.below(32 * GIB)).collect();
        for region in &regions {
            bench.tick(6);
            waited += write(&mut bench, [*region]);
        }
        bench.tick(100);
        recent.push_back(regions);
        if recent.len() > 8 {
            clean(&mut bench, recent.pop_front().unwrap());
        }
    }
    assert!(waited < 180 * 150 / 50, "{waited}");
    clean(&mut bench, recent.into_iter().flatten());
    // One extent stays busy. It keeps the others of its group for a minute, and no other group.
    for (seconds, held) in [(11, 8 * 64), (50, 64)] {
        for _ in 0..seconds {
            write(&mut bench, [0]);
            wait(&mut bench, 1);
        }
        assert_eq!(dirty_on_disk(&bench), held);
    }
}

#[test]
fn held_extents_stay_within_the_budget() {
    let mut bench = opened(GIB);
    bench.replica.set_hold_policy(HoldPolicy {
        max_extents: 3,
        ..HoldPolicy::default()
    });
    let written = |extents: Range<u64>| extents.flat_map(|extent| extent * 64..extent * 64 + 4);
    write(&mut bench, written(0..8));
    clean(&mut bench, written(0..8));
    wait(&mut bench, 2);
    assert_eq!(dirty_on_disk(&bench), 3 * 64);
    wait(&mut bench, 9);
    write(&mut bench, written(8..9));
    assert_eq!(dirty_on_disk(&bench), 64, "idle extents must make room");
}

#[test]
fn released_extent_keeps_only_the_bits_of_dirty_regions() {
    let mut bench = opened(GIB);
    write(&mut bench, 0..4);
    assert_eq!(write(&mut bench, [20]), 0);
    clean(&mut bench, 0..4);
    wait(&mut bench, 11);
    assert_eq!(dirty_on_disk(&bench), 1);
    assert_eq!(write(&mut bench, [20]), 0);
    assert_eq!(write(&mut bench, [0, 21]), 2);
}

#[test]
fn shutdown_releases_held_extents() {
    let mut bench = opened(GIB);
    write(&mut bench, 0..4);
    clean(&mut bench, []);
    wait(&mut bench, 1);
    assert_eq!(dirty_on_disk(&bench), 0);
}

#[test]
fn closing_keeps_only_the_bits_of_dirty_regions() {
    let mut bench = opened(GIB);
    write(&mut bench, 0..5);
    clean(&mut bench, 0..3);
    assert_eq!(dirty_on_disk(&bench), 64);
    bench.step(stor_replication::replica::Event::Closing);
    bench.stored();
    assert_eq!(dirty_on_disk(&bench), 2);
}

#[test]
fn bits_are_cleared_while_others_are_being_set() {
    let mut bench = opened(GIB);
    write(&mut bench, [0]);
    clean(&mut bench, [0]);
    bench.now = bench.now + std::time::Duration::from_secs(1);
    bench.write(1, view(1, 0), ByteRange::new(100 * REGION, 4096), 7);
    assert_eq!(bench.replica.dirty_regions(), 1);
}

#[test]
fn engine_flushes_a_busy_volume_at_most_every_five_seconds() {
    let mut large = row(&[A, B], &[], 1);
    large.size = 64 * GIB * REGION;
    let mut rig = Rig::new(large, true, None);
    rig.info
        .values_mut()
        .for_each(|info| info.size = 64 * GIB * REGION);
    let (flushes, cleaned) = (std::cell::Cell::new(0), std::cell::Cell::new(0));
    // A thousand writes per second for 20 s, each to another region, and then 12 s without any.
    for step in 0..320 {
        for region in (step * 100..(step + 1) * 100).filter(|region| *region < 20_000) {
            rig.write(region, ByteRange::new(region * REGION, 4096));
        }
        rig.run_if(100, |sent| {
            match sent.header.kind {
                Kind::Flush if sent.replica == A => flushes.set(flushes.get() + 1),
                Kind::Clean if sent.replica == A => cleaned.set(cleaned.get() + sent.body.bytes().len() / 4),
                _ => {}
            }
            true
        });
    }
    assert!(flushes.get() <= 5, "{flushes:?}");
    assert_eq!(cleaned.get(), 20_000);
}
