//! Checks for volumes attached as kernel block devices, shared by the nbd and ublk tests.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_tests::clients::{self, run_ok};
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::vm::{self, Kernel};
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, wait};

const VM_MEMORY_MIB: u32 = 1536;
/// More than twice the interval at which the kernel looks for late nbd requests.
const ENGINE_PAUSE_DURATION: Duration = Duration::from_secs(12);
/// The nodes that hold the replicas.
pub(crate) const NODES: [&str; 2] = ["s1", "s2"];

/// A kernel block device driver.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Driver {
    Nbd,
    Ublk,
}

impl Driver {
    pub(crate) fn transport(self) -> &'static str {
        match self {
            Self::Nbd => "nbd",
            Self::Ublk => "ublk",
        }
    }

    pub(crate) fn kernel(self) -> Kernel {
        match self {
            Self::Nbd => Kernel::chosen(),
            Self::Ublk => Kernel::with_ublk(),
        }
    }

    /// Runs a test in a virtual machine, on a cluster whose nodes have the driver loaded.
    pub(crate) fn with(
        self,
        test: &str,
        body: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        vm::inside(&self.kernel(), test, VM_MEMORY_MIB, &[], || {
            let module = match self {
                Self::Nbd => "nbd",
                Self::Ublk => "ublk_drv",
            };
            run_ok("modprobe", &[module])?;
            cluster::with_failpoints(|cluster| run(cluster, body))
        })
    }

    /// Lists Stor's devices. For nbd, each entry is the backend string that identifies the device's owner.
    pub(crate) fn devices(self) -> anyhow::Result<Vec<String>> {
        let mut found: Vec<_> = match self {
            Self::Nbd => fs::read_dir("/sys/block")?
                .flatten()
                .filter_map(|device| fs::read_to_string(device.path().join("backend")).ok())
                .filter(|text| text.starts_with("stor:"))
                .map(|text| text.trim_end().to_owned())
                .collect(),
            Self::Ublk => fs::read_dir("/sys/class/ublk-char")?
                .flatten()
                .filter_map(|device| device.file_name().into_string().ok())
                .collect(),
        };
        found.sort();
        Ok(found)
    }

    /// Waits until all replicas are in sync, detaches, and checks that no device remains and the replicas are
    /// identical.
    pub(crate) fn detach_and_verify(self, volume: Volume<'_>, device: &str) -> anyhow::Result<()> {
        volume.wait_in_sync()?;
        volume.detach(CLIENT)?;
        let left = self.devices()?;
        ensure!(left.is_empty(), "devices remain after the detach: {left:?}");
        ensure!(!Path::new(device).exists(), "{device} still exists");
        volume.check_replicas_identical()
    }
}

/// Runs a test body on its cluster. On failure, prints the warnings, errors and events, because the logs are
/// lost with the VM.
pub(crate) fn run(
    cluster: &mut Cluster,
    body: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let done = body(cluster);
    println!("CPU time so far:\n{}", vm::cost::report());
    if let Err(error) = &done {
        eprintln!("{error:?}");
        for name in ["s1", "s2", "s3", CLIENT] {
            let log = cluster.log(name);
            let problems = log
                .lines()
                .filter(|line| line.contains(" WARN ") || line.contains(" ERROR "));
            problems.for_each(|line| eprintln!("{name}: {line}"));
        }
        match cluster.storctl(&["event", "list"]) {
            Ok((_, stdout, stderr)) => eprintln!("{stdout}{stderr}"),
            Err(error) => eprintln!("cannot list events: {error}"),
        }
        unmount_all();
    }
    done
}

/// Lazily unmounts the file systems on the devices of a failed test. Otherwise the cluster's shutdown and the
/// file systems would wait for each other.
fn unmount_all() {
    let drivers = ["/dev/stor/", "/dev/nbd", "/dev/ublkb"];
    let mounts = fs::read_to_string("/proc/mounts").unwrap_or_default();
    for line in mounts
        .lines()
        .filter(|line| drivers.iter().any(|driver| line.starts_with(driver)))
    {
        let tree = line.split(' ').nth(1).unwrap_or_default();
        if let Err(error) = run_ok("umount", &["-l", tree]) {
            eprintln!("{error}");
        }
    }
}

/// Kills the engine and waits for the next one.
fn kill_engine(cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    let before = volume.attachment(CLIENT)?;
    process::kill(volume.engine(CLIENT)?, &cluster.dir())?;
    wait::that(wait::LONG, "the next engine is serving", || {
        let now = volume.wait_attached(CLIENT)?;
        Ok(if now.epoch > before.epoch && now.device == before.device {
            Ok(())
        } else {
            Err(format!("{before:?} became {now:?}"))
        })
    })
}

