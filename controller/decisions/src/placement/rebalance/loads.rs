//! Pool load for the rebalance, and the test whether a move improves it.

use std::collections::BTreeMap;

use stor_catalogue::volume::Volume;
use stor_replication::ids::ReplicaId;
use uuid::Uuid;

use crate::observed::Observations;
use crate::placement::{FULL_PERCENT, HIGH_PERCENT, Node, Report};

/// The minimum weight of a replica is its size divided by this value, the default overprovisioning limit.
/// This also spreads thin volumes that are still empty.
const MIN_WEIGHT_DIVISOR: u64 = 20;
/// Two pools are balanced if their loads differ by no more than this, in percent of the lower load.
const TOLERANCE_PERCENT: u128 = 10;
/// Minimum allocated bytes for a replica to be worth moving out of a nearly full pool.
const MIN_RELIEF: u64 = 1 << 20;

/// What one replica of a volume adds to a pool.
#[derive(Clone, Copy, Debug)]
pub(super) struct Footprint {
    /// Allocated bytes, including its snapshots.
    pub(super) bytes: u64,
    /// The replica's contribution to the pool's load.
    pub(super) weight: u64,
    /// The volume's family, and the bytes of its smallest member. Clones cannot share more.
    family: Uuid,
    image: u64,
}

impl Footprint {
    /// What remains if the replica shares this many bytes.
    fn without(&self, shared: u64) -> Self {
        let bytes = self.bytes.saturating_sub(shared);
        // A replica that weighs nothing could move back and forth.
        let weight = self
            .weight
            .saturating_sub(shared)
            .max(self.weight / MIN_WEIGHT_DIVISOR);
        Self {
            bytes,
            weight,
            ..*self
        }
    }
}

/// One footprint for each volume. It is based on the largest replica, so that a move does not change it.
pub(super) fn footprints(volumes: &[Volume], observed: &Observations) -> Vec<Footprint> {
    let mut snapshots: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for (node, node_report) in observed.nodes() {
        for copy in node_report.copies.values() {
            *snapshots.entry((node, &copy.volume_id)).or_default() += copy.exclusive_bytes;
        }
    }
    let footprint = |volume: &Volume| {
        let id = volume.row.volume.to_string();
        let each = volume.row.replicas.iter().filter_map(|(replica, member)| {
            let report = observed.replica(&member.node, volume.row.volume, *replica)?;
            let snapshots = snapshots.get(&(member.node.as_str(), id.as_str()));
            Some(report.allocated_bytes + snapshots.copied().unwrap_or(0))
        });
        let bytes = each.max().unwrap_or(0);
        Footprint {
            bytes,
            weight: bytes.max(volume.row.size / MIN_WEIGHT_DIVISOR),
            family: volume.family,
            image: bytes,
        }
    };
    let mut all: Vec<Footprint> = volumes.iter().map(footprint).collect();
    let mut images = BTreeMap::new();
    for one in all.iter().filter(|one| one.bytes > 0) {
        let image = images.entry(one.family).or_insert(one.bytes);
        *image = one.bytes.min(*image);
    }
    for one in &mut all {
        one.image = one.bytes.min(images.get(&one.family).copied().unwrap_or(0));
    }
    all
}

/// A pool that takes part in the rebalance.
#[derive(Debug)]
pub(super) struct Load {
    /// The node and pool name.
    pub(super) location: (String, String),
    /// The total weight of the pool's replicas.
    pub(super) weight: u64,
    /// Bytes in use on the pool's file system, including data that is not Stor's.
    pub(super) used: u64,
    /// The replicas that may move, as volume index and replica id.
    pub(super) movable: Vec<(usize, ReplicaId)>,
    capacity: u64,
    tags: Vec<String>,
    filesystem: String,
    /// The sum of the replicas' bytes, in which shared blocks count once for each.
    referenced: u64,
    /// The replicas of each family.
    families: BTreeMap<Uuid, Family>,
    /// Whether a clone that arrives shares blocks with its relatives.
    has_reflink: bool,
}

/// The replicas in a pool that were made from the same image.
#[derive(Clone, Copy, Debug, Default)]
struct Family {
    count: u64,
    /// The bytes that each further replica has in common with the first.
    shared: u64,
}

/// Returns an empty load for each working pool on a reachable node that is not cordoned or evacuated. A full pool
/// counts as working.
pub(super) fn loads(nodes: &[Node], observed: &Observations) -> Vec<Load> {
    let mut loads = Vec::new();
    for node in nodes
        .iter()
        .filter(|node| node.excluded.is_none() && !node.unreachable)
    {
        for pool in node.pools.iter().filter(|pool| pool.report != Report::None) {
            let report = observed
                .node(&node.name)
                .and_then(|node_report| node_report.pools.get(&pool.name));
            let Some(report) = report.filter(|report| report.capacity_bytes > 0 && !report.storage_failed)
            else {
                continue;
            };
            loads.push(Load {
                location: (node.name.clone(), pool.name.clone()),
                weight: 0,
                used: report.capacity_bytes.saturating_sub(report.free_bytes),
                movable: Vec::new(),
                capacity: report.capacity_bytes,
                tags: pool.tags.clone(),
                filesystem: report.filesystem.clone(),
                referenced: 0,
                families: BTreeMap::new(),
                has_reflink: report.snapshots == "reflink",
            });
        }
    }
    loads
}

