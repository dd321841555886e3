//! Which of the pools that may hold a replica do.

use std::collections::{BTreeMap, BTreeSet};

use super::{Node, Pool, Wish};

/// A pool that passed every rule of its own.
pub(super) struct Candidate<'a> {
    pub(super) node: &'a Node,
    pub(super) pool: &'a Pool,
    /// It has the data already.
    pub(super) copied: bool,
    /// It is chosen last.
    pub(super) avoided: bool,
    /// The most that may be promised there.
    pub(super) limit: u64,
    /// How full it is, in steps.
    pub(super) fill: u64,
}

impl Candidate<'_> {
    /// What speaks for others, the most important first.
    pub(super) fn load(&self) -> (bool, bool, bool, u64, u64) {
        (
            self.node.unreachable,
            self.avoided,
            !self.copied,
            self.fill,
            self.pool.replicas,
        )
    }

    pub(super) fn property(&self, key: Option<&String>) -> &str {
        key.and_then(|key| self.node.properties.get(key))
            .map_or("", String::as_str)
    }
}

/// The best set; a smaller one when there is none of the wanted size. With `together`, the group that can hold all replicas and
/// is near, or else has the data, or whose pools are the emptiest, or have the fewest now.
pub(super) fn choose<'c, 'a>(wish: &Wish, admitted: &'c [Candidate<'a>]) -> Vec<&'c Candidate<'a>> {
    let mut groups: BTreeMap<&str, Vec<&Candidate<'a>>> = BTreeMap::new();
    for candidate in admitted {
        groups
            .entry(candidate.property(wish.together.as_ref()))
            .or_default()
            .push(candidate);
    }
    let near = wish.together.as_ref().and_then(|key| wish.near.get(key));
    let mut best: Vec<&Candidate<'a>> = Vec::new();
    for group in groups.values() {
        let choice = pick(wish, group);
        let load = |set: &[&Candidate<'_>]| {
            let sum = |of: fn(&Candidate<'_>) -> u64| set.iter().map(|one| of(one)).sum::<u64>();
            let place = set.first().map(|one| one.property(wish.together.as_ref()));
            let elsewhere = near.is_some() && place != near.map(String::as_str);
            let away = sum(|one| u64::from(!one.copied));
            (
                elsewhere,
                sum(|one| u64::from(one.node.unreachable)),
                away,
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

/// In order: one replica per node and, with `spread`, one per value. Taking the first of each is best, since
/// nodes and values only ever exclude their own kind.
fn pick<'c, 'a>(wish: &Wish, group: &[&'c Candidate<'a>]) -> Vec<&'c Candidate<'a>> {
    let (mut nodes, mut values) = (BTreeSet::new(), BTreeSet::new());
    let mut choice = Vec::new();
    for candidate in group {
        if choice.len() == wish.replicas {
            break;
        }
        if nodes.contains(&candidate.node.name.as_str()) {
            continue;
        }
        if wish.spread.is_some() && !values.insert(candidate.property(wish.spread.as_ref())) {
            continue;
        }
        nodes.insert(candidate.node.name.as_str());
        choice.push(*candidate);
    }
    choice
}

pub(super) fn why_not(
    wish: &Wish,
    candidate: &Candidate<'_>,
    choice: &[&Candidate<'_>],
    enough: bool,
) -> String {
    if choice.iter().any(|c| std::ptr::eq(*c, candidate)) {
        return "it could hold one, but not enough others can".into();
    }
    if choice.iter().any(|c| c.node.name == candidate.node.name) {
        return "another pool of the node holds one of the replicas".into();
    }
    if let Some(key) = &wish.together
        && let Some(first) = choice.first()
        && first.property(Some(key)) != candidate.property(Some(key))
    {
        return format!(
            "the replicas stay together in {key}={}",
            first.property(Some(key))
        );
    }
    if let Some(key) = &wish.spread
        && let Some(holder) = choice
            .iter()
            .find(|c| c.property(Some(key)) == candidate.property(Some(key)))
    {
        return format!(
            "{key}={} is taken by node {}",
            candidate.property(Some(key)),
            holder.node.name
        );
    }
    debug_assert!(
        enough,
        "an admitted pool is left out only by a rule or because there are enough"
    );
    "not needed: others come first".into()
}
