//! Backups through a VolumeSnapshotClass with `remote`, their restore in another Stor cluster, and
//! StorageClasses with a schedule.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::client::Filter;
use stor_api::objects::{
    BackupJobKind, BackupJobState, BackupSpec, RemoteChange, RemoteSpec, SCHEDULE_PROPERTY, ScheduleSpec,
};
use stor_proto::csi;
use stor_proto::csi::volume_content_source::{SnapshotSource, Type as Source};
use stor_tests::cluster::{self, Cluster};
use stor_tests::kubernetes::{Access, Claim, Kubernetes};
use stor_tests::wait;
use tonic::{Code, Status};

use super::{tenant, with_mounts};

const SIZE: i64 = 64 << 20;
const REMOTE: &str = "offsite";
/// The name of the same remote in the second cluster.
const IMPORTED: &str = "imported";

#[test]
fn backup_is_restored_in_another_cluster() -> anyhow::Result<()> {
    with_mounts("backup_is_restored_in_another_cluster", |first| {
        let dir = first.scratch().join("remote");
        fs::create_dir_all(&dir)?;
        let kubernetes = Kubernetes::start(first, &tenant("kc1"), 1)?;
        create_remote(first, REMOTE, &dir)?;
        let backups = back_up_and_delete_claim(&kubernetes)?;
        cluster::with(|second| {
            let kubernetes = Kubernetes::start(second, &tenant("kc1"), 1)?;
            create_remote(second, IMPORTED, &dir)?;
            let handle = backups.latest.snapshot_id.replace(REMOTE, IMPORTED);
            ensure!(
                listed(&kubernetes, &handle)?.is_none(),
                "a namesake has the backup"
            );
            second.storctl_line(&format!("remote hand-over {IMPORTED} kc1"))?;
            let listed = listed(&kubernetes, &handle)?.context("the backup is not listed")?;
            ensure!(listed.ready_to_use && listed.size_bytes == SIZE, "{listed:?}");
            ensure!(listed.creation_time == backups.latest.creation_time, "{listed:?}");
            let other = Kubernetes::start(second, &tenant("kc2"), 0)?;
            schedule_needs_grant_of_its_remote(&other)?;
            other_tenant_sees_nothing(&other, &handle)?;
            restore_with_schedule(&kubernetes, &handle)
        })?;

        for handle in [&backups.earlier, &backups.latest.snapshot_id, &backups.manual] {
            ensure!(listed(&kubernetes, handle)?.is_some(), "{handle} is missing");
            kubernetes.delete_snapshot(handle.clone())?;
            kubernetes.delete_snapshot(handle.clone())?;
        }
        ensure!(listed(&kubernetes, &backups.earlier)?.is_none());
        let left = first.run(first.client().backups(REMOTE, &Filter::default()))?;
        ensure!(left.len() == 1 && left[0].name == "manual", "{left:?}");
        Ok(())
    })
}

/// The backups of one claim.
struct Backups {
    earlier: String,
    latest: csi::Snapshot,
    /// The handle of a backup that the driver did not create.
    manual: String,
}

