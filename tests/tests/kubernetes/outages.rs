//! Recovery from outages: storage nodes that are offline while volumes are created and staged, a node reboot,
//! and a kubelet that restarts with a different directory.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustix::mount::{UnmountFlags, unmount};
use stor_api::client::Filter;
use stor_api::objects::NodeState;
use stor_proto::csi;
use stor_proto::csi::volume_content_source::{SnapshotSource, Type as Source};
use stor_tests::cluster::STORAGE;
use stor_tests::kubernetes::{Access, Kubernetes, Pod};
use tonic::{Code, Status};

use super::kubelet::{is_mounted, request_with_timeout};
use super::{SIZE, tenant, with_mounts};

#[test]
fn pods_restart_after_outage() -> anyhow::Result<()> {
    with_mounts("pods_restart_after_outage", |cluster| {
        let kubernetes = Kubernetes::start(cluster, &tenant("kc1"), 1)?;
        node_reboot(&kubernetes)?;
        kubelet_dir_changes(&kubernetes)?;
        storage_fails_during_stage(&kubernetes)?;
        create_during_storage_outage(&kubernetes)?;
        use_during_storage_outage(&kubernetes)?;
        restore_while_node_is_offline(&kubernetes)
    })
}

/// After a reboot all mounts are lost, and the kubelet repeats its earlier calls.
fn node_reboot(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let claim = kubernetes.claim("pvc-reboot", SIZE, Access::files("ext4"))?;
    let disk = kubernetes.claim("pvc-disk", 16 << 20, Access::block())?;
    let (pod, vm_pod) = (claim.pod(0, "app")?, disk.pod(0, "machine")?);
    fs::write(pod.path.join("data"), "kept")?;
    fs::File::open(pod.path.join("data"))?.sync_all()?;
    kubernetes.reboot(0)?;
    for pod in [&pod, &vm_pod] {
        ensure!(!is_mounted(&pod.path.display().to_string())?);
        pod.claim().attach(0, false)?;
        pod.stage()?;
        pod.publish()?;
    }
    ensure!(fs::read_to_string(pod.path.join("data"))? == "kept");
    pod.stop()?;
    vm_pod.stop()?;
    disk.delete()?;
    claim.delete()
}

/// The kubelet restarts with a different directory and is unaware of the mounts in the old one. They keep the
/// volume in use until the node is fenced, so the unstage must have flushed their data.
fn kubelet_dir_changes(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let claim = kubernetes.claim("pvc-moved", SIZE, Access::files("ext4"))?;
    claim.attach(0, false)?;
    let pod = claim.pending_pod(0, "app")?;
    let old_dir = kubernetes.dir().join("old-kubelet");
    let [staging, target] = ["staging", "app"].map(|name| old_dir.join(name).display().to_string());
    fs::create_dir_all(&staging)?;
    let stage = csi::NodeStageVolumeRequest {
        staging_target_path: staging.clone(),
        ..pod.stage_request()
    };
    let publish = csi::NodePublishVolumeRequest {
        staging_target_path: staging.clone(),
        target_path: target.clone(),
        ..pod.publish_request()
    };
    let kubelet = kubernetes.kubelet(0)?;
    kubernetes.call_with_retry("staging", async || {
        kubelet.clone().node_stage_volume(stage.clone()).await
    })?;
    kubernetes.call_with_retry("publishing", async || {
        kubelet.clone().node_publish_volume(publish.clone()).await
    })?;
    let text = vec![7; 8 << 20];
    fs::write(old_dir.join("app/unsynced"), &text)?;

    let pod = claim.pod(0, "app")?;
    ensure!(fs::read(pod.path.join("unsynced"))? == text);
    let new_staging = pod.stage_request().staging_target_path;
    pod.stop()?;
    ensure!(!is_mounted(&new_staging)?, "the unstage has left its own mount");
    ensure!(is_mounted(&target)?, "the old pod has lost its volume");
    for path in [target, staging] {
        unmount(path, UnmountFlags::empty())?;
    }

    let pod = claim.pod(0, "app")?;
    ensure!(
        fs::read(pod.path.join("unsynced"))? == text,
        "the fence has lost data"
    );
    pod.stop()?;
    claim.delete()
}

