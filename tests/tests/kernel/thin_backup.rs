//! Backups of a volume in an LVM thin pool, and a restore into that pool.

use anyhow::ensure;
use stor_tests::cluster::Cluster;
use stor_tests::volume::Volume;

use super::thin::{self, FIRST, POOL, SECOND};
use crate::backups::filling::check_writer_through_faults;
use crate::backups::incremental::check_cost_of_small_changes;
use crate::backups::{MIB, Target, back_up, fill, noise};

#[test]
fn small_change_is_cheap_and_backup_is_restored() -> anyhow::Result<()> {
    let body = |cluster: &mut Cluster| {
        thin::create_pool(cluster, FIRST)?;
        let target = Target::directory()?;
        target.add_to(cluster)?;
        let create = |name, size| {
            cluster.storctl_line(&format!("volume create {name} {size} --pool {POOL} --replicas 1"))?;
            anyhow::Ok(Volume::of(cluster, name))
        };
        fill(create("small", "33Mi")?, 16, 0)?;
        back_up(cluster, "small@b")?;
        cluster.storctl_line(&format!(
            "backup restore small@b --remote r --as restored --pool {POOL}"
        ))?;
        let mut restored = Volume::of(cluster, "restored").attach_socket()?.open()?;
        for at in 0..33 {
            let mut actual = noise(99, MIB);
            restored.read(at * MIB, &mut actual)?;
            let is_equal = if at < 16 {
                actual == noise(at, MIB)
            } else {
                actual.iter().all(|byte| *byte == 0)
            };
            ensure!(is_equal, "the restored volume differs at {at} MiB");
        }
        check_cost_of_small_changes(cluster, create("db1", "3Gi")?)
    };
    thin::with(
        "thin_backup::small_change_is_cheap_and_backup_is_restored",
        &[4 << 30],
        || Ok(()),
        body,
    )
}

#[test]
fn writer_loses_nothing_through_faults_during_a_fill() -> anyhow::Result<()> {
    let body = |cluster: &mut Cluster| {
        thin::create_pool(cluster, FIRST)?;
        thin::create_pool(cluster, SECOND)?;
        check_writer_through_faults(cluster, &format!("--pool {POOL} --replicas 2"), &["s1", "s2"])?;
        thin::check_replicas_identical(Volume::of(cluster, "db2"))
    };
    let test = "thin_backup::writer_loses_nothing_through_faults_during_a_fill";
    thin::with(test, &[1 << 30, 1 << 30], || Ok(()), body)
}
