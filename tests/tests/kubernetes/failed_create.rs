//! `CreateVolume` requests that cannot be satisfied. The driver returns a final error and leaves nothing
//! behind, because Kubernetes does not track a volume whose creation failed.

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::client::Filter;
use stor_api::objects::{ClassSpec, SnapshotState, TenantChange, VolumeState};
use stor_proto::csi;
use stor_proto::csi::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use stor_tests::kubernetes::{Access, Claim, Kubernetes};
use stor_tests::wait;
use tonic::Code;

const SMALL: i64 = 16 << 20;

/// Checks that failed restores and clones leave nothing behind and use none of the tenant's quota. Requires
/// that no other claims exist.
pub(super) fn check_no_leftovers(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let cluster = kubernetes.cluster();
    let quota = |bytes| {
        let change = TenantChange {
            quota_bytes: Some(bytes),
            ..TenantChange::default()
        };
        cluster.run(
            cluster
                .client()
                .send(calls::change_tenant(kubernetes.tenant(), &change)),
        )
    };
    let claim = kubernetes.claim("pvc-source", SMALL, Access::block())?;
    let snapshot = claim.snapshot("snapshot-source")?;
    let sources = [
        Source::Snapshot(SnapshotSource {
            snapshot_id: snapshot.snapshot_id.clone(),
        }),
        Source::Volume(VolumeSource {
            volume_id: claim.id().to_owned(),
        }),
    ];
    let nowhere = ClassSpec {
        name: "nowhere".to_owned(),
        replicas: 1,
        tags: vec!["gone".to_owned()],
        ..ClassSpec::default()
    };
    cluster.run(cluster.client().send(calls::create_class(&nowhere)))?;
    quota(u64::try_from(10 * SMALL)?)?;
    for source in &sources {
        check_rejected(&claim, "pvc-quota", source, 20 * SMALL, None)?;
        check_rejected(&claim, "pvc-class", source, SMALL, Some("nowhere"))?;
    }
    quota(0)?;
    for (name, source) in ["pvc-restored", "pvc-cloned"].into_iter().zip(sources) {
        // Larger than any pool can provision.
        check_rejected(&claim, name, &source, 32 << 40, None)?;
        let created = kubernetes.claim_from_source(name, 2 * SMALL, Access::block(), Some(source))?;
        ensure!(created.volume.capacity_bytes == 2 * SMALL, "{:?}", created.volume);
        created.delete()?;
    }
    kubernetes.delete_snapshot(snapshot.snapshot_id)?;
    claim.delete()
}

/// Checks that a restore or clone of the claim with this size and class is rejected, and leaves no volume or
/// snapshot behind.
fn check_rejected(
    claim: &Claim<'_>,
    name: &str,
    source: &Source,
    bytes: i64,
    class: Option<&str>,
) -> anyhow::Result<()> {
    let kubernetes = claim.kubernetes();
    let request = csi::CreateVolumeRequest {
        name: name.to_owned(),
        capacity_range: Some(csi::CapacityRange {
            required_bytes: bytes,
            limit_bytes: 0,
        }),
        volume_capabilities: vec![claim.access.capability()],
        parameters: class
            .map(|class| ("class".to_owned(), class.to_owned()))
            .into_iter()
            .collect(),
        volume_content_source: Some(csi::VolumeContentSource {
            r#type: Some(source.clone()),
        }),
        ..csi::CreateVolumeRequest::default()
    };
    let cluster = kubernetes.cluster();
    let rejection = cluster.run(kubernetes.controller().create_volume(request)).err();
    let rejection = rejection.with_context(|| format!("{name} was unexpectedly created from {source:?}"))?;
    ensure!(
        rejection.code() == Code::ResourceExhausted,
        "{name}: {rejection:?}"
    );
    let mut volumes = cluster.run(cluster.client().volumes(&Filter::default()))?;
    volumes.retain(|one| one.state != VolumeState::Deleting);
    ensure!(
        volumes.len() == 1 && volumes[0].name == claim.id(),
        "{name}, created from {source:?}: unexpected volumes {volumes:?}"
    );
    wait::that(
        wait::LONG,
        "the temporary snapshot of the clone is deleted",
        || {
            let snapshots = cluster.run(cluster.client().snapshots(&Filter::default()))?;
            // A failed snapshot stays listed for a minute.
            let remaining = snapshots.iter().filter(|one| one.state != SnapshotState::Failed);
            Ok(if remaining.count() == 1 {
                Ok(())
            } else {
                Err(format!("{snapshots:?}"))
            })
        },
    )
}
