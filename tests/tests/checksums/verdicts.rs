//! Guards and rankings know which replica is good.

use std::fs::File;

use anyhow::ensure;
use stor_api::objects::{NodeState, ReplicaState};
use stor_tests::cluster::{CLIENT, Cluster, POOL};
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::{BOTH, SIZE, SLOTS, flip, storctl, wait_clean, wait_reported, with_damage, write};
use crate::backups::{check_replicas, digest, fill};

fn nodes(cluster: &Cluster, volume: &str) -> anyhow::Result<Vec<String>> {
    let replicas = Volume::of(cluster, volume).get()?.replicas;
    Ok(replicas.into_iter().map(|replica| replica.node).collect())
}

fn damaged_replicas(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    let volume = cluster.run(cluster.client().volume_details("db1"))?;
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
        let summary = storctl(cluster, "volume scrub db1 --wait", 1)?;
        ensure!(summary.contains("400 repaired"), "{summary}");
        check_replicas(cluster, "db1", content)?;
        cluster.wait_check("POOL_CHECKSUM_ERRORS")?;

        ensure!(storctl(cluster, "replica remove db1 --node s2 --yes", 4)?.contains("may be failing"));
        storctl(cluster, "volume set db1 --replicas 1 --yes", 0)?;
        ensure!(nodes(cluster, "db1")? == ["s2"]);
        for name in ["a", "b", "c"] {
            storctl(cluster, &format!("volume create {name} 8Mi --replicas 1"), 0)?;
            ensure!(nodes(cluster, name)? != ["s1"], "{name} is on the failing disk");
        }

        // A move to that disk keeps its source, and says why.
        storctl(cluster, "replica move db1 --from s2 --to s1 --no-wait", 0)?;
        let check = cluster.wait_check("VOLUME_WAITING")?;
        ensure!(check.message.contains("may be failing"), "{check:?}");
        storctl(cluster, &format!("pool clear-errors {POOL} --node s1"), 0)?;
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
        storctl(cluster, "volume scrub db1 --check --wait", 1)?;
        let (status, stdout, stderr) = cluster.storctl(&["node", "ok-to-stop", "s1"])?;
        ensure!(status != 0 && (stdout + &stderr).contains("replica on node s2 is damaged"));
        ensure!(damaged_replicas(cluster)? == ["s2"]);
        storctl(cluster, "node ok-to-stop s2", 0)?;
        storctl(cluster, "volume scrub db1 --wait", 1)?;
        storctl(cluster, "node ok-to-stop s1", 0).map(drop)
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
        storctl(cluster, &format!("{scrub} --check"), 1)?;
        storctl(cluster, scrub, 1)?;
        storctl(cluster, scrub, 0)?;
        cluster.wait_check("POOL_CHECKSUM_ERRORS")?;
        let refusal = storctl(cluster, "node ok-to-stop s1", 4)?;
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
        storctl(cluster, "volume scrub db1 --wait", 1)?;
        storctl(cluster, "volume set db1 --checksums off --force --yes", 0)?;
        let medium = volume.attach_socket()?;
        wait::until(wait::LONG, "the sector can be read", || {
            Ok(medium.open()?.read(2 * 4096, &mut [0; 4096]).is_ok())
        })?;
        storctl(cluster, "volume set db1 --checksums on --wait", 0)?;
        storctl(cluster, "volume scrub db1 --wait", 0)?;
        // This needs force unless the replica is good.
        storctl(cluster, "volume set db1 --checksums off --yes", 0)?;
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
        storctl(cluster, "volume scrub db1 --rate 1Mi", 0)?;
        wait::until(wait::LONG, "the first sector is repaired", || {
            Ok(volume.get()?.scrub.is_some_and(|scrub| scrub.mended > 0))
        })?;
        storctl(cluster, "volume scrub db1 --cancel", 0)?;
        for line in [
            "replica remove db1 --node s2 --yes",
            "volume set db1 --checksums off",
        ] {
            ensure!(storctl(cluster, line, 4)?.contains("no scrub has looked"));
        }
        storctl(cluster, "volume scrub db1 --rate 1Gi --wait", 0)?;
        storctl(cluster, "replica remove db1 --node s2 --yes", 0).map(drop)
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
            storctl(cluster, &format!("snapshot create db1@{name}"), 0)?;
        }
        storctl(cluster, "volume scrub db1 --wait", 1)?;
        wait_reported(cluster, "SNAPSHOT_DAMAGED", "snapshot/db1@c", true)?;
        let mut list = String::new();
        wait::until(wait::LONG, "the error is counted", || {
            list = storctl(cluster, "pool list", 0)?;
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
            ensure!(storctl(cluster, line, 4)?.contains("has lost sectors"));
        }

        storctl(cluster, &format!("pool set {POOL} --node s3 --tag for-db1"), 0)?;
        storctl(cluster, "replica move db1 --from s1 --to s3 --no-wait", 0)?;
        cluster.wait_check("VOLUME_WAITING")?;
        cluster.start_again(&["s1"])?;
        volume.wait_membership("s1", true)?;
        storctl(cluster, "volume scrub db1", 0)?;
        wait::until(wait::LONG, "the move is complete", || {
            Ok(nodes(cluster, "db1")? == ["s2", "s3"])
        })?;
        volume.detach(CLIENT)?;
        volume.verify_replicas(&history)
    })
}
