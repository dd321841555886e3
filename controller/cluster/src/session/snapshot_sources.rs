//! What a node needs to read the other replicas of a snapshot: for a rebuild, a check, a backup or an export.

use std::collections::BTreeMap;
use std::time::Instant;

use sqlx::SqliteConnection;
use stor_catalogue::node::data_addresses;
use stor_catalogue::snapshot::Snapshot;
use stor_decisions::observed::Observations;
use stor_decisions::verdict::snapshot::readers;
use stor_proto::satellite::{RebuildSource, SnapshotRebuild};
use stor_replication::ids::ReplicaId;

use super::wire::Addresses;
use crate::security::attach_tokens::Issuer;

/// Loads the addresses of the nodes that hold a snapshot.
pub(crate) async fn addresses(conn: &mut SqliteConnection, snapshot: &Snapshot) -> sqlx::Result<Addresses> {
    let nodes: Vec<_> = snapshot.replicas.values().map(|copy| copy.node.clone()).collect();
    data_addresses(conn, &nodes).await
}

/// The sources and the token for the node of the snapshot replica `own`. They depend on the catalogue alone, like the
/// rest of a desired state.
pub(crate) fn others(
    snapshot: &Snapshot,
    own: ReplicaId,
    addresses: &Addresses,
    issuer: Issuer<'_>,
) -> SnapshotRebuild {
    let unobserved = Observations::new(BTreeMap::new(), Instant::now());
    let all = readers(snapshot, None, &unobserved);
    let sources = all.iter().filter(|one| one.id != own).filter_map(|one| {
        Some(RebuildSource {
            replica: one.id.0,
            address: addresses.get(&one.copy.node)?.clone(),
            node: one.copy.node.clone(),
            is_copy: one.is_copy(),
        })
    });
    SnapshotRebuild {
        size_bytes: snapshot.size,
        sources: sources.collect(),
        attach_token: issuer.snapshot_token(snapshot.id).bytes().to_vec(),
        is_copy: all.iter().all(|one| one.id != own || one.is_copy()),
    }
}
