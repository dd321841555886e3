//! Data integrity as pods see it: after a move to another node, after a restore into a larger volume, on a
//! clone mounted next to its source, and after expansion. Also checks that a volume with data is never
//! reformatted.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::client::Error;
use stor_proto::csi;
use stor_proto::csi::volume_capability::access_mode::Mode;
use stor_proto::csi::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use stor_tests::kubernetes::{Access, Kubernetes};
use stor_tests::wait;
use tonic::Code;

use super::file_systems::{format_and_repair, readers_on_two_nodes};
use super::{SIZE, tenant, with_mounts};

#[test]
fn pods_read_back_written_data() -> anyhow::Result<()> {
    with_mounts("pods_read_back_written_data", |cluster| {
        let kubernetes = Kubernetes::start(cluster, &tenant("kc1"), 2)?;
        for kind in ["ext4", "xfs"] {
            move_restore_clone_and_expand(&kubernetes, kind).with_context(|| kind.to_owned())?;
        }
        for kind in ["ext4", "xfs"] {
            read_only_pod_sees_synced_data(&kubernetes, kind).with_context(|| kind.to_owned())?;
        }
        snapshot_outlives_deleted_claim(&kubernetes)?;
        for satellite_running in [true, false] {
            unstage_flushes_slow_volume(&kubernetes, satellite_running)?;
        }
        block_devices(&kubernetes)?;
        never_formatted_twice(&kubernetes)?;
        format_and_repair(&kubernetes)?;
        readers_on_two_nodes(&kubernetes)
    })
}

fn write_synced(dir: &Path, name: &str, text: &str) -> anyhow::Result<()> {
    let mut file = File::create(dir.join(name))?;
    file.write_all(text.as_bytes())?;
    Ok(file.sync_all()?)
}

fn size_of(dir: &Path) -> anyhow::Result<u64> {
    let found = rustix::fs::statvfs(dir)?;
    Ok(found.f_blocks * found.f_frsize)
}

fn move_restore_clone_and_expand(kubernetes: &Kubernetes<'_>, kind: &'static str) -> anyhow::Result<()> {
    let claim = kubernetes.claim(&format!("pvc-{kind}"), SIZE, Access::files(kind))?;
    let pod = claim.pod(0, "writer")?;
    write_synced(&pod.path, "first", kind)?;
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let mount_entry = format!(" {} {kind} ", pod.path.display());
    ensure!(
        mounts.contains(&mount_entry),
        "{} is not mounted as {kind}",
        pod.path.display()
    );
    pod.stop()?;

    // Move to another node. Snapshot and clone the volume while it is in use, and mount both new volumes on
    // the same node.
    let pod = claim.pod(1, "mover")?;
    ensure!(fs::read_to_string(pod.path.join("first"))? == kind);
    let snapshot = claim.snapshot(&format!("snapshot-{kind}"))?;
    write_synced(&pod.path, "later", "not in the snapshot")?;
    let source = Source::Snapshot(SnapshotSource {
        snapshot_id: snapshot.snapshot_id.clone(),
    });
    let larger = kubernetes.claim_from_source(
        &format!("pvc-{kind}-restored"),
        2 * SIZE,
        Access::files(kind),
        Some(source),
    )?;
    ensure!(larger.volume.content_source.is_some() && larger.volume.capacity_bytes == 2 * SIZE);
    let restored_pod = larger.pod(1, "beside")?;
    ensure!(fs::read_to_string(restored_pod.path.join("first"))? == kind);
    ensure!(
        !restored_pod.path.join("later").exists(),
        "the snapshot contains a file that was written after it was taken"
    );
    let (small, large) = (size_of(&pod.path)?, size_of(&restored_pod.path)?);
    ensure!(
        large > small + small / 2,
        "the file system has {large} bytes on the volume of twice the size, and {small} bytes on the source"
    );
    let source = Source::Volume(VolumeSource {
        volume_id: claim.id().to_owned(),
    });
    let clone = kubernetes.claim_from_source(
        &format!("pvc-{kind}-clone"),
        SIZE,
        Access::files(kind),
        Some(source),
    )?;
    let clone_pod = clone.pod(1, "third")?;
    ensure!(fs::read_to_string(clone_pod.path.join("later"))? == "not in the snapshot");

    // Online expansion.
    claim.expand(2 * SIZE)?;
    if kind == "ext4" && !stor_tests::skip::may_grow_ext4()? {
        stor_tests::skip::skipped("online expansion of ext4", "CAP_SYS_RESOURCE");
    } else {
        ensure!(pod.expand(2 * SIZE)? == 2 * SIZE);
        let grown = size_of(&pod.path)?;
        ensure!(
            grown > small + small / 2,
            "the file system has {grown} bytes after expansion, and had {small} before"
        );
    }

    for (pod, claim) in [(restored_pod, &larger), (clone_pod, &clone)] {
        pod.stop().with_context(|| claim.name.clone())?;
    }
    larger.delete()?;
    clone.delete()?;
    kubernetes.delete_snapshot(snapshot.snapshot_id)?;
    pod.stop()?;
    claim.delete()
}

