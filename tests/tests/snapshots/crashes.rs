//! Crashes during snapshot creation. Every snapshot either becomes ready with identical replicas, or fails
//! and leaves nothing behind.

use std::time::Duration;

use anyhow::ensure;
use stor_api::objects::{Snapshot, SnapshotCopyState, SnapshotState};
use stor_tests::cluster::{CLIENT, CONTROLLERS, Cluster, Setup};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, wait};

use super::consistency::{
    compare_replicas, delete_all_and_check_no_leaks, request_snapshots, wait_for_outcome,
};

#[test]
fn snapshot_creation_is_atomic_under_crashes() -> anyhow::Result<()> {
    super::with_setup(
        "snapshot_creation_is_atomic_under_crashes",
        Setup::THREE_CONTROLLERS,
        |cluster| {
            let volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
            let medium = volume.attach_socket()?;
            let writer = Writer::start(&medium, OnLoss::Reconnect)?;
            writer.wait_for(100)?;
            let (mut ready, mut failed) = (0, 0);
            // Increasing delays move the crash from before the first message to after the last.
            for (round, delay) in [0_u64, 2, 5, 10, 15, 20, 30, 50, 100].into_iter().enumerate() {
                let name = format!("n{round}");
                request_snapshots(cluster, &["db1"], &name)?;
                std::thread::sleep(Duration::from_millis(delay));
                match round % 3 {
                    0 => process::kill(volume.engine(CLIENT)?, &cluster.dir())?,
                    1 => {
                        cluster.kill(&["s2"])?;
                        cluster.start_again(&["s2"])?;
                    }
                    _ => {
                        let leader = cluster.leader()?;
                        cluster.kill(&[&leader])?;
                        ensure!(CONTROLLERS.contains(&leader.as_str()));
                        cluster.start_again(&[&leader])?;
                    }
                }
                let snapshot = wait_for_outcome(cluster, "db1", &name)?;
                match snapshot.state {
                    SnapshotState::Ready => {
                        ready += 1;
                        compare_replicas(cluster, &wait_for_all_replicas(cluster, &name)?)?;
                    }
                    SnapshotState::Failed => {
                        failed += 1;
                        println!("{name} after {delay} ms: {}", snapshot.reason);
                    }
                    other => anyhow::bail!("{other:?}"),
                }
                volume.wait_attached(CLIENT)?;
                writer.wait_for(20)?;
                volume.wait_in_sync()?;
                cluster.wait_healthy()?;
            }
            println!("{ready} ready, {failed} failed");
            let history = writer.stop()?;
            volume.verify_and_detach(CLIENT, &medium, history)?;
            delete_all_and_check_no_leaks(cluster)
        },
    )
}

/// Waits until the snapshot has all of its replicas. A snapshot replica that an offline node missed is
/// rebuilt.
fn wait_for_all_replicas(cluster: &Cluster, name: &str) -> anyhow::Result<Snapshot> {
    wait::that(
        wait::LONG,
        &format!("all replicas of snapshot {name} are present"),
        || {
            let snapshot = cluster.run(cluster.client().snapshot("db1", name))?;
            let complete = snapshot.copies.len() as u64 == snapshot.wanted_copies
                && snapshot
                    .copies
                    .iter()
                    .all(|replica| replica.state == SnapshotCopyState::Present);
            Ok(if complete {
                Ok(snapshot)
            } else {
                Err(format!("{snapshot:?}"))
            })
        },
    )
}