impl Load {
    /// Counts a replica in full. [`Self::deduct_shared`] must follow the last.
    pub(super) fn add(&mut self, replica: &Footprint) {
        self.weight += replica.weight;
        self.referenced += replica.bytes;
        let family = self.families.entry(replica.family).or_default();
        (family.count, family.shared) = (family.count + 1, family.shared.max(replica.image));
    }

    /// Counts the blocks that clones share once. The pool shows how many they are at least: its replicas refer to more
    /// bytes than it has in use.
    pub(super) fn deduct_shared(&mut self) {
        let possible: u64 = self
            .families
            .values()
            .map(|one| (one.count - 1) * one.shared)
            .sum();
        let shared = self.referenced.saturating_sub(self.used).min(possible);
        for family in self.families.values_mut() {
            let part = (u128::from(family.shared) * u128::from(shared)).checked_div(possible.into());
            family.shared = part.and_then(|part| part.try_into().ok()).unwrap_or(0);
        }
        self.weight -= shared;
    }

    /// The bytes that the replicas of a family in this pool have in common.
    fn shared_by(&self, replica: &Footprint) -> u64 {
        let family = self
            .families
            .get(&replica.family)
            .filter(|family| family.count > 1);
        family.map_or(0, |family| family.shared)
    }

    /// What a move takes from this pool, and what it adds to `target`.
    fn effect_of_move(&self, target: &Self, replica: &Footprint) -> (Footprint, Footprint) {
        let shared = self.shared_by(replica);
        let has_relative = target
            .families
            .get(&replica.family)
            .is_some_and(|family| family.count > 0);
        let stays_shared = if has_relative && target.has_reflink {
            shared
        } else {
            0
        };
        (replica.without(shared), replica.without(stays_shared))
    }

    /// Weight divided by capacity, as a fixed-point number.
    pub(super) fn level(&self) -> u128 {
        self.level_at(self.weight)
    }

    fn level_at(&self, weight: u64) -> u128 {
        (u128::from(weight) << 48) / u128::from(self.capacity)
    }

    pub(super) fn percent_at(&self, used: u64) -> u64 {
        u64::try_from(u128::from(used) * 100 / u128::from(self.capacity)).unwrap_or(u64::MAX)
    }

    fn is_nearly_full(&self) -> bool {
        self.percent_at(self.used) >= HIGH_PERCENT
    }

    fn exceeds(&self, other: &Self) -> bool {
        self.level() * 100 > other.level() * (100 + TOLERANCE_PERCENT)
    }

    fn shares_space_with(&self, other: &Self) -> bool {
        !self.filesystem.is_empty() && self.filesystem == other.filesystem
    }

    /// Whether the pool stays below the fill level at which a rebalance relieves it.
    pub(super) fn has_room_for(&self, bytes: u64) -> bool {
        self.percent_at(self.used + bytes) < HIGH_PERCENT
    }

    /// A replica stays on its kind of storage: a pool with the same name or the same tags.
    pub(super) fn is_like(&self, pool: &str, tags: &[String]) -> bool {
        self.location.1 == pool || self.tags == tags
    }

    /// Whether any move to `target` is worth considering.
    pub(super) fn may_move_to(&self, target: &Self) -> bool {
        target.is_like(&self.location.1, &self.tags)
            && (self.exceeds(target) || self.is_nearly_full() && !target.is_nearly_full())
    }

    /// Whether moving a replica to `target` improves the balance, or relieves a nearly full pool.
    pub(super) fn is_improved_by_move(&self, target: &Self, replica: &Footprint) -> bool {
        let (freed, replica) = self.effect_of_move(target, replica);
        let after = target.percent_at(target.used + replica.bytes);
        let shared = self.shares_space_with(target);
        if after >= FULL_PERCENT {
            return false;
        }
        if after < HIGH_PERCENT && !shared && self.is_nearly_full() && freed.bytes >= MIN_RELIEF {
            return true;
        }
        let has_space = after < HIGH_PERCENT || shared || after < self.percent_at(self.used);
        let peak = target.level_at(target.weight + replica.weight + replica.weight / 2);
        // Otherwise the move would mostly copy blocks that stay where they are.
        let is_worth_it = freed.bytes * 2 >= replica.bytes;
        has_space && is_worth_it && self.exceeds(target) && peak <= self.level()
    }

    /// Accounts for a replica that moves to `target`.
    pub(super) fn record_move(&mut self, target: &mut Self, replica: &Footprint) {
        let (freed, added) = self.effect_of_move(target, replica);
        self.weight = self.weight.saturating_sub(freed.weight);
        target.weight += added.weight;
        if !self.shares_space_with(target) {
            self.used = self.used.saturating_sub(freed.bytes);
            target.used += added.bytes;
        }
        self.families
            .entry(replica.family)
            .and_modify(|family| family.count -= 1);
        let family = target.families.entry(replica.family).or_default();
        (family.count, family.shared) = (family.count + 1, family.shared.max(replica.bytes - added.bytes));
    }
}
