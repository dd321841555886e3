//! The choice of the one member that converts its catalogue, without I/O.
//!
//! It takes the position of every voter. A majority would not do: two members that each see another majority would
//! both convert, and the missing one may have applied the most.

use serde::{Deserialize, Serialize};

use crate::PeerInfo;
use crate::type_config::{LogId, StoredMembership};

/// What a member that waits for the conversion tells the others.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) id: u64,
    pub(super) incarnation: String,
    /// The last entry in its catalogue. `None` if its log does not continue from there.
    pub(super) applied: Option<LogId>,
    /// The newest membership that it knows.
    pub(super) membership: StoredMembership,
}

/// Who converts.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// These voters have not told their positions.
    Open(Vec<PeerInfo>),
    /// This voter has applied the most.
    Member(PeerInfo),
    /// No voter has a catalogue.
    Nobody,
}

/// Chooses among the voters of `membership`.
pub(super) fn choose(membership: &StoredMembership, positions: &[Position]) -> Choice {
    let membership = membership.membership();
    let (mut missing, mut candidates) = (Vec::new(), Vec::new());
    for record in membership.voter_ids().filter_map(|id| membership.get_node(&id)) {
        let is_its = |one: &&Position| one.id == record.peer.id && one.incarnation == record.incarnation;
        match positions.iter().find(is_its) {
            Some(position) => candidates.extend(position.applied.map(|last| (last, &record.peer))),
            None => missing.push(record.peer.clone()),
        }
    }
    if !missing.is_empty() {
        return Choice::Open(missing);
    }
    let best = candidates.into_iter().max_by_key(|(last, peer)| (*last, peer.id));
    best.map_or(Choice::Nobody, |(_, peer)| Choice::Member(peer.clone()))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::peer::MemberRecord;
    use crate::type_config::{Membership, log_id};

    fn peer(id: u64) -> PeerInfo {
        PeerInfo {
            id,
            ..PeerInfo::default()
        }
    }

    /// Chooses among the voters 1 to 3 and the learner 4, from IDs with their incarnations and applied indexes.
    fn choice(told: &[(u64, &str, Option<u64>)]) -> Choice {
        let record = |id| MemberRecord {
            peer: peer(id),
            incarnation: "a".into(),
        };
        let nodes: BTreeMap<_, _> = (1..=4).map(|id| (id, record(id))).collect();
        let members = Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap();
        let membership = StoredMembership::new(None, members);
        let position = |&(id, incarnation, applied): &(u64, &str, Option<u64>)| Position {
            id,
            incarnation: incarnation.into(),
            applied: applied.map(|index| log_id(1, index)),
            membership: membership.clone(),
        };
        choose(&membership, &told.iter().map(position).collect::<Vec<_>>())
    }

    #[test]
    fn voter_that_has_applied_the_most_converts() {
        let told = [
            (1, "a", Some(9)),
            (2, "a", Some(7)),
            (3, "a", None),
            (4, "a", Some(10)),
        ];
        assert_eq!(choice(&told), Choice::Member(peer(1)));
        assert_eq!(choice(&told[..3]), Choice::Member(peer(1)));
    }

    #[test]
    fn tie_is_decided_alike_in_any_order() {
        let mut told = [(1, "a", Some(9)), (2, "a", Some(9)), (3, "a", Some(7))];
        assert_eq!(choice(&told), Choice::Member(peer(2)));
        told.reverse();
        assert_eq!(choice(&told), Choice::Member(peer(2)));
    }

    #[test]
    fn majority_is_not_enough_and_a_new_log_does_not_stand_in() {
        let told = [(1, "a", Some(9)), (2, "a", Some(9)), (3, "b", Some(1))];
        assert_eq!(choice(&told[..2]), Choice::Open(vec![peer(3)]));
        assert_eq!(choice(&told), Choice::Open(vec![peer(3)]));
    }

    #[test]
    fn nobody_converts_without_a_catalogue() {
        assert_eq!(
            choice(&[(1, "a", None), (2, "a", None), (3, "a", None)]),
            Choice::Nobody
        );
    }
}
