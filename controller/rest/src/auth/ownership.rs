//! Detection of a tenant's attempt to change an object that is not its own.
//!
//! The tenant gets the same 404 as for an object that does not exist. Only the audit log tells the two apart:
//! a missing object is routine for a client that repeats a deletion, and is not recorded.

use stor_catalogue::annotation::{self, AnnotationKind};
use stor_catalogue::outcome::{Kind, Object};
use stor_catalogue::{node, snapshot, volume};
use stor_cluster::cluster::{Cluster, ClusterError};

/// Returns the reason for the audit log if an object that was reported as missing was hidden from `tenant`.
pub(super) async fn violation(cluster: &Cluster, tenant: &str, object: &Object) -> Option<String> {
    match is_hidden(cluster, tenant, object).await {
        Ok(hidden) => hidden.then(|| format!("{object} does not belong to tenant {tenant}")),
        Err(error) => {
            tracing::warn!(%error, "cannot look up the owner of an object for the audit log");
            None
        }
    }
}

async fn is_hidden(cluster: &Cluster, tenant: &str, object: &Object) -> Result<bool, ClusterError> {
    let mut view = cluster.local_read_view().await?;
    let (rows, name) = (view.rows(), object.name.as_str());
    let owner = match (object.kind, name.split_once('@')) {
        (Kind::Volume, _) => volume::volume_named(rows, name).await?.map(|row| row.spec.tenant),
        (Kind::Node, _) => node::node(rows, name).await?.map(|row| row.tenant),
        (Kind::Snapshot, Some((volume, name))) => snapshot::snapshot_named(rows, volume, name)
            .await?
            .map(|row| row.tenant),
        (Kind::Annotation, _) => {
            let (kind, name) = match name.split_once('/') {
                Some(("volume", name)) => (AnnotationKind::Volume, name),
                Some(("snapshot", name)) => (AnnotationKind::Snapshot, name),
                _ => return Ok(false),
            };
            let found = annotation::annotation(rows, kind, name, None).await?;
            found.map(|row| row.tenant)
        }
        _ => None,
    };
    Ok(owner.is_some_and(|owner| owner.as_deref() != Some(tenant)))
}
