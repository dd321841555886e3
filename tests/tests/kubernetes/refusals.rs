//! Requests that the driver refuses or does not finish, and what Kubernetes and an administrator can do afterwards.

use anyhow::{Context as _, ensure};
use stor_api::client::Filter;
use stor_api::kubernetes::CLAIM;
use stor_api::objects::TenantSpec;
use stor_proto::csi;
use stor_proto::csi::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use stor_tests::cluster;
use stor_tests::kubernetes::{Access, Kubernetes};

use super::{SIZE, tenant};

fn check_refused<T>(result: anyhow::Result<T>, fragments: &[&str]) -> anyhow::Result<()> {
    let error = result.err().context("the request was accepted")?.to_string();
    ensure!(fragments.iter().all(|one| error.contains(one)), "{error}");
    Ok(())
}

#[test]
fn refused_request_can_be_corrected() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let limited = TenantSpec {
            quota_bytes: Some(u64::try_from(4 * SIZE)?),
            quota_snapshots: Some(2),
            ..tenant("kc1")
        };
        let kubernetes = Kubernetes::start(cluster, &limited, 0)?;
        let claim = kubernetes.claim("pvc-xfs", SIZE, Access::files("xfs"))?;
        check_refused(claim.expand(200 * SIZE), &["OutOfRange", "quota"])?;

        let snapshot_id = claim.snapshot("snapshot-1")?.snapshot_id;
        let volume_id = claim.id().to_owned();
        let sources = [
            Source::Snapshot(SnapshotSource { snapshot_id }),
            Source::Volume(VolumeSource { volume_id }),
        ];
        for (name, source) in ["pvc-restored", "pvc-cloned"].into_iter().zip(sources) {
            let copy = |access| kubernetes.claim_from_source(name, SIZE, access, Some(source.clone()));
            check_refused(copy(Access::files("ext4")), &["InvalidArgument", "fstype: xfs"])?;
            copy(Access::files("xfs"))?;
        }
        let beyond_quota =
            (2..5).try_for_each(|number| claim.snapshot(&format!("snapshot-{number}")).map(drop));
        check_refused(beyond_quota, &["FailedPrecondition", "quota"])
    })
}

#[test]
fn volume_of_an_unfinished_call_names_its_claim() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let kubernetes = Kubernetes::start(cluster, &tenant("kc1"), 0)?;
        let source = kubernetes.claim("pvc-source", SIZE, Access::block())?;
        let snapshot_id = source.snapshot("snapshot-1")?.snapshot_id;
        // The leader still counts the nodes as online, but no replica becomes ready.
        cluster.kill(&cluster::STORAGE)?;
        let restore = Source::Snapshot(SnapshotSource { snapshot_id });
        let calls = [("pvc-new", None), ("pvc-restored", Some(restore))].map(|(name, source)| {
            let mut request = tonic::Request::new(csi::CreateVolumeRequest {
                volume_content_source: source.map(|source| csi::VolumeContentSource { r#type: Some(source) }),
                ..Kubernetes::request(name, SIZE, Access::block())
            });
            request.set_timeout(std::time::Duration::from_secs(10));
            let mut client = kubernetes.controller();
            async move { client.create_volume(request).await }
        });
        let [new, restored] = calls;
        let (new, restored) = cluster.run(async { tokio::join!(new, restored) });
        ensure!(new.is_err() && restored.is_err());
        let volumes = cluster.run(cluster.client().volumes(&Filter::default()))?;
        let claims: Vec<_> = volumes
            .iter()
            .filter_map(|one| one.properties.get(CLAIM))
            .collect();
        ensure!(claims == ["pvc-new", "pvc-restored", "pvc-source"], "{volumes:?}");
        Ok(())
    })
}