/// A snapshot of a mounted file system has its latest changes in the journal, and a read-only attachment
/// cannot replay the journal. The driver must reject the pod rather than give it a file system that lacks
/// synced data.
fn read_only_pod_sees_synced_data(kubernetes: &Kubernetes<'_>, kind: &'static str) -> anyhow::Result<()> {
    let claim = kubernetes.claim("pvc-live", SIZE, Access::files(kind))?;
    let pod = claim.pod(0, "writer")?;
    write_synced(&pod.path, "synced", kind)?;
    let snapshot = claim.snapshot("snapshot-live")?;
    let source = Source::Snapshot(SnapshotSource {
        snapshot_id: snapshot.snapshot_id.clone(),
    });
    let readers = Access::files(kind).mode(Mode::MultiNodeReaderOnly);
    let mut restored = kubernetes.claim_from_source("pvc-readers", SIZE, readers, Some(source))?;
    match restored.pod_with(0, "reader", true) {
        Ok(reader) => {
            let found = fs::read_to_string(reader.path.join("synced"));
            found.context("a read-only pod cannot read a file that was synced before the snapshot")?;
            reader.stop()?;
        }
        Err(rejection) => {
            let rejection = format!("{rejection:?}");
            ensure!(rejection.contains("read-write once"), "{rejection}");
            restored.detach(0)?;
        }
    }
    restored.access = Access::files(kind);
    restored.pod(0, "once")?.stop()?;
    restored.access = readers;
    let reader = restored.pod_with(0, "reader", true)?;
    ensure!(fs::read_to_string(reader.path.join("synced"))? == kind);
    reader.stop()?;
    restored.delete()?;
    kubernetes.delete_snapshot(snapshot.snapshot_id)?;
    pod.stop()?;
    claim.delete()
}

/// The snapshot of a deleted claim can still be restored. The volume is removed completely when the snapshot
/// is deleted.
fn snapshot_outlives_deleted_claim(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let cluster = kubernetes.cluster();
    let claim = kubernetes.claim("pvc-first", SIZE, Access::files("ext4"))?;
    let pod = claim.pod(0, "writer")?;
    write_synced(&pod.path, "data", "kept")?;
    let snapshot = claim.snapshot("snapshot-kept")?;
    pod.stop()?;
    let id = claim.id().to_owned();
    claim.delete()?;

    let mut client = kubernetes.controller();
    let listed = cluster.run(client.list_volumes(csi::ListVolumesRequest::default()))?;
    ensure!(
        listed.into_inner().entries.is_empty(),
        "the volume of the deleted claim is still listed"
    );
    let source = Source::Snapshot(SnapshotSource {
        snapshot_id: snapshot.snapshot_id.clone(),
    });
    let restored = kubernetes.claim_from_source("pvc-second", SIZE, Access::files("ext4"), Some(source))?;
    let pod = restored.pod(0, "reader")?;
    ensure!(fs::read_to_string(pod.path.join("data"))? == "kept");
    pod.stop()?;
    restored.delete()?;

    kubernetes.delete_snapshot(snapshot.snapshot_id)?;
    wait::until(wait::LONG, "the volume is deleted", || {
        let found = cluster.run(cluster.client().volume(&id));
        Ok(matches!(found, Err(Error::NotFound { .. })))
    })
}

