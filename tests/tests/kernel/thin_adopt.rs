//! A new cluster that adopts a volume from the thin pools of a lost one.

use anyhow::ensure;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::Volume;

use super::thin::{self};
use crate::catalogue::commands::wait_check;
use crate::catalogue::disks_only::{enroll, reinstall};

#[test]
fn volume_is_adopted_from_thin_pools() -> anyhow::Result<()> {
    let test = "thin_adopt::volume_is_adopted_from_thin_pools";
    let disks = [256 * thin::MIB; 2];
    let locations = [thin::FIRST, thin::SECOND];
    let body = |cluster: &mut Cluster| {
        for location in locations {
            thin::create_pool(cluster, location)?;
        }
        cluster.storctl_ok(&["volume", "create", "db", "16Mi", "--pool", thin::POOL])?;
        let volume = Volume::of(cluster, "db");
        let id = volume.wait_in_sync()?.id;
        let mut history = volume.fill(&volume.attach_socket()?, 64)?;
        volume.detach(CLIENT)?;
        cluster.kill(&["c1", "s1", "s2", "s3", CLIENT])?;
        // As after a reboot.
        run_ok("lvm", &["vgchange", "-an"])?;
        reinstall(cluster)?;
        for thin::PoolLocation(node, _, pool) in locations {
            enroll(cluster, node, &[])?;
            let create = ["pool", "create", thin::POOL, "--node", node, "--lvm-thin", pool];
            cluster.storctl_ok(&[create.as_slice(), &["--adopt"]].concat())?;
        }
        wait_check(cluster, "REPLICA_UNKNOWN", &format!("volume/{id}"))?;
        let (_, _, notes) = cluster.storctl(&["pool", "check"])?;
        ensure!(notes.contains(&format!("--id {id}")), "{notes}");
        let stdout = cluster.storctl_ok(&["volume", "adopt", "db", "--id", &id])?;
        ensure!(stdout.contains("s1") && stdout.contains("s2"), "{stdout}");
        volume.verify(&volume.attach_socket()?, &mut history)?;
        volume.detach(CLIENT)?;
        cluster.wait_healthy()
    };
    thin::with(test, &disks, || Ok(()), body)
}
