//! Engine handovers under a verifying writer: upgrades, rollbacks, failing engines and satellites that crash meanwhile.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::history::History;
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, SLOTS, Writer};
use stor_tests::{process, skip, wait};

use super::engine::kill_engine;
use super::sharing::{self, OTHER};

const BUILD_VAR: &str = "STOR_TEST_BUILD_ID";
const NEW_BUILD: (&str, &str) = (BUILD_VAR, "new");
const UPGRADE: &str = "engine upgrade --canary 0 --soak 0s --timeout 5m";
const ROLLBACK: &str = "engine rollback --timeout 5m";
const REQUESTS_PER_STEP: u64 = 100;

/// Restarts a satellite with the variables, and waits until the leader knows that the volume's engine is outdated.
fn restart_outdating(
    cluster: &Cluster,
    volume: Volume<'_>,
    node: &str,
    variables: &[(&str, &str)],
) -> anyhow::Result<()> {
    cluster.kill(&[node])?;
    cluster.start_one(node, variables)?;
    let command = format!(
        "engine list --outdated --node {node} --volume {} -o json",
        volume.name
    );
    wait::until(wait::LONG, "the engine is outdated", || {
        Ok(cluster.storctl_line(&command)?.contains(volume.name))
    })?;
    volume.wait_attached(node).map(drop)
}

/// Whether the engine process was started as the new build.
fn runs_new_build(volume: Volume<'_>, node: &str) -> anyhow::Result<bool> {
    let environment = fs::read(format!("/proc/{}/environ", volume.engine(node)?))?;
    Ok(String::from_utf8_lossy(&environment).contains(&format!("{BUILD_VAR}=new\0")))
}

fn copies(cluster: &Cluster) -> usize {
    fs::read_dir(cluster.dir().join(CLIENT).join("builds")).map_or(0, Iterator::count)
}

/// Checks that so many engines have stopped cleanly, which leaves nothing to repair.
fn check_clean_stops(cluster: &Cluster, volume: Volume<'_>, node: &str, count: usize) -> anyhow::Result<()> {
    let engine = cluster.dir().join(node).join("engines").join(volume.get()?.id);
    let stop = "engine stopped clean=true";
    let log = wait::logged(&engine.join("engine.log"), stop, count)?;
    ensure!(log.matches(stop).count() == count, "{log}");
    Ok(())
}

/// Upgrades and rolls back the engine of a volume on the client node. The writer may not even lose a connection.
pub(crate) fn check_upgrade_and_rollback(
    cluster: &Cluster,
    volume: Volume<'_>,
    transport: &str,
) -> anyhow::Result<()> {
    let medium = volume.medium(&volume.attach(CLIENT, transport, false)?)?;
    let writer = Writer::start(&medium, OnLoss::Fail)?;
    restart_outdating(cluster, volume, CLIENT, &[NEW_BUILD])?;
    for (command, is_new) in [(UPGRADE, true), (ROLLBACK, false), (UPGRADE, true)] {
        writer.wait_for(REQUESTS_PER_STEP)?;
        cluster.storctl_line(command)?;
        ensure!(runs_new_build(volume, CLIENT)? == is_new, "after `{command}`");
        writer.wait_for(REQUESTS_PER_STEP)?;
        println!("{transport}, {command}: longest wait {:?}", writer.max_latency());
    }
    check_clean_stops(cluster, volume, CLIENT, 3)?;
    ensure!(copies(cluster) == 1);
    let mut history = writer.stop()?;
    volume.verify(&medium, &mut history)?;
    volume.detach(CLIENT)?;
    wait::until(wait::LONG, "the copy is deleted", || Ok(copies(cluster) == 0))?;
    volume.check_replicas_identical()
}

