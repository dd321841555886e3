//! Checks of the calls that attach, stage and publish volumes.

use anyhow::Context as _;
use stor_proto::csi;
use stor_proto::csi::node_client::NodeClient;
use stor_proto::csi::volume_capability::access_mode::Mode;
use stor_tests::kubernetes::{Access, Claim, MAX_VOLUMES};
use tonic::Code;
use tonic::transport::Channel;

use super::super::placement::zone_of_node;
use super::{Checks, SIZE};

pub(super) fn attachments(checks: &mut Checks<'_>, claim: &Claim<'_>) -> anyhow::Result<()> {
    let mut client = checks.kubernetes.controller();
    let node = checks.kubernetes.node(0)?.name.clone();
    let publish = |volume: &str, node: &str| csi::ControllerPublishVolumeRequest {
        volume_id: volume.to_owned(),
        node_id: node.to_owned(),
        volume_capability: Some(claim.access.capability()),
        ..csi::ControllerPublishVolumeRequest::default()
    };
    checks.expect_error(
        "Publish: no volume id",
        Code::InvalidArgument,
        client.controller_publish_volume(publish("", &node)),
    );
    checks.expect_error(
        "Publish: no node id",
        Code::InvalidArgument,
        client.controller_publish_volume(publish(claim.id(), "")),
    );
    let bare = csi::ControllerPublishVolumeRequest {
        volume_capability: None,
        ..publish("fake-vol-id", &node)
    };
    checks.expect_error(
        "Publish: no capability",
        Code::InvalidArgument,
        client.controller_publish_volume(bare),
    );
    checks.expect_error(
        "Publish: unknown volume",
        Code::NotFound,
        client.controller_publish_volume(publish("fake-vol-id", &node)),
    );
    checks.expect_error(
        "Publish: unknown node",
        Code::NotFound,
        client.controller_publish_volume(publish(claim.id(), "fake-node-id")),
    );
    claim.attach(0, false)?;
    checks.expect_ok(
        "Publish: repeated",
        client.controller_publish_volume(publish(claim.id(), &node)),
    );
    let flipped = csi::ControllerPublishVolumeRequest {
        readonly: true,
        ..publish(claim.id(), &node)
    };
    checks.expect_error(
        "Publish: repeated as read-only",
        Code::AlreadyExists,
        client.controller_publish_volume(flipped),
    );
    let delete = csi::DeleteVolumeRequest {
        volume_id: claim.id().to_owned(),
        ..csi::DeleteVolumeRequest::default()
    };
    checks.expect_error(
        "DeleteVolume: in use",
        Code::FailedPrecondition,
        client.delete_volume(delete),
    );
    let listed = checks.call(client.list_volumes(csi::ListVolumesRequest::default()))?;
    let lists_node = listed.entries.iter().any(|entry| {
        let status = entry.status.as_ref();
        status.is_some_and(|status| status.published_node_ids == [node.clone()])
    });
    checks.record(
        "ListVolumes: nodes",
        if lists_node {
            Ok(())
        } else {
            Err(anyhow::anyhow!("{listed:?}"))
        },
    );
    let unpublish = |volume: &str, node: &str| csi::ControllerUnpublishVolumeRequest {
        volume_id: volume.to_owned(),
        node_id: node.to_owned(),
        ..csi::ControllerUnpublishVolumeRequest::default()
    };
    checks.expect_error(
        "Unpublish: no id",
        Code::InvalidArgument,
        client.controller_unpublish_volume(unpublish("", &node)),
    );
    checks.expect_ok(
        "Unpublish: from all nodes",
        client.controller_unpublish_volume(unpublish(claim.id(), "")),
    );
    checks.expect_ok(
        "Unpublish: repeated",
        client.controller_unpublish_volume(unpublish(claim.id(), &node)),
    );
    checks.expect_ok(
        "Unpublish: unknown volume",
        client.controller_unpublish_volume(unpublish("fake-vol-id", &node)),
    );
    Ok(())
}

