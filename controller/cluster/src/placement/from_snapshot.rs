//! Where a volume begins that is made of a snapshot: replicas share blocks with the copies in their pools. Where its rules want it
//! elsewhere, it begins at a copy all the same, and another replica takes the place of that one when it has everything.

use std::collections::BTreeSet;

use stor_catalogue::snapshot::Copy;
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::MAX_REPLICAS;

use super::{Node, Place, Refusal, Verdict, Wish, clone_spread, place};

/// The n-th of its first replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Begin {
    /// Where it is.
    pub place: Place,
    /// Whose copy it begins as; `None`: it gets everything from the others.
    pub of: Option<ReplicaId>,
    /// The one of them whose place it takes when it is in sync.
    pub replaces: Option<ReplicaId>,
}

/// Places the first replicas of a volume: one at least is made of a copy.
pub fn begin(wish: &Wish, copies: &[(ReplicaId, &Copy)], nodes: &[Node]) -> Result<Vec<Begin>, Refusal> {
    let mut verdicts = Vec::new();
    let mut usable = Vec::new();
    for (of, copy) in copies {
        match beside(wish, copy, nodes) {
            Ok(places) => usable.extend(places.into_iter().map(|place| (*of, place))),
            Err(refusal) => verdicts.extend(refusal.verdicts),
        }
    }
    let at = |(_, place): &(ReplicaId, Place)| (place.node.clone(), place.pool.clone());
    let wish = Wish {
        copies: usable.iter().map(at).collect(),
        ..wish.clone()
    };
    let places = clone_spread::place(&wish, nodes)?.places;
    let held: BTreeSet<String> = places.iter().map(|place| place.node.clone()).collect();
    let first = |place: Place| Begin {
        of: usable
            .iter()
            .find(|(_, copy)| (&copy.node, &copy.pool) == (&place.node, &place.pool))
            .map(|(of, _)| *of),
        place,
        replaces: None,
    };
    let mut begun: Vec<Begin> = places.into_iter().map(first).collect();

    let mut others: Vec<Begin> = Vec::new();
    for one in begun.iter_mut().filter(|one| one.of.is_none()) {
        let count = wish.replicas + others.len();
        // One replica per node, except on the way from one of its pools to another.
        let own = |place: &Place| place.node == one.place.node;
        let is_free = |place: &Place| {
            own(place)
                || !held.contains(&place.node) && others.iter().all(|other| other.place.node != place.node)
        };
        let free = usable.iter().filter(|(_, place)| is_free(place));
        let Some((of, place)) = free.min_by_key(|(_, place)| !own(place)) else {
            continue;
        };
        if count >= MAX_REPLICAS {
            verdicts.push(Verdict {
                node: place.node.clone(),
                pool: place.pool.clone(),
                chosen: false,
                reason: format!(
                    "it would be one replica more than {MAX_REPLICAS} until the others are in sync"
                ),
            });
            break;
        }
        one.replaces = u32::try_from(count).ok().map(ReplicaId);
        others.push(Begin {
            place: place.clone(),
            of: Some(*of),
            replaces: None,
        });
    }
    begun.extend(others);
    if begun.iter().all(|one| one.of.is_none()) {
        return Err(Refusal {
            wanted: wish.replicas,
            possible: 0,
            verdicts,
        });
    }
    Ok(begun)
}

/// Places the first replicas of a volume when no pool that has the snapshot can take one. The snapshot is copied to
/// their pools first.
pub fn begin_by_transfer(wish: &Wish, nodes: &[Node]) -> Result<Vec<Begin>, Refusal> {
    let places = clone_spread::place(wish, nodes)?.places;
    let first = |place| Begin {
        place,
        of: None,
        replaces: None,
    };
    Ok(places.into_iter().map(first).collect())
}

/// A replica beside a copy, in its pool, whatever the rules say.
fn beside(wish: &Wish, copy: &Copy, nodes: &[Node]) -> Result<Vec<Place>, Refusal> {
    let here: Vec<Node> = nodes
        .iter()
        .filter(|node| node.name == copy.node)
        .cloned()
        .collect();
    let wish = Wish {
        size: wish.size,
        replicas: 1,
        pool: Some(copy.pool.clone()),
        tenant: wish.tenant.clone(),
        ..Wish::default()
    };
    Ok(place(&wish, &here)?.places)
}
