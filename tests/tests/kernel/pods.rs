//! Pods of a Kubernetes cluster on devices of a driver of the kernel. Who asks is the same as in the suite `kubernetes`, where volumes
//! are devices by FUSE.

use std::fs;

use anyhow::{Context as _, ensure};
use stor_api::client::Filter;
use stor_api::objects::TenantSpec;
use stor_proto::csi::volume_content_source::{SnapshotSource, Type as Source};
use stor_tests::kubernetes::{Access, Claim, Diary, Kubernetes, Pod, Settings};
use stor_tests::medium::Medium;
use stor_tests::volume::Volume;
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::device::Driver;
use super::filesystems::{grows_online, size_of};

/// A file system's; one grows by 16 MiB or not at all.
const FILES: i64 = 32 << 20;
/// A block device's: twice what the writer writes to.
const DISK: i64 = 16 << 20;

#[test]
fn they_write_on_whatever_dies_on_nbd() -> anyhow::Result<()> {
    write_on_whatever_dies(Driver::Nbd, "pods::they_write_on_whatever_dies_on_nbd")
}

#[test]
fn they_write_on_whatever_dies_on_ublk() -> anyhow::Result<()> {
    write_on_whatever_dies(Driver::Ublk, "pods::they_write_on_whatever_dies_on_ublk")
}

/// Two pods write, one files and one to a block device, from the first call for them to the last.
fn write_on_whatever_dies(driver: Driver, test: &str) -> anyhow::Result<()> {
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
        let files = kubernetes.claim("pvc-files", FILES, Access::files("ext4"))?;
        let disk = kubernetes.claim("pvc-disk", DISK, Access::block())?;
        let (app, machine) = (files.pod(0, "app")?, disk.pod(0, "machine")?);
        let devices = driver.devices()?;
        ensure!(devices.len() == 2, "{devices:?}");

        let diary = Diary::begin(&app.path)?;
        let writer = Writer::start(&Medium::Device(machine.path.clone()), OnLoss::Fail)?;
        let write_on = |after: &str| {
            let both = diary.wait_for(10).and_then(|()| writer.wait_for(50));
            println!("{after}: longest wait {:?}", writer.longest());
            both.with_context(|| format!("after {after}"))
        };
        write_on("the beginning")?;
        kubernetes.kill_engines(0)?;
        write_on("the engines' end")?;
        kubernetes.restart_driver(0)?;
        kubernetes.restart_satellite(0)?;
        write_on("the driver's and the agent's end")?;
        // Of these the agent knows only what it found.
        kubernetes.kill_engines(0)?;
        write_on("the end of engines that were found")?;
        ensure!(driver.devices()? == devices, "other devices than {devices:?}");

        grow(driver, &app, &machine)?;
        write_on("growth")?;
        is_copied_beside(&kubernetes, &files, &diary)?;
        is_not_taken_from_its_user(&kubernetes, &disk, &writer)?;

        let written = writer.stop()?;
        diary.end()?;
        app.end()?;
        machine.end()?;
        let on_disk = Volume::of(cluster, disk.id());
        on_disk.copies_are_equal()?;
        on_disk.copies_hold(&written)?;
        files.delete()?;
        disk.delete()?;
        nothing_is_left(driver, &kubernetes)
    })
}

fn room(pod: &Pod<'_>) -> anyhow::Result<i64> {
    let told = pod.stats()?;
    Ok(told.usage.first().context("no usage is told")?.total)
}

/// Claims grow under their pods. Where a device can't, the kubelet is told why, and everything else goes on.
fn grow(driver: Driver, app: &Pod<'_>, machine: &Pod<'_>) -> anyhow::Result<()> {
    let before = room(app)?;
    app.claim().expand(2 * FILES)?;
    machine.claim().expand(2 * DISK)?;
    if grows_online(driver) {
        ensure!(app.expand(2 * FILES)? == 2 * FILES);
        let now = room(app)?;
        ensure!(now > before + before / 2, "{before} bytes became {now}");
        return wait::until(wait::LONG, "the block device grows", || {
            Ok(i64::try_from(size_of(&machine.path)?)? == 2 * DISK)
        });
    }
    let refused = app.expand(2 * FILES).err().context("a device has grown")?;
    ensure!(format!("{refused:?}").contains("attached anew"), "{refused:?}");
    // As by a kubelet that was restarted.
    app.stage()?;
    app.publish()
}

/// A claim that is made of a snapshot is mounted beside the first, with all that was on the disk then.
fn is_copied_beside(kubernetes: &Kubernetes<'_>, files: &Claim<'_>, diary: &Diary) -> anyhow::Result<()> {
    let written = diary.written();
    let snapshot = files.snapshot("snapshot-files")?;
    let of = Source::Snapshot(SnapshotSource {
        snapshot_id: snapshot.snapshot_id.clone(),
    });
    let copy = kubernetes.claim_of("pvc-copy", 2 * FILES, Access::files("ext4"), Some(of))?;
    let beside = copy.pod(0, "beside")?;
    let found = Diary::lines(&beside.path)?;
    ensure!(
        found >= written,
        "{written} lines were on the disk, {found} are there"
    );
    // It takes all of its volume, whatever the first one's device could.
    ensure!(room(&beside)? > FILES, "the copy has not grown");
    beside.end()?;
    copy.delete()?;
    kubernetes.delete_snapshot(snapshot.snapshot_id)
}

/// An administrator asks for a device that a pod has open, by a name of the pod's own: he is told who has it.
fn is_not_taken_from_its_user(
    kubernetes: &Kubernetes<'_>,
    disk: &Claim<'_>,
    writer: &Writer,
) -> anyhow::Result<()> {
    let (cluster, node) = (kubernetes.cluster(), &kubernetes.node(0)?.name);
    let volume = Volume::of(cluster, disk.id());
    volume.wait_in_sync()?;
    cluster.run(cluster.client().detach(disk.id(), node, false))?;
    wait::that(wait::LONG, "it is told who uses the device", || {
        writer.healthy()?;
        let told = volume.attachment(node)?.reason;
        Ok(if told.contains("open in") {
            Ok(())
        } else {
            Err(told)
        })
    })?;
    writer.wait_for(50)
}

fn nothing_is_left(driver: Driver, kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let place = kubernetes.dir().display().to_string();
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let mounts: Vec<_> = mounts.lines().filter(|line| line.contains(&place)).collect();
    let (devices, engines) = (driver.devices()?, kubernetes.engines(0));
    ensure!(
        mounts.is_empty() && devices.is_empty() && engines.is_empty(),
        "mounts {mounts:?}, devices {devices:?}, engines {engines:?}"
    );
    let log = fs::read_to_string(kubernetes.dir().join("log/controller.log"))?;
    ensure!(!log.contains("cut off"), "the node was cut off from a volume");
    let cluster = kubernetes.cluster();
    wait::that(wait::LONG, "no volume is left", || {
        let left = cluster.run(cluster.client().volumes(&Filter::default()))?;
        Ok(if left.is_empty() {
            Ok(())
        } else {
            Err(format!("{left:?}"))
        })
    })
}