/// A node accepts no more volumes than the limit that it reports. Detaching a volume frees a slot.
pub(super) fn volume_limit(checks: &mut Checks<'_>) -> anyhow::Result<()> {
    let kubernetes = checks.kubernetes;
    let claim = |number| kubernetes.claim(&format!("pvc-many-{number}"), 1 << 20, Access::block());
    let claims: Vec<Claim<'_>> = (0..=MAX_VOLUMES).map(claim).collect::<Result<_, _>>()?;
    let (last, first) = claims.split_last().context("no claims")?;
    for claim in first {
        claim.attach(0, false)?;
    }
    let request = csi::ControllerPublishVolumeRequest {
        volume_id: last.id().to_owned(),
        node_id: kubernetes.node(0)?.name.clone(),
        volume_capability: Some(last.access.capability()),
        ..csi::ControllerPublishVolumeRequest::default()
    };
    let mut client = kubernetes.controller();
    checks.expect_error(
        "Publish: above the node's volume limit",
        Code::ResourceExhausted,
        client.controller_publish_volume(request.clone()),
    );
    first[0].attach(0, false)?;
    first[0].detach(0)?;
    checks.expect_ok(
        "Publish: after another volume was detached",
        client.controller_publish_volume(request),
    );
    for claim in claims {
        claim.detach(0)?;
        claim.delete()?;
    }
    Ok(())
}

pub(super) fn node(checks: &mut Checks<'_>, claim: &Claim<'_>) -> anyhow::Result<()> {
    let mut client: NodeClient<Channel> = checks.kubernetes.kubelet(0)?;
    let info = checks.call(client.node_get_info(csi::NodeGetInfoRequest {}))?;
    let max_volumes = i64::try_from(MAX_VOLUMES)?;
    let named = info.node_id == checks.kubernetes.node(0)?.name && info.max_volumes_per_node == max_volumes;
    checks.check("NodeGetInfo", named, &info);
    let zone = zone_of_node(checks.kubernetes);
    checks.check("NodeGetInfo: no zone", matches!(zone, Ok(None)), &zone);
    let path = checks.kubernetes.dir().join("nowhere").display().to_string();
    let capability = Some(claim.access.capability());
    let stage = |volume: &str, path: &str, volume_capability| csi::NodeStageVolumeRequest {
        volume_id: volume.to_owned(),
        staging_target_path: path.to_owned(),
        volume_capability,
        ..csi::NodeStageVolumeRequest::default()
    };
    checks.expect_error(
        "Stage: no id",
        Code::InvalidArgument,
        client.node_stage_volume(stage("", &path, capability.clone())),
    );
    checks.expect_error(
        "Stage: no path",
        Code::InvalidArgument,
        client.node_stage_volume(stage(claim.id(), "", capability.clone())),
    );
    checks.expect_error(
        "Stage: no capability",
        Code::InvalidArgument,
        client.node_stage_volume(stage(claim.id(), &path, None)),
    );
    checks.expect_error(
        "Stage: unknown volume",
        Code::NotFound,
        client.node_stage_volume(stage("fake-vol-id", &path, capability.clone())),
    );
    let publish = |volume: &str, target: &str, volume_capability| csi::NodePublishVolumeRequest {
        volume_id: volume.to_owned(),
        staging_target_path: path.clone(),
        target_path: target.to_owned(),
        volume_capability,
        ..csi::NodePublishVolumeRequest::default()
    };
    checks.expect_error(
        "NodePublish: no id",
        Code::InvalidArgument,
        client.node_publish_volume(publish("", &path, capability.clone())),
    );
    checks.expect_error(
        "NodePublish: no path",
        Code::InvalidArgument,
        client.node_publish_volume(publish(claim.id(), "", capability.clone())),
    );
    checks.expect_error(
        "NodePublish: unknown volume",
        Code::NotFound,
        client.node_publish_volume(publish("fake-vol-id", &path, capability)),
    );
    checks.expect_error(
        "NodePublish: no capability",
        Code::InvalidArgument,
        client.node_publish_volume(publish(claim.id(), &path, None)),
    );
    let unstage = |volume: &str, path: &str| csi::NodeUnstageVolumeRequest {
        volume_id: volume.to_owned(),
        staging_target_path: path.to_owned(),
    };
    checks.expect_error(
        "Unstage: no id",
        Code::InvalidArgument,
        client.node_unstage_volume(unstage("", &path)),
    );
    checks.expect_error(
        "Unstage: no path",
        Code::InvalidArgument,
        client.node_unstage_volume(unstage(claim.id(), "")),
    );
    checks.expect_ok(
        "Unstage: not staged",
        client.node_unstage_volume(unstage(claim.id(), &path)),
    );
    let unpublish = |volume: &str, path: &str| csi::NodeUnpublishVolumeRequest {
        volume_id: volume.to_owned(),
        target_path: path.to_owned(),
    };
    checks.expect_error(
        "NodeUnpublish: no id",
        Code::InvalidArgument,
        client.node_unpublish_volume(unpublish("", &path)),
    );
    checks.expect_error(
        "NodeUnpublish: no path",
        Code::InvalidArgument,
        client.node_unpublish_volume(unpublish(claim.id(), "")),
    );
    checks.expect_ok(
        "NodeUnpublish: not published",
        client.node_unpublish_volume(unpublish(claim.id(), &path)),
    );
    let stats = |volume: &str, path: &str| csi::NodeGetVolumeStatsRequest {
        volume_id: volume.to_owned(),
        volume_path: path.to_owned(),
        ..csi::NodeGetVolumeStatsRequest::default()
    };
    checks.expect_error(
        "Stats: no id",
        Code::InvalidArgument,
        client.node_get_volume_stats(stats("", &path)),
    );
    checks.expect_error(
        "Stats: no path",
        Code::InvalidArgument,
        client.node_get_volume_stats(stats(claim.id(), "")),
    );
    checks.expect_error(
        "Stats: unknown volume",
        Code::NotFound,
        client.node_get_volume_stats(stats("fake-vol-id", "some/path")),
    );
    let expand = |volume: &str, path: &str| csi::NodeExpandVolumeRequest {
        volume_id: volume.to_owned(),
        volume_path: path.to_owned(),
        ..csi::NodeExpandVolumeRequest::default()
    };
    checks.expect_error(
        "NodeExpand: no id",
        Code::InvalidArgument,
        client.node_expand_volume(expand("", &path)),
    );
    checks.expect_error(
        "NodeExpand: no path",
        Code::InvalidArgument,
        client.node_expand_volume(expand(claim.id(), "")),
    );
    checks.expect_error(
        "NodeExpand: unknown volume",
        Code::NotFound,
        client.node_expand_volume(expand("fake-vol-id", &path)),
    );
    Ok(())
}

