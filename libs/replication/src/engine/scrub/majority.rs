//! Majority vote of a scrub: determines the authoritative replica for each sector in which replicas differ.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::digest::Unit;
use crate::ids::ReplicaId;
use crate::range::{ByteRange, SECTOR};
use crate::scrub::Finding;

/// The replicas that could read a sector, grouped by its digest.
type Groups = BTreeMap<Unit, Vec<ReplicaId>>;

/// The majority content of a sector at its first comparison.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) struct Majority {
    content: Unit,
    agreeing: u8,
    readable: u8,
}

/// The recorded majorities, by sector offset.
pub(in crate::engine) type Majorities = BTreeMap<u64, Majority>;

/// Records the majority content of each finding in `range` that has a clear majority. Keeps existing entries.
pub(in crate::engine) fn record_majorities(
    majorities: &mut Majorities,
    range: ByteRange,
    digests: &BTreeMap<ReplicaId, Vec<Unit>>,
    found: &[Finding],
) {
    for finding in found.iter().filter(|finding| finding.has_majority()) {
        let Some(units) = finding.authoritative.and_then(|source| digests.get(&source)) else {
            continue;
        };
        for sector in finding.range().units(SECTOR) {
            let offset = sector * SECTOR;
            let index = usize::try_from((offset - range.offset) / SECTOR).unwrap_or(usize::MAX);
            if let Some(content) = units.get(index) {
                majorities.entry(offset).or_insert(Majority {
                    content: *content,
                    agreeing: finding.agreeing,
                    readable: finding.readable,
                });
            }
        }
    }
}

/// Returns the extents of `range` in which the per-sector `digests` differ or a replica cannot read. Adjacent
/// sectors with the same result are merged.
///
/// `preferred` is the replica that wins a tie, normally the one that serves reads. Content recorded in
/// `majorities` stays authoritative as long as any replica holds it, even if the others have changed.
pub(in crate::engine) fn findings(
    range: ByteRange,
    digests: &BTreeMap<ReplicaId, Vec<Unit>>,
    preferred: Option<ReplicaId>,
    majorities: &Majorities,
) -> Vec<Finding> {
    let sectors = usize::try_from(range.len / SECTOR).unwrap_or(0);
    let mut found: Vec<Finding> = Vec::new();
    for sector in 0..sectors {
        let offset = range.offset + sector as u64 * SECTOR;
        let Some(next) = vote(offset, sector, digests, preferred, majorities.get(&offset)) else {
            continue;
        };
        match found.last_mut() {
            Some(last) if continues(last, &next) => last.length += next.length,
            _ => found.push(next),
        }
    }
    found
}

fn continues(last: &Finding, next: &Finding) -> bool {
    let (offset, length) = (last.offset, last.length);
    offset + length == next.offset
        && *last
            == Finding {
                offset,
                length,
                ..next.clone()
            }
}

/// Votes on one sector. Returns `None` if all replicas can read it and agree.
//= docs/dev/replication.md#C2
fn vote(
    offset: u64,
    sector: usize,
    digests: &BTreeMap<ReplicaId, Vec<Unit>>,
    preferred: Option<ReplicaId>,
    recorded: Option<&Majority>,
) -> Option<Finding> {
    let (mut groups, mut unreadable) = (Groups::new(), Vec::new());
    for (replica, units) in digests {
        match units.get(sector) {
            Some(Unit::Unreadable) | None => unreadable.push(*replica),
            Some(unit) => groups.entry(*unit).or_default().push(*replica),
        }
    }
    if groups.len() < 2 && unreadable.is_empty() {
        return None;
    }
    let readable = groups.values().map(Vec::len).sum::<usize>();
    let has_preferred = |group: &Vec<ReplicaId>| preferred.is_some_and(|choice| group.contains(&choice));
    let count = |group: &Vec<ReplicaId>| {
        if mutation!(ScrubMinority) {
            usize::MAX - group.len()
        } else {
            group.len()
        }
    };
    let recorded_group = recorded.and_then(|recorded| Some((groups.get(&recorded.content)?, recorded)));
    let largest = groups.values().max_by_key(|group| {
        (
            count(group),
            has_preferred(group),
            Reverse(group.first().copied()),
        )
    });
    let best = recorded_group.map(|(group, _)| group).or(largest);
    let mismatched = groups
        .values()
        .filter(|group| Some(*group) != best)
        .flatten()
        .copied()
        .collect();
    let authoritative = best.and_then(|group| {
        preferred
            .filter(|_| has_preferred(group))
            .or(group.first().copied())
    });
    let saturating_u8 = |count: usize| u8::try_from(count).unwrap_or(u8::MAX);
    Some(Finding {
        offset,
        length: SECTOR,
        mismatched,
        unreadable,
        authoritative,
        agreeing: recorded_group.map_or_else(
            || saturating_u8(best.map_or(0, Vec::len)),
            |(_, recorded)| recorded.agreeing,
        ),
        readable: recorded_group.map_or_else(|| saturating_u8(readable), |(_, recorded)| recorded.readable),
    })
}

#[cfg(test)]
#[allow(clippy::indexing_slicing, reason = "tests")]
mod tests {
    use super::*;

    const fn id(number: u32) -> ReplicaId {
        ReplicaId(number)
    }

