//! Rebalancing onto an empty node.

use anyhow::ensure;
use stor_api::client::Filter;
use stor_api::maintenance::Rebalance;
use stor_api::objects::Plan;
use stor_tests::cluster::{self, CLIENT};
use stor_tests::volume::Volume;
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::moving::ask;

#[test]
fn an_empty_node_gets_its_share_across_a_controller_restart() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let planned = || -> anyhow::Result<usize> {
            let plan: Plan = serde_json::from_str(&ask(cluster, &["rebalance", "--dry-run", "-o", "json"])?)?;
            Ok(plan.steps.len())
        };
        ask(cluster, &["node", "drain", "s3"])?;
        ask(cluster, &["volume", "create", "v1", "2Gi"])?;
        let names = ["v2", "v3"];
        let mut histories = Vec::new();
        for name in names {
            // So large that the data written here does not change their weight.
            ask(cluster, &["volume", "create", name, "2Gi"])?;
            histories.push(Volume::of(cluster, name).fill_and_detach(64)?);
        }
        ensure!(planned()? == 0, "a drained node gets nothing");
        ask(cluster, &["node", "undrain", "s3"])?;
        ensure!(planned()? == 2);
        let (status, _, why) = cluster.storctl(&["rebalance", "--max-moves", "0"])?;
        ensure!(status != 0 && why.contains("allowed are 1 to 16"), "{why}");

        let used = Volume::of(cluster, "v1");
        let medium = used.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        ask(cluster, &["rebalance", "--max-moves", "1", "--no-wait"])?;
        cluster.kill(&["c1"])?;
        cluster.start_again(&["c1"])?;
        cluster.leader()?;
        wait::until(wait::LONG, "the rebalance ends", || {
            let state = cluster.run(cluster.client().rebalance())?;
            ensure!(state.moving.len() <= 1, "{state:?}");
            for volume in cluster.run(cluster.client().volumes(&Filter::default()))? {
                ensure!(
                    volume.replicas.iter().filter(|one| one.in_sync).count() >= 2,
                    "{volume:?}"
                );
            }
            Ok(!state.running)
        })?;
        let pools = cluster.run(cluster.client().pools())?;
        ensure!(pools.iter().all(|pool| pool.replicas == 2), "{pools:?}");
        let again: Rebalance = serde_json::from_str(&ask(cluster, &["rebalance", "-o", "json"])?)?;
        ensure!(!again.running && again.planned.is_empty(), "{again:?}");

        used.holds(&medium, &mut writer.stop()?)?;
        used.detach(CLIENT)?;
        for (name, history) in names.iter().zip(&histories) {
            Volume::of(cluster, name).copies_hold(history)?;
        }
        Ok(())
    })
}
