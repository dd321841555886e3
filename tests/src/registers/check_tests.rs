//! Tests of the checker: histories that it must reject, histories that it must accept, and a comparison with
//! an exhaustive search on many small random histories.

#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use super::*;

fn write(value: u64, begun: u64, ended: u64) -> Operation {
    Operation {
        kind: Kind::Write,
        value,
        begun,
        ended: (ended > 0).then_some(ended),
        fenced_at: None,
        client: 1,
    }
}

fn read(value: u64, begun: u64, ended: u64) -> Operation {
    Operation {
        kind: Kind::Read,
        ..write(value, begun, ended)
    }
}

/// End time that marks an operation without a response.
const NEVER: u64 = 0;

/// A write through an old engine whose successor first responded at `fenced_at`.
fn old_write(value: u64, begun: u64, ended: u64, fenced_at: u64) -> Operation {
    Operation {
        fenced_at: Some(fenced_at),
        ..write(value, begun, ended)
    }
}

fn assert_rejected(history: &[Operation], expected: &str) {
    let violation = check(history).unwrap_err();
    assert!(violation.message.contains(expected), "{violation:?}");
    assert_ne!(violation.proof.len(), 0);
}

#[test]
fn lost_write_is_rejected() {
    assert_rejected(&[write(1, 1, 2), read(0, 3, 4)], "continuously held");
    assert_rejected(
        &[write(1, 1, 2), write(2, 3, 4), read(1, 5, 6)],
        "continuously held",
    );
    // Only the last read reveals that the second write was lost.
    assert_rejected(
        &[write(1, 1, 2), read(1, 3, 4), write(2, 5, 6), read(1, 7, 8)],
        "continuously held",
    );
}

#[test]
fn stale_read_is_rejected() {
    // The stale read starts after the newer value was read, although the newer write has not completed.
    assert_rejected(
        &[write(1, 1, 2), write(2, 3, 20), read(2, 4, 5), read(1, 6, 7)],
        "continuously held",
    );
    assert_rejected(
        &[write(1, 1, 2), write(2, 3, NEVER), read(2, 4, 5), read(1, 6, 7)],
        "continuously held",
    );
}

#[test]
fn write_that_disappears_and_reappears_is_rejected() {
    // A phantom write: it is read, disappears, and is read again.
    assert_rejected(
        &[
            write(1, 1, 2),
            write(2, 3, NEVER),
            read(1, 4, 5),
            read(2, 6, 7),
            read(1, 8, 9),
            read(2, 10, 11),
        ],
        "overlapping",
    );
    // Two engines serve at once, each with a write that the other lacks.
    assert_rejected(
        &[
            write(1, 1, 4),
            write(2, 2, 5),
            read(1, 6, 7),
            read(2, 8, 9),
            read(1, 10, 11),
        ],
        "overlapping",
    );
}

#[test]
fn future_reads_unknown_values_and_duplicate_writes_are_rejected() {
    assert_rejected(&[read(1, 1, 2), write(1, 3, 4)], "before it was written");
    assert_rejected(&[read(7, 1, 2)], "never written");
    assert_rejected(&[write(1, 1, 2), write(1, 3, 4)], "2 times");
}

#[test]
fn linearizable_histories_are_accepted() {
    check(&[]).unwrap();
    check(&[read(0, 1, 2), write(1, 3, 4), read(1, 5, 6)]).unwrap();
    // A read that is concurrent with a write may return the old or the new value.
    check(&[write(1, 1, 10), read(0, 2, 3), read(1, 4, 5)]).unwrap();
    // An unacknowledged write may take effect at any time, or never.
    check(&[write(1, 1, NEVER), read(0, 2, 3), read(0, 4, 5)]).unwrap();
    check(&[write(1, 1, NEVER), read(0, 2, 3), read(1, 4, 5), read(1, 6, 7)]).unwrap();
    // It may even take effect after a later write.
    check(&[write(1, 1, NEVER), write(2, 2, 3), read(2, 4, 5), read(1, 6, 7)]).unwrap();
    check(&[write(1, 1, 2), read(9, 3, NEVER)]).unwrap();
}

#[test]
fn write_of_fenced_engine_must_not_appear_after_takeover() {
    // The write reaches only one replica, which is disconnected. The volume is taken over, written and read,
    // and then the replica reconnects.
    assert_rejected(
        &[
            old_write(1, 1, NEVER, 4),
            write(2, 3, 4),
            read(2, 5, 6),
            read(1, 7, 8),
        ],
        "overlapping",
    );
    // The volume is only written, after an earlier response of the new engine.
    assert_rejected(
        &[old_write(1, 1, NEVER, 2), write(2, 3, 4), read(1, 5, 6)],
        "continuously held",
    );
    // A read after the takeover has already shown that the write is absent.
    assert_rejected(
        &[old_write(1, 1, NEVER, 2), read(0, 3, 4), read(1, 5, 6)],
        "overlapping",
    );
    // The write is sent after the new engine's first response, yet it is acknowledged or read.
    assert_rejected(&[old_write(1, 3, 4, 2)], "fenced engine");
    assert_rejected(&[old_write(1, 3, NEVER, 2), read(1, 4, 5)], "fenced engine");
}