/// Runs a pod lifecycle in which every call is repeated, as a kubelet that has lost its state would do.
pub(super) fn repeated_calls(checks: &mut Checks<'_>, claim: &Claim<'_>) -> anyhow::Result<()> {
    /// The same number of repetitions as in the CSI sanity suite.
    const REPETITIONS: u32 = 10;
    let pod = claim.pod(0, "pod-a")?;
    for _ in 0..REPETITIONS {
        claim.attach(0, false)?;
        pod.stage()?;
        pod.publish()?;
    }
    let stats = pod.stats()?;
    checks.record(
        "Stats",
        if stats.usage.len() == 2 && stats.usage[0].total > 0 {
            Ok(())
        } else {
            Err(anyhow::anyhow!("{stats:?}"))
        },
    );
    let mut client = checks.kubernetes.kubelet(0)?;
    let wrong_path = csi::NodeGetVolumeStatsRequest {
        volume_id: claim.id().to_owned(),
        volume_path: checks.kubernetes.dir().display().to_string(),
        ..csi::NodeGetVolumeStatsRequest::default()
    };
    checks.expect_error(
        "Stats: wrong path",
        Code::NotFound,
        client.node_get_volume_stats(wrong_path),
    );
    let grown = pod.expand(SIZE)?;
    checks.record(
        "NodeExpand",
        if grown >= SIZE {
            Ok(())
        } else {
            Err(anyhow::anyhow!("{grown}"))
        },
    );
    // ReadWriteOncePod: a second pod on the same node is rejected.
    let single = csi::NodePublishVolumeRequest {
        target_path: format!("{}-b", pod.path.display()),
        volume_capability: Some(claim.access.mode(Mode::SingleNodeSingleWriter).capability()),
        ..pod.publish_request()
    };
    checks.expect_error(
        "NodePublish: a second pod",
        Code::FailedPrecondition,
        client.node_publish_volume(single),
    );
    for _ in 0..REPETITIONS {
        pod.unpublish()?;
    }
    checks.record(
        "NodeUnpublish: the target path is removed",
        if pod.path.exists() {
            Err(anyhow::anyhow!("{}", pod.path.display()))
        } else {
            Ok(())
        },
    );
    for _ in 0..REPETITIONS {
        pod.unstage()?;
        claim.detach(0)?;
    }
    Ok(())
}
