#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use super::super::rng::Survival;
use super::*;

/// Simulates power losses with many seeds and returns the distinct results of `observe`.
fn possible_outcomes<T: PartialEq>(content: &Content, observe: impl Fn(&Content) -> T) -> Vec<T> {
    let mut outcomes = Vec::new();
    for seed in 0..400 {
        let mut cut = content.clone();
        cut.lose_power(&mut LossRng::with_survival(seed, Survival::Percent(50)), false);
        let found = observe(&cut);
        if !outcomes.contains(&found) {
            outcomes.push(found);
        }
    }
    outcomes
}

fn block(byte: u8) -> Vec<u8> {
    vec![byte; SIZE]
}

/// Returns the first byte of each of the first eight blocks.
fn first_bytes(content: &Content) -> Vec<u8> {
    let bytes = content.read(0, 8 * BLOCK);
    bytes.chunks(SIZE).map(|block| block[0]).collect()
}

#[test]
fn synced_blocks_and_any_subset_of_unsynced_blocks_survive() {
    let mut content = Content::default();
    content.write(0, &[block(1), block(1), block(1)].concat());
    content.sync();
    content.write(0, &[block(2), block(2)].concat());
    assert_eq!(first_bytes(&content), [2, 2, 1]);
    let mut outcomes = possible_outcomes(&content, first_bytes);
    outcomes.sort();
    assert_eq!(outcomes, [[1, 1, 1], [1, 2, 1], [2, 1, 1], [2, 2, 1]]);
    content.sync();
    assert_eq!(possible_outcomes(&content, first_bytes), [[2, 2, 1]]);
}

#[test]
fn any_unsynced_version_of_block_may_survive() {
    let mut content = Content::default();
    content.write(0, &block(1));
    content.sync();
    content.write(0, &block(2));
    content.write(0, &block(3));
    let mut outcomes = possible_outcomes(&content, first_bytes);
    outcomes.sort();
    assert_eq!(outcomes, [[1], [2], [3]]);
}

#[test]
fn range_sync_does_not_sync_other_blocks() {
    let mut content = Content::default();
    content.write(0, &[block(1), block(1)].concat());
    content.sync();
    content.write(0, &block(2));
    content.write(BLOCK, &block(3));
    content.sync_range(BLOCK..2 * BLOCK);
    let mut outcomes = possible_outcomes(&content, first_bytes);
    outcomes.sort();
    assert_eq!(outcomes, [[1, 3], [2, 3]]);
}

#[test]
fn unsynced_growth_may_be_lost_and_lost_blocks_read_zero() {
    let mut content = Content::default();
    content.write(0, &block(1));
    content.write(BLOCK, &block(2));
    let mut outcomes = possible_outcomes(&content, |cut| (cut.length(), first_bytes(cut)));
    outcomes.sort();
    let expected: Vec<(u64, Vec<u8>)> = vec![
        (0, vec![]),
        (BLOCK, vec![0]),
        (BLOCK, vec![1]),
        (2 * BLOCK, vec![0, 0]),
        (2 * BLOCK, vec![0, 2]),
        (2 * BLOCK, vec![1, 0]),
        (2 * BLOCK, vec![1, 2]),
    ];
    assert_eq!(outcomes, expected);
}

#[test]
fn holes_and_truncations_survive_atomically_and_in_order() {
    let mut content = Content::default();
    content.write(0, &[block(1), block(1)].concat());
    content.sync();
    content.zero(0..2 * BLOCK, false);
    assert_eq!(content.blocks(), 0);
    content.set_length(BLOCK);
    content.write(0, &block(2));
    let mut outcomes = possible_outcomes(&content, first_bytes);
    outcomes.sort();
    // The order is: punch both blocks, truncate to one block, write. No structural change survives without
    // the earlier ones.
    assert_eq!(outcomes, [vec![0], vec![0, 0], vec![1, 1], vec![2], vec![2, 0]]);
    content.sync();
    assert_eq!(possible_outcomes(&content, first_bytes), [[2]]);
}

#[test]
fn truncated_data_does_not_reappear_when_file_grows() {
    let mut content = Content::default();
    content.write(0, &[block(1), block(1)].concat());
    content.sync();
    content.set_length(100);
    content.set_length(2 * BLOCK);
    content.sync();
    let cut = &possible_outcomes(&content, |cut| cut.read(0, 2 * BLOCK))[0];
    assert!(cut[..100].iter().all(|byte| *byte == 1) && cut[100..].iter().all(|byte| *byte == 0));
    assert_eq!(cut.len(), 2 * SIZE);
}

#[test]
fn torn_block_mixes_whole_old_and_new_sectors() {
    let mut content = Content::default();
    content.write(0, &block(1));
    content.sync();
    content.write(0, &block(2));
    let mut mixed = false;
    for seed in 0..200 {
        let mut cut = content.clone();
        cut.lose_power(&mut LossRng::with_survival(seed, Survival::Percent(50)), true);
        let bytes = cut.read(0, BLOCK);
        for sector in bytes.chunks(SECTOR) {
            assert!(sector.iter().all(|byte| *byte == sector[0]));
        }
        mixed |= bytes.contains(&1) && bytes.contains(&2);
    }
    assert!(mixed, "no block was torn");
}

#[test]
fn survival_rates_nothing_and_all_give_synced_and_current_data() {
    let mut content = Content::default();
    content.write(0, &block(1));
    content.sync();
    content.write(0, &[block(2), block(2)].concat());
    let mut nothing = content.clone();
    assert_eq!(
        nothing.lose_power(&mut LossRng::with_survival(1, Survival::Nothing), true),
        2
    );
    assert_eq!(first_bytes(&nothing), [1]);
    assert_eq!(
        content.lose_power(&mut LossRng::with_survival(1, Survival::All), true),
        0
    );
    assert_eq!(first_bytes(&content), [2, 2]);
}

#[test]
fn seek_finds_data_and_holes() {
    let mut content = Content::default();
    content.write(2 * BLOCK, &block(1));
    content.set_length(4 * BLOCK);
    assert_eq!(content.seek(0, false), Some(2 * BLOCK));
    assert_eq!(content.seek(5, true), Some(5));
    assert_eq!(content.seek(2 * BLOCK, true), Some(3 * BLOCK));
    assert_eq!(content.seek(3 * BLOCK, false), None);
    assert_eq!(content.seek(4 * BLOCK, true), None);
}

#[test]
fn unreadable_block_is_readable_after_rewrite() {
    let mut content = Content::default();
    content.write(0, &[block(1), block(1), block(1)].concat());
    content.mark_unreadable(BLOCK + 5);
    assert!(content.is_readable(0, BLOCK) && content.is_readable(2 * BLOCK, BLOCK));
    assert!(!content.is_readable(BLOCK, 1) && !content.is_readable(0, 3 * BLOCK));
    content.write(BLOCK, &block(2));
    assert!(content.is_readable(0, 3 * BLOCK));
    assert_eq!(first_bytes(&content), [1, 2, 1]);
}
