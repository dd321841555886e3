//! Sectors that are damaged on every replica.

use anyhow::{Context, ensure};
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::Volume;

use super::{BOTH, SECTOR, SIZE, SLOTS, flip, read, wait_reported, with_damage};
use crate::backups::{Target, check_replicas, digest};

fn lose_rebuild_and_accept(cluster: &Cluster, nodes: &[&str]) -> anyhow::Result<()> {
    const LOST: [u64; 2] = [10, 100];
    let volume = Volume::create(cluster, "db1", SIZE, nodes)?;
    let medium = volume.attach_socket()?;
    volume.fill(&medium, SLOTS)?;
    for node in nodes {
        for sector in LOST {
            flip(&volume.files(node)?.0, sector)?;
        }
    }
    let (data, mut bytes) = (volume.files("s1")?.0, [0; 4096]);
    for sector in [9, 10, 11, 99, 100, 101] {
        let result = medium.open()?.read(sector * SECTOR, &mut bytes);
        ensure!(
            result.is_err() == LOST.contains(&sector),
            "sector {sector}: {result:?}"
        );
        ensure!(result.is_err() || bytes == read(&data, sector)?);
    }
    volume.wait_checksums("lists both sectors", |status| {
        status.lost_offsets == LOST.map(|sector| sector * SECTOR)
    })?;
    medium.open()?.write(10 * SECTOR, &bytes)?;
    volume.wait_checksums("lists one sector", |status| status.lost_offsets == [100 * SECTOR])?;
    ensure!(
        cluster
            .storctl_exits("volume scrub db1 --wait", 1)?
            .contains("damaged on every replica")
    );

    cluster.storctl_line("volume clone db1 db2")?;
    wait_reported(cluster, "VOLUME_DAMAGED", "volume/db2", true)?;
    let reports = || {
        let checks = cluster.status()?.context("no status")?.checks;
        anyhow::Ok(checks.iter().filter(|one| one.code == "VOLUME_DAMAGED").count())
    };
    cluster.storctl_line("volume set db2 --property stor/keep-deleted=1d")?;
    cluster.storctl_line("volume delete db2 --yes")?;
    ensure!(reports()? == 1, "the volume in the trash raises an error");
    cluster.storctl_line("volume undelete db2")?;
    ensure!(reports()? == 2, "the undeleted volume raises no error");

    volume.detach(CLIENT)?;
    cluster.storctl_line("pool set sp01 --node s3 --tag for-db1")?;
    cluster.storctl_line("replica add db1 --node s3")?;
    cluster.kill(&["c1"])?;
    cluster.start_again(&["c1"])?;
    volume.wait_in_sync()?;
    wait_reported(cluster, "VOLUME_DAMAGED", "volume/db1", true)?;
    ensure!(
        cluster
            .storctl_exits("volume describe db1", 0)?
            .contains("409600")
    );
    let medium = volume.attach_socket()?;
    ensure!(
        medium.open()?.read(100 * SECTOR, &mut bytes).is_err(),
        "the rebuild has hidden the damage"
    );

    cluster.storctl_exits("volume set db1 --checksums off", 4)?;
    cluster.storctl_exits("volume scrub db1 --accept", 2)?;
    let damaged = read(&data, 100)?;
    cluster.storctl_line("volume scrub db1 --accept --prefer s1 --yes --wait")?;
    wait_reported(cluster, "VOLUME_DAMAGED", "volume/db1", false)?;
    medium.open()?.read(100 * SECTOR, &mut bytes)?;
    ensure!(bytes == damaged);
    volume.check_scrub_is_clean()
}

#[test]
fn sector_lost_on_two_replicas_fails_until_overwritten_or_accepted() -> anyhow::Result<()> {
    with_damage(|cluster| lose_rebuild_and_accept(cluster, &BOTH))
}

#[test]
fn sector_lost_on_the_only_replica_fails_until_overwritten_or_accepted() -> anyhow::Result<()> {
    with_damage(|cluster| lose_rebuild_and_accept(cluster, &["s1"]))
}

#[test]
fn sectors_beyond_the_limit_are_listed_when_there_is_room() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &["s1"])?;
        let (medium, data) = (volume.attach_socket()?, volume.files("s1")?.0);
        super::write(&data, 0, &vec![1; 257 * 4096])?;
        cluster.storctl_exits("volume scrub db1 --wait", 1)?;
        volume.wait_checksums("has a full list", |status| status.lost_offsets.len() == 256)?;
        medium.open()?.write(0, &vec![2; 256 * 4096])?;
        // A scrub also clears the list if the engine had not reported it before the write.
        cluster.storctl_exits("volume scrub db1 --wait", 1)?;
        volume.wait_checksums("lists the last sector", |status| {
            status.lost_offsets == [256 * SECTOR]
        })?;
        Ok(())
    })
}

#[test]
fn lost_sector_refuses_a_partial_write_and_ends_with_a_discard_or_a_restore() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create_with(cluster, "db1", SIZE, &["s1"], |request| {
            request.sector_size = Some(512);
        })?;
        volume.fill_and_detach(SLOTS)?;
        let (data, target) = (volume.files("s1")?.0, Target::directory()?);
        let content = digest(&data)?;
        target.add_to(cluster)?;
        cluster.storctl_line("backup create db1@good")?;
        let medium = volume.attach_socket()?;
        for sector in [1, 2] {
            flip(&data, sector)?;
            ensure!(medium.open()?.write(sector * SECTOR, &[1; 512]).is_err());
        }
        volume.wait_checksums("lists both sectors", |status| status.lost_offsets.len() == 2)?;
        medium.open()?.zero(SECTOR, 4096, true)?;
        volume.wait_checksums("lists one sector", |status| status.lost_offsets == [2 * SECTOR])?;
        volume.detach(CLIENT)?;

        // The rollback loses nothing that the volume still has.
        cluster.storctl_exits("snapshot create db1@damaged", 0)?;
        cluster.storctl_exits("volume scrub db1 --wait", 1)?;
        cluster.storctl_line("snapshot rollback db1@damaged --yes")?;
        cluster.storctl_line("backup restore db1@good --into db1 --yes")?;
        check_replicas(cluster, "db1", content)?;
        cluster.storctl_line("volume scrub db1")?;
        wait_reported(cluster, "VOLUME_DAMAGED", "volume/db1", false)
    })
}