fn back_up_and_delete_claim(kubernetes: &Kubernetes<'_>) -> anyhow::Result<Backups> {
    let cluster = kubernetes.cluster();
    let client = cluster.client();
    let claim = kubernetes.claim("pvc-notes", SIZE, Access::files("ext4"))?;
    let pod = claim.pod(0, "writer")?;
    write_synced(&pod.path.join("notes"), b"earlier")?;
    check_rejected_requests(&claim)?;
    let job = cluster.run(client.send(calls::create_backup(
        REMOTE,
        &BackupSpec::new(claim.id(), "manual"),
    )))?;
    wait::until(wait::LONG, "the manual backup is done", || {
        Ok(cluster.run(client.backup_job(&job.id))?.state == BackupJobState::Done)
    })?;
    let earlier = complete_backup(&claim, "snapshot-1")?.snapshot_id;

    write_synced(&pod.path.join("notes"), &contents())?;
    let started = create_snapshot(&claim, "snapshot-2", REMOTE)?;
    ensure!(!started.ready_to_use, "{started:?}");
    write_synced(&pod.path.join("later"), b"not in the backup")?;
    kubernetes.restart_controller()?;
    kubernetes.ready()?;
    let latest = complete_backup(&claim, "snapshot-2")?;
    ensure!(
        latest.snapshot_id == started.snapshot_id && latest.creation_time == started.creation_time,
        "{started:?} became {latest:?}"
    );
    let (_, base) = latest
        .snapshot_id
        .split_once('@')
        .context("the handle has no name")?;
    wait_for_snapshots(cluster, &[base, "manual"])?;
    // A repeated call for the earlier backup neither takes a snapshot nor deletes the newer base.
    ensure!(create_snapshot(&claim, "snapshot-1", REMOTE)?.ready_to_use);
    wait_for_snapshots(cluster, &[base, "manual"])?;
    let request = csi::GetMetadataAllocatedRequest {
        snapshot_id: latest.snapshot_id.clone(),
        ..csi::GetMetadataAllocatedRequest::default()
    };
    let blocks = cluster.run(kubernetes.metadata().get_metadata_allocated(request));
    expect_error(blocks, Code::FailedPrecondition, "remote")?;

    failed_upload_is_reported_and_repeated(&claim, &pod.path)?;
    wait_for_snapshots(cluster, &[base, "manual"])?;
    pod.stop()?;
    let volume = claim.id().to_owned();
    claim.delete()?;
    wait_for_snapshots(cluster, &["manual"])?;
    cluster.run(client.send(calls::delete_snapshot(&volume, "manual")))?;
    wait_for_no_volumes(cluster)?;
    Ok(Backups {
        earlier,
        latest,
        manual: format!("backup:{REMOTE}/{volume}@manual"),
    })
}

fn check_rejected_requests(claim: &Claim<'_>) -> anyhow::Result<()> {
    let kubernetes = claim.kubernetes();
    let cluster = kubernetes.cluster();
    let request = snapshot_request(claim, "snapshot-0", "missing");
    let result = cluster.run(kubernetes.controller().create_snapshot(request));
    expect_error(result, Code::InvalidArgument, "remote missing")?;
    let request = csi::CreateVolumeGroupSnapshotRequest {
        name: "group-1".to_owned(),
        source_volume_ids: vec![claim.id().to_owned()],
        parameters: [("remote".to_owned(), REMOTE.to_owned())].into(),
        ..csi::CreateVolumeGroupSnapshotRequest::default()
    };
    let result = cluster.run(kubernetes.groups().create_volume_group_snapshot(request));
    expect_error(result, Code::InvalidArgument, "cannot be backed up")?;
    wait_for_snapshots(cluster, &[])
}

/// Uses a bandwidth limit with which the upload takes minutes.
fn failed_upload_is_reported_and_repeated(claim: &Claim<'_>, mount: &Path) -> anyhow::Result<()> {
    let kubernetes = claim.kubernetes();
    let cluster = kubernetes.cluster();
    let client = cluster.client();
    let limit = |bytes_per_second| {
        let change = RemoteChange {
            max_bytes_per_second: Some(bytes_per_second),
            ..RemoteChange::default()
        };
        cluster.run(client.send(calls::change_remote(REMOTE, &change)))
    };
    let unfinished = || -> anyhow::Result<Vec<String>> {
        let jobs = cluster.run(client.backup_jobs(&Filter::default()))?.into_iter();
        Ok(jobs
            .filter(|job| job.kind == BackupJobKind::Backup && !job.state.is_finished())
            .map(|job| job.id)
            .collect())
    };
    limit(128 << 10)?;
    write_synced(&mount.join("noise"), &noise(2, 16 << 20))?;
    let started = create_snapshot(claim, "snapshot-3", REMOTE)?;
    ensure!(listed(kubernetes, &started.snapshot_id)?.as_ref() == Some(&started));
    let request = csi::DeleteVolumeRequest {
        volume_id: claim.id().to_owned(),
        ..csi::DeleteVolumeRequest::default()
    };
    let deletion = cluster.run(kubernetes.controller().delete_volume(request));
    expect_error(deletion, Code::Aborted, "backup job")?;

    let job = unfinished()?.pop().context("no job is running")?;
    cluster.run(client.send(calls::cancel_backup_job(&job)))?;
    let request = snapshot_request(claim, "snapshot-3", REMOTE);
    let result = cluster.run(kubernetes.controller().create_snapshot(request));
    expect_error(result, Code::Internal, &job)?;
    ensure!(create_snapshot(claim, "snapshot-3", REMOTE)? == started);
    ensure!(unfinished()?.len() == 1, "the upload was not started again");

    kubernetes.delete_snapshot(started.snapshot_id.clone())?;
    ensure!(unfinished()?.is_empty(), "the upload was not cancelled");
    ensure!(listed(kubernetes, &started.snapshot_id)?.is_none());
    limit(0)?;
    Ok(())
}

