//! Guards and rankings know which replica is good.

use std::fs::File;

use anyhow::ensure;
use stor_api::objects::{NodeState, ReplicaState};
use stor_tests::cluster::{CLIENT, Cluster, POOL};
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::{BOTH, SIZE, SLOTS, flip, wait_clean, wait_reported, with_damage, write};
use crate::backups::{check_replicas, digest, fill};

fn nodes(cluster: &Cluster, volume: &str) -> anyhow::Result<Vec<String>> {
    let replicas = Volume::of(cluster, volume).get()?.replicas;
    Ok(replicas.into_iter().map(|replica| replica.node).collect())
}

fn damaged_replicas(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    let volume = cluster.run(cluster.client().volume("db1"))?;
    Ok(volume.checksums.damaged_replicas)
}

#[test]
fn scrub_repairs_any_number_of_sectors_and_the_sound_disk_keeps_the_data() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &BOTH)?;
        fill(volume, 8, 1)?;
        wait_clean(volume)?;
        let (data, content) = (volume.files("s1")?.0, digest(&volume.files("s2")?.0)?);
        (0..400).try_for_each(|index| flip(&data, index * 4))?;
        let summary = cluster.storctl_exits("volume scrub db1 --wait", 1)?;
        ensure!(summary.contains("400 repaired"), "{summary}");
        check_replicas(cluster, "db1", content)?;
        cluster.wait_check("POOL_CHECKSUM_ERRORS")?;

        ensure!(
            cluster
                .storctl_exits("replica remove db1 --node s2 --yes", 4)?
                .contains("may be failing")
        );
        cluster.storctl_line("volume set db1 --replicas 1 --yes")?;
        ensure!(nodes(cluster, "db1")? == ["s2"]);
        for name in ["a", "b", "c"] {
            cluster.storctl_line(&format!("volume create {name} 8Mi --replicas 1"))?;
            ensure!(nodes(cluster, name)? != ["s1"], "{name} is on the failing disk");
        }

        // A move to that disk keeps its source, and says why.
        cluster.storctl_exits("replica move db1 --from s2 --to s1 --no-wait", 0)?;
        let check = cluster.wait_check("VOLUME_WAITING")?;
        ensure!(check.message.contains("may be failing"), "{check:?}");
        cluster.storctl_line(&format!("pool clear-errors {POOL} --node s1"))?;
        wait::until(wait::LONG, "the move is complete", || {
            Ok(nodes(cluster, "db1")? == ["s1"])
        })
    })
}

#[test]
fn the_node_of_the_only_good_replica_may_not_stop() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &BOTH)?;
        volume.fill_and_detach(SLOTS)?;
        wait_clean(volume)?;
        flip(&volume.files("s2")?.0, 2)?;
        cluster.storctl_exits("volume scrub db1 --check --wait", 1)?;
        let (status, stdout, stderr) = cluster.storctl(&["node", "ok-to-stop", "s1"])?;
        ensure!(status != 0 && (stdout + &stderr).contains("replica on node s2 is damaged"));
        ensure!(damaged_replicas(cluster)? == ["s2"]);
        cluster.storctl_line("node ok-to-stop s2")?;
        cluster.storctl_exits("volume scrub db1 --wait", 1)?;
        cluster.storctl_line("node ok-to-stop s1").map(drop)
    })
}

#[test]
fn a_replica_is_repaired_after_more_damage_than_it_can_track() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create(cluster, "db1", 16 * SIZE, &BOTH)?;
        fill(volume, 65, 1)?;
        wait_clean(volume)?;
        write(&volume.files("s2")?.0, 0, &vec![1; 65 << 20])?;
        let scrub = "volume scrub db1 --rate 1Gi --wait --timeout 5m";
        cluster.storctl_exits(&format!("{scrub} --check"), 1)?;
        cluster.storctl_exits(scrub, 1)?;
        cluster.storctl_line(scrub)?;
        cluster.wait_check("POOL_CHECKSUM_ERRORS")?;
        let refusal = cluster.storctl_exits("node ok-to-stop s1", 4)?;
        ensure!(refusal.contains("may be failing"), "{refusal}");
        Ok(())
    })
}

#[test]
fn damage_is_forgotten_with_the_checksums() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &["s1"])?;
        volume.fill_and_detach(SLOTS)?;
        wait_clean(volume)?;
        flip(&volume.files("s1")?.0, 2)?;
        cluster.storctl_exits("volume scrub db1 --wait", 1)?;
        cluster.storctl_line("volume set db1 --checksums off --force --yes")?;
        let medium = volume.attach_socket()?;
        wait::until(wait::LONG, "the sector can be read", || {
            Ok(medium.open()?.read(2 * 4096, &mut [0; 4096]).is_ok())
        })?;
        cluster.storctl_line("volume set db1 --checksums on --wait")?;
        cluster.storctl_line("volume scrub db1 --wait")?;
        // This needs force unless the replica is good.
        cluster.storctl_exits("volume set db1 --checksums off --yes", 0)?;
        volume.detach(CLIENT)
    })
}

