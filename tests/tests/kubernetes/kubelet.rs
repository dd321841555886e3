//! Interaction between the kubelet and the driver: interrupted calls, a kubelet directory that differs from
//! the driver's, and mount options that must apply to every pod.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use stor_proto::csi;
use stor_tests::cluster::STORAGE;
use stor_tests::kubernetes::{Access, Kubernetes, LineWriter, Pod};
use stor_tests::wait;
use tonic::{Code, Request, Status};

use super::{SIZE, kill_delays, tenant, with_mounts};

#[test]
fn volume_is_mounted_as_requested_or_not_at_all() -> anyhow::Result<()> {
    with_mounts("volume_is_mounted_as_requested_or_not_at_all", |cluster| {
        let kubernetes = Kubernetes::start(cluster, &tenant("kc1"), 1)?;
        let access = Access::files("ext4").options(&["nosuid", "nodev", "noatime"]);
        let mut claim = kubernetes.claim("pvc-kept", SIZE, access)?;
        let pod = claim.pod(0, "app")?;
        wrong_kubelet_dir_is_rejected(&kubernetes, &pod)?;
        read_only_mount_keeps_options(&kubernetes, &pod)?;
        late_unstage_leaves_the_target_mounted(&pod)?;
        unpublish_after_manual_unmount(&pod)?;
        stage_during_slow_unstage(&pod)?;
        restage_during_storage_outage(&pod)?;
        pod.stop()?;

        // A StorageClass with the `ro` mount option, and a kubelet that repeats every call.
        claim.access = Access::files("ext4").options(&["ro"]);
        let pod = claim.pod(0, "reader")?;
        pod.stage()?;
        pod.publish()?;
        ensure!(options(&pod.path)?.contains(&"ro".to_owned()));
        pod.stop()?;
        claim.delete()?;
        driver_crashes_during_operations(&kubernetes)
    })
}

pub(super) fn options(at: &Path) -> anyhow::Result<Vec<String>> {
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let mount_point = format!(" {} ", at.display());
    let line = mounts.lines().rfind(|line| line.contains(&mount_point));
    let line = line.with_context(|| format!("nothing is mounted at {}", at.display()))?;
    let options = line
        .split(' ')
        .nth(3)
        .context("the line in /proc/self/mounts has no options")?;
    Ok(options.split(',').map(str::to_owned).collect())
}

fn publish(
    kubernetes: &Kubernetes<'_>,
    request: csi::NodePublishVolumeRequest,
) -> anyhow::Result<Result<(), Status>> {
    let mut kubelet = kubernetes.kubelet(0)?;
    let response = kubernetes.cluster().run(kubelet.node_publish_volume(request));
    Ok(response.map(drop))
}

/// If `kubeletDir` differs from the kubelet's real directory, the requested paths exist only inside the
/// driver's container. The driver must reject them, or the pod would get a plain directory on the node's
/// disk.
fn wrong_kubelet_dir_is_rejected(kubernetes: &Kubernetes<'_>, pod: &Pod<'_>) -> anyhow::Result<()> {
    let absent = kubernetes.dir().join("other-kubelet");
    let rejected = |response: Result<(), Status>| {
        let rejected = response
            .err()
            .context("a volume was mounted outside the kubelet directory")?;
        ensure!(
            rejected.code() == Code::FailedPrecondition && rejected.message().contains("kubeletDir"),
            "{rejected:?}"
        );
        ensure!(!absent.exists(), "{} was created", absent.display());
        anyhow::Ok(())
    };
    let request = csi::NodePublishVolumeRequest {
        target_path: absent.join("pods/1/mount").display().to_string(),
        ..pod.publish_request()
    };
    rejected(publish(kubernetes, request)?)?;
    let request = csi::NodeStageVolumeRequest {
        staging_target_path: absent.join("plugins/1/globalmount").display().to_string(),
        ..pod.stage_request()
    };
    let mut kubelet = kubernetes.kubelet(0)?;
    let response = kubernetes.cluster().run(kubelet.node_stage_volume(request));
    rejected(response.map(drop))
}