/// Checks that a device survives engine and agent crashes under a writer, and an engine crash and a stalled
/// engine under fio. Then kills engines during a detach.
pub(crate) fn check_survives_engine_and_agent_crashes(
    driver: Driver,
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "db1", volume::SIZE, &NODES)?;
    crash_under_writer(driver, cluster, volume)?;
    crash_under_fio(driver, cluster, volume)?;
    crash_during_detach(driver, cluster, volume)
}

fn crash_under_writer(driver: Driver, cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    let medium = volume.medium(&volume.attach(CLIENT, driver.transport(), false)?)?;
    let before = driver.devices()?;
    let writer = Writer::start(&medium, OnLoss::Fail)?;
    writer.wait_for(100)?;
    kill_engine(cluster, volume)?;
    writer.wait_for(100)?;
    println!("engine killed: longest wait {:?}", writer.max_latency());
    // The next agent finds the engine and the device although its binary was replaced, as in an upgrade. The
    // next engine runs the new binary too.
    let (program, new) = (cluster.program("stor-satellite"), cluster.program("new"));
    fs::copy(&program, &new)?;
    fs::rename(&new, &program)?;
    let old = volume.engine(CLIENT)?;
    cluster.kill(&[CLIENT])?;
    writer.wait_for(100)?;
    cluster.start_again(&[CLIENT])?;
    volume.wait_attached(CLIENT)?;
    ensure!(volume.engine(CLIENT)? == old);
    kill_engine(cluster, volume)?;
    ensure!(fs::read_link(format!("/proc/{}/exe", volume.engine(CLIENT)?))? == program);
    writer.wait_for(100)?;
    // Kill both at once, so that only the kernel holds the device.
    let engine = volume.engine(CLIENT)?;
    cluster.kill(&[CLIENT])?;
    process::kill(engine, &cluster.dir())?;
    cluster.start_again(&[CLIENT])?;
    wait::until(wait::LONG, "the next engine is serving", || {
        volume.wait_attached(CLIENT)?;
        Ok(volume.engines(CLIENT)?.iter().any(|pid| *pid != engine))
    })?;
    writer.wait_for(100)?;
    ensure!(
        driver.devices()? == before,
        "the device was replaced: {:?}",
        driver.devices()?
    );
    println!("agent and engine killed: longest wait {:?}", writer.max_latency());
    volume.verify_and_detach(CLIENT, &medium, writer.stop()?)?;
    ensure!(driver.devices()?.is_empty());
    Ok(())
}

fn crash_under_fio(driver: Driver, cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    let device = volume.attach(CLIENT, driver.transport(), false)?.device;
    let (path, scratch) = (device.clone(), cluster.scratch());
    // For ublk, exceed the device's queue depth, so that the killed engine holds all of the device's
    // requests.
    let depth = if driver == Driver::Ublk { 256 } else { 16 };
    let (stop, stopped) = (Arc::new(AtomicBool::new(false)), AtomicBool::new(false));
    let stop_load = Arc::clone(&stop);
    let load = std::thread::spawn(move || {
        while !stop_load.load(Ordering::Relaxed) {
            clients::check_device_fio(&path, depth, &scratch)?;
        }
        anyhow::Ok(())
    });
    let done = (|| {
        std::thread::sleep(Duration::from_secs(2));
        kill_engine(cluster, volume)?;
        // The kernel must wait for a paused engine, and the agent must not replace it.
        let engine = volume.engine(CLIENT)?;
        process::pause(engine, &cluster.dir())?;
        std::thread::sleep(ENGINE_PAUSE_DURATION);
        process::resume(engine, &cluster.dir())?;
        ensure!(volume.engine(CLIENT)? == engine);
        stopped.store(load.is_finished(), Ordering::Relaxed);
        anyhow::Ok(())
    })();
    stop.store(true, Ordering::Relaxed);
    let loaded = load
        .join()
        .map_err(|_| anyhow::anyhow!("the load thread panicked"))?;
    loaded.context("under load")?;
    done?;
    ensure!(
        !stopped.load(Ordering::Relaxed),
        "the load finished before all faults were injected"
    );
    volume.wait_attached(CLIENT)?;
    driver.detach_and_verify(volume, &device)
}

/// Kills the engine while a detach flushes the device. The flush waits for the next engine or for a forced
/// detach, and must not block either.
fn crash_during_detach(driver: Driver, cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    for force in [false, true] {
        let device = volume.attach(CLIENT, driver.transport(), false)?.device;
        let node = fs::canonicalize(&device)?;
        let of = dd_output(&node);
        run_ok(
            "dd",
            &["if=/dev/urandom", &of, "bs=1M", "count=4", "conv=notrunc"],
        )?;
        let (agent, engine) = (
            cluster.pid(CLIENT).context("the agent is not running")?,
            volume.engine(CLIENT)?,
        );
        process::pause(engine, &cluster.dir())?;
        cluster.run(cluster.client().send(calls::detach(volume.name, CLIENT, false)))?;
        wait::until(wait::LONG, "the agent is flushing the device", || {
            Ok(process::has_open(agent, &node))
        })?;
        if force {
            cluster.run(cluster.client().send(calls::detach(volume.name, CLIENT, true)))?;
        }
        process::kill(engine, &cluster.dir())?;
        wait::that(wait::LONG, "the volume is detached", || {
            let left = volume.get()?.attachments;
            Ok(if left.is_empty() {
                Ok(())
            } else {
                Err(format!("force {force}: {left:?}"))
            })
        })?;
        wait::until(wait::LONG, "no device remains", || {
            Ok(driver.devices()?.is_empty() && !Path::new(&device).exists())
        })?;
    }
    // After a forced detach, the replicas may differ until the next engine has run.
    let device = volume.attach(CLIENT, driver.transport(), false)?.device;
    driver.detach_and_verify(volume, &device)
}

