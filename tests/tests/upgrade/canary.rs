//! Engine upgrades that fail, are interrupted or are undone.

use anyhow::ensure;
use stor_api::objects::EngineRolloutState;
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::volume::{self, Volume};
use stor_tests::wait;

use super::{Load, device_name, wait_outdated};

/// Restarts a satellite as another build, whose engines have this fault.
fn install(cluster: &Cluster, node: &str, build: &str, fault: &str) -> anyhow::Result<()> {
    cluster.terminate(node)?;
    cluster.start_one(
        node,
        &[("STOR_TEST_BUILD_ID", build), ("STOR_TEST_ENGINE_FAULT", fault)],
    )
}

/// Attaches another volume, whose name sorts after that of the device.
fn attach_other<'a>(cluster: &'a Cluster, name: &'a str, node: &str) -> anyhow::Result<Volume<'a>> {
    let volume = Volume::create(cluster, name, volume::SIZE, &["s1", "s2"])?;
    volume.attach(node, "socket", false)?;
    Ok(volume)
}

#[test]
fn broken_canary_is_rolled_back_without_io_error() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let name = device_name();
        let Some(load) = Load::start(cluster, &name)? else {
            return Ok(());
        };
        let (good, spared) = (
            attach_other(cluster, "u-good", "s3")?,
            attach_other(cluster, "v-spared", CLIENT)?,
        );
        let (good_pid, spared_pid) = (good.engine("s3")?, spared.engine(CLIENT)?);
        install(cluster, "s3", "new", "")?;
        // An engine that never serves, and one that fails during the soak time.
        for fault in ["exit", "crash"] {
            install(cluster, CLIENT, fault, fault)?;
            let before = wait_outdated(cluster, 3)?;
            let output = cluster.storctl_exits("engine upgrade --canary 2 --soak 1h", 1)?;
            ensure!(
                output.contains(&format!("volume {name} on {CLIENT} failed")) && output.contains("2 of 2")
            );
            let builds = |engines: Vec<stor_api::objects::Engine>| {
                engines.into_iter().map(|one| one.build).collect::<Vec<_>>()
            };
            ensure!(builds(wait_outdated(cluster, 3)?) == builds(before));
            load.writer.wait_for(100)?;
        }
        ensure!(
            good.engine("s3")? != good_pid,
            "the second canary was not upgraded"
        );
        ensure!(
            spared.engine(CLIENT)? == spared_pid,
            "an engine followed a broken canary"
        );
        cluster.wait_healthy()?;
        ensure!(
            cluster
                .storctl_exits("status", 0)?
                .contains("the last upgrade was aborted")
        );
        ensure!(
            cluster
                .storctl_exits("event list", 0)?
                .contains("engine-upgrade-aborted")
        );
        load.finish()
    })
}

#[test]
fn upgrade_survives_a_leader_change_and_is_rolled_back_on_request() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let name = device_name();
        let Some(load) = Load::start(cluster, &name)? else {
            return Ok(());
        };
        attach_other(cluster, "u", CLIENT)?;
        ensure!(
            cluster
                .storctl_exits("engine upgrade", 0)?
                .contains("no engine was upgraded")
        );
        install(cluster, CLIENT, "new", "")?;
        wait_outdated(cluster, 2)?;
        cluster.storctl_exits("engine upgrade --batch 0", 2)?;
        cluster.storctl_exits("engine upgrade missing", 3)?;
        ensure!(
            cluster
                .storctl_exits("engine upgrade --dry-run", 0)?
                .lines()
                .count()
                == 3
        );

        cluster.storctl_line("engine upgrade --soak 1h --no-wait")?;
        wait_outdated(cluster, 1)?;
        ensure!(
            cluster
                .storctl_exits("status", 0)?
                .contains("of 2 engines upgraded")
        );
        cluster.storctl_exits("engine upgrade u", 4)?;
        ensure!(
            cluster
                .storctl_exits("engine rollback", 0)?
                .contains("1 engine rolled back")
        );
        wait_outdated(cluster, 2)?;

        cluster.storctl_line("engine upgrade --soak 2s --no-wait")?;
        let leader = cluster.leader()?;
        cluster.kill(&[&leader])?;
        wait::until(wait::LONG, "the upgrade has finished", || {
            let rollout = cluster.run(cluster.client().engine_rollout());
            Ok(rollout
                .is_ok_and(|rollout| (rollout.state, rollout.done) == (EngineRolloutState::Upgraded, 2)))
        })?;
        cluster.start_again(&[&leader])?;
        wait_outdated(cluster, 0)?;
        cluster.storctl_line("engine rollback u")?;
        wait_outdated(cluster, 1)?;
        ensure!(cluster.storctl_exits("engine list --outdated -o name", 0)? == "u/k1\n");
        ensure!(
            cluster
                .storctl_exits("audit list", 0)?
                .contains("roll-back-engines u")
        );
        load.finish()
    })
}
