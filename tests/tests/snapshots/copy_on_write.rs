//! Copy-on-write snapshots for pools without reflink. A snapshot starts while writes are quiesced, and its
//! data is copied after the writes resume.

use anyhow::ensure;
use stor_api::objects::{SnapshotCopy, SnapshotState};
use stor_tests::cluster::{CLIENT, Cluster, Setup};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{reflink, skip, wait};

use super::consistency::{
    compare_replicas, delete_all_and_check_no_leaks, request_snapshots, under_load, wait_for_outcome,
};
use super::rebuild::wait_for_snapshot_replicas;
use super::restored;

#[test]
fn snapshots_use_copy_on_write_without_reflink() -> anyhow::Result<()> {
    if let Some(missing) = reflink::EXT4.missing() {
        skip::skipped("snapshots_use_copy_on_write_without_reflink", &missing);
        return Ok(());
    }
    let mut cluster = Cluster::start_prepared(Setup::ONE_CONTROLLER, |dir| {
        Cluster::enable_failpoints(dir)?;
        reflink::EXT4.mount(dir)
    })?;
    let result = run_scenarios(&mut cluster).and_then(|()| cluster.check_no_orphans());
    if result.is_err() {
        cluster.keep_logs();
    }
    result
}

fn run_scenarios(cluster: &mut Cluster) -> anyhow::Result<()> {
    let stdout = cluster.storctl_ok(&["pool", "list"])?;
    ensure!(stdout.contains("copy"), "{stdout}");
    under_load(cluster, 3)?;
    restored::snapshot_lifecycle(cluster)?;
    partial_snapshot_replica_is_discarded(cluster)
}

/// Checks that progress is reported while a node is still copying the snapshot data.
fn check_progress_is_reported(cluster: &Cluster) -> anyhow::Result<()> {
    let wait_for_progress = || {
        wait::that(wait::LONG, "the copy progress is reported", || {
            let snapshot = cluster.run(cluster.client().snapshot("db1", "slow"))?;
            let has_progress =
                |replica: &SnapshotCopy| replica.node == "s2" && replica.copied_bytes > Some(0);
            let stdout = cluster.storctl_ok(&["snapshot", "describe", "db1@slow"])?;
            let shows_progress =
                |line: &str| line.starts_with("s2") && line.contains("copying") && line.contains('%');
            let reported = snapshot.copies.iter().any(has_progress) && stdout.lines().any(shows_progress);
            Ok(if reported { Ok(()) } else { Err(stdout) })
        })
    };
    cluster.pause_at(
        "s2",
        "copy-flushed",
        || request_snapshots(cluster, &["db1"], "slow"),
        wait_for_progress,
    )?;
    wait_for_snapshot_replicas(cluster, "db1", "slow", &["s1", "s2"]).map(drop)
}

/// A node crashes before its snapshot replica is complete. The partial replica is discarded and rebuilt from
/// the complete one.
fn partial_snapshot_replica_is_discarded(cluster: &mut Cluster) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
    let medium = volume.attach_socket()?;
    let before = volume.fill(&medium, 4096)?;
    let writer = Writer::resume(&medium, OnLoss::Fail, before)?;
    writer.wait_for(100)?;
    // `snapshot create` warns about the cost of a snapshot without reflink.
    let (status, stdout, stderr) = cluster.storctl(&["snapshot", "create", "db1@told"])?;
    ensure!(status == 0, "{status}: {stdout}{stderr}");
    for part in [
        "no reflink support in pool sp01 on s1 (",
        "sp01 on s2 (",
        "all allocated data will be copied",
    ] {
        ensure!(stderr.contains(part), "{part:?} is not in {stderr:?}");
    }
    check_progress_is_reported(cluster)?;
    let mut ready = None;
    for _ in 0..5 {
        cluster.crash_at("s2", "copy-filled")?;
        request_snapshots(cluster, &["db1"], "half")?;
        wait::until(wait::LONG, "the node crashes", || Ok(cluster.pid("s2").is_none()))?;
        ensure!(cluster.has_crashed("s2")?);
        cluster.start_again(&["s2"])?;
        let snapshot = wait_for_outcome(cluster, "db1", "half")?;
        volume.wait_in_sync()?;
        if snapshot.state == SnapshotState::Ready {
            ready = Some(snapshot);
            break;
        }
        // The node crashed before the other replica had started its snapshot, so the snapshot failed. Retry.
        println!("{}", snapshot.reason);
    }
    ensure!(
        ready.is_some(),
        "the snapshot did not survive the node crash in any attempt"
    );
    let snapshot = wait_for_snapshot_replicas(cluster, "db1", "half", &["s1", "s2"])?;
    compare_replicas(cluster, &snapshot)?;
    // If no node finishes copying, the snapshot fails.
    for node in ["s1", "s2"] {
        cluster.crash_at(node, "copy-filled")?;
    }
    request_snapshots(cluster, &["db1"], "never")?;
    for node in ["s1", "s2"] {
        wait::until(wait::LONG, "the node crashes", || Ok(cluster.pid(node).is_none()))?;
        ensure!(cluster.has_crashed(node)?);
    }
    cluster.start_again(&["s1", "s2"])?;
    let snapshot = wait_for_outcome(cluster, "db1", "never")?;
    println!("{}", snapshot.reason);
    ensure!(snapshot.state == SnapshotState::Failed, "{snapshot:?}");
    volume.wait_attached(CLIENT)?;
    volume.wait_in_sync()?;
    let history = writer.stop()?;
    volume.verify_and_detach(CLIENT, &medium, history)?;
    delete_all_and_check_no_leaks(cluster)
}