/// Kills the engine after the agent has decided to connect the device to it: at the attach, after a crash
/// of the engine, and after a crash of the agent.
pub(crate) fn check_engine_crash_before_connection(driver: Driver, test: &str) -> anyhow::Result<()> {
    driver.with(test, |cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &NODES)?;
        let kill = || process::kill(volume.engine(CLIENT)?, &cluster.dir());
        let crash_after = |begin: &dyn Fn() -> anyhow::Result<()>| {
            cluster.pause_at(CLIENT, "device-to-connect", begin, || {
                kill()?;
                // Nothing shows when the kernel has handled the exit, which it does in the background.
                std::thread::sleep(Duration::from_secs(1));
                Ok(())
            })
        };
        let spec = volume::attachment_spec(CLIENT, driver.transport(), false);
        crash_after(&|| {
            cluster.run(cluster.client().send(calls::attach(volume.name, &spec)))?;
            Ok(())
        })?;
        let medium = volume.medium(&volume.wait_attached(CLIENT)?)?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer
            .wait_for(100)
            .context("after a crash of the first engine")?;

        crash_after(&kill)?;
        writer.wait_for(100).context("after a crash of a new engine")?;

        cluster.kill(&[CLIENT])?;
        crash_after(&|| cluster.start_again(&[CLIENT]))?;
        writer
            .wait_for(100)
            .context("after a crash of an adopted engine")?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

/// Crashes the agent at each failpoint of creating and removing a device, and checks that there is exactly
/// one device after an attach and none after a detach.
pub(crate) fn check_agent_crash_at_each_step(driver: Driver, test: &str) -> anyhow::Result<()> {
    driver.with(test, |cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &NODES)?;
        let passed = || {
            let all = cluster.failpoints_passed()?.into_iter();
            anyhow::Ok(
                all.filter_map(|(node, point)| (node == CLIENT).then_some(point))
                    .collect::<Vec<_>>(),
            )
        };
        passed()?;
        volume.attach(CLIENT, driver.transport(), false)?;
        let attach_points = passed()?;
        volume.detach(CLIENT)?;
        let detach_points = passed()?;
        println!("attach failpoints: {attach_points:?}; detach failpoints: {detach_points:?}");
        let known = |steps: &[String], step: &str| steps.iter().any(|passed| passed == step);
        ensure!(known(&attach_points, "device-connected") && known(&detach_points, "device-taken-down"));
        let restart_after_crash = |point: &str| {
            wait::until(wait::LONG, &format!("the agent exits at {point}"), || {
                Ok(cluster.pid(CLIENT).is_none())
            })?;
            cluster.start_again(&[CLIENT])
        };
        for step in 0..attach_points.len().max(detach_points.len()) {
            if let Some(point) = attach_points.get(step) {
                cluster.crash_at(CLIENT, point)?;
            }
            let spec = volume::attachment_spec(CLIENT, driver.transport(), false);
            cluster.run(cluster.client().send(calls::attach("db1", &spec)))?;
            if let Some(point) = attach_points.get(step) {
                restart_after_crash(point)?;
            }
            let device = volume.wait_attached(CLIENT)?.device;
            let devices = driver.devices()?;
            ensure!(
                devices.len() == 1 && Path::new(&device).exists(),
                "{device}: {devices:?}"
            );
            if let Some(point) = detach_points.get(step) {
                cluster.crash_at(CLIENT, point)?;
            }
            cluster.run(cluster.client().send(calls::detach("db1", CLIENT, false)))?;
            if let Some(point) = detach_points.get(step) {
                restart_after_crash(point)?;
            }
            wait::until(wait::LONG, "the volume is detached", || {
                Ok(volume.get()?.attachments.is_empty())
            })?;
            let left = driver.devices()?;
            ensure!(
                left.is_empty() && !Path::new(&device).exists(),
                "devices remain after a crash at {:?}: {left:?}",
                detach_points.get(step)
            );
        }
        volume.check_replicas_identical()
    })
}

pub(crate) fn dd_output(file: &Path) -> String {
    format!("of={}", file.display())
}
