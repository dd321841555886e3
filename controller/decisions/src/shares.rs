//! The division of the limits of tenants and volumes among the pools that enforce them.

use std::collections::BTreeMap;

use stor_proto::satellite::{Account, LimitDemand, Share, Shares};
use stor_replication::pool_queue::{Demand, divide};

use crate::observed::Observations;

/// Whether any pool reports a demand.
pub fn has_demands(observed: &Observations) -> bool {
    let mut pools = observed.nodes().flat_map(|(_, report)| report.pools.values());
    pools.any(|pool| pool.load.as_ref().is_some_and(|load| !load.demands.is_empty()))
}

/// Returns the shares of each online node that reports a demand. Only nodes that `is_storage` accepts count, because a
/// tenant's node can report anything.
pub fn shares(observed: &Observations, is_storage: impl Fn(&str) -> bool) -> BTreeMap<String, Shares> {
    let mut accounts: BTreeMap<_, Vec<(&str, &String, &LimitDemand)>> = BTreeMap::new();
    for (node, report) in observed
        .nodes()
        .filter(|(node, _)| observed.node(node).is_some() && is_storage(node))
    {
        for (pool, status) in &report.pools {
            for demand in status.load.iter().flat_map(|load| &load.demands) {
                let key = demand
                    .account
                    .as_ref()
                    .map(|Account { tenant, volume_id }| (tenant, volume_id));
                accounts.entry(key).or_default().push((node, pool, demand));
            }
        }
    }
    let mut all: BTreeMap<String, Shares> = BTreeMap::new();
    for pools in accounts.into_values() {
        let divided = |part: fn(&LimitDemand) -> Option<stor_proto::satellite::Demand>| {
            let demands = pools.iter().map(|(.., demand)| part(demand).unwrap_or_default());
            divide(&Vec::from_iter(demands.map(|one| Demand {
                limit: one.limit,
                used: one.used,
                is_held: one.is_held,
            })))
        };
        let parts = divided(|demand| demand.requests)
            .into_iter()
            .zip(divided(|demand| demand.bytes));
        for ((node, pool, demand), (requests, bytes)) in pools.iter().zip(parts) {
            let share = Share {
                pool: (*pool).clone(),
                account: demand.account.clone(),
                requests,
                bytes,
            };
            all.entry((*node).to_owned()).or_default().shares.push(share);
        }
    }
    all
}
