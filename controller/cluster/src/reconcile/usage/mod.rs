//! The measurement of what the tenants use. A cluster without tenants measures nothing.

mod backups;
mod pools;

use std::collections::{BTreeMap, BTreeSet};

use stor_catalogue::feature_version::USAGE;
use stor_catalogue::usage::{self, Billed, Key, RecordSpace, Space};
use stor_catalogue::{Action, tenant};
use stor_input::text::printable;

use crate::cluster::{Cluster, ClusterError, ReadView};
pub(super) use backups::BackupUsage;
pub(super) use pools::PoolUsage;

/// A measurement takes at most this part of the time.
const PAUSE_FACTOR: u32 = 100;
/// The rows that a tenant can have in a month. Its clients choose the namespaces, and must not fill the catalogue.
const MAX_ROWS: usize = 1000;
/// Stands for the namespaces beyond [`MAX_ROWS`].
const OTHER_NAMESPACES: &str = "(other)";
/// The longest name of a namespace in Kubernetes.
const MAX_NAMESPACE_CHARS: usize = 63;

/// What the catalogue knows at the start of a pass.
struct Ledger {
    tenants: BTreeMap<String, tenant::Tenant>,
    volumes: Vec<Billed>,
    /// By remote. The pools have the empty name.
    recorded: BTreeMap<String, BTreeMap<Key, Space>>,
    /// The rows that each tenant has in this month, by its ID.
    rows: BTreeMap<String, BTreeSet<Key>>,
}

impl Ledger {
    /// Returns `None` if there is nothing to measure or to record.
    async fn load(cluster: &Cluster) -> Result<Option<(Self, ReadView)>, ClusterError> {
        let mut view = cluster.local_read_view().await?;
        let (tenants, recorded) = (tenant::all(view.rows()).await?, usage::space(view.rows()).await?);
        if tenants.is_empty() && recorded.is_empty() || !cluster.has_feature(USAGE).await? {
            return Ok(None);
        }
        let mut rows: BTreeMap<String, BTreeSet<Key>> = BTreeMap::new();
        for row in usage::report(view.rows(), &usage::month_of(jiff::Timestamp::now()), false).await? {
            let own = rows.entry(row.tenant_id.clone()).or_default();
            own.insert([row.tenant, row.tenant_id, row.class, row.namespace]);
        }
        let ledger = Self {
            tenants: tenants
                .into_iter()
                .map(|one| (one.spec.name.clone(), one))
                .collect(),
            volumes: usage::volumes(view.rows()).await?,
            recorded,
            rows,
        };
        Ok(Some((ledger, view)))
    }

    /// The row for something of a tenant. `None` if that tenant does not exist.
    fn key(&mut self, tenant: &str, class: &str, namespace: &str) -> Option<Key> {
        let id = &self.tenants.get(tenant)?.id;
        let key = |namespace: String| [tenant.to_owned(), id.clone(), class.to_owned(), namespace];
        let own = key(printable(namespace).chars().take(MAX_NAMESPACE_CHARS).collect());
        let rows = self.rows.entry(id.clone()).or_default();
        if rows.len() >= MAX_ROWS && !rows.contains(&own) {
            return Some(key(OTHER_NAMESPACES.to_owned()));
        }
        rows.insert(own.clone());
        Some(own)
    }

    fn key_of(&mut self, volume: &Billed) -> Option<Key> {
        self.key(volume.tenant.as_ref()?, &volume.class, &volume.namespace)
    }

    /// The commands for the tenants whose space in `remote` differs from the recorded one.
    fn record(&mut self, remote: &str, found: BTreeMap<Key, Space>) -> Vec<Action> {
        let [before, mut after] = [self.recorded.remove(remote).unwrap_or_default(), found].map(|rows| {
            let mut by_tenant: BTreeMap<String, Vec<(Key, Space)>> = BTreeMap::new();
            for (key, space) in rows {
                by_tenant.entry(key[1].clone()).or_default().push((key, space));
            }
            by_tenant
        });
        for tenant_id in before.keys() {
            after.entry(tenant_id.clone()).or_default();
        }
        after.retain(|tenant_id, rows| before.get(tenant_id) != Some(rows));
        let command = |(tenant_id, rows)| {
            Action::RecordSpace(RecordSpace {
                tenant_id,
                remote: remote.to_owned(),
                rows,
            })
        };
        after.into_iter().map(command).collect()
    }
}

/// Adds four amounts to a row. A sum stays within the integers of SQLite, whatever a node has reported.
fn add(rows: &mut BTreeMap<Key, [u64; 4]>, key: Key, amounts: [u64; 4]) {
    for (sum, amount) in rows.entry(key).or_default().iter_mut().zip(amounts) {
        *sum = sum.saturating_add(amount).min(i64::MAX.cast_unsigned());
    }
}