/// A read-only mount keeps the volume's mount options. This also holds if an earlier call was interrupted
/// before it remounted the target read-only.
fn read_only_mount_keeps_options(kubernetes: &Kubernetes<'_>, pod: &Pod<'_>) -> anyhow::Result<()> {
    for (name, interrupted) in [("reader", false), ("again", true)] {
        let target = PathBuf::from(format!("{}-{name}", pod.path.display()));
        if interrupted {
            fs::create_dir(&target)?;
            mount_bind(&pod.path, &target)?;
        }
        let request = csi::NodePublishVolumeRequest {
            target_path: target.display().to_string(),
            readonly: true,
            ..pod.publish_request()
        };
        for _ in 0..2 {
            publish(kubernetes, request.clone())?.with_context(|| name.to_owned())?;
        }
        let found = options(&target)?;
        for expected in ["ro", "nosuid", "nodev", "noatime"] {
            ensure!(
                found.iter().any(|one| one == expected),
                "{name}: mount option {expected} is missing from {found:?}"
            );
        }
        let request = csi::NodeUnpublishVolumeRequest {
            volume_id: request.volume_id,
            target_path: request.target_path,
        };
        let mut kubelet = kubernetes.kubelet(0)?;
        kubernetes.cluster().run(kubelet.node_unpublish_volume(request))?;
    }
    ensure!(
        !options(&pod.path)?.contains(&"ro".to_owned()),
        "the mount of the first pod became read-only"
    );
    Ok(())
}

/// The order breaks the specification, but a caller with a race sends it. The pod must keep writing to its volume.
fn late_unstage_leaves_the_target_mounted(pod: &Pod<'_>) -> anyhow::Result<()> {
    pod.unstage()?;
    ensure!(
        is_mounted(&pod.publish_request().target_path)?,
        "the pod has lost its volume"
    );
    fs::write(pod.path.join("late"), "kept")?;
    pod.unpublish()?;
    pod.stage()?;
    pod.publish()?;
    ensure!(fs::read_to_string(pod.path.join("late"))? == "kept");
    Ok(())
}

/// Unpublish succeeds if the target was already unmounted or removed manually.
fn unpublish_after_manual_unmount(pod: &Pod<'_>) -> anyhow::Result<()> {
    unmount(&pod.path, UnmountFlags::empty())?;
    pod.unpublish()?;
    pod.publish()?;
    unmount(&pod.path, UnmountFlags::empty())?;
    fs::remove_dir(&pod.path)?;
    pod.unpublish()
}

/// Wraps `message` in a request with a timeout of `seconds`.
pub(super) fn request_with_timeout<T>(seconds: u64, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(seconds));
    request
}

pub(super) fn is_mounted(at: &str) -> anyhow::Result<bool> {
    Ok(fs::read_to_string("/proc/self/mounts")?.contains(&format!(" {at} ")))
}

/// Unstage takes longer than the kubelet's timeout, and the volume is staged for the next pod in the
/// meantime. The earlier unstage must not remove the new mount.
fn stage_during_slow_unstage(pod: &Pod<'_>) -> anyhow::Result<()> {
    let kubernetes = pod.claim().kubernetes();
    pod.publish()?;
    pod.claim().modify(&[("bytesPerSecond", "4Mi")])?;
    fs::write(pod.path.join("unsynced"), vec![7; 16 << 20])?;
    pod.unpublish()?;
    let staging = pod.stage_request().staging_target_path;
    let request = csi::NodeUnstageVolumeRequest {
        volume_id: pod.claim().id().to_owned(),
        staging_target_path: staging.clone(),
    };
    let mut kubelet = kubernetes.kubelet(0)?;
    let unstaged = kubernetes
        .cluster()
        .run(kubelet.node_unstage_volume(request_with_timeout(1, request)));
    ensure!(
        unstaged.is_err(),
        "unstage finished within 1 s, too fast for 16 MiB at the rate limit"
    );
    pod.stage()?;
    pod.claim().modify(&[("bytesPerSecond", "0")])?;
    // Wait long enough for all data to be written.
    for _ in 0..30 {
        ensure!(is_mounted(&staging)?, "the staged volume was unmounted");
        std::thread::sleep(Duration::from_millis(100));
    }
    pod.publish()?;
    ensure!(fs::read(pod.path.join("unsynced"))? == vec![7; 16 << 20]);
    Ok(())
}

