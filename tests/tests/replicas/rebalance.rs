//! Rebalancing onto an empty node.

use anyhow::ensure;
use stor_api::client::Filter;
use stor_api::maintenance::Rebalance;
use stor_api::objects::Plan;
use stor_tests::cluster::{self, CLIENT};
use stor_tests::volume::Volume;
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

#[test]
fn rebalance_fills_empty_node_across_controller_restart() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let planned = || -> anyhow::Result<usize> {
            let plan: Plan =
                serde_json::from_str(&cluster.storctl_ok(&["rebalance", "--dry-run", "-o", "json"])?)?;
            Ok(plan.steps.len())
        };
        cluster.storctl_ok(&["node", "drain", "s3"])?;
        cluster.storctl_ok(&["volume", "create", "v1", "2Gi"])?;
        let names = ["v2", "v3"];
        let mut histories = Vec::new();
        for name in names {
            // The volumes are large enough that the data written here does not change their weight.
            cluster.storctl_ok(&["volume", "create", name, "2Gi"])?;
            histories.push(Volume::of(cluster, name).fill_and_detach(64)?);
        }
        ensure!(planned()? == 0, "a move to a drained node is planned");
        cluster.storctl_ok(&["node", "undrain", "s3"])?;
        ensure!(planned()? == 2);
        let (status, _, stderr) = cluster.storctl(&["rebalance", "--max-moves", "0"])?;
        ensure!(
            status != 0 && stderr.contains("must be between 1 and 16"),
            "{stderr}"
        );

        let used = Volume::of(cluster, "v1");
        let medium = used.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        cluster.storctl_ok(&["rebalance", "--max-moves", "1", "--no-wait"])?;
        cluster.kill(&["c1"])?;
        cluster.start_again(&["c1"])?;
        cluster.leader()?;
        wait::until(wait::LONG, "the rebalance has finished", || {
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
        let again: Rebalance = serde_json::from_str(&cluster.storctl_ok(&["rebalance", "-o", "json"])?)?;
        ensure!(!again.running && again.planned.is_empty(), "{again:?}");

        used.verify(&medium, &mut writer.stop()?)?;
        used.detach(CLIENT)?;
        for (name, history) in names.iter().zip(&histories) {
            Volume::of(cluster, name).verify_replicas(history)?;
        }
        Ok(())
    })
}
