//! Kubernetes pods on kernel block devices. The simulated Kubernetes is the same as in the `kubernetes`
//! suite, which uses FUSE devices.

use std::fs;

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::client::Filter;
use stor_api::objects::TenantSpec;
use stor_proto::csi::volume_content_source::{SnapshotSource, Type as Source};
use stor_tests::kubernetes::{Access, Claim, Kubernetes, LineWriter, Pod, Settings};
use stor_tests::medium::Medium;
use stor_tests::volume::Volume;
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::device::Driver;
use super::filesystems::{grows_online, size_of};

/// Size of the file system claim. A file system grows by at least 16 MiB or not at all.
const FILE_SYSTEM_BYTES: i64 = 32 << 20;
/// Size of the block device claim: twice the range that the writer uses.
const BLOCK_DEVICE_BYTES: i64 = 16 << 20;

#[test]
fn pods_keep_writing_through_crashes_on_nbd() -> anyhow::Result<()> {
    check_pods_survive_crashes(Driver::Nbd, "pods::pods_keep_writing_through_crashes_on_nbd")
}

#[test]
fn pods_keep_writing_through_crashes_on_ublk() -> anyhow::Result<()> {
    check_pods_survive_crashes(Driver::Ublk, "pods::pods_keep_writing_through_crashes_on_ublk")
}

/// Runs two pods through their whole life cycle while processes crash. One writes files, and the other writes
/// to a block device.
fn check_pods_survive_crashes(driver: Driver, test: &str) -> anyhow::Result<()> {
    driver.with(test, |cluster| {
        let tenant = TenantSpec {
            name: "kc1".to_owned(),
            ..TenantSpec::default()
        };
        let settings = Settings {
            transports: Some(driver.transport()),
            ..Settings::default()
        };
        let kubernetes = Kubernetes::start_with(cluster, &tenant, 1, settings)?;
        let files = kubernetes.claim("pvc-files", FILE_SYSTEM_BYTES, Access::files("ext4"))?;
        let disk = kubernetes.claim("pvc-disk", BLOCK_DEVICE_BYTES, Access::block())?;
        let (app, machine) = (files.pod(0, "app")?, disk.pod(0, "machine")?);
        let devices = driver.devices()?;
        ensure!(devices.len() == 2, "{devices:?}");

        let diary = LineWriter::start(&app.path)?;
        let writer = Writer::start(&Medium::Device(machine.path.clone()), OnLoss::Fail)?;
        let check_progress = |after: &str| {
            let both = diary.wait_for(10).and_then(|()| writer.wait_for(50));
            println!("{after}: longest wait {:?}", writer.max_latency());
            both.with_context(|| format!("after {after}"))
        };
        check_progress("startup")?;
        kubernetes.kill_engines(0)?;
        check_progress("killing the engines")?;
        kubernetes.restart_driver(0)?;
        kubernetes.restart_satellite(0)?;
        check_progress("restarting the CSI driver and the agent")?;
        // The restarted agent did not start these engines; it only discovered them.
        kubernetes.kill_engines(0)?;
        check_progress("killing the rediscovered engines")?;
        ensure!(
            driver.devices()? == devices,
            "the devices {devices:?} were replaced"
        );

        grow(driver, &app, &machine)?;
        check_progress("the resize")?;
        check_restore_from_snapshot(&kubernetes, &files, &diary)?;
        check_detach_waits_for_pod(&kubernetes, &disk, &writer)?;

        let written = writer.stop()?;
        diary.finish()?;
        app.stop()?;
        machine.stop()?;
        let on_disk = Volume::of(cluster, disk.id());
        on_disk.check_replicas_identical()?;
        on_disk.verify_replicas(&written)?;
        files.delete()?;
        disk.delete()?;
        check_cleaned_up(driver, &kubernetes)
    })
}

fn capacity(pod: &Pod<'_>) -> anyhow::Result<i64> {
    let stats = pod.stats()?;
    Ok(stats.usage.first().context("no usage is reported")?.total)
}