/// A restarted kubelet stages the volume again while the pod's I/O is blocked because the storage nodes are
/// down. It stages the volume once more after the staging path was unmounted manually. The pod keeps its
/// volume in both cases.
fn restage_during_storage_outage(pod: &Pod<'_>) -> anyhow::Result<()> {
    let kubernetes = pod.claim().kubernetes();
    let cluster = kubernetes.cluster();
    let diary = LineWriter::start(&pod.path)?;
    diary.wait_for(10)?;
    cluster.kill(&STORAGE)?;
    let request = pod.stage_request();
    let staging = request.staging_target_path.clone();
    wait::until(wait::LONG, "the volume condition is abnormal", || {
        Ok(pod
            .stats()?
            .volume_condition
            .is_some_and(|condition| condition.abnormal))
    })?;
    let mut kubelet = kubernetes.kubelet(0)?;
    let staged = cluster.run(kubelet.node_stage_volume(request_with_timeout(8, request)));
    ensure!(
        staged.is_err(),
        "the volume was staged while all storage nodes were down"
    );
    let still_mounted = is_mounted(&staging);
    cluster.start_again(&STORAGE)?;
    ensure!(
        still_mounted?,
        "the volume was unmounted while its pod was using it"
    );
    pod.stage()?;
    diary.wait_for(10)?;
    unmount(Path::new(&staging), UnmountFlags::empty())?;
    pod.stage()?;
    diary.wait_for(10)?;
    diary.finish()
}

/// Kills the driver before, during and after each operation that it performs for a pod, starting with mkfs.
fn driver_crashes_during_operations(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    for (number, delay) in kill_delays(4, Duration::from_millis(250))?.enumerate() {
        // Only xfs is expanded: online expansion of ext4 needs a capability that containers may lack.
        let kind = if number % 2 == 0 { "xfs" } else { "ext4" };
        pod_lifecycle_with_driver_crashes(kubernetes, delay, kind, &format!("pvc-cut-{number}"))
            .with_context(|| format!("{kind}, killed after {delay:?}"))?;
    }
    Ok(())
}

fn pod_lifecycle_with_driver_crashes(
    kubernetes: &Kubernetes<'_>,
    delay: Duration,
    kind: &'static str,
    name: &str,
) -> anyhow::Result<()> {
    fn with_driver_crash<T: Send>(
        kubernetes: &Kubernetes<'_>,
        delay: Duration,
        work: impl FnOnce() -> anyhow::Result<T> + Send,
    ) -> anyhow::Result<T> {
        std::thread::scope(|scope| {
            let worker = scope.spawn(work);
            std::thread::sleep(delay);
            kubernetes.restart_driver(0)?;
            worker.join().expect("no panic")
        })
    }
    let claim = kubernetes.claim(name, SIZE, Access::files(kind))?;
    claim.attach(0, false)?;
    let pod = with_driver_crash(kubernetes, delay, || claim.pod(0, "app"))?;
    if kind == "xfs" {
        claim.expand(2 * SIZE)?;
        with_driver_crash(kubernetes, delay, || pod.expand(2 * SIZE))?;
        let found = rustix::fs::statvfs(&pod.path)?;
        let bytes = found.f_blocks * found.f_frsize;
        ensure!(
            bytes > u64::try_from(SIZE + SIZE / 2)?,
            "the file system has only {bytes} bytes after expansion"
        );
    }
    let text = vec![7; 16 << 20];
    fs::write(pod.path.join("unsynced"), &text)?;
    with_driver_crash(kubernetes, delay, || pod.unpublish())?;
    with_driver_crash(kubernetes, delay, || pod.unstage())?;
    for mount_point in [
        pod.path.display().to_string(),
        pod.stage_request().staging_target_path,
    ] {
        ensure!(!is_mounted(&mount_point)?, "{mount_point} is still mounted");
    }
    claim.detach(0)?;
    let pod = claim.pod(0, "app")?;
    ensure!(
        fs::read(pod.path.join("unsynced"))? == text,
        "the data that the pod wrote is lost"
    );
    pod.stop()?;
    claim.delete()
}
