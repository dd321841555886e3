//! Two Kubernetes clusters that share one Stor cluster: quotas, tenant isolation, and availability while a
//! storage node is down.

use std::fs;

use anyhow::{Context as _, ensure};
use stor_api::objects::{NodeState, TenantSpec};
use stor_proto::csi;
use stor_replication::ids::VolumeId;
use stor_replication::wire::{Header, Kind, Status, flags};
use stor_tests::cluster::{CLIENT, STORAGE};
use stor_tests::kubernetes::{Access, Claim, Kubernetes, LineWriter};
use stor_tests::raw_client::{RawDataClient, attach_token_of, header};
use stor_tests::volume::Volume;
use tonic::Code;

use super::{SIZE, tenant, with_mounts};

#[test]
fn two_tenants_share_a_pool_but_are_isolated() -> anyhow::Result<()> {
    with_mounts("two_tenants_share_a_pool_but_are_isolated", |cluster| {
        let quota = TenantSpec {
            quota_bytes: Some(u64::try_from(2 * SIZE)?),
            ..tenant("kc1")
        };
        let first = Kubernetes::start(cluster, &quota, 2)?;
        let second = Kubernetes::start(cluster, &tenant("kc2"), 2)?;
        // Both clusters use the same claim name.
        let first_claim = first.claim("pvc-data", SIZE, Access::files("ext4"))?;
        let second_claim = second.claim("pvc-data", SIZE, Access::files("xfs"))?;
        ensure!(first_claim.id() != second_claim.id());

        check_isolation(&first, second_claim.id())?;
        let request = csi::GetCapacityRequest::default();
        let capacity = cluster
            .run(first.controller().get_capacity(request))?
            .into_inner();
        ensure!(capacity.available_capacity <= SIZE, "{capacity:?}");
        let request = csi::CreateVolumeRequest {
            name: "pvc-too-much".to_owned(),
            capacity_range: Some(csi::CapacityRange {
                required_bytes: SIZE + 4096,
                limit_bytes: 0,
            }),
            volume_capabilities: vec![Access::block().capability()],
            ..csi::CreateVolumeRequest::default()
        };
        let rejection = cluster.run(first.controller().create_volume(request));
        let rejection = rejection
            .err()
            .context("a volume was created although it exceeds the quota")?;
        ensure!(rejection.code() == Code::ResourceExhausted, "{rejection:?}");

        let (first_pod, second_pod) = (first_claim.pod(0, "app")?, second_claim.pod(0, "app")?);
        let diaries = [
            LineWriter::start(&first_pod.path)?,
            LineWriter::start(&second_pod.path)?,
        ];
        for diary in &diaries {
            diary.wait_for(20)?;
        }
        check_replicas_reject_other_tenant(&first, &second_claim)?;
        check_replicas_reject_other_tenant(&second, &first_claim)?;
        cluster.kill(&[STORAGE[0]])?;
        for diary in &diaries {
            diary.wait_for(20)?;
        }
        cluster.start_again(&[STORAGE[0]])?;
        // Expand the volume while a pod writes to it.
        second_claim.expand(2 * SIZE)?;
        ensure!(second_pod.expand(2 * SIZE)? == 2 * SIZE);
        for diary in diaries {
            diary.finish()?;
        }
        first_pod.stop()?;
        second_pod.stop()?;
        check_error_names_admin_attachment(&first_claim)?;
        both_fail_over([&first_claim, &second_claim])?;
        first_claim.delete()?;
        second_claim.delete()?;
        cluster.wait_healthy()
    })
}