/// Expands the claims while their pods run. If a device cannot grow online, the kubelet gets the reason and
/// everything else continues.
fn grow(driver: Driver, app: &Pod<'_>, machine: &Pod<'_>) -> anyhow::Result<()> {
    let before = capacity(app)?;
    app.claim().expand(2 * FILE_SYSTEM_BYTES)?;
    machine.claim().expand(2 * BLOCK_DEVICE_BYTES)?;
    if grows_online(driver) {
        ensure!(app.expand(2 * FILE_SYSTEM_BYTES)? == 2 * FILE_SYSTEM_BYTES);
        let now = capacity(app)?;
        ensure!(
            now > before + before / 2,
            "the capacity went from {before} to only {now} bytes"
        );
        return wait::until(wait::LONG, "the block device grows", || {
            Ok(i64::try_from(size_of(&machine.path)?)? == 2 * BLOCK_DEVICE_BYTES)
        });
    }
    let error = app
        .expand(2 * FILE_SYSTEM_BYTES)
        .err()
        .context("the device grew unexpectedly")?;
    ensure!(
        format!("{error:?}").contains("attached again with the new size"),
        "{error:?}"
    );
    // Repeat the calls, as a restarted kubelet does.
    app.stage()?;
    app.publish()
}

/// Checks that a claim restored from a snapshot can be mounted alongside the original and contains all data
/// that was on disk at that time.
fn check_restore_from_snapshot(
    kubernetes: &Kubernetes<'_>,
    files: &Claim<'_>,
    diary: &LineWriter,
) -> anyhow::Result<()> {
    let written = diary.written();
    let snapshot = files.snapshot("snapshot-files")?;
    let source = Source::Snapshot(SnapshotSource {
        snapshot_id: snapshot.snapshot_id.clone(),
    });
    let copy = kubernetes.claim_from_source(
        "pvc-copy",
        2 * FILE_SYSTEM_BYTES,
        Access::files("ext4"),
        Some(source),
    )?;
    let restored_pod = copy.pod(0, "beside")?;
    let found = LineWriter::lines(&restored_pod.path)?;
    ensure!(
        found >= written,
        "{written} lines were on the disk, but the restored claim has {found}"
    );
    // The restored file system fills its whole volume, even if the original's device could not grow.
    ensure!(
        capacity(&restored_pod)? > FILE_SYSTEM_BYTES,
        "the restored file system has not grown"
    );
    restored_pod.stop()?;
    copy.delete()?;
    kubernetes.delete_snapshot(snapshot.snapshot_id)
}

/// An administrator detaches a device that a pod has open under its own path. The detach must wait and report
/// the user.
fn check_detach_waits_for_pod(
    kubernetes: &Kubernetes<'_>,
    disk: &Claim<'_>,
    writer: &Writer,
) -> anyhow::Result<()> {
    let (cluster, node) = (kubernetes.cluster(), &kubernetes.node(0)?.name);
    let volume = Volume::of(cluster, disk.id());
    volume.wait_in_sync()?;
    cluster.run(cluster.client().send(calls::detach(disk.id(), node, false)))?;
    wait::that(wait::LONG, "the attachment reports the device's user", || {
        writer.healthy()?;
        let reason = volume.attachment(node)?.reason;
        Ok(if reason.contains("open in") {
            Ok(())
        } else {
            Err(reason)
        })
    })?;
    writer.wait_for(50)
}

fn check_cleaned_up(driver: Driver, kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let dir = kubernetes.dir().display().to_string();
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let mounts: Vec<_> = mounts.lines().filter(|line| line.contains(&dir)).collect();
    let (devices, engines) = (driver.devices()?, kubernetes.engines(0));
    ensure!(
        mounts.is_empty() && devices.is_empty() && engines.is_empty(),
        "mounts {mounts:?}, devices {devices:?}, engines {engines:?}"
    );
    let log = fs::read_to_string(kubernetes.dir().join("log/controller.log"))?;
    ensure!(
        !log.contains("fencing the node"),
        "the node was forcibly detached from a volume"
    );
    let cluster = kubernetes.cluster();
    wait::that(wait::LONG, "no volume remains", || {
        let left = cluster.run(cluster.client().volumes(&Filter::default()))?;
        Ok(if left.is_empty() {
            Ok(())
        } else {
            Err(format!("{left:?}"))
        })
    })
}