    fn digests_of(each: &[(u32, &[u8])]) -> BTreeMap<ReplicaId, Vec<Unit>> {
        let unit = |byte: &u8| match byte {
            255 => Unit::Unreadable,
            byte => Unit::of(&[*byte]),
        };
        each.iter()
            .map(|(replica, bytes)| (id(*replica), bytes.iter().map(unit).collect()))
            .collect()
    }

    fn single_finding(each: &[(u32, &[u8])], preferred: Option<u32>) -> Finding {
        let found = findings(
            ByteRange::new(SECTOR, SECTOR),
            &digests_of(each),
            preferred.map(ReplicaId),
            &Majorities::new(),
        );
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].range(), ByteRange::new(SECTOR, SECTOR));
        found[0].clone()
    }

    #[test]
    fn majority_wins_over_preferred_replica() {
        let found = single_finding(&[(1, &[7]), (2, &[8]), (3, &[8])], Some(1));
        assert_eq!(
            (found.authoritative, found.mismatched.clone()),
            (Some(id(2)), vec![id(1)])
        );
        assert!(found.has_majority());
        assert_eq!((found.agreeing, found.readable), (2, 3));
    }

    #[test]
    fn tie_goes_to_preferred_replica_then_lowest_id() {
        let found = single_finding(&[(1, &[7]), (2, &[8])], Some(2));
        assert_eq!(
            (found.authoritative, found.mismatched.clone()),
            (Some(id(2)), vec![id(1)])
        );
        assert!(!found.has_majority());
        let found = single_finding(&[(1, &[7]), (2, &[8])], None);
        assert_eq!(
            (found.authoritative, found.mismatched.clone()),
            (Some(id(1)), vec![id(2)])
        );
        let found = single_finding(&[(1, &[7]), (2, &[8]), (3, &[9])], Some(3));
        assert_eq!((found.authoritative, found.mismatched.len()), (Some(id(3)), 2));
        assert!(!found.has_majority());
    }

    #[test]
    fn unreadable_replica_does_not_vote() {
        let found = single_finding(&[(1, &[255]), (2, &[8])], Some(1));
        assert_eq!(
            (found.authoritative, found.unreadable.clone()),
            (Some(id(2)), vec![id(1)])
        );
        assert_eq!(found.mismatched.first(), None);
        assert!(
            !found.has_majority(),
            "a single readable replica is not a majority"
        );
        assert!(
            !found.may_change_on_retry(),
            "a retry cannot produce a majority among two replicas"
        );
        let found = single_finding(&[(1, &[255]), (2, &[8]), (3, &[8])], Some(1));
        assert!(found.has_majority());
        let found = single_finding(&[(1, &[255]), (2, &[255])], Some(1));
        assert_eq!((found.authoritative, found.unreadable.len()), (None, 2));
        assert!(!found.has_majority());
    }

    #[test]
    fn unreadable_replicas_may_change_the_vote_on_retry() {
        for contents in [[255, 255, 8], [255, 7, 8]] {
            let [a, b, c] = &contents;
            let found = single_finding(
                &[
                    (1, std::slice::from_ref(a)),
                    (2, std::slice::from_ref(b)),
                    (3, std::slice::from_ref(c)),
                ],
                Some(3),
            );
            assert_eq!(found.authoritative, Some(id(3)));
            assert!(found.may_change_on_retry() && !found.has_majority());
        }
        let found = single_finding(&[(1, &[255]), (2, &[255]), (3, &[255])], Some(3));
        assert!(!found.may_change_on_retry(), "no replica is readable");
    }

    #[test]
    fn recorded_majority_wins_while_a_replica_holds_it() {
        let range = ByteRange::new(SECTOR, SECTOR);
        let mut majorities = Majorities::new();
        let first = digests_of(&[(1, &[7]), (2, &[8]), (3, &[8])]);
        let found = findings(range, &first, Some(id(1)), &majorities);
        record_majorities(&mut majorities, range, &first, &found);
        // One replica of the majority was resynced from the corrupt replica.
        let then = digests_of(&[(1, &[7]), (2, &[8]), (3, &[7])]);
        let found = findings(range, &then, Some(id(1)), &majorities);
        assert_eq!(
            (found[0].authoritative, found[0].mismatched.as_slice()),
            (Some(id(2)), [id(1), id(3)].as_slice())
        );
        assert!(found[0].has_majority());
        // The recorded majority is not overwritten.
        record_majorities(&mut majorities, range, &then, &found);
        // After a write, no replica holds the recorded content, so the current majority wins.
        let now = digests_of(&[(1, &[9]), (2, &[9]), (3, &[7])]);
        assert_eq!(findings(range, &now, None, &majorities)[0].mismatched, [id(3)]);
    }

    #[test]
    fn adjacent_sectors_with_same_result_are_merged() {
        let digests = digests_of(&[(1, &[1, 2, 3, 4, 5, 6]), (2, &[1, 0, 0, 4, 255, 0])]);
        let found = findings(ByteRange::new(0, 6 * SECTOR), &digests, None, &Majorities::new());
        let ranges: Vec<(u64, u64)> = found
            .iter()
            .map(|finding| (finding.offset / SECTOR, finding.length / SECTOR))
            .collect();
        assert_eq!(ranges, [(1, 2), (4, 1), (5, 1)]);
    }
}