fn schedule_needs_grant_of_its_remote(other: &Kubernetes<'_>) -> anyhow::Result<()> {
    let cluster = other.cluster();
    create_schedule(cluster, "private")?;
    let mut request = Kubernetes::request("pvc-other", SIZE, Access::block());
    request
        .parameters
        .insert("schedule".to_owned(), "private".to_owned());
    let result = cluster.run(other.controller().create_volume(request));
    expect_error(result, Code::InvalidArgument, "schedule private not found")?;
    wait_for_no_volumes(cluster)
}

fn other_tenant_sees_nothing(other: &Kubernetes<'_>, handle: &str) -> anyhow::Result<()> {
    let cluster = other.cluster();
    let grant = RemoteChange {
        grant: vec![other.tenant().to_owned()],
        ..RemoteChange::default()
    };
    cluster.run(cluster.client().send(calls::change_remote(IMPORTED, &grant)))?;
    ensure!(listed(other, handle)?.is_none());
    let request = restore_request(handle, SIZE, "");
    let result = cluster.run(other.controller().create_volume(request));
    expect_error(result, Code::NotFound, "tenant kc2")?;
    // The test later finds that the backup still exists.
    other.delete_snapshot(handle.to_owned())
}

fn restore_with_schedule(kubernetes: &Kubernetes<'_>, handle: &str) -> anyhow::Result<()> {
    let cluster = kubernetes.cluster();
    let create = |request| cluster.run(kubernetes.controller().create_volume(request));
    expect_error(
        create(restore_request(handle, SIZE / 2, "")),
        Code::OutOfRange,
        "smaller",
    )?;
    let request = restore_request(handle, 2 * SIZE, "nightly");
    let empty = csi::CreateVolumeRequest {
        volume_content_source: None,
        ..request.clone()
    };
    for request in [empty, request.clone()] {
        expect_error(create(request), Code::InvalidArgument, "schedule=nightly")?;
        wait_for_no_volumes(cluster)?;
    }

    create_schedule(cluster, "nightly")?;
    let claim = kubernetes.claim_from_request(request.clone(), Access::files("ext4"))?;
    ensure!(claim.volume.capacity_bytes == 2 * SIZE && claim.volume.content_source.is_some());
    ensure!(kubernetes.claim_from_request(request, claim.access)?.volume == claim.volume);
    let volume = cluster.run(cluster.client().volume(claim.id()))?;
    ensure!(
        volume.replicas.len() == 3
            && volume.properties[SCHEDULE_PROPERTY] == "nightly"
            && volume.properties["kubernetes/claim"] == "pvc-restored",
        "{volume:?}"
    );
    ensure!(cluster.run(cluster.client().schedule("nightly"))?.volumes == 1);
    let pod = claim.pod(0, "reader")?;
    ensure!(
        fs::read(pod.path.join("notes"))? == contents(),
        "the data differs"
    );
    ensure!(!pod.path.join("later").exists());
    pod.stop()?;
    claim.delete()?;
    wait_for_no_volumes(cluster)
}

/// Creates a backup schedule in the second cluster that selects no volume itself.
fn create_schedule(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let mut spec = ScheduleSpec::new(name, "0 2 29 2 *");
    spec.selector = [("tier".to_owned(), "unused".to_owned())].into();
    spec.remote = Some(IMPORTED.to_owned());
    spec.keep = 1;
    cluster.run(cluster.client().send(calls::create_schedule(&spec)))?;
    Ok(())
}

pub(super) fn create_remote(cluster: &Cluster, name: &str, dir: &Path) -> anyhow::Result<()> {
    let spec = RemoteSpec {
        name: name.to_owned(),
        url: format!("file://{}", dir.display()),
        tenants: vec!["kc1".to_owned()],
        ..RemoteSpec::default()
    };
    cluster.run(cluster.client().send(calls::create_remote(&spec)))?;
    Ok(())
}

