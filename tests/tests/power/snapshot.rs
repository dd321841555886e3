//! A power cut while a snapshot of a fragmented volume is being filled. The lossy disks have no reflink, so the pools are
//! on XFS, which is shut down without writing its log.

use std::fs;

use anyhow::ensure;
use stor_api::objects::SnapshotState;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{Cluster, Setup};
use stor_tests::volume::Volume;
use stor_tests::{reflink, skip};

use crate::snapshots::aged::Aged;
use crate::snapshots::consistency::{create_snapshot, request_snapshots, wait_for_outcome};
use crate::snapshots::rebuild::wait_for_snapshot_replicas;

#[test]
fn snapshot_that_loses_power_while_it_is_filled_is_rebuilt() -> anyhow::Result<()> {
    if let Some(missing) = reflink::XFS.missing() {
        skip::skipped(
            "snapshot_that_loses_power_while_it_is_filled_is_rebuilt",
            &missing,
        );
        return Ok(());
    }
    let cluster = Cluster::start_prepared(Setup::ONE_CONTROLLER, |dir| {
        Cluster::enable_failpoints(dir)?;
        fs::create_dir_all(dir.join("s1/pool"))?;
        reflink::XFS.mount(&dir.join("s1/pool"))
    })?;
    let (pool, mut aged) = (
        cluster.dir().join("s1/pool"),
        Aged::create(&cluster, &["s1", "s2"])?,
    );
    create_snapshot(&cluster, "db1", "old")?;
    aged.scatter(1000)?;
    let content = aged.content.clone();
    let begin = || request_snapshots(&cluster, &["db1"], "cut");
    cluster.pause_at("s1", "copy-step", begin, || {
        // These wait for their ranges to be shared, and then leave the snapshot with some of its blocks.
        aged.scatter(100)?;
        run_ok("xfs_io", &["-x", "-c", "shutdown", &pool.to_string_lossy()])?;
        cluster.kill(&["s1"])
    })?;
    let (mount_point, image) = (pool.to_string_lossy(), pool.with_extension("image"));
    run_ok("umount", &[&mount_point])?;
    run_ok("mount", &["-o", "loop", &image.to_string_lossy(), &mount_point])?;
    cluster.start_again(&["s1"])?;

    ensure!(wait_for_outcome(&cluster, "db1", "cut")?.state == SnapshotState::Ready);
    let volume = Volume::of(&cluster, "db1");
    volume.wait_in_sync()?;
    let snapshot = wait_for_snapshot_replicas(&cluster, "db1", "cut", &["s1", "s2"])?;
    let held = crate::snapshots::consistency::compare_replicas(&cluster, &snapshot)?;
    ensure!(held == content, "the snapshot has other content");
    ensure!(
        fs::read(volume.files("s1")?.0)? == aged.content,
        "the volume has other content"
    );
    volume.check_scrub_is_clean()?;
    cluster.check_no_orphans()
}