/// The volume stops responding during mkfs, and its pod is deleted. Unstage must complete as quickly as for a
/// mounted volume, and the interrupted stage operation must not mount the volume later.
fn storage_fails_during_stage(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let cluster = kubernetes.cluster();
    let claim = kubernetes.claim("pvc-hangs", SIZE, Access::files("ext4"))?;
    claim.modify(&[("iops", "2")])?;
    claim.attach(0, false)?;
    let pod = claim.pending_pod(0, "app")?;
    let request = pod.stage_request();
    let staging = request.staging_target_path.clone();
    let mut kubelet = kubernetes.kubelet(0)?;
    let staged = cluster.run(kubelet.node_stage_volume(request_with_timeout(4, request)));
    ensure!(
        staged.is_err(),
        "staging finished within 4 s, too fast for mkfs at 2 IOPS"
    );
    check_concurrent_calls_are_rejected(&pod)?;
    cluster.kill(&STORAGE)?;
    let unstaged = pod.unstage();
    cluster.start_again(&STORAGE)?;
    unstaged?;
    for _ in 0..30 {
        ensure!(
            !is_mounted(&staging)?,
            "the volume was mounted after it was unstaged"
        );
        std::thread::sleep(Duration::from_millis(100));
    }
    claim.detach(0)?;
    claim.modify(&[("iops", "0")])?;
    let pod = claim.pod(0, "app")?;
    fs::write(pod.path.join("data"), "there")?;
    pod.stop()?;

    // The same outage while a pod with unsynced writes terminates: unpublish and unstage must not block
    // forever.
    let pod = claim.pod(0, "app")?;
    fs::write(pod.path.join("unsynced"), vec![7; 1 << 20])?;
    cluster.kill(&STORAGE)?;
    let teardown = pod.unpublish().and_then(|()| pod.unstage());
    cluster.start_again(&STORAGE)?;
    teardown?;
    ensure!(!is_mounted(&staging)?);
    claim.detach(0)?;
    let pod = claim.pod(0, "app")?;
    ensure!(fs::read_to_string(pod.path.join("data"))? == "there");
    pod.stop()?;
    claim.delete()
}

/// Checks that other calls for the volume are rejected as busy while an operation is in progress.
fn check_concurrent_calls_are_rejected(pod: &Pod<'_>) -> anyhow::Result<()> {
    let kubernetes = pod.claim().kubernetes();
    let mut kubelet = kubernetes.kubelet(0)?;
    fs::create_dir_all(
        pod.path
            .parent()
            .context("the pod's path has no parent directory")?,
    )?;
    let responses = kubernetes.cluster().run(async {
        [
            kubelet.node_stage_volume(pod.stage_request()).await.map(drop),
            kubelet.node_publish_volume(pod.publish_request()).await.map(drop),
            kubelet
                .node_expand_volume(pod.expand_request(SIZE))
                .await
                .map(drop),
        ]
    });
    for response in responses {
        let rejection = response
            .err()
            .context("two calls ran concurrently on one volume")?;
        check_busy(&rejection)?;
    }
    Ok(())
}

fn check_busy(rejection: &Status) -> anyhow::Result<()> {
    let busy = rejection.code() == Code::Aborted && rejection.message().contains("another operation on");
    ensure!(busy, "{rejection:?}");
    Ok(())
}

/// Checks that the call failed with a code that makes Kubernetes retry it.
fn check_retryable<T: std::fmt::Debug>(operation: &str, response: Result<T, Status>) -> anyhow::Result<()> {
    let rejection = response
        .err()
        .with_context(|| format!("{operation} succeeded while all storage nodes were down"))?;
    let retryable = [Code::Aborted, Code::Unavailable, Code::DeadlineExceeded].contains(&rejection.code());
    ensure!(retryable, "{operation}: {rejection:?}");
    Ok(())
}

/// Operations on an existing volume fail with retryable errors during a storage outage, and succeed after it.
fn use_during_storage_outage(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    const BYTES: i64 = 16 << 20;
    let cluster = kubernetes.cluster();
    let claim = kubernetes.claim("pvc-there", BYTES, Access::block())?;
    cluster.kill(&STORAGE)?;
    for node in STORAGE {
        cluster.wait_node(node, NodeState::Offline)?;
    }
    let mut client = kubernetes.controller();
    let grow = csi::ControllerExpandVolumeRequest {
        volume_id: claim.id().to_owned(),
        capacity_range: Some(csi::CapacityRange {
            required_bytes: 2 * BYTES,
            limit_bytes: 0,
        }),
        ..csi::ControllerExpandVolumeRequest::default()
    };
    check_retryable(
        "expanding a volume",
        cluster.run(client.controller_expand_volume(request_with_timeout(3, grow))),
    )?;
    let snapshot = csi::CreateSnapshotRequest {
        source_volume_id: claim.id().to_owned(),
        name: "snapshot-there".to_owned(),
        ..csi::CreateSnapshotRequest::default()
    };
    check_retryable(
        "creating a snapshot",
        cluster.run(client.create_snapshot(request_with_timeout(3, snapshot))),
    )?;
    let attach = csi::ControllerPublishVolumeRequest {
        volume_id: claim.id().to_owned(),
        node_id: kubernetes.node(0)?.name.clone(),
        volume_capability: Some(claim.access.capability()),
        ..csi::ControllerPublishVolumeRequest::default()
    };
    check_retryable(
        "attaching a volume",
        cluster.run(client.controller_publish_volume(request_with_timeout(3, attach))),
    )?;
    cluster.start_again(&STORAGE)?;
    claim.expand(2 * BYTES)?;
    let snapshot = claim.snapshot("snapshot-there")?;
    let pod = claim.pod(0, "machine")?;
    ensure!(pod.stats()?.usage[0].total == 2 * BYTES);
    pod.stop()?;
    kubernetes.delete_snapshot(snapshot.snapshot_id)?;
    claim.delete()
}

