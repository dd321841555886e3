//! Events for volumes that Kubernetes has forgotten.
//!
//! The provisioner remembers a running `CreateVolume` only in memory. If it restarts while the claim is deleted,
//! nobody deletes the volume. The driver does not either, because an administrator may have a use for it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume};
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use stor_api::client::Filter;
use stor_api::kubernetes::{CLAIM, NAMESPACE, VOLUME};
use stor_api::objects::{Volume, VolumeState};
use tokio::time::{sleep, timeout};

use crate::controller::ApiClient;
use crate::kubernetes::{self, Cluster};

/// Kubernetes keeps an event for an hour.
const INTERVAL: Duration = Duration::from_mins(30);
const PASS_TIMEOUT: Duration = Duration::from_mins(2);
/// The provisioner retries at least every five minutes, so a younger volume may still get its PersistentVolume.
const MIN_AGE: Duration = Duration::from_mins(15);
const MAX_NAMED: usize = 5;

/// Runs for as long as the process does. Cancel-safe.
pub(crate) async fn report(cluster: &Cluster, stor: &ApiClient) -> Infallible {
    loop {
        sleep(INTERVAL).await;
        if cluster.election.is_leader() {
            let result = timeout(PASS_TIMEOUT, Box::pin(pass(cluster, stor))).await;
            if let Err(error) = result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                tracing::warn!(%error, "cannot look for volumes without a PersistentVolume");
            }
        }
    }
}

async fn pass(cluster: &Cluster, stor: &ApiClient) -> anyhow::Result<()> {
    let filter = Filter {
        tenant: Some(cluster.tenant.clone()),
        ..Filter::default()
    };
    let volumes = stor.current().volumes(&filter).await?;
    let api = Api::<PersistentVolume>::all(cluster.client.clone());
    let handles = kubernetes::list_all(&api, |one| Some(one.spec?.csi?.volume_handle)).await?;
    let handles = handles.into_iter().collect();
    if let Some(message) = describe(&volumes, &handles, &cluster.tenant, Timestamp::now()) {
        let driver = ObjectReference {
            api_version: Some("storage.k8s.io/v1".to_owned()),
            kind: Some("CSIDriver".to_owned()),
            name: Some(cluster.driver.clone()),
            ..ObjectReference::default()
        };
        kubernetes::warn(&cluster.client, &driver, "UnclaimedVolumes", message).await;
    }
    Ok(())
}

/// Names the volumes that were made for a claim, were never attached, and are in no PersistentVolume.
fn describe(volumes: &[Volume], handles: &BTreeSet<String>, tenant: &str, now: Timestamp) -> Option<String> {
    let is_old = |created: &str| {
        created
            .parse()
            .is_ok_and(|created: Timestamp| created + MIN_AGE < now)
    };
    let orphans = volumes.iter().filter(|one| {
        one.properties.contains_key(VOLUME)
            && one.epoch == 0
            && !one.standby
            && !matches!(one.state, VolumeState::Creating | VolumeState::Deleting)
            && is_old(&one.created)
            && !handles.contains(&one.name)
    });
    let label = |one: &Volume| {
        let [namespace, claim] =
            [NAMESPACE, CLAIM].map(|key| one.properties.get(key).map_or("?", String::as_str));
        format!("{} of claim {namespace}/{claim}", one.name)
    };
    let count = orphans.clone().count();
    let named: Vec<_> = orphans.take(MAX_NAMED).map(label).collect();
    (count > 0).then(|| {
        format!(
            "Unused volumes without a PersistentVolume: {count}, such as {}. List them with: kubectl get pv -o json | \
             storctl volume unclaimed --tenant {tenant}",
            named.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_old_unused_volume_of_a_claim_is_reported() {
        let now = "2026-01-01T01:00:00Z".parse().unwrap();
        let report = |field: &str, value| {
            let mut volume = json!({
                "name": "kc1.a", "id": "", "size_bytes": 4096, "state": "healthy", "reason": "", "epoch": 0,
                "config": 0, "min_in_sync": 1, "replicas": [], "attachments": [], "revision": 1,
                "created": "2026-01-01T00:00:00Z", "properties": {VOLUME: "a", NAMESPACE: "shop", CLAIM: "db"},
            });
            volume[field] = value;
            let volumes = [serde_json::from_value(volume).unwrap()];
            describe(&volumes, &["kc1.bound".to_owned()].into(), "kc1", now)
        };
        assert!(
            report("id", json!(""))
                .unwrap()
                .contains(": 1, such as kc1.a of claim shop/db.")
        );
        for (field, value) in [
            ("name", json!("kc1.bound")),
            ("epoch", json!(1)),
            ("standby", json!(true)),
            ("state", json!("creating")),
            ("created", json!("2026-01-01T00:55:00Z")),
            ("properties", json!({})),
        ] {
            assert_eq!(report(field, value), None, "{field}");
        }
    }
}
