//= docs/dev/replication.md#R10
//! The cost of out-of-sync maps follows their contents and not the size of the volume.

use std::convert::Infallible;

use stor_replication::bitmap::Bitmap;
use stor_replication::body::Body;
use stor_replication::ids::ConfigSeq;
use stor_replication::metadata_format::{BITS, PageId, encode_page};
use stor_replication::range::{BLOCK, ByteRange, REGION};
use stor_replication::replica::{DiskError, Event, Metadata};
use stor_replication::wire::Kind;

use super::bench::{A, B, Bench, VOLUME, cache, disk, view};

const SIZE: u64 = 8 << 30;

fn write(bench: &mut Bench, config: u64, block: u64) {
    bench.write(1, view(1, config), ByteRange::new(block * BLOCK, 4096), 7);
    let out = bench.stored();
    bench.disk_done(disk(&out)[0].0, Ok(None));
}

/// Declares all regions clean and starts the batch that stores the out-of-sync maps.
fn clean(bench: &mut Bench, config: u64) {
    let clean = bench.header(Kind::Clean, view(1, config));
    bench.request(1, clean, Body::None);
    bench.tick(2000);
}

/// Returns the blocks in B's map after a restart. The map starts at `config`.
fn stored_blocks(mut bench: Bench, config: u64) -> Vec<u64> {
    bench.stored();
    let mut bench = bench.restart(cache(1));
    let absent = (B, ConfigSeq(config));
    bench.open(2, view(2, config), &[absent]);
    let mut map = Bitmap::new(SIZE / BLOCK);
    map.or_bytes(0, &bench.map(2, view(2, config), Some(absent)).unwrap());
    map.iter().collect()
}

#[test]
fn loading_reads_no_unused_map() {
    let size = 16 << 40;
    let bench = Bench::with_size(size);
    let mut offsets = Vec::new();
    let mut read = |offset, _| {
        offsets.push(offset);
        Ok::<_, Infallible>(bench.meta.get(&offset).cloned().unwrap_or_default())
    };
    Metadata::load(VOLUME, A, &mut read).unwrap();
    assert_eq!(offsets.len() as u64, 1 + (size / REGION).div_ceil(BITS));
    assert!(
        offsets
            .iter()
            .all(|at| *at < PageId::OutOfSync(0, 0).offset(false))
    );
}

#[test]
fn new_map_writes_only_the_pages_with_set_bits() {
    let mut bench = Bench::with_size(16 << 40);
    bench.open(1, view(1, 0), &[]);
    write(&mut bench, 0, 5000 * BITS);
    bench.store_view(1, view(1, 1), &[(B, ConfigSeq(1))]);
    let written = bench.meta.range(PageId::OutOfSync(0, 0).offset(false)..);
    assert_eq!(written.count(), 4, "both copies of pages 0 and 5000");
}

#[test]
fn dropped_map_is_erased() {
    for restart in [false, true] {
        let mut bench = Bench::with_size(SIZE);
        bench.open(1, view(1, 0), &[]);
        bench.store_view(1, view(1, 1), &[(B, ConfigSeq(1))]);
        write(&mut bench, 1, 2 * BITS);
        clean(&mut bench, 1);
        bench.stored();
        if restart {
            bench = bench.restart(cache(1));
            bench.open(1, view(1, 1), &[(B, ConfigSeq(1))]);
        }
        bench.store_view(1, view(1, 2), &[]);
        bench.store_view(1, view(1, 3), &[(B, ConfigSeq(3))]);
        assert_eq!(stored_blocks(bench, 3), [0_u64; 0]);
    }
}

#[test]
fn map_that_did_not_fit_in_the_pool_is_not_erased() {
    let mut bench = Bench::with_size(SIZE);
    bench.open(1, view(1, 0), &[]);
    bench.store_view(1, view(1, 1), &[(B, ConfigSeq(1))]);
    write(&mut bench, 1, 2 * BITS);
    clean(&mut bench, 1);
    let page = PageId::OutOfSync(0, 2);
    assert!(
        bench
            .pending
            .pop_front()
            .unwrap()
            .iter()
            .any(|stored| stored.id == page)
    );
    bench.step(Event::PagesStored {
        result: Err(DiskError::NoSpace),
    });
    bench.tick(2000);
    bench.stored();
    assert!(!bench.meta.contains_key(&page.offset(false)));
}

/// Release 0.1.0 did not erase dropped maps.
#[test]
fn new_page_replaces_both_copies_from_an_older_map() {
    for fail_first in [false, true] {
        let mut bench = Bench::with_size(SIZE);
        let page = PageId::OutOfSync(0, 2);
        for seq in [100, 101] {
            let old = encode_page(page, VOLUME, A, seq, &[1]);
            bench.meta.insert(page.offset(seq % 2 == 1), old.to_vec());
        }
        let mut bench = bench.restart(cache(1));
        bench.open(1, view(1, 0), &[]);
        bench.store_view(1, view(1, 1), &[(B, ConfigSeq(1))]);
        write(&mut bench, 1, 2 * BITS + 40);
        clean(&mut bench, 1);
        if fail_first {
            bench.pending.clear();
            bench.step(Event::PagesStored {
                result: Err(DiskError::Transient),
            });
            bench.tick(2000);
        }
        assert_eq!(stored_blocks(bench, 1), [2 * BITS + 40]);
    }
}