/// Kills the pod's node in both clusters, and one storage node. Both pods restart on another node, and each
/// finds its own data.
fn both_fail_over(claims: [&Claim<'_>; 2]) -> anyhow::Result<()> {
    let cluster = claims[0].kubernetes().cluster();
    let mut before = Vec::new();
    for claim in claims {
        let pod = claim.pod(0, "app")?;
        fs::write(pod.path.join("whose"), claim.kubernetes().tenant())?;
        fs::File::open(pod.path.join("whose"))?.sync_all()?;
        let diary = LineWriter::start(&pod.path)?;
        diary.wait_for(10)?;
        before.push((pod, diary));
    }
    cluster.kill(&[STORAGE[0]])?;
    for claim in claims {
        claim.kubernetes().kill_node(0)?;
    }
    let mut after = Vec::new();
    for claim in claims {
        let kubernetes = claim.kubernetes();
        cluster.wait_node(&kubernetes.node(0)?.name, NodeState::Offline)?;
        claim.detach(0)?;
        let pod = claim.pod(1, "app")?;
        let owner = fs::read_to_string(pod.path.join("whose"))?;
        ensure!(
            owner == kubernetes.tenant(),
            "tenant {} got the volume of tenant {owner}",
            kubernetes.tenant()
        );
        let found = LineWriter::lines(&pod.path)?;
        let diary = LineWriter::start(&pod.path)?;
        diary.wait_for(10)?;
        after.push((pod, diary, found));
    }
    let [one, other] = claims;
    check_isolation(one.kubernetes(), other.id())?;
    check_isolation(other.kubernetes(), one.id())?;
    check_attach_to_foreign_node_fails(one, other.kubernetes())?;

    cluster.start_again(&[STORAGE[0]])?;
    for ((old, lost), (pod, diary, found)) in before.into_iter().zip(after) {
        let kubernetes = pod.claim().kubernetes();
        kubernetes.start_node(0)?;
        let written = lost.wait_for_failure()?;
        ensure!(
            found >= written,
            "{written} lines were synced, but only {found} were found"
        );
        diary.wait_for(10)?;
        diary.finish()?;
        kubernetes.ready()?;
        old.unpublish()?;
        old.unstage()?;
        pod.stop()?;
    }
    Ok(())
}

/// Checks that the storage nodes reject a node of one cluster that tries to open a volume of the other
/// cluster. This must hold even if the node knows all details of the volume and presents the attach token
/// that was issued to the attached node.
fn check_replicas_reject_other_tenant(
    other_cluster: &Kubernetes<'_>,
    claim: &Claim<'_>,
) -> anyhow::Result<()> {
    let cluster = other_cluster.cluster();
    let volume = Volume::of(cluster, claim.id());
    let info = volume.get()?;
    let owner = claim.kubernetes().node(0)?;
    let epoch = volume.attachment(&owner.name)?.epoch;
    let stolen = attach_token_of(&owner.state, &volume)?;
    let credentials = &other_cluster.node(0)?.state;
    for replica in &info.replicas {
        for (label, token) in [("no", &[][..]), ("a stolen", &stolen)] {
            let open = Header {
                flags: flags::IN_SYNC,
                ..header(Kind::Open, VolumeId(info.id.parse()?), replica.id, epoch)
            };
            let response =
                RawDataClient::connect(cluster, &replica.node, credentials, false)?.request(&open, token)?;
            let status = response.map(|response| response.status);
            ensure!(
                status == Some(Status::NotAuthorised),
                "open with {label} attach token was not rejected for {} on {}: {response:?}",
                claim.id(),
                replica.node
            );
        }
    }
    Ok(())
}

/// Checks that a volume of one cluster cannot be attached to a node of another cluster.
fn check_attach_to_foreign_node_fails(claim: &Claim<'_>, other: &Kubernetes<'_>) -> anyhow::Result<()> {
    let request = csi::ControllerPublishVolumeRequest {
        volume_id: claim.id().to_owned(),
        node_id: other.node(1)?.name.clone(),
        volume_capability: Some(claim.access.capability()),
        ..csi::ControllerPublishVolumeRequest::default()
    };
    let mut client = claim.kubernetes().controller();
    let rejection = other
        .cluster()
        .run(client.controller_publish_volume(request))
        .err();
    let rejection = rejection.context("a volume was attached to a node of another cluster")?;
    ensure!(rejection.code() == Code::NotFound, "{rejection:?}");
    Ok(())
}

/// Checks the attach error when a Stor administrator has attached the volume on a node that no tenant can
/// see. The error must say who uses the volume.
fn check_error_names_admin_attachment(claim: &Claim<'_>) -> anyhow::Result<()> {
    let kubernetes = claim.kubernetes();
    let volume = Volume::of(kubernetes.cluster(), claim.id());
    volume.attach(CLIENT, "socket", false)?;
    claim.expect_attach_rejected(0, &[CLIENT, "of the storage cluster itself", "administrator"])?;
    volume.detach(CLIENT)
}

/// Checks that this cluster cannot list, attach or delete the volume `other`, which belongs to another
/// cluster. Also checks that the API token is not logged.
fn check_isolation(kubernetes: &Kubernetes<'_>, other: &str) -> anyhow::Result<()> {
    let cluster = kubernetes.cluster();
    let mut client = kubernetes.controller();
    let listed = cluster
        .run(client.list_volumes(csi::ListVolumesRequest::default()))?
        .into_inner();
    ensure!(listed.entries.len() == 1, "{listed:?}");
    let request = csi::ControllerPublishVolumeRequest {
        volume_id: other.to_owned(),
        node_id: kubernetes.node(0)?.name.clone(),
        volume_capability: Some(Access::files("xfs").capability()),
        ..csi::ControllerPublishVolumeRequest::default()
    };
    let rejection = cluster.run(client.controller_publish_volume(request)).err();
    let rejection = rejection.context("another cluster's volume was attached")?;
    ensure!(rejection.code() == Code::NotFound, "{rejection:?}");
    let request = csi::DeleteVolumeRequest {
        volume_id: other.to_owned(),
        ..csi::DeleteVolumeRequest::default()
    };
    cluster.run(client.delete_volume(request))?;
    let volume = cluster.run(cluster.client().volume(other))?;
    ensure!(
        volume.state != stor_api::objects::VolumeState::Deleting,
        "another cluster's volume was deleted"
    );
    let log = fs::read_to_string(kubernetes.dir().join("log/controller.log"))?;
    let token = fs::read_to_string(kubernetes.dir().join("token"))?;
    ensure!(!log.contains(token.trim()), "the token is in the log");
    Ok(())
}
