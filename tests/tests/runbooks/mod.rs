//! The scenarios of `docs/admin/recovery.md`, as written. Each test causes the failure, does what the prose asks for,
//! and checks the data at the end. The lost site is in `mirrors::runbook`.

#![allow(clippy::print_stdout, reason = "tests")]

mod scenario;

use std::fs::{self, File};
use std::path::Path;

use anyhow::ensure;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{self, CLIENT, CONTROLLERS, Cluster, STORAGE, Setup};
use stor_tests::disk_limit::DiskLimit;
use stor_tests::volume::Volume;
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{reflink, skip, wait};

pub(crate) use scenario::Scenario;

use crate::backups::{MIB, Target, check_replicas, digest, fill, noise, write};

const DISK_BYTES: u64 = 400 * MIB;
/// At this rate, the rebuild of `db1` lasts long enough to be seen.
const SLOW_DISK_IOPS: u32 = 10;

/// Runs a scenario on nodes with a disk each, and with the volume `db1` on `s1` and `s2`.
fn with_scenario(
    heading: &str,
    setup: Setup,
    test: impl FnOnce(&Cluster, Scenario<'_>, Volume<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if let Some(missing) = reflink::XFS.missing().or_else(DiskLimit::missing) {
        skip::skipped("recovery scenarios", &missing);
        return Ok(());
    }
    let mount_disks = |dir: &Path| {
        STORAGE.iter().try_for_each(|node| {
            let pool = dir.join(node).join("pool");
            fs::create_dir_all(&pool)?;
            reflink::XFS.mount_with_size(&pool, DISK_BYTES)
        })
    };
    cluster::with_prepared(setup, mount_disks, |cluster| {
        cluster.storctl_line("node cordon s3")?;
        cluster.storctl_line("volume create db1 128Mi")?;
        cluster.storctl_line("node uncordon s3")?;
        let mut scenario = Scenario::open(cluster, heading)?;
        scenario.replace("/srv/stor", cluster.disk("s1").display());
        test(cluster, scenario, Volume::of(cluster, "db1"))
    })
}

/// Writes to the volume during an incident, and verifies it afterwards.
fn while_in_use(volume: Volume<'_>, incident: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let medium = volume.attach_socket()?;
    let writer = Writer::start(&medium, OnLoss::Fail)?;
    writer.slow_down(50);
    writer.wait_for(10)?;
    incident()?;
    writer.wait_for(10)?;
    volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
}

fn sh(script: &str) -> anyhow::Result<()> {
    run_ok("sh", &["-ec", script]).map(drop)
}

#[test]
fn dead_disk() -> anyhow::Result<()> {
    with_scenario(
        "A dead disk",
        Setup::ONE_CONTROLLER,
        |cluster, mut scenario, volume| {
            let new_disk = cluster.scratch().join("sdc");
            File::create_new(&new_disk)?.set_len(DISK_BYTES)?;
            scenario.replace("/dev/sdc", new_disk.display());
            while_in_use(volume, || {
                sh(&format!("xfs_io -x -c shutdown {}", cluster.disk("s1").display()))?;
                scenario.finish()
            })
        },
    )
}

#[test]
fn dead_node() -> anyhow::Result<()> {
    with_scenario(
        "A dead node",
        Setup::ONE_CONTROLLER,
        |cluster, mut scenario, volume| {
            fill(volume, 128, 1)?;
            let content = digest(&volume.files("s1")?.0)?;
            volume.attach_socket()?;
            cluster.kill(&["s1"])?;
            scenario.step()?;
            let limit = DiskLimit::apply(cluster, &["s3"], SLOW_DISK_IOPS)?;
            scenario.step()?;
            drop(limit);
            scenario.finish()?;
            volume.detach(CLIENT)?;
            check_replicas(cluster, "db1", content)
        },
    )
}

#[test]
fn full_pool() -> anyhow::Result<()> {
    with_scenario(
        "A full pool",
        Setup::ONE_CONTROLLER,
        |cluster, mut scenario, volume| {
            while_in_use(volume, || {
                cluster.storctl_line("snapshot create db1@monday")?;
                cluster.fill_disk("s1")?;
                scenario.step()?;
                scenario.step()?;
                let (disk, bytes) = (cluster.disk("s1").display().to_string(), 2 * DISK_BYTES);
                sh(&format!(
                    "truncate -s {bytes} {disk}.image; losetup -c $(findmnt -no SOURCE {disk})"
                ))?;
                scenario.finish()
            })?;
            cluster.free_disk("s1")
        },
    )
}

/// The Kubernetes scenario `trash` applies the manifests to a real cluster.
#[test]
fn deleted_pvc() -> anyhow::Result<()> {
    const NAME: &str = "kc1.pvc-00e58d19-145a-444a-ab28-6b4e221c1d8f";
    const PROPERTIES: &str = "kubernetes/namespace=shop,kubernetes/claim=orders";
    cluster::with(|cluster| {
        cluster.storctl_line("tenant create kc1")?;
        cluster.storctl_line(&format!("volume create {NAME} 64Mi --tenant kc1"))?;
        cluster.storctl_line(&format!("volume set {NAME} --property {PROPERTIES}"))?;
        let volume = Volume::of(cluster, NAME);
        let history = volume.fill_and_detach(64)?;
        cluster.storctl_line(&format!("volume delete {NAME} --yes"))?;
        Scenario::open(cluster, "A deleted PVC")?.finish()?;
        let manifests = fs::read_to_string(cluster.scratch().join("orders.yaml"))?;
        ensure!(
            manifests.contains("kind: PersistentVolumeClaim") && manifests.contains(NAME),
            "{manifests}"
        );
        volume.verify_and_detach(CLIENT, &volume.attach_socket()?, history)
    })
}