/// `CreateVolume` during a storage outage. Kubernetes forgets a volume after a final error, so no volume may
/// remain in that case. After a retryable error, the retry must return the existing volume, even if an
/// earlier driver process created it.
fn create_during_storage_outage(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let cluster = kubernetes.cluster();
    let request = csi::CreateVolumeRequest {
        name: "pvc-early".to_owned(),
        volume_capabilities: vec![Access::block().capability()],
        ..csi::CreateVolumeRequest::default()
    };
    let count_early = || -> anyhow::Result<usize> {
        let all = cluster.run(cluster.client().volumes(&Filter::default()))?;
        Ok(all.iter().filter(|one| one.name.ends_with("pvc-early")).count())
    };
    let create = || cluster.run(kubernetes.controller().create_volume(request.clone()));
    cluster.kill(&STORAGE)?;
    std::thread::scope(|scope| {
        // The volume is placed on nodes that the controller does not yet consider offline.
        let first = scope.spawn(create);
        while count_early()? == 0 {
            ensure!(!first.is_finished(), "{:?}", first.join());
        }
        check_busy(
            &create()
                .err()
                .context("a volume was created while all storage nodes were down")?,
        )?;
        kubernetes.restart_controller()?;
        ensure!(first.join().expect("no panic").is_err());
        anyhow::Ok(())
    })?;
    kubernetes.ready()?;
    let mut client = kubernetes.controller();
    check_retryable(
        "creating a volume",
        cluster.run(client.create_volume(request_with_timeout(3, request.clone()))),
    )?;
    for node in STORAGE {
        cluster.wait_node(node, NodeState::Offline)?;
    }
    check_retryable(
        "creating a volume",
        cluster.run(client.create_volume(request_with_timeout(3, request.clone()))),
    )?;
    let late = csi::CreateVolumeRequest {
        name: "pvc-late".to_owned(),
        ..request
    };
    let rejection = cluster.run(client.create_volume(request_with_timeout(3, late)));
    let rejection = rejection
        .err()
        .context("a volume was created while all storage nodes were down")?;
    ensure!(rejection.code() == Code::ResourceExhausted, "{rejection:?}");
    let all = cluster.run(cluster.client().volumes(&Filter::default()))?;
    ensure!(!all.iter().any(|one| one.name.ends_with("pvc-late")), "{all:?}");
    cluster.start_again(&STORAGE)?;
    cluster.wait_healthy()?;
    let claim = kubernetes.claim("pvc-early", 1 << 30, Access::block())?;
    ensure!(count_early()? == 1, "two volumes have the same name");
    claim.delete()
}

/// A volume that is restored while a node is offline gets the full number of replicas, not just the number of
/// snapshot replicas that are reachable.
fn restore_while_node_is_offline(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let cluster = kubernetes.cluster();
    let claim = kubernetes.claim("pvc-source", 16 << 20, Access::block())?;
    let snapshot = claim.snapshot("snapshot-source")?;
    let volume = cluster.run(cluster.client().volume(claim.id()))?;
    let offline_node = volume.replicas[0].node.as_str();
    cluster.kill(&[offline_node])?;
    cluster.wait_node(offline_node, NodeState::Offline)?;
    let source = Source::Snapshot(SnapshotSource {
        snapshot_id: snapshot.snapshot_id.clone(),
    });
    let restored = kubernetes.claim_from_source("pvc-restored", 16 << 20, Access::block(), Some(source))?;
    let volume = cluster.run(cluster.client().volume(restored.id()))?;
    ensure!(volume.replicas.len() == 2, "{:?}", volume.replicas);
    cluster.start_again(&[offline_node])?;
    cluster.wait_healthy()?;
    restored.delete()?;
    kubernetes.delete_snapshot(snapshot.snapshot_id)?;
    claim.delete()
}