#[test]
fn a_replica_is_not_good_until_the_scrub_that_found_damage_has_reached_the_end() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create(cluster, "db1", 16 * SIZE, &BOTH)?;
        fill(volume, 128, 1)?;
        wait_clean(volume)?;
        flip(&volume.files("s1")?.0, 0)?;
        cluster.storctl_line("volume scrub db1 --rate 1Mi")?;
        wait::until(wait::LONG, "the first sector is repaired", || {
            Ok(volume.get()?.scrub.is_some_and(|scrub| scrub.mended > 0))
        })?;
        cluster.storctl_line("volume scrub db1 --cancel")?;
        for line in [
            "replica remove db1 --node s2 --yes",
            "volume set db1 --checksums off",
        ] {
            ensure!(cluster.storctl_exits(line, 4)?.contains("no scrub has looked"));
        }
        cluster.storctl_line("volume scrub db1 --rate 1Gi --wait")?;
        cluster
            .storctl_line("replica remove db1 --node s2 --yes")
            .map(drop)
    })
}

#[test]
fn a_truncated_replica_does_not_become_the_only_one_in_sync() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &BOTH)?;
        let medium = volume.attach_socket()?;
        let mut history = volume.fill(&medium, SLOTS)?;
        File::options()
            .write(true)
            .open(volume.files("s1")?.0)?
            .set_len(0)?;
        cluster.terminate("s2")?;
        let mut handle = medium.open()?;
        std::thread::scope(|scope| {
            // It waits for s2, unless the truncated replica takes it alone.
            let writer = scope.spawn(|| handle.write(SIZE / 2, &[1; 4096]));
            wait::until(wait::LONG, "the damage is noticed", || {
                Ok(volume
                    .get()?
                    .replicas
                    .iter()
                    .any(|one| one.state == ReplicaState::Failed))
            })?;
            cluster.start_again(&["s2"])?;
            writer
                .join()
                .map_err(|_| anyhow::anyhow!("the writer has panicked"))??;
            anyhow::Ok(())
        })?;
        volume.verify(&medium, &mut history)?;
        drop(handle);
        volume.detach(CLIENT)
    })
}

#[test]
fn a_sector_counts_once_however_many_snapshots_have_it() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &["s1"])?;
        volume.fill_and_detach(SLOTS)?;
        wait_clean(volume)?;
        flip(&volume.files("s1")?.0, 2)?;
        for name in ["a", "b", "c"] {
            cluster.storctl_line(&format!("snapshot create db1@{name}"))?;
        }
        cluster.storctl_exits("volume scrub db1 --wait", 1)?;
        wait_reported(cluster, "SNAPSHOT_DAMAGED", "snapshot/db1@c", true)?;
        let mut list = String::new();
        wait::until(wait::LONG, "the error is counted", || {
            list = cluster.storctl_exits("pool list", 0)?;
            Ok(list.contains("repaired)"))
        })?;
        ensure!(list.contains(" 1 (0 repaired)"), "{list}");
        Ok(())
    })
}

#[test]
fn a_replica_that_was_away_when_a_sector_was_lost_is_kept_until_it_has_supplied_it() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &BOTH)?;
        let history = volume.fill_and_detach(SLOTS)?;
        wait_clean(volume)?;
        flip(&volume.files("s2")?.0, 5)?;
        cluster.terminate("s1")?;
        cluster.wait_node("s1", NodeState::Offline)?;
        ensure!(
            volume
                .attach_socket()?
                .open()?
                .read(5 * 4096, &mut [0; 4096])
                .is_err()
        );
        wait_reported(cluster, "VOLUME_DAMAGED", "volume/db1", true)?;
        for line in [
            "replica remove db1 --node s1 --yes",
            "volume set db1 --replicas 1 --yes",
        ] {
            ensure!(cluster.storctl_exits(line, 4)?.contains("has lost sectors"));
        }

        cluster.storctl_line(&format!("pool set {POOL} --node s3 --tag for-db1"))?;
        cluster.storctl_line("replica move db1 --from s1 --to s3 --no-wait")?;
        cluster.wait_check("VOLUME_WAITING")?;
        cluster.start_again(&["s1"])?;
        volume.wait_membership("s1", true)?;
        cluster.storctl_line("volume scrub db1")?;
        wait::until(wait::LONG, "the move is complete", || {
            Ok(nodes(cluster, "db1")? == ["s2", "s3"])
        })?;
        volume.detach(CLIENT)?;
        volume.verify_replicas(&history)
    })
}
