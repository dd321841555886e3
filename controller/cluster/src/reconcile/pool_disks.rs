//! Commands that follow from what nodes report about the disks of their pools: identities, and ended extensions.

use std::sync::Arc;
use std::time::Duration;

use stor_catalogue::Action;
use stor_catalogue::pool::{self, Pool, PoolExtended, PoolIdentified, PoolIdentity};
use stor_proto::satellite::PoolStatus;

use super::{MAX_PROPOSALS_PER_PASS, Pass, Task, Trigger};
use crate::cluster::Cluster;

/// The task that records them.
pub(super) struct PoolDisks;

impl Task for PoolDisks {
    fn name(&self) -> &'static str {
        "pool-disks"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(Duration::from_secs(1))
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(async move {
            let mut view = cluster.local_read_view().await?;
            let mut actions = Vec::new();
            for pool in pool::pools(view.rows()).await?.iter().filter(|pool| pool.ready) {
                let node = view.observations.node(&pool.spec.node);
                if let Some(report) = node.and_then(|node| node.pool(pool)) {
                    actions.extend(
                        identity(pool, report)
                            .into_iter()
                            .chain(ended_extension(pool, report)),
                    );
                }
            }
            actions.truncate(MAX_PROPOSALS_PER_PASS);
            Ok(actions)
        })
    }
}

/// Records a new identity. A node opens only the storage that it or the catalogue knows, so another ID means that
/// the catalogue is the older of the two.
fn identity(pool: &Pool, report: &PoolStatus) -> Option<Action> {
    let identity = PoolIdentity {
        id: report.id.parse().ok()?,
        uuids: report.uuids.clone(),
    };
    // A node that cannot read the UUIDs reports none.
    let is_known =
        |known: &PoolIdentity| *known == identity || known.id == identity.id && identity.uuids.is_empty();
    if report.storage_failed || pool.identity.as_ref().is_some_and(is_known) {
        return None;
    }
    Some(Action::PoolIdentified(PoolIdentified {
        name: pool.spec.name.clone(),
        node: pool.spec.node.clone(),
        expect: pool.revision,
        identity,
    }))
}

fn ended_extension(pool: &Pool, report: &PoolStatus) -> Option<Action> {
    let extension = pool
        .extension
        .as_ref()
        .filter(|extension| extension.is_running())?;
    let has_grown = report.capacity_bytes + report.metadata_capacity_bytes > extension.spec.bytes_before;
    let result = if report.capacity_bytes == 0 && !report.error.is_empty() {
        Err(report.error.clone())
    } else if report.extension_revision != extension.revision {
        return None;
    } else if !report.extension_error.is_empty() {
        Err(report.extension_error.clone())
    } else if has_grown || !extension.spec.devices.is_empty() {
        // A repeated request for a disk that the pool already has is fulfilled.
        Ok(report.capacity_bytes)
    } else {
        Err("none of its disks has grown; check their sizes with `storctl disk list`, add one with --device, or \
             take free space of the volume group with --by"
            .to_owned())
    };
    Some(Action::PoolExtended(PoolExtended {
        name: pool.spec.name.clone(),
        node: pool.spec.node.clone(),
        revision: extension.revision,
        result,
    }))
}
