//! Decides where the replicas of a volume go.
//!
//! [`place`] is a pure function: the wish and what is known of every node in, the placement or the refusal
//! out, and in both cases a verdict on every node. It reserves nothing; the command that creates the volume
//! carries what was presumed and is refused when that no longer holds.

mod add_replica;
mod class_change;
mod clone_spread;
pub mod evacuation;
pub mod failed_pools;
mod from_snapshot;
mod inventory;
mod ranking;
pub mod rebalance;
mod shared_filesystem;

#[cfg(test)]
mod tests;

pub use add_replica::{Asked, further, placed, take};
pub use class_change::{Step, follow, stand_in};
pub use from_snapshot::{Begin, begin, begin_by_transfer};
pub use inventory::{DEFAULT_REPLICAS, nodes, wish};

use std::collections::{BTreeMap, BTreeSet};

use stor_api::size::format as bytes;
use stor_catalogue::command;

use ranking::{Candidate, choose, why_not};

/// No new replica goes to a pool fuller than this, in percent of its capacity.
pub const FULL_PERCENT: u64 = 95;

/// From this fill level on, in percent, clones and rebalancing prefer other pools. The first health warning is here.
const HIGH_PERCENT: u64 = 80;

/// Pools whose use differs by less than such a step of their capacity, in percent, count as equally full: what is in them
/// changes all the time, and replicas are to be spread.
const STEP_PERCENT: u64 = 5;

/// What is to be placed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Wish {
    /// Bytes of each replica.
    pub size: u64,
    /// How many replicas.
    pub replicas: usize,
    /// Only this pool.
    pub pool: Option<String>,
    /// Whose it is.
    pub tenant: Option<String>,
    /// Tags the pool must carry, all of them.
    pub tags: Vec<String>,
    /// Node property whose values must all differ.
    pub spread: Option<String>,
    /// Node property whose value must be the same everywhere.
    pub together: Option<String>,
    /// Values that are preferred for that.
    pub near: BTreeMap<String, String>,
    /// Nodes and pools that have its data already, and are preferred.
    pub copies: BTreeSet<(String, String)>,
    /// By node and pool, the replicas of earlier clones of the same image.
    pub clones: BTreeMap<(String, String), u64>,
    /// Nodes and pools that are chosen last.
    pub avoid: BTreeSet<(String, String)>,
}

/// Why a pool is not for a volume whose tenant it is closed to.
pub const CLOSED: &str = "the volume's tenant may not use the pool";

/// A node as the planner sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    /// Name.
    pub name: String,
    /// Has no pools by its kind.
    pub diskless: bool,
    /// Its satellite is connected.
    pub online: bool,
    /// An engine has been unable to reach its data port. Other nodes are preferred; it is not excluded, because the
    /// fault may be on the engine's side.
    pub unreachable: bool,
    /// Why nothing is placed there, whatever its pools are like.
    pub barred: Option<String>,
    /// For `spread` and `together`.
    pub properties: BTreeMap<String, String>,
    /// Its pools.
    pub pools: Vec<Pool>,
}

/// A pool on one node as the planner sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pool {
    /// Name.
    pub name: String,
    /// Catalogue revision.
    pub revision: u64,
    /// Tags it carries.
    pub tags: Vec<String>,
    /// Tenants who may not use it.
    pub closed_to: Vec<String>,
    /// Bytes promised to replicas.
    pub promised: u64,
    /// Replicas there.
    pub replicas: u64,
    /// Limit of promised over capacity, in thousandths.
    pub overprovision_milli: u64,
    /// The largest replica that it can hold, if its node has reported a limit.
    pub max_volume: Option<u64>,
    /// What its node reports.
    pub report: Report,
}

impl Pool {
    /// Why the pool cannot hold a replica of this size, however empty it is.
    pub fn too_large(&self, size: u64) -> Option<String> {
        let max = self.max_volume.filter(|max| size > *max)?;
        // In bytes too: on ext4 the limit is 4 KiB less than 16 TiB.
        Some(format!(
            "the pool's file system limits a volume to {} ({max} bytes)",
            bytes(max)
        ))
    }
}

/// What a node reports of a pool.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Report {
    /// Nothing yet.
    None,
    /// It can't be used.
    Failed(String),
    /// It can.
    Space {
        /// Bytes of the file system.
        capacity: u64,
        /// Bytes free in it.
        free: u64,
    },
}

/// A replica's place.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Place {
    /// Node.
    pub node: String,
    /// Pool.
    pub pool: String,
    /// Revision of the pool that was looked at.
    pub pool_revision: u64,
    /// The most that may be promised there, this replica included.
    pub promise_limit: u64,
}

impl From<Place> for command::Placement {
    /// As a command carries it.
    fn from(place: Place) -> Self {
        Self {
            node: place.node,
            pool: place.pool,
            pool_revision: place.pool_revision,
            promise_limit: place.promise_limit,
        }
    }
}

/// A node's (or, where it has several that were considered, a pool's) fate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// Node.
    pub node: String,
    /// Pool considered; empty when the node has none to consider.
    pub pool: String,
    /// Got a replica.
    pub chosen: bool,
    /// The first rule that ruled it out; empty when chosen.
    pub reason: String,
}

/// Where the replicas go.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Placement {
    /// One each, in order of preference.
    pub places: Vec<Place>,
    /// Of every node, by name.
    pub verdicts: Vec<Verdict>,
}