/// Runs a test on a volume whose name is unique on this machine, if fuse devices can outlive an engine.
fn with_fuse(test: impl FnOnce(&Cluster, Volume<'_>) -> anyhow::Result<()>) -> anyhow::Result<()> {
    cluster::with_failpoints(|cluster| {
        if let Some(missing) = skip::missing_device_recovery(cluster, CLIENT, "fuse")? {
            skip::skipped("the handover of a fuse device", &missing);
            return Ok(());
        }
        let name = format!("t{}", std::process::id());
        test(
            cluster,
            Volume::create(cluster, &name, volume::SIZE, &["s1", "s2"])?,
        )
    })
}

#[test]
fn socket_clients_of_an_encrypted_volume_stay_connected() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let key = cluster.dir().join(CLIENT).join("keys/db1");
        fs::create_dir_all(key.parent().unwrap())?;
        fs::write(&key, "the passphrase of the volume")?;
        let (size, path) = (volume::SIZE, key.display());
        cluster.storctl_line(&format!("volume create db1 {size} --encrypt --key-file {path}"))?;
        check_upgrade_and_rollback(cluster, Volume::of(cluster, "db1"), "socket")
    })
}

#[test]
fn fuse_device_fails_no_request() -> anyhow::Result<()> {
    with_fuse(|cluster, volume| check_upgrade_and_rollback(cluster, volume, "fuse"))
}

#[test]
fn writers_of_a_shared_volume_stay_connected() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let mut writers = Vec::new();
        for (node, first_slot) in [(CLIENT, 0), (OTHER, SLOTS as u64)] {
            let medium = sharing::attach(cluster, volume, node)?;
            let writer = Writer::resume(&medium, OnLoss::Fail, History::new(first_slot, SLOTS))?;
            restart_outdating(cluster, volume, node, &[NEW_BUILD])?;
            writers.push((node, medium, writer));
        }
        for (command, is_new) in [(UPGRADE, true), (ROLLBACK, false)] {
            cluster.storctl_line(command)?;
            for (node, _, writer) in &writers {
                ensure!(
                    runs_new_build(volume, node)? == is_new,
                    "{node} after `{command}`"
                );
                writer.wait_for(REQUESTS_PER_STEP)?;
                println!("{node}, {command}: longest wait {:?}", writer.max_latency());
            }
        }
        sharing::wait_nodes(volume, &[CLIENT, OTHER])?;
        for (node, medium, writer) in writers.into_iter().rev() {
            check_clean_stops(cluster, volume, node, 2)?;
            volume.verify(&medium, &mut writer.stop()?)?;
        }
        cluster.run(cluster.client().send(calls::detach("db1", OTHER, false)))?;
        sharing::wait_nodes(volume, &[CLIENT])?;
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()
    })
}

#[test]
fn failing_engine_is_reverted_and_the_volume_stays_on_the_previous_build() -> anyhow::Result<()> {
    with_fuse(|cluster, volume| {
        let medium = volume.medium(&volume.attach(CLIENT, "fuse", false)?)?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        for (fault, reason) in [("exit", "exited"), ("crash", "exited"), ("hang", "did not serve")] {
            // Each fault has its own build, so that the leader cannot act on the previous satellite's report.
            let variables = [(BUILD_VAR, fault), ("STOR_TEST_ENGINE_FAULT", fault)];
            restart_outdating(cluster, volume, CLIENT, &variables)?;
            let (code, _, error) = cluster.storctl(&["engine", "upgrade", "--timeout", "5m"])?;
            ensure!(code != 0 && error.contains(reason), "{fault}: {error}");
            writer.wait_for(REQUESTS_PER_STEP)?;
        }
        restart_outdating(cluster, volume, CLIENT, &[NEW_BUILD])?;
        kill_engine(cluster, volume)?;
        ensure!(
            !runs_new_build(volume, CLIENT)?,
            "the engine left the previous build"
        );
        writer.wait_for(REQUESTS_PER_STEP)?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)?;
        volume.attach(CLIENT, "socket", false)?;
        ensure!(
            runs_new_build(volume, CLIENT)?,
            "a new attachment runs the previous build"
        );
        volume.detach(CLIENT)
    })
}