#[test]
fn write_before_takeover_may_or_may_not_take_effect() {
    check(&[old_write(1, 1, NEVER, 2), read(1, 3, 4), write(2, 5, 6)]).unwrap();
    check(&[
        old_write(1, 1, NEVER, 2),
        read(0, 3, 4),
        write(2, 5, 6),
        read(2, 7, 8),
    ])
    .unwrap();
    // All replicas had the write, and the old engine was slow to acknowledge it.
    check(&[old_write(1, 1, 6, 2), write(2, 3, 4), read(2, 5, 7)]).unwrap();
    check(&[old_write(1, 3, NEVER, 2)]).unwrap();
}

#[test]
fn zeroing_takes_effect_once_and_only_after_its_request() {
    let zero = |begun, ended| write(ZEROED, begun, ended);
    check(&[
        read(0, 1, 2),
        write(1, 3, 4),
        read(1, 5, 6),
        zero(7, 8),
        read(0, 9, 10),
    ])
    .unwrap();
    check(&[write(1, 1, 2), zero(3, NEVER), read(1, 4, 5), read(0, 6, 7)]).unwrap();
    // A read of zeroes that is concurrent with both writes can be ordered before or after them.
    check(&[
        write(1, 1, 10),
        zero(2, 11),
        read(0, 3, 4),
        read(1, 5, 6),
        read(0, 7, 8),
    ])
    .unwrap();
    assert!(check(&[write(1, 1, 2), read(0, 3, 4), zero(5, 6)]).is_err());
    assert!(check(&[write(1, 1, 2), zero(3, 4), read(1, 5, 6)]).is_err());
    assert!(check(&[write(1, 1, 2), zero(3, 4), write(2, 5, 6), read(0, 7, 8)]).is_err());
    assert!(check(&[write(1, 1, 2), zero(3, NEVER), read(0, 4, 5), read(1, 6, 7)]).is_err());
}

/// Searches exhaustively for a valid order. `now` is the earliest time at which the next operation can take
/// effect.
fn search(operations: &[Operation], done: u32, value: u64, now: u64) -> bool {
    let pending = |index: usize| done & (1 << index) == 0;
    // Completed operations must appear in the order; the others may be omitted.
    let required =
        (0..operations.len()).filter(|index| pending(*index) && operations[*index].ended.is_some());
    let first_end = required.filter_map(|index| operations[index].ended).min();
    let Some(first_end) = first_end else {
        return true;
    };
    (0..operations.len()).any(|index| {
        let operation = operations[index];
        let (done, now) = (done | 1 << index, now.max(operation.begun));
        pending(index)
            && operation.begun <= first_end
            && operation.fenced_at.is_none_or(|fenced_at| now <= fenced_at)
            && match operation.kind {
                Kind::Write if operation.value == ZEROED => search(operations, done, UNWRITTEN, now),
                Kind::Write => search(operations, done, operation.value, now),
                Kind::Read => operation.value == value && search(operations, done, value, now),
            }
    })
}

/// A random history of up to seven operations, which may or may not be linearizable.
fn random_history(state: &mut u64) -> Vec<Operation> {
    let mut next = |below: u64| {
        *state ^= *state << 13;
        *state ^= *state >> 7;
        *state ^= *state << 17;
        (*state >> 11) % below
    };
    let mut times: Vec<u64> = (1..=20).collect();
    for index in (1..times.len()).rev() {
        times.swap(index, usize::try_from(next(index as u64 + 1)).unwrap());
    }
    let count = 2 + next(6);
    let writes = 1 + next(3);
    let zeroing = next(2) == 0;
    (0..count)
        .map(|number| {
            let (one, other) = (times.pop().unwrap(), times.pop().unwrap());
            let (begun, ended) = (one.min(other), one.max(other));
            if number < writes {
                let value = if number == 1 && zeroing {
                    ZEROED
                } else {
                    number + 1
                };
                let ended = if next(4) == 0 { NEVER } else { ended };
                // The fence time is unique, like all other timestamps.
                let fenced_at = (next(3) == 0).then(|| times.pop()).flatten();
                Operation {
                    fenced_at,
                    ..write(value, begun, ended)
                }
            } else {
                let value = next(writes + 1);
                read(if zeroing && value == 2 { 0 } else { value }, begun, ended)
            }
        })
        .collect()
}

#[test]
fn checker_agrees_with_exhaustive_search() {
    let mut state = 0x5eed;
    let (mut accepted, mut rejected) = (0, 0);
    for _ in 0..200_000 {
        let history = random_history(&mut state);
        let found = check(&history);
        let expected = search(&history, 0, UNWRITTEN, 0);
        assert_eq!(found.is_ok(), expected, "{found:?}\n{history:#?}");
        if expected {
            accepted += 1;
        } else {
            rejected += 1;
        }
    }
    assert!(
        accepted > 20_000 && rejected > 20_000,
        "{accepted} accepted, {rejected} rejected"
    );
}
