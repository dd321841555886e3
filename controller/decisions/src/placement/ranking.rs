//! Ranking and selection among the pools that are eligible for a replica.

use std::collections::{BTreeMap, BTreeSet};

use super::{Node, PlacementSpec, Pool};

/// A pool that passed all per-pool rules.
pub(super) struct Candidate<'a> {
    pub(super) node: &'a Node,
    pub(super) pool: &'a Pool,
    /// Whether the pool already holds the data.
    pub(super) has_data: bool,
    /// Whether the pool is chosen last.
    pub(super) avoided: bool,
    /// Maximum bytes that may be provisioned in the pool.
    pub(super) limit: u64,
    /// Fill level, in steps of `STEP_PERCENT`.
    pub(super) fill: u64,
}

impl Candidate<'_> {
    /// The sort key, most significant criterion first. Lower is better.
    pub(super) fn load(&self) -> (bool, bool, bool, bool, u64, u64) {
        (
            self.node.unreachable,
            self.pool.is_failing,
            self.avoided,
            !self.has_data,
            self.fill,
            self.pool.replicas,
        )
    }

    pub(super) fn property(&self, key: Option<&String>) -> &str {
        key.and_then(|key| self.node.properties.get(key))
            .map_or("", String::as_str)
    }
}

/// Chooses the best set of pools, or a smaller set if none has the requested size. With `together`, it
/// prefers the group that can hold all replicas. Ties go to the group named in `near`, then to groups with
/// reachable nodes, with sound disks, with the data, with the emptiest pools, and with the fewest replicas.
pub(super) fn choose<'c, 'a>(spec: &PlacementSpec, admitted: &'c [Candidate<'a>]) -> Vec<&'c Candidate<'a>> {
    let mut groups: BTreeMap<&str, Vec<&Candidate<'a>>> = BTreeMap::new();
    for candidate in admitted {
        groups
            .entry(candidate.property(spec.together.as_ref()))
            .or_default()
            .push(candidate);
    }
    let near = spec.together.as_ref().and_then(|key| spec.near.get(key));
    let mut best: Vec<&Candidate<'a>> = Vec::new();
    for group in groups.values() {
        let choice = pick(spec, group);
        let load = |set: &[&Candidate<'_>]| {
            let sum = |of: fn(&Candidate<'_>) -> u64| set.iter().map(|one| of(one)).sum::<u64>();
            let group_value = set.first().map(|one| one.property(spec.together.as_ref()));
            let elsewhere = near.is_some() && group_value != near.map(String::as_str);
            let without_data = sum(|one| u64::from(!one.has_data));
            (
                elsewhere,
                sum(|one| u64::from(one.node.unreachable)),
                sum(|one| u64::from(one.pool.is_failing)),
                without_data,
                sum(|one| one.fill),
                sum(|one| one.pool.replicas),
            )
        };
        let better = choice.len() > best.len() || choice.len() == best.len() && load(&choice) < load(&best);
        if better {
            best = choice;
        }
    }
    best
}

/// Picks candidates in order: one per node and, with `spread`, one per property value. The greedy choice is
/// optimal, because a candidate only excludes others with the same node or value.
fn pick<'c, 'a>(spec: &PlacementSpec, group: &[&'c Candidate<'a>]) -> Vec<&'c Candidate<'a>> {
    let (mut nodes, mut values) = (BTreeSet::new(), BTreeSet::new());
    let mut choice = Vec::new();
    for candidate in group {
        if choice.len() == spec.replicas {
            break;
        }
        if nodes.contains(&candidate.node.name.as_str()) {
            continue;
        }
        if spec.spread.is_some() && !values.insert(candidate.property(spec.spread.as_ref())) {
            continue;
        }
        nodes.insert(candidate.node.name.as_str());
        choice.push(*candidate);
    }
    choice
}

pub(super) fn reason_not_chosen(
    spec: &PlacementSpec,
    candidate: &Candidate<'_>,
    choice: &[&Candidate<'_>],
    enough: bool,
) -> String {
    if choice.iter().any(|c| std::ptr::eq(*c, candidate)) {
        return "eligible, but there are not enough other eligible nodes".into();
    }
    if choice.iter().any(|c| c.node.name == candidate.node.name) {
        return "another pool of the node holds one of the replicas".into();
    }
    if let Some(key) = &spec.together
        && let Some(first) = choice.first()
        && first.property(Some(key)) != candidate.property(Some(key))
    {
        return format!("all replicas must be in {key}={}", first.property(Some(key)));
    }
    if let Some(key) = &spec.spread
        && let Some(holder) = choice
            .iter()
            .find(|c| c.property(Some(key)) == candidate.property(Some(key)))
    {
        return format!(
            "{key}={} is already used by node {}",
            candidate.property(Some(key)),
            holder.node.name
        );
    }
    debug_assert!(
        enough,
        "an eligible pool is skipped only because of a rule or because enough pools were chosen"
    );
    if candidate.pool.is_failing {
        return "not needed: its disk may be failing".into();
    }
    "not needed: other pools rank higher".into()
}