fn snapshot_request(claim: &Claim<'_>, name: &str, remote: &str) -> csi::CreateSnapshotRequest {
    csi::CreateSnapshotRequest {
        source_volume_id: claim.id().to_owned(),
        name: name.to_owned(),
        parameters: [("remote".to_owned(), remote.to_owned())].into(),
        ..csi::CreateSnapshotRequest::default()
    }
}

fn create_snapshot(claim: &Claim<'_>, name: &str, remote: &str) -> anyhow::Result<csi::Snapshot> {
    let (kubernetes, request) = (claim.kubernetes(), snapshot_request(claim, name, remote));
    let client = kubernetes.controller();
    let call = async || client.clone().create_snapshot(request.clone()).await;
    let response = kubernetes.call_with_retry("create the backup", call)?;
    response.snapshot.context("the response contains no snapshot")
}

/// Repeats `CreateSnapshot` until the backup is ready, as the sidecar does.
fn complete_backup(claim: &Claim<'_>, name: &str) -> anyhow::Result<csi::Snapshot> {
    wait::that(wait::LONG, "the backup is ready", || {
        let snapshot = create_snapshot(claim, name, REMOTE)?;
        Ok(if snapshot.ready_to_use {
            Ok(snapshot)
        } else {
            Err(format!("{snapshot:?}"))
        })
    })
}

fn listed(kubernetes: &Kubernetes<'_>, handle: &str) -> anyhow::Result<Option<csi::Snapshot>> {
    let request = csi::ListSnapshotsRequest {
        snapshot_id: handle.to_owned(),
        ..csi::ListSnapshotsRequest::default()
    };
    let response = kubernetes
        .cluster()
        .run(kubernetes.controller().list_snapshots(request))?;
    Ok(response
        .into_inner()
        .entries
        .pop()
        .and_then(|entry| entry.snapshot))
}

fn restore_request(handle: &str, bytes: i64, schedule: &str) -> csi::CreateVolumeRequest {
    let mut request = Kubernetes::request("pvc-restored", bytes, Access::files("ext4"));
    let parameters = [("replicas", "3"), ("schedule", schedule)];
    request
        .parameters
        .extend(parameters.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let source = Source::Snapshot(SnapshotSource {
        snapshot_id: handle.to_owned(),
    });
    request.volume_content_source = Some(csi::VolumeContentSource { r#type: Some(source) });
    request
}

fn expect_error<T>(result: Result<T, Status>, code: Code, fragment: &str) -> anyhow::Result<()> {
    let error = result
        .err()
        .with_context(|| format!("expected {code:?} with {fragment:?}"))?;
    ensure!(
        error.code() == code && error.message().contains(fragment),
        "expected {code:?} with {fragment:?}, got {error:?}"
    );
    Ok(())
}

/// Waits until the cluster has exactly the snapshots with these names, which are sorted.
fn wait_for_snapshots(cluster: &Cluster, expected: &[&str]) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("the snapshots are {expected:?}"), || {
        let snapshots = cluster.run(cluster.client().snapshots(&Filter::default()))?;
        let mut names: Vec<_> = snapshots.into_iter().map(|one| one.name).collect();
        names.sort();
        Ok(if names == expected {
            Ok(())
        } else {
            Err(format!("{names:?}"))
        })
    })
}

fn wait_for_no_volumes(cluster: &Cluster) -> anyhow::Result<()> {
    wait::until(wait::LONG, "all volumes are deleted", || {
        Ok(cluster
            .run(cluster.client().volumes(&Filter::default()))?
            .is_empty())
    })
}

fn write_synced(path: &Path, data: &[u8]) -> anyhow::Result<()> {
    fs::write(path, data)?;
    Ok(fs::File::open(path)?.sync_all()?)
}

/// The contents of the file in the latest backup.
fn contents() -> Vec<u8> {
    noise(1, 5 << 20)
}

/// Incompressible data from a xorshift generator.
fn noise(mut state: u64, bytes: usize) -> Vec<u8> {
    let words = std::iter::repeat_with(|| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    });
    words.flatten().take(bytes).collect()
}
