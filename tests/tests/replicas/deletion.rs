//! Deletion of a volume while one of its nodes is offline. The deletion waits and names the node. A forced
//! deletion completes and lists the pending cleanup, which the node performs when it reconnects.

use std::path::PathBuf;

use anyhow::ensure;
use serde_json::Value;
use stor_api::objects::NodeState;
use stor_tests::cluster;
use stor_tests::volume::{self, Volume};
use stor_tests::wait;

/// The path of the replica's data file on `node`. Fails if the file does not exist.
fn existing_data_file(volume: &Volume<'_>, node: &str) -> anyhow::Result<PathBuf> {
    let (data, _) = volume.files(node)?;
    ensure!(data.exists(), "{} does not exist", data.display());
    Ok(data)
}

#[test]
fn forced_delete_lists_pending_cleanup_that_node_later_performs() -> anyhow::Result<()> {
    cluster::without_trash(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        volume.fill(&medium, 256)?;
        drop(medium);
        volume.detach(cluster::CLIENT)?;
        let files = (
            existing_data_file(&volume, "s1")?,
            existing_data_file(&volume, "s2")?,
        );
        wait::that(
            wait::LONG,
            "the nodes have reported their allocated space",
            || {
                let info = cluster.run(cluster.client().volume("db1"))?;
                let reported = info.replicas.iter().all(|one| one.allocated_bytes > 256 * 4096);
                Ok(if reported {
                    Ok(())
                } else {
                    Err(format!("{:?}", info.replicas))
                })
            },
        )?;
        cluster.kill(&["s2"])?;
        cluster.wait_node("s2", NodeState::Offline)?;

        let (exit, out, stderr) = cluster.storctl(&[
            "volume",
            "delete",
            "db1",
            "--yes",
            "--timeout",
            "3s",
            "-o",
            "json",
        ])?;
        let problem: Value = serde_json::from_str(&stderr)?;
        ensure!(exit == 7 && out.is_empty(), "exit status {exit}: {out}");
        ensure!(problem["exit_status"] == 7, "{problem}");
        ensure!(
            problem["detail"] == "waiting: node s2 is not connected",
            "{problem}"
        );
        ensure!(
            problem["remedy"]
                .as_str()
                .is_some_and(|text| text.contains("--force")),
            "{problem}"
        );
        let (_, status, _) = cluster.storctl(&["status"])?;
        ensure!(
            status.contains("VOLUME_DELETING") && status.contains("node s2 is not connected"),
            "{status}"
        );

        let (exit, out, stderr) =
            cluster.storctl(&["volume", "delete", "db1", "--force", "--yes", "-o", "json"])?;
        ensure!(exit == 0, "exit status {exit}: {stderr}");
        let done: Value = serde_json::from_str(&out)?;
        let pending = done["left_behind"].as_array().cloned().unwrap_or_default();
        ensure!(pending.len() == 1, "{done}");
        ensure!(
            pending[0]["node"] == "s2" && pending[0]["pool"] == "sp01",
            "{done}"
        );
        ensure!(
            pending[0]["allocated_bytes"]
                .as_u64()
                .is_some_and(|bytes| bytes > 256 * 4096),
            "{done}"
        );
        ensure!(
            !files.0.exists() && files.1.exists(),
            "expected the replica to be deleted on s1 and to remain on s2"
        );

        // The name can be reused, and the new volume is unrelated to the deleted one.
        let recreated = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s3"])?;
        cluster.start_again(&["s2"])?;
        wait::that(wait::LONG, "s2 has deleted its old replica", || {
            let (_, out, _) = cluster.storctl(&["node", "describe", "s2"])?;
            Ok(if files.1.exists() || out.contains("pending removal") {
                Err(out)
            } else {
                Ok(())
            })
        })?;
        recreated.wait_in_sync()?;
        cluster.wait_healthy()
    })
}

#[test]
fn force_deleting_offline_node_drops_its_pending_cleanup() -> anyhow::Result<()> {
    cluster::without_trash(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let file = existing_data_file(&volume, "s2")?;
        cluster.kill(&["s2"])?;
        cluster.wait_node("s2", NodeState::Offline)?;
        let (exit, _, stderr) = cluster.storctl(&["node", "delete", "s2", "--force"])?;
        ensure!(
            exit == 4 && stderr.contains("it holds 1 replica"),
            "exit status {exit}: {stderr}"
        );
        let (exit, out, _) = cluster.storctl(&["volume", "delete", "db1", "--force", "--yes"])?;
        ensure!(
            exit == 0 && out.contains("these replicas remain"),
            "exit status {exit}: {out}"
        );
        let (exit, _, stderr) = cluster.storctl(&["node", "delete", "s2"])?;
        ensure!(exit == 4, "exit status {exit}: {stderr}");
        let (exit, _, stderr) = cluster.storctl(&["node", "delete", "s2", "--force"])?;
        ensure!(exit == 0, "exit status {exit}: {stderr}");
        let (_, status, _) = cluster.storctl(&["status"])?;
        ensure!(
            !status.contains("LEFT_BEHIND") && status.contains("2 of 2 nodes online"),
            "{status}"
        );
        ensure!(
            file.exists(),
            "the replica file was deleted although its node is offline"
        );
        Ok(())
    })
}
