//! Handlers that estimate how much a resource group can hold. They ignore affinity rules and quotas.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::{Map, Value, json};
use stor_api::objects::PoolState;
use stor_api::size::MAX_VOLUME;

use crate::client::Client;
use crate::input::{Input, stor_name};
use crate::model::filter::Filter;
use crate::model::group::{DEFAULT_GROUP, Group};
use crate::model::inventory::Inventory;
use crate::model::pool::{DEFAULT_OVERSUBSCRIPTION, Pool};
use crate::reply::{Reply, Result};

/// The usable pools for a filter, those with the most room first.
struct Selection<'a> {
    pools: Vec<&'a Pool>,
    /// The matching pools of offline nodes. They hold data, but take no new volume.
    offline: Vec<&'a Pool>,
    replicas: usize,
}

impl<'a> Selection<'a> {
    fn new(inventory: &'a Inventory, group: &Group, request: &Filter) -> Result<Self> {
        let filter = request.over(&group.filter());
        let rules = filter.rules()?;
        let nodes = filter.node_name_list.iter().flatten().map(|name| stor_name(name));
        let nodes = nodes.collect::<Result<Vec<_>>>()?;
        let tags = group.class.iter().flat_map(|class| &class.spec.tags);
        let is_usable = |Pool { native, .. }: &&Pool| {
            matches!(native.state, PoolState::Ready | PoolState::Offline)
                && rules.pool.as_ref().is_none_or(|pool| *pool == native.name)
                && (nodes.is_empty() || nodes.contains(&native.node))
                && tags.clone().all(|tag| native.tags.contains(tag))
        };
        let matching = inventory.pools.values().filter(is_usable);
        let (mut pools, offline): (Vec<&Pool>, _) =
            matching.partition(|pool| pool.native.state == PoolState::Ready);
        pools.sort_by_key(|pool| Reverse(pool.native.room_bytes));
        let replicas = usize::from(rules.replicas).max(1);
        Ok(Self {
            pools,
            offline,
            replicas,
        })
    }

    /// The pools that could hold the largest volume, and its size in KiB. `None` if there are too few nodes.
    fn largest(&self) -> Option<(Vec<&'a Pool>, u64)> {
        let mut nodes = BTreeSet::new();
        let best = self
            .pools
            .iter()
            .copied()
            .filter(|pool| nodes.insert(&pool.native.node));
        let best: Vec<&Pool> = best.take(self.replicas).collect();
        let size = best.get(self.replicas - 1)?.native.room_bytes.min(MAX_VOLUME);
        Some((best, size / 1024))
    }

    /// The KiB of data that fit if each byte is stored on several nodes. Pools on one file system count once.
    fn replicated_kib(&self, bytes: fn(&Pool) -> u64) -> u64 {
        // A new leader knows no size of an offline pool. Counting it as 0 could make the whole group look empty.
        let estimate = self.pools.iter().copied().map(bytes).min().unwrap_or(0);
        let (mut seen, mut by_node) = (BTreeSet::new(), BTreeMap::new());
        for pool in self.pools.iter().chain(&self.offline) {
            let native = &pool.native;
            if native.filesystem.is_empty() || seen.insert((&native.node, &native.filesystem)) {
                let size = if native.capacity_bytes == 0 {
                    estimate
                } else {
                    bytes(pool)
                };
                *by_node.entry(&native.node).or_default() += size / 1024;
            }
        }
        replicated(by_node.into_values().collect(), self.replicas)
    }

    fn to_json(&self, inventory: &Inventory) -> Value {
        let (best, size) = self.largest().unwrap_or_default();
        let next = |pool: &&Pool| json!({"node_name": inventory.node_name(&pool.native.node), "stor_pool_name": pool.name()});
        json!({
            "space_info": {
                "max_vlm_size_in_kib": size,
                "available_size_in_kib": self.replicated_kib(|pool| pool.native.free_bytes),
                "capacity_in_kib": self.replicated_kib(|pool| pool.native.capacity_bytes),
                "default_max_oversubscription_ratio": DEFAULT_OVERSUBSCRIPTION,
                "next_spawn_result": best.iter().map(next).collect::<Vec<_>>(),
            },
            "reports": [],
        })
    }
}

/// The data that fits on nodes with the given space, with `replicas` copies on different nodes. A node that is larger
/// than the result cannot be filled, so each number of largest nodes gives a bound.
fn replicated(mut space: Vec<u64>, replicas: usize) -> u64 {
    space.sort_by_key(|size| Reverse(*size));
    let bound = |largest: usize| space.iter().skip(largest).sum::<u64>() / (replicas - largest) as u64;
    (0..replicas).map(bound).min().unwrap_or(0)
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Query {
    select_filter: Filter,
}

pub(super) async fn of_group(client: &Client, name: &str, input: &Input<'_>) -> Result<Reply> {
    let (query, group) = (input.body::<Query>()?, Group::get(client, name).await?);
    let inventory = Inventory::load(client).await?;
    Ok(Reply::object(
        &Selection::new(&inventory, &group, &query.select_filter)?.to_json(&inventory),
    ))
}

pub(super) async fn of_all_groups(client: &Client, input: &Input<'_>) -> Result<Reply> {
    let (query, inventory) = (input.body::<Query>()?, Inventory::load(client).await?);
    let mut result = Map::new();
    for group in Group::all(client).await? {
        let selection = Selection::new(&inventory, &group, &query.select_filter)?;
        result.insert(group.name().to_owned(), selection.to_json(&inventory));
    }
    Ok(Reply::object(&json!({"result": result, "reports": []})))
}

/// Lists the largest volume for each pool name.
pub(super) async fn candidates(client: &Client, name: Option<&str>, input: &Input<'_>) -> Result<Reply> {
    let (filter, group) = (
        input.body::<Filter>()?,
        Group::get(client, name.unwrap_or(DEFAULT_GROUP)).await?,
    );
    let inventory = Inventory::load(client).await?;
    let all = Selection::new(&inventory, &group, &filter)?;
    let names: BTreeSet<&str> = all.pools.iter().map(|pool| pool.native.name.as_str()).collect();
    let candidate = |name| {
        let pools = all
            .pools
            .iter()
            .copied()
            .filter(|pool| pool.native.name == name)
            .collect();
        let (best, size) = Selection {
            pools,
            offline: Vec::new(),
            replicas: all.replicas,
        }
        .largest()?;
        let nodes = best
            .iter()
            .map(|pool| inventory.node_name(&pool.native.node))
            .collect::<Vec<_>>();
        Some(
            json!({"storage_pool": best.first()?.name(), "max_volume_size_kib": size, "node_names": nodes, "all_thin": true}),
        )
    };
    let candidates = names.into_iter().filter_map(candidate).collect::<Vec<_>>();
    Ok(Reply::object(
        &json!({"candidates": candidates, "default_max_oversubscription_ratio": DEFAULT_OVERSUBSCRIPTION}),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicated_space_is_limited_by_the_smaller_nodes() {
        assert_eq!(replicated(vec![100, 100, 100], 2), 150);
        assert_eq!(replicated(vec![10, 1000, 20], 2), 30);
        assert_eq!(replicated(vec![10, 1000, 20], 3), 10);
        assert_eq!(replicated(vec![100], 2), 0);
    }
}
