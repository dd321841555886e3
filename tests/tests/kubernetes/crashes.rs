//! Crashes of each component of the driver and of a node while a pod writes. No acknowledged write is lost,
//! and the volume of a failed node can be used on another node immediately.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::client::Filter;
use stor_api::objects::NodeState;
use stor_proto::csi;
use stor_tests::cluster::{CONTROLLERS, STORAGE};
use stor_tests::kubernetes::{Access, Claim, Kubernetes, LineWriter, Settings};
use stor_tests::{process, wait};
use tonic::Code;

use super::kubelet::request_with_timeout;
use super::{SIZE, kill_delays, tenant, with_three_controllers};

#[test]
fn pod_keeps_writing_when_any_component_crashes() -> anyhow::Result<()> {
    with_three_controllers("pod_keeps_writing_when_any_component_crashes", |cluster| {
        let settings = Settings {
            cut_off_seconds: Some(15),
            ..Settings::default()
        };
        let kubernetes = Kubernetes::start_with(cluster, &tenant("kc1"), 2, settings)?;
        let mut request = Kubernetes::request("pvc-app", SIZE, Access::files("ext4"));
        request.parameters.insert("replicas".to_owned(), "2".to_owned());
        let claim = kubernetes.claim_from_request(request, Access::files("ext4"))?;

        let pod = claim.pod(0, "app")?;
        second_attach_is_rejected(&kubernetes, &claim)?;
        let diary = LineWriter::start(&pod.path)?;
        diary.wait_for(10)?;
        kill_components_in_turn(&kubernetes, &diary)?;
        kill_csi_controller_during_calls(&kubernetes, &claim, &diary)?;
        create_is_retryable_without_controllers(&kubernetes, &diary)?;
        // A restarted kubelet repeats all of its calls.
        kubernetes.ready()?;
        pod.stage()?;
        pod.publish()?;
        diary.wait_for(10)?;
        diary.finish()?;
        pod.stop()?;

        busy_node_is_fenced_after_grace_period(&kubernetes, &claim)?;
        fail_over_to_other_node(&kubernetes, &claim)?;
        claim.delete()
    })
}

/// Kills the driver, the satellite and the engine in turn, sometimes while the previous one is still
/// restarting.
fn kill_components_in_turn(kubernetes: &Kubernetes<'_>, diary: &LineWriter) -> anyhow::Result<()> {
    for (number, delay) in kill_delays(6, Duration::from_secs(2))?.enumerate() {
        std::thread::sleep(delay);
        let (component, result) = match number % 3 {
            0 => ("driver", kubernetes.restart_driver(0)),
            1 => ("satellite", kubernetes.restart_satellite(0)),
            _ => ("engine", kubernetes.kill_engines(0)),
        };
        result
            .and_then(|()| diary.wait_for(1))
            .with_context(|| format!("kill {number} ({component}) after {delay:?}"))?;
    }
    diary.wait_for(10)
}

/// Kills the CSI controller process while it creates one volume and attaches another. After the calls are
/// retried, there is exactly one new volume and exactly one attachment.
fn kill_csi_controller_during_calls(
    kubernetes: &Kubernetes<'_>,
    claim: &Claim<'_>,
    diary: &LineWriter,
) -> anyhow::Result<()> {
    const SMALL: i64 = 16 << 20;
    let (cluster, access) = (kubernetes.cluster(), Access::block());
    let to_attach = kubernetes.claim("pvc-moves", SMALL, access)?;
    let mut create = Kubernetes::request("pvc-made", SMALL, access);
    create
        .parameters
        .insert("replicas".to_owned(), STORAGE.len().to_string());
    let attach = csi::ControllerPublishVolumeRequest {
        volume_id: to_attach.id().to_owned(),
        node_id: kubernetes.node(1)?.name.clone(),
        volume_capability: Some(access.capability()),
        ..csi::ControllerPublishVolumeRequest::default()
    };
    let all = || cluster.run(cluster.client().volumes(&Filter::default()));

    // Block both calls. Pause a node that gets a replica of the new volume but has none of the pod's volume,
    // and pause the satellite that has to attach the other volume.
    let replicas = cluster.run(cluster.client().volume(claim.id()))?.replicas;
    let other_node = STORAGE
        .iter()
        .find(|node| replicas.iter().all(|replica| replica.node != **node));
    let other_node = other_node.context("the pod's volume has a replica on every node")?;
    let paused = [
        cluster
            .pid(other_node)
            .context("the storage node is not running")?,
        kubernetes.satellite(1)?,
    ];
    for pid in paused {
        process::pause(pid, &cluster.scratch())?;
    }
    std::thread::scope(|scope| {
        let creating = scope.spawn(|| {
            let mut client = kubernetes.controller();
            cluster.run(client.create_volume(create.clone())).map(drop)
        });
        let attaching = scope.spawn(|| {
            let mut client = kubernetes.controller();
            cluster.run(client.controller_publish_volume(attach)).map(drop)
        });
        wait::until(wait::LONG, "both calls are in progress", || {
            let all = all()?;
            let is_created = all.iter().any(|one| one.name.ends_with("pvc-made"));
            Ok(is_created
                && all
                    .iter()
                    .any(|one| one.name == to_attach.id() && !one.attachments.is_empty()))
        })?;
        kubernetes.restart_controller()?;
        for call in [creating, attaching] {
            ensure!(
                call.join().expect("no panic").is_err(),
                "the call succeeded before the CSI controller was killed"
            );
        }
        diary.wait_for(10)
    })?;
    for pid in paused {
        process::resume(pid, &cluster.scratch())?;
    }
    kubernetes.ready()?;
    let created = kubernetes.claim_from_request(create, access)?;
    to_attach.attach(1, false)?;
    let all = all()?;
    let named: Vec<_> = all.iter().filter(|one| one.name.ends_with("pvc-made")).collect();
    ensure!(named.len() == 1 && named[0].name == created.id(), "{named:?}");
    let attached = all.iter().find(|one| one.name == to_attach.id());
    ensure!(
        attached.is_some_and(|one| one.attachments.len() == 1),
        "{attached:?}"
    );
    to_attach.detach(1)?;
    to_attach.delete()?;
    created.delete()?;
    diary.wait_for(10)
}