/// Why they can't be placed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    /// Replicas asked for.
    pub wanted: usize,
    /// The most that could be placed.
    pub possible: usize,
    /// Of every node, by name.
    pub verdicts: Vec<Verdict>,
}

/// Places the replicas of `wish`.
pub fn place(wish: &Wish, nodes: &[Node]) -> Result<Placement, Refusal> {
    let mut verdicts = Vec::new();
    let mut admitted = Vec::new();
    for node in nodes {
        admit_node(wish, node, &mut admitted, &mut verdicts);
    }
    // Those that have the data; then the emptiest, so that none fills up while others have room; then that with the fewest
    // replicas; then by name, so that equal clusters plan equally.
    admitted
        .sort_by(|a, b| (a.load(), &a.node.name, &a.pool.name).cmp(&(b.load(), &b.node.name, &b.pool.name)));
    let choice = choose(wish, &admitted);
    let enough = choice.len() == wish.replicas;
    for candidate in &admitted {
        let chosen = enough && choice.iter().any(|c| std::ptr::eq(*c, candidate));
        let reason = if chosen {
            String::new()
        } else {
            why_not(wish, candidate, &choice, enough)
        };
        verdicts.push(Verdict {
            node: candidate.node.name.clone(),
            pool: candidate.pool.name.clone(),
            chosen,
            reason,
        });
    }
    verdicts.sort_by(|a, b| (&a.node, &a.pool).cmp(&(&b.node, &b.pool)));
    if !enough {
        return Err(Refusal {
            wanted: wish.replicas,
            possible: choice.len(),
            verdicts,
        });
    }
    let places = choice
        .iter()
        .map(|candidate| Place {
            node: candidate.node.name.clone(),
            pool: candidate.pool.name.clone(),
            pool_revision: candidate.pool.revision,
            promise_limit: candidate.limit,
        })
        .collect();
    Ok(Placement { places, verdicts })
}

fn admit_node<'a>(
    wish: &Wish,
    node: &'a Node,
    admitted: &mut Vec<Candidate<'a>>,
    verdicts: &mut Vec<Verdict>,
) {
    let mut refuse = |pool: &str, reason: String| {
        verdicts.push(Verdict {
            node: node.name.clone(),
            pool: pool.into(),
            chosen: false,
            reason,
        });
    };
    if node.diskless {
        return refuse("", "the node is diskless".into());
    }
    if let Some(why) = &node.barred {
        return refuse("", why.clone());
    }
    let considered: Vec<&Pool> = node
        .pools
        .iter()
        .filter(|pool| wish.pool.as_ref().is_none_or(|name| *name == pool.name))
        .collect();
    if considered.is_empty() {
        return refuse(
            "",
            match &wish.pool {
                Some(name) => format!("the node has no pool {name}"),
                None => "the node has no pool".into(),
            },
        );
    }
    for pool in considered {
        match admit_pool(wish, node, pool) {
            Ok((limit, percent)) => admitted.push(Candidate {
                node,
                pool,
                copied: wish.copies.contains(&(node.name.clone(), pool.name.clone())),
                avoided: wish.avoid.contains(&(node.name.clone(), pool.name.clone())),
                limit,
                fill: percent / STEP_PERCENT,
            }),
            Err(reason) => refuse(&pool.name, reason),
        }
    }
}

/// The most that may be promised in a pool of `capacity` bytes.
pub fn promise_limit(capacity: u64, overprovision_milli: u64) -> u64 {
    let limit = u128::from(capacity) * u128::from(overprovision_milli) / 1000;
    u64::try_from(limit).unwrap_or(u64::MAX)
}

/// The rules of one pool, in the order in which they are told. Answers the most that may be promised, and how
/// full it is, in percent.
fn admit_pool(wish: &Wish, node: &Node, pool: &Pool) -> Result<(u64, u64), String> {
    if wish
        .tenant
        .as_ref()
        .is_some_and(|tenant| pool.closed_to.contains(tenant))
    {
        return Err(CLOSED.into());
    }
    if let Some(tag) = wish.tags.iter().find(|tag| !pool.tags.contains(tag)) {
        return Err(format!("the pool does not carry the tag {tag}"));
    }
    for key in [&wish.spread, &wish.together].into_iter().flatten() {
        if node.properties.get(key).is_none_or(String::is_empty) {
            return Err(format!("the node has no property {key}"));
        }
    }
    if let Some(reason) = pool.too_large(wish.size) {
        return Err(reason);
    }
    if !node.online {
        return Err("the node is not connected".into());
    }
    let (capacity, free) = match &pool.report {
        Report::None => return Err("the node has not reported the pool yet".into()),
        Report::Failed(error) => return Err(format!("the pool can't be used: {error}")),
        Report::Space { capacity, free } => (*capacity, *free),
    };
    let used = u128::from(capacity.saturating_sub(free)) * 100;
    let percent = used.checked_div(u128::from(capacity)).unwrap_or(100);
    let percent = u64::try_from(percent).unwrap_or(100);
    if percent >= FULL_PERCENT {
        return Err(format!(
            "the pool is {percent} % full (admission stops at {FULL_PERCENT} %)"
        ));
    }
    let limit = promise_limit(capacity, pool.overprovision_milli);
    if pool.promised.saturating_add(wish.size) > limit {
        return Err(format!(
            "{} are promised already and {} more would pass the over-provisioning limit of {}",
            bytes(pool.promised),
            bytes(wish.size),
            bytes(limit)
        ));
    }
    Ok((limit, percent))
}
