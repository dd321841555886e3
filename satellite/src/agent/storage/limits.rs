//! The limits of volumes and tenants: the queues of the pools get their terms and shares, and report their demands.

use stor_proto::satellite as proto;
use stor_replication::ids::VolumeId;
use stor_replication::pool_queue::{Account, Demand, PoolQueue};
use stor_satellite_storage::pool::backing::replica_keys;
use stor_satellite_storage::pool::store::ReplicaStore;

use super::Storage;

pub(super) fn demands(store: &ReplicaStore) -> Vec<proto::LimitDemand> {
    let encode = |(account, demands): (Account, [Demand; 2])| {
        let [requests, bytes] =
            demands.map(|Demand { limit, used, is_held }| Some(proto::Demand { limit, used, is_held }));
        let (tenant, volume_id) = match account {
            Account::Tenant(name) => (name.to_string(), String::new()),
            Account::Volume(id) => (String::new(), id.to_string()),
        };
        proto::LimitDemand {
            account: Some(proto::Account { tenant, volume_id }),
            requests,
            bytes,
        }
    };
    store
        .queue()
        .with(PoolQueue::demands)
        .into_iter()
        .map(encode)
        .collect()
}

impl Storage {
    fn opened(&self) -> impl Iterator<Item = (&String, &ReplicaStore)> {
        self.pools
            .iter()
            .filter_map(|(name, slot)| Some((name, slot.store.as_ref()?)))
    }

    pub(super) fn update_terms(&self, volume: VolumeId) {
        for (pool, store) in self.opened() {
            let mut replicas = self.desired.replicas.range(replica_keys(volume));
            let terms = replicas
                .find(|(_, one)| one.pool == *pool)
                .map_or_default(|(_, one)| one.terms.clone());
            store
                .queue()
                .with(|queue, now| queue.set_terms(now, volume, terms));
        }
    }

    /// Replaces the pools' parts of the limits.
    pub fn set_shares(&self, all: &proto::Shares) {
        let decode = |share: &proto::Share| {
            let proto::Account { tenant, volume_id } = share.account.as_ref()?;
            let volume = volume_id.parse().map(|id| Account::Volume(VolumeId(id)));
            Some((
                volume.unwrap_or_else(|_| Account::Tenant(tenant.as_str().into())),
                [share.requests, share.bytes],
            ))
        };
        for (pool, store) in self.opened() {
            let shares = all
                .shares
                .iter()
                .filter(|share| share.pool == *pool)
                .filter_map(decode)
                .collect();
            store.queue().with(|queue, now| queue.set_shares(now, &shares));
        }
    }
}