/// While all controllers are down, the pod keeps writing. `CreateVolume` must return a retryable error,
/// because the volume may still be created and Kubernetes would forget it after a final error.
fn create_is_retryable_without_controllers(
    kubernetes: &Kubernetes<'_>,
    diary: &LineWriter,
) -> anyhow::Result<()> {
    let cluster = kubernetes.cluster();
    cluster.kill(&CONTROLLERS)?;
    diary.wait_for(10)?;
    let request = csi::CreateVolumeRequest {
        name: "pvc-later".to_owned(),
        volume_capabilities: vec![Access::block().capability()],
        ..csi::CreateVolumeRequest::default()
    };
    let mut client = kubernetes.controller();
    let status = cluster.run(client.create_volume(request)).err();
    let status = status.context("a volume was created while all controllers were down")?;
    ensure!(
        matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded),
        "{status:?}"
    );
    cluster.start_again(&CONTROLLERS)?;
    diary.wait_for(10)
}

/// Attaching a volume that is in use fails with an error that names the node and its cluster. The
/// administrator of another cluster would not recognize the node name alone.
fn second_attach_is_rejected(kubernetes: &Kubernetes<'_>, claim: &Claim<'_>) -> anyhow::Result<()> {
    claim.expect_attach_rejected(1, &[&kubernetes.node(0)?.name, "cluster kc1"])
}

/// Kubernetes detaches a volume that a pod still uses. After a grace period the node is fenced, and the
/// volume can be used on another node. The stale mounts do not interfere when the volume returns to the first
/// node.
fn busy_node_is_fenced_after_grace_period(
    kubernetes: &Kubernetes<'_>,
    claim: &Claim<'_>,
) -> anyhow::Result<()> {
    let pod = claim.pod(0, "stays")?;
    let diary = LineWriter::start(&pod.path)?;
    let request = csi::ControllerUnpublishVolumeRequest {
        volume_id: claim.id().to_owned(),
        node_id: kubernetes.node(0)?.name.clone(),
        ..csi::ControllerUnpublishVolumeRequest::default()
    };
    let mut client = kubernetes.controller();
    let call = client.controller_unpublish_volume(request_with_timeout(4, request));
    let early = kubernetes.cluster().run(call);
    let early = early
        .err()
        .context("a volume in use was detached without a grace period")?;
    ensure!(early.code() == Code::Aborted, "{early:?}");
    diary.wait_for(10)?;
    // The satellite is paused and cannot stop the engine, and no other node has attached the volume yet. The
    // detach alone must stop the pod's writes.
    let (satellite, dir) = (kubernetes.satellite(0)?, kubernetes.cluster().scratch());
    process::pause(satellite, &dir)?;
    claim.detach(0)?;
    // One line may be on disk but not yet counted. An unfenced pod would write many lines in one second.
    let max_lines = diary.written() + 1;
    std::thread::sleep(Duration::from_secs(1));
    process::resume(satellite, &dir)?;
    let written = diary.wait_for_failure()?;
    ensure!(
        written <= max_lines,
        "{} lines were written after the detach",
        written - max_lines
    );
    let new_pod = claim.pod(1, "app")?;
    let found = LineWriter::lines(&new_pod.path)?;
    ensure!(
        found >= written,
        "{written} lines were synced, but only {found} were found"
    );
    new_pod.stop()?;

    claim.attach(0, false)?;
    pod.unpublish()?;
    pod.stage()?;
    pod.publish()?;
    ensure!(LineWriter::lines(&pod.path)? == found);
    pod.stop()
}

/// A node fails while it runs a pod. Kubernetes detaches the volume and starts the pod on another node.
fn fail_over_to_other_node(kubernetes: &Kubernetes<'_>, claim: &Claim<'_>) -> anyhow::Result<()> {
    let pod = claim.pod(0, "app")?;
    let diary = LineWriter::start(&pod.path)?;
    diary.wait_for(10)?;
    kubernetes.kill_node(0)?;
    kubernetes
        .cluster()
        .wait_node(&kubernetes.node(0)?.name, NodeState::Offline)?;
    claim.detach(0)?;
    let new_pod = claim.pod(1, "app")?;
    let found = LineWriter::lines(&new_pod.path)?;
    let next = LineWriter::start(&new_pod.path)?;
    next.wait_for(10)?;

    // The old node restarts. The pod that remains there gets I/O errors, and its writes do not reach the
    // volume.
    kubernetes.start_node(0)?;
    let written = diary.wait_for_failure()?;
    ensure!(
        found >= written,
        "{written} lines were synced, but only {found} were found"
    );
    next.wait_for(10)?;
    next.finish()?;
    kubernetes.ready()?;
    pod.unpublish()?;
    pod.unstage()?;
    new_pod.stop()
}