/// After a successful unstage, Kubernetes may detach the volume immediately. All data must therefore be on
/// the volume by then, however slow the volume is and however often the call was retried. This also holds
/// while the node's satellite is down and cannot confirm that the volume is serving I/O.
fn unstage_flushes_slow_volume(kubernetes: &Kubernetes<'_>, satellite_running: bool) -> anyhow::Result<()> {
    const LINES: usize = 2 << 20;
    let claim = kubernetes.claim("pvc-slow", SIZE, Access::files("ext4"))?;
    let pod = claim.pod(0, "app")?;
    claim.modify(&[("bytesPerSecond", "4Mi")])?;
    let text: Vec<u8> = (0..LINES)
        .flat_map(|line| format!("{line:07}\n").into_bytes())
        .collect();
    fs::write(pod.path.join("unsynced"), &text)?;
    pod.unpublish()?;
    if !satellite_running {
        kubernetes.kill_satellite(0)?;
    }
    let attempts = pod.unstage_within(Duration::from_secs(1))?;
    ensure!(
        attempts > 1,
        "unstage succeeded at the first attempt, too fast for 16 MiB at the rate limit"
    );
    let cluster = kubernetes.cluster();
    let node = &kubernetes.node(0)?.name;
    cluster.run(cluster.client().send(calls::detach(claim.id(), node, true)))?;
    if !satellite_running {
        kubernetes.start_satellite(0)?;
    }
    claim.detach(0)?;
    claim.modify(&[("bytesPerSecond", "0")])?;
    let pod = claim.pod(1, "app")?;
    let found = fs::read(pod.path.join("unsynced")).context("the file that the pod wrote is lost")?;
    ensure!(
        found == text,
        "the file differs from the written data: read {} bytes, wrote {}",
        found.len(),
        text.len()
    );
    pod.stop()?;
    claim.delete()
}

fn block_devices(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let claim = kubernetes.claim("pvc-block", 16 << 20, Access::block())?;
    let pod = claim.pod(0, "disk")?;
    let device = OpenOptions::new().read(true).write(true).open(&pod.path)?;
    device.write_all_at(b"raw data", 1 << 20)?;
    device.sync_all()?;
    let before = claim.snapshot("before")?;
    device.write_all_at(b"more", 5 << 20)?;
    device.sync_all()?;
    drop(device);
    // ReadWriteOncePod: a second pod on the same node is rejected.
    let second = csi::NodePublishVolumeRequest {
        target_path: format!("{}-b", pod.path.display()),
        volume_capability: Some(claim.access.mode(Mode::SingleNodeSingleWriter).capability()),
        ..pod.publish_request()
    };
    let second = kubernetes
        .cluster()
        .run(kubernetes.kubelet(0)?.node_publish_volume(second));
    ensure!(second.is_err_and(|status| status.code() == Code::FailedPrecondition));
    let after = claim.snapshot("after")?;
    check_snapshot_metadata(kubernetes, &before.snapshot_id, &after.snapshot_id)?;
    for one in [before, after] {
        kubernetes.delete_snapshot(one.snapshot_id)?;
    }
    ensure!(pod.stats()?.usage[0].total == 16 << 20);
    pod.stop()?;

    let pod = claim.pod_with(1, "reader", true)?;
    let mut found = [0; 8];
    File::open(&pod.path)?.read_exact_at(&mut found, 1 << 20)?;
    ensure!(&found == b"raw data");
    let written = OpenOptions::new().write(true).open(&pod.path).and_then(|device| {
        device.write_all_at(b"no", 0)?;
        device.sync_all()
    });
    ensure!(written.is_err(), "a volume attached read-only accepted a write");
    pod.stop()?;
    claim.delete()
}