#[test]
fn last_nights_data() -> anyhow::Result<()> {
    let target = Target::directory()?;
    with_scenario(
        "I need last night's data",
        Setup::ONE_CONTROLLER,
        |cluster, mut scenario, volume| {
            let (scratch, mount) = (cluster.scratch(), cluster.scratch().join("old"));
            let (orders, tables) = (noise(1, 100_000), noise(2, 32 * MIB));
            cluster.storctl_line(&format!(
                "remote create offsite file://{}",
                target.path().display()
            ))?;
            fs::create_dir(&mount)?;
            fs::write(mount.join("orders.csv"), &orders)?;
            fs::write(mount.join("tables"), &tables)?;
            sh(&format!(
                "cd {}; mkfs.ext4 -q -b 4096 -d old image 128M; rm old/*",
                scratch.display()
            ))?;
            let image = fs::read(scratch.join("image"))?;
            write(
                volume,
                (0..)
                    .step_by(1 << 20)
                    .zip(image.chunks(1 << 20).map(<[u8]>::to_vec)),
            )?;
            cluster.storctl_line("backup create db1@nightly")?;
            cluster.storctl_line("remote set offsite --bandwidth-limit 1Mi")?;

            scenario.replace("/mnt/old", mount.display());
            scenario.finish()?;
            ensure!(fs::read(scratch.join("orders.csv"))? == orders);
            cluster.storctl_line("remote set offsite --bandwidth-limit 0")?;
            ensure!(fs::read(mount.join("tables"))? == tables);
            sh(&format!("umount {}", mount.display()))
        },
    )
}

/// Runs the following commands as on the machine of `c1`.
fn on_first_controller(cluster: &Cluster, scenario: &mut Scenario<'_>) -> anyhow::Result<()> {
    let dir = cluster.dir().display().to_string();
    scenario.replace("/var/lib/stor/controller", format!("{dir}/c1"));
    scenario.replace(
        "10.0.0.11:3369",
        format!("127.0.0.1:{}", cluster.peer_port("c1")?),
    );
    scenario.replace("10.0.0.11:3370", format!("127.0.0.1:{}", cluster.port("c1")?));
    scenario.replace("systemctl start stor-controller", format!("{dir}/run/c1.start"));
    let stop = format!(
        "pid=$(cat {dir}/run/c1.pid); kill $pid; while ps -o stat= $pid | grep -qv Z; do sleep 0.1; done"
    );
    scenario.replace("systemctl stop stor-controller", stop);
    Ok(())
}

#[test]
fn lost_majority_of_controllers() -> anyhow::Result<()> {
    with_scenario(
        "Lost controllers",
        Setup::THREE_CONTROLLERS,
        |cluster, mut scenario, volume| {
            on_first_controller(cluster, &mut scenario)?;
            while_in_use(volume, || {
                cluster.kill(&["c2", "c3"])?;
                scenario.finish()
            })
        },
    )
}

#[test]
fn all_controllers_lost() -> anyhow::Result<()> {
    with_scenario(
        "If no controller is left",
        Setup::THREE_CONTROLLERS,
        |cluster, mut scenario, volume| {
            on_first_controller(cluster, &mut scenario)?;
            let (dir, scratch) = (cluster.dir().join("c1"), cluster.scratch());
            cluster.storctl_line(&format!("controller backup {}/nightly.backup", scratch.display()))?;
            fs::copy(dir.join("authority.pem"), scratch.join("authority.pem"))?;
            while_in_use(volume, || {
                cluster.kill(&CONTROLLERS)?;
                fs::remove_dir_all(dir)?;
                scenario.finish()
            })
        },
    )
}

#[test]
fn two_of_three_machines_lost() -> anyhow::Result<()> {
    with_scenario(
        "Lost controllers",
        Setup::THREE_CONTROLLERS,
        |cluster, mut restore, volume| {
            on_first_controller(cluster, &mut restore)?;
            cluster.storctl_line("volume set db1 --replicas 3")?;
            volume.wait_in_sync()?;
            let medium = volume.attach_socket()?;
            // The engine is killed, because its requests wait.
            let writer = Writer::start(&medium, OnLoss::Reconnect)?;
            writer.slow_down(50);
            writer.wait_for(10)?;
            cluster.kill(&["c2", "c3", "s2", "s3"])?;
            restore.step()?;
            restore.step()?;
            let mut scenario = Scenario::open(cluster, "If storage nodes were lost too")?;
            scenario.step()?;
            scenario.step()?;
            wait::until(wait::LONG, "the status names the way out", || {
                Ok(cluster
                    .storctl_line("status")?
                    .contains("storctl volume set db1 --min-in-sync 1"))
            })?;
            scenario.finish()?;
            writer.wait_for(10)?;
            volume.verify(&medium, &mut writer.stop()?)
        },
    )
}
