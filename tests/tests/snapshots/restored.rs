//! What becomes of a snapshot: a new volume, a clone of a clone, the volume itself again.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use anyhow::ensure;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::wait;

use super::copies::{make, nothing_leaks};

/// Blocks written each time.
const SLOTS: usize = 512;

#[test]
fn a_snapshot_becomes_a_volume_and_the_volume_it_was_of() -> anyhow::Result<()> {
    super::with(
        "a_snapshot_becomes_a_volume_and_the_volume_it_was_of",
        |cluster| story(cluster),
    )
}

/// The life of a snapshot, whatever the pools can.
pub(super) fn story(cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
    let medium = volume.attach_socket()?;
    let before = volume.fill(&medium, SLOTS)?;
    make(cluster, "db1", "before")?;
    // All of it written again: later numbers in every block.
    let mut after = volume.fill(&medium, SLOTS)?;
    let mut open = medium.open()?;
    for slot in after.slots() {
        let number = after.send(slot)?;
        open.write(slot * 4096, &stor_tests::block::fill(slot, number))?;
        after.acknowledged(slot, number)?;
    }
    open.flush()?;
    drop(open);

    let (status, said, complained) =
        cluster.storctl(&["volume", "create", "db2", "--from-snapshot", "db1@before"])?;
    ensure!(status == 0, "{said} {complained}");
    println!("{said}");
    let restored = Volume::of(cluster, "db2");
    let shown = restored.wait_in_sync()?;
    ensure!(shown.size_bytes == SIZE && shown.replicas.len() == 2, "{shown:?}");
    restored.copies_hold(&before)?;
    let other = restored.attach_socket()?;
    restored.holds(&other, &mut before.clone())?;
    // It goes its own way: what is written to it is in nothing else.
    restored.fill(&other, 8)?;
    restored.detach(CLIENT)?;

    let (status, said, complained) = cluster.storctl(&["volume", "create", "db3", "--from-volume", "db1"])?;
    ensure!(status == 0, "{said} {complained}");
    let clone = Volume::of(cluster, "db3");
    clone.wait_in_sync()?;
    clone.copies_hold(&after)?;
    let (status, said, complained) = cluster.storctl(&["volume", "create", "db4", "--from-volume", "db3"])?;
    ensure!(
        status == 0,
        "of a clone, of a detached volume: {said} {complained}"
    );
    let deeper = Volume::of(cluster, "db4");
    deeper.wait_in_sync()?;
    deeper.copies_hold(&after)?;

    let (status, _, complained) = cluster.storctl(&["snapshot", "rollback", "db1@before", "--yes"])?;
    ensure!(
        status == 4 && complained.contains("attached"),
        "{status} {complained}"
    );
    // It has grown since, and something is written there.
    let larger = (2 * SIZE).to_string();
    let (status, said, complained) = cluster.storctl(&["volume", "resize", "db1", &larger])?;
    ensure!(status == 0, "{said} {complained}");
    // Its engine hears of it a moment after the catalogue has it.
    wait::that(wait::LONG, "clients that come now see the new size", || {
        Ok(medium
            .open()?
            .write(2 * SIZE - 4096, &[7; 4096])
            .map_err(|error| error.to_string()))
    })?;
    volume.detach(CLIENT)?;
    let (status, said, complained) = cluster.storctl(&["snapshot", "rollback", "db1@before", "--yes"])?;
    ensure!(status == 0, "{said} {complained}");
    let shown = volume.wait_in_sync()?;
    ensure!(shown.size_bytes == 2 * SIZE, "{shown:?}");
    volume.copies_are_equal()?;
    volume.copies_hold(&before)?;
    let (data, _) = volume.files("s1")?;
    let mut end = [1; 4096];
    File::open(data)?.read_exact_at(&mut end, 2 * SIZE - 4096)?;
    ensure!(end == [0; 4096], "what it had not then is no zeroes");
    let medium = volume.attach_socket()?;
    volume.holds(&medium, &mut before.clone())?;
    volume.detach(CLIENT)?;

    let (status, _, complained) = cluster.storctl(&["volume", "delete", "db1", "--yes"])?;
    ensure!(
        status == 4 && complained.contains("1 snapshot"),
        "{status} {complained}"
    );
    let (status, said, _) = cluster.storctl(&["snapshot", "list"])?;
    ensure!(status == 0 && said.contains("before"), "{said}");
    println!("{said}");
    let (status, said, _) = cluster.storctl(&["snapshot", "describe", "db1@before"])?;
    ensure!(status == 0, "{said}");
    println!("{said}");
    let (status, said, complained) = cluster.storctl(&["volume", "delete", "db1", "--snapshots", "--yes"])?;
    ensure!(status == 0, "{said} {complained}");
    // What was made of its snapshot needs neither.
    restored.copies_are_equal()?;
    nothing_leaks(cluster)
}

#[test]
fn what_is_restored_into_another_pool_keeps_the_minimum_that_was_asked_for() -> anyhow::Result<()> {
    let test = "what_is_restored_into_another_pool_keeps_the_minimum_that_was_asked_for";
    super::with(test, |cluster| {
        let storctl = |line: &str| {
            let (status, said, complained) = cluster.storctl(&line.split(' ').collect::<Vec<_>>())?;
            ensure!(status == 0, "{line}: {said}{complained}");
            Ok(())
        };
        let volume = Volume::create(cluster, "db1", SIZE, &["s1"])?;
        let mut history = volume.fill(&volume.attach_socket()?, SLOTS)?;
        make(cluster, "db1", "first")?;
        volume.detach(CLIENT)?;
        for node in ["s2", "s3"] {
            let dir = cluster.dir().join(format!("other-{node}"));
            std::fs::create_dir(&dir)?;
            storctl(&format!(
                "pool create other --node {node} --dir {}",
                dir.display()
            ))?;
        }
        storctl("volume create db2 --from-snapshot db1@first --pool other --replicas 2 --min-in-sync 2")?;
        let restored = Volume::of(cluster, "db2");
        let shown = wait::that(wait::LONG, "it has left the pool of the snapshot", || {
            let shown = restored.shown()?;
            let moved = shown
                .replicas
                .iter()
                .all(|one| one.pool == "other" && one.in_sync);
            Ok(if moved {
                Ok(shown)
            } else {
                Err(format!("{shown:?}"))
            })
        })?;
        ensure!((shown.replicas.len(), shown.min_in_sync) == (2, 2), "{shown:?}");
        restored.holds(&restored.attach_socket()?, &mut history)?;
        restored.detach(CLIENT)
    })
}