/// Checks the snapshot metadata that backups use: the allocated blocks for a full backup, and the changed
/// blocks for an incremental one.
fn check_snapshot_metadata(kubernetes: &Kubernetes<'_>, before: &str, after: &str) -> anyhow::Result<()> {
    const BLOCK: i64 = 64 << 10;
    let mut client = kubernetes.metadata();
    let pairs = |extents: &[csi::BlockMetadata]| -> Vec<(i64, i64)> {
        extents
            .iter()
            .map(|extent| (extent.byte_offset, extent.size_bytes))
            .collect()
    };
    let request = csi::GetMetadataAllocatedRequest {
        snapshot_id: after.to_owned(),
        ..csi::GetMetadataAllocatedRequest::default()
    };
    let mut stream = kubernetes
        .cluster()
        .run(client.get_metadata_allocated(request))?
        .into_inner();
    let allocated = kubernetes
        .cluster()
        .run(stream.message())?
        .context("the stream of allocated blocks is empty")?;
    ensure!(
        allocated.volume_capacity_bytes == 16 << 20
            && pairs(&allocated.block_metadata) == [(1 << 20, BLOCK), (5 << 20, BLOCK)],
        "{allocated:?}"
    );
    let request = csi::GetMetadataDeltaRequest {
        base_snapshot_id: before.to_owned(),
        target_snapshot_id: after.to_owned(),
        ..csi::GetMetadataDeltaRequest::default()
    };
    let mut stream = kubernetes
        .cluster()
        .run(client.get_metadata_delta(request))?
        .into_inner();
    let changed = kubernetes
        .cluster()
        .run(stream.message())?
        .context("the stream of changed blocks is empty")?;
    ensure!(
        pairs(&changed.block_metadata) == [(5 << 20, BLOCK)],
        "{changed:?}"
    );
    Ok(())
}

/// The driver formats a volume that has never been used, even if an earlier mkfs was interrupted. It never
/// formats any other volume.
fn never_formatted_twice(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let claim = kubernetes.claim("pvc-cut", SIZE, Access::files("ext4"))?;
    claim.attach(0, false)?;
    let get_volume = |name: &str| {
        kubernetes
            .cluster()
            .run(kubernetes.cluster().client().volume(name))
    };
    ensure!(get_volume(claim.id())?.blank);
    // Simulate a crash during mkfs: the device has the ext4 magic number, but no valid file system.
    let device = Path::new(&get_volume(claim.id())?.attachments[0].device).to_owned();
    let partial = OpenOptions::new().write(true).open(&device)?;
    partial.write_all_at(&0xEF53_u16.to_le_bytes(), 1024 + 56)?;
    partial.write_all_at(&[0x55; 4096], 8 << 20)?;
    partial.sync_all()?;
    drop(partial);
    let pod = claim.pod(0, "first")?;
    write_synced(&pod.path, "data", "mine")?;
    ensure!(!get_volume(claim.id())?.blank);
    pod.stop()?;

    // Destroy the superblock. The driver must leave the volume for an administrator to inspect.
    claim.attach(0, false)?;
    let broken = OpenOptions::new().write(true).open(&device)?;
    broken.write_all_at(&[0; 4096], 0)?;
    broken.sync_all()?;
    drop(broken);
    let request = csi::NodeStageVolumeRequest {
        volume_id: claim.id().to_owned(),
        staging_target_path: kubernetes.dir().join("never").display().to_string(),
        volume_capability: Some(Access::files("ext4").mode(Mode::SingleNodeWriter).capability()),
        ..csi::NodeStageVolumeRequest::default()
    };
    let mut kubelet = kubernetes.kubelet(0)?;
    let rejection = kubernetes.cluster().run(kubelet.node_stage_volume(request));
    let rejection = rejection
        .err()
        .context("a volume without its superblock was staged")?;
    ensure!(rejection.code() == Code::FailedPrecondition, "{rejection:?}");
    let mut found = [0; 4];
    File::open(&device)?.read_exact_at(&mut found, 8 << 20)?;
    claim.detach(0)?;
    claim.delete()
}
