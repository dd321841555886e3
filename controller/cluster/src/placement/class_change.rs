//! What has to be done when a volume's rules change: replicas that fit stay, each of the others is replaced by one that does,
//! and what is too many goes.

use stor_catalogue::command::{ClassWish, Placement};
use stor_catalogue::row::{Place, ReplicaPhase, Volume};
use stor_replication::ids::{Milestone, ReplicaId};
use stor_replication::volume_row::{EjectReason, Member, MemberState};

use super::further;
use super::{Asked, Node, Refusal, Wish, inventory, placed, take};

/// One thing to do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// A further replica: in the place of that one, or beside all.
    Place(Placement, Option<ReplicaId>),
    /// One too many.
    Leave(ReplicaId),
}

/// All there is to do until the volume's replicas are where its wish and its class want them.
pub fn follow(volume: &Volume, class: &ClassWish, nodes: &[Node]) -> Result<Vec<Step>, Refusal> {
    let wish = inventory::wish(&volume.wish, Some(class));
    let going = |id: &ReplicaId, member: &Member| {
        let mut places = volume.places.values();
        member.leaving || places.any(|place| place.replaces == Some(*id))
    };
    let replicas = volume.row.replicas.iter();
    let mut replicas: Vec<_> = replicas.filter(|(id, member)| !going(id, member)).collect();
    // Rather those that have everything, and of these such as are there.
    let is_there = |member: &Member| {
        let node = nodes.iter().find(|node| node.name == member.node);
        node.is_some_and(|node| node.online && node.barred.is_none())
    };
    replicas.sort_by_key(|(_, member)| (member.state != MemberState::InSync, !is_there(member)));
    let (mut stay, mut others) = (Vec::new(), Vec::new());
    for (id, member) in replicas {
        let node = nodes.iter().find(|node| node.name == member.node);
        let pool = volume.places.get(id).map_or("", |place| place.pool.as_str());
        match node.filter(|node| stay.len() < wish.replicas && fits(&wish, node, pool, &stay)) {
            Some(node) => stay.push(node),
            None => others.push(*id),
        }
    }
    let missing = wish.replicas - stay.len();

    let (mut planned, mut nodes) = (volume.clone(), nodes.to_vec());
    for id in &others {
        if let Some(member) = planned.row.replicas.get_mut(id) {
            member.leaving = true;
        }
    }
    let mut steps = Vec::new();
    let mut others = others.into_iter();
    for _ in 0..missing {
        let old = others.next();
        let placement = one(&planned, class, old, &nodes)?;
        take(&mut nodes, &placement.node, &placement.pool, volume.row.size);
        stand_in(&mut planned, &placement, old);
        steps.push(Step::Place(placement, old));
    }
    steps.extend(others.map(Step::Leave));
    Ok(steps)
}

fn fits(wish: &Wish, node: &Node, pool: &str, stay: &[&Node]) -> bool {
    let carries = |one: &super::Pool| {
        one.name == pool
            && wish.pool.as_ref().is_none_or(|wanted| *wanted == one.name)
            && wish.tags.iter().all(|tag| one.tags.contains(tag))
    };
    let agrees = |key: &Option<String>, same: bool| {
        let Some(key) = key else { return true };
        let value = node.properties.get(key).filter(|value| !value.is_empty());
        let mut others = stay.iter().map(|other| other.properties.get(key));
        value.is_some() && others.all(|other| (other == value) == same)
    };
    node.pools.iter().any(carries) && agrees(&wish.spread, false) && agrees(&wish.together, true)
}

/// Into another pool of the same node if that will do: no other node may have room, or be without a replica.
fn one(
    volume: &Volume,
    class: &ClassWish,
    old: Option<ReplicaId>,
    nodes: &[Node],
) -> Result<Placement, Refusal> {
    let held = old.and_then(|old| Some((volume.row.replicas.get(&old)?, volume.places.get(&old)?)));
    let beside = held.and_then(|(member, place)| {
        let node = nodes.iter().find(|node| node.name == member.node)?;
        let allowed = |pool: &&super::Pool| {
            pool.name != place.pool && class.pool.as_ref().is_none_or(|wanted| *wanted == pool.name)
        };
        node.pools.iter().filter(allowed).find_map(|pool| {
            let asked = Asked {
                node: Some(node.name.clone()),
                pool: Some(pool.name.clone()),
                replaces: old,
            };
            placed(further(volume, Some(class), &asked, nodes).ok()?)
        })
    });
    if let Some(beside) = beside {
        return Ok(beside);
    }
    let asked = Asked {
        replaces: old,
        ..Asked::default()
    };
    let found = further(volume, Some(class), &asked, nodes)?;
    let verdicts = found.verdicts.clone();
    placed(found).ok_or(Refusal {
        wanted: 1,
        possible: 0,
        verdicts,
    })
}

/// The next one is placed as if this one were there.
pub fn stand_in(volume: &mut Volume, placement: &Placement, replaces: Option<ReplicaId>) {
    let last = volume.row.replicas.keys().next_back();
    let id = ReplicaId(last.map_or(0, |last| last.0.saturating_add(1)));
    let member = Member {
        node: placement.node.clone(),
        joined: None,
        state: MemberState::Stale {
            since: None,
            reason: EjectReason::New,
        },
        leaving: false,
        milestone: Milestone(0),
    };
    let place = Place {
        pool: placement.pool.clone(),
        phase: ReplicaPhase::Creating,
        replaces,
    };
    volume.row.replicas.insert(id, member);
    volume.places.insert(id, place);
}