fn crash_at_every_step(cluster: &Cluster, volume: Volume<'_>, writer: &Writer) -> anyhow::Result<()> {
    restart_outdating(cluster, volume, CLIENT, &[NEW_BUILD])?;
    for point in [
        "handover-checked",
        "handover-recorded",
        "epoch.new",
        "engine-spawned",
        "change.json.new 2",
    ] {
        let satellite = cluster.pid(CLIENT).context("the satellite is not running")?;
        cluster.crash_at(CLIENT, point)?;
        cluster.storctl_line(&format!("{UPGRADE} --no-wait"))?;
        wait::until(wait::LONG, point, || Ok(process::has_exited(satellite)))?;
        cluster.start_one(CLIENT, &[NEW_BUILD])?;
        cluster.storctl_line(UPGRADE)?;
        ensure!(runs_new_build(volume, CLIENT)?, "{point}");
        writer.wait_for(REQUESTS_PER_STEP)?;
        cluster.storctl_line(ROLLBACK)?;
        ensure!(!runs_new_build(volume, CLIENT)?, "{point}");
    }
    Ok(())
}

#[test]
fn satellite_crash_at_any_step_loses_no_write() -> anyhow::Result<()> {
    cluster::with_failpoints(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Reconnect)?;
        crash_at_every_step(cluster, volume, &writer)?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn fuse_device_survives_a_satellite_crash_at_any_step() -> anyhow::Result<()> {
    with_fuse(|cluster, volume| {
        let medium = volume.medium(&volume.attach(CLIENT, "fuse", false)?)?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        crash_at_every_step(cluster, volume, &writer)?;
        wait::until(wait::LONG, "every keeper has exited", || {
            let mut lines = process::all_of(&cluster.dir())
                .into_iter()
                .map(process::command_line);
            Ok(!lines.any(|line| String::from_utf8_lossy(&line).contains("keep-fuse")))
        })?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn handover_does_not_begin_without_a_controller() -> anyhow::Result<()> {
    cluster::with_failpoints(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        restart_outdating(cluster, volume, CLIENT, &[NEW_BUILD])?;
        let engine = volume.engine(CLIENT)?;
        let begin = || cluster.storctl_line(&format!("{UPGRADE} --no-wait")).map(drop);
        cluster.pause_at(CLIENT, "handover-checked", begin, || {
            cluster.kill(cluster.controllers())
        })?;
        cluster.wait_logged(CLIENT, "no controller responded, and a new engine", 1)?;
        writer.wait_for(REQUESTS_PER_STEP)?;
        cluster.start_again(cluster.controllers())?;
        cluster.wait_healthy()?;
        ensure!(volume.engine(CLIENT)? == engine, "the engine was replaced");
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn only_engines_run_in_the_control_group() -> anyhow::Result<()> {
    let name = format!("stor-test-{}", std::process::id());
    let roots = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(Path::new);
    let root = roots
        .into_iter()
        .find(|root| root.join("cgroup.controllers").exists());
    let Some(group) = root
        .map(|root| root.join(name))
        .filter(|group| fs::create_dir(group).is_ok())
    else {
        skip::skipped("--control-group", "a writable cgroup v2 file system");
        return Ok(());
    };
    let result = cluster::with(|cluster| {
        cluster.kill(&[CLIENT])?;
        cluster.start_one(CLIENT, &[("STOR_CONTROL_GROUP", &group.to_string_lossy())])?;
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1"])?;
        volume.attach_socket()?;
        let members = fs::read_to_string(group.join("cgroup.procs"))?;
        ensure!(members.trim() == volume.engine(CLIENT)?.to_string(), "{members}");
        volume.detach(CLIENT)
    });
    result.and(fs::remove_dir(group).map_err(Into::into))
}
