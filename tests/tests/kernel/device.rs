//! What is asked of volumes as devices of a driver of the kernel, whichever it is: nbd or ublk.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_tests::clients::{self, run_ok};
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::vm::{self, Kernel};
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, wait};

const MEMORY: u32 = 1536;
/// Twice the time after which the kernel gives a connection of nbd up.
const TOO_SLOW: Duration = Duration::from_secs(12);
/// Where replicas are.
pub(crate) const NODES: [&str; 2] = ["s1", "s2"];

/// A driver.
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

    /// Runs a test in a virtual machine on a cluster whose nodes have the driver.
    pub(crate) fn with(
        self,
        test: &str,
        body: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        vm::inside(&self.kernel(), test, MEMORY, &[], || {
            let module = match self {
                Self::Nbd => "nbd",
                Self::Ublk => "ublk_drv",
            };
            run_ok("modprobe", &[module])?;
            cluster::with_points(|cluster| run(cluster, body))
        })
    }

    /// Stor's devices: for nbd the texts that say whose they are.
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

    /// Detaches when all replicas are in sync, and sees that nothing is left in the kernel.
    pub(crate) fn leaves_nothing(self, volume: Volume<'_>, device: &str) -> anyhow::Result<()> {
        volume.wait_in_sync()?;
        volume.detach(CLIENT)?;
        let left = self.devices()?;
        ensure!(left.is_empty(), "devices are left: {left:?}");
        ensure!(!Path::new(device).exists(), "{device} is left");
        volume.copies_are_equal()
    }
}

/// Runs a test's body on its cluster, whose logs go with the machine: of one that fails, what they complain of is printed.
pub(crate) fn run(
    cluster: &mut Cluster,
    body: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let done = body(cluster);
    println!("processor time so far:\n{}", vm::cost::told());
    if let Err(error) = &done {
        eprintln!("{error:?}");
        for name in ["s1", "s2", "s3", CLIENT] {
            let log = cluster.log(name);
            let complaints = log
                .lines()
                .filter(|line| line.contains(" WARN ") || line.contains(" ERROR "));
            complaints.for_each(|line| eprintln!("{name}: {line}"));
        }
        match cluster.storctl(&["event", "list"]) {
            Ok((_, said, complained)) => eprintln!("{said}{complained}"),
            Err(error) => eprintln!("no events: {error}"),
        }
        let_go();
    }
    done
}

/// Takes file systems off the devices of a test that failed: the end of its cluster would wait for them, and they for it.
fn let_go() {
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
    wait::that(wait::LONG, "the next engine serves", || {
        let now = volume.wait_attached(CLIENT)?;
        Ok(if now.epoch > before.epoch && now.device == before.device {
            Ok(())
        } else {
            Err(format!("{before:?} became {now:?}"))
        })
    })
}

/// Engines and the agent die under a writer, engines die under fio, one is too slow, and engines die while the device is
/// taken away.
pub(crate) fn outlives_engine_and_agent(driver: Driver, cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "db1", volume::SIZE, &NODES)?;
    under_a_writer(driver, cluster, volume)?;
    is_verified_by_fio(driver, cluster, volume)?;
    while_it_is_taken_away(driver, cluster, volume)
}

fn under_a_writer(driver: Driver, cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    let medium = volume.medium(&volume.attach(CLIENT, driver.transport(), false)?)?;
    let before = driver.devices()?;
    let writer = Writer::start(&medium, OnLoss::Fail)?;
    writer.wait_for(100)?;
    kill_engine(cluster, volume)?;
    writer.wait_for(100)?;
    println!("engine killed: longest wait {:?}", writer.longest());
    // The next agent finds engine and device, though it is another program, as after an upgrade. So is the next engine.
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
    // Both at once: only the kernel has the device then.
    let engine = volume.engine(CLIENT)?;
    cluster.kill(&[CLIENT])?;
    process::kill(engine, &cluster.dir())?;
    cluster.start_again(&[CLIENT])?;
    wait::until(wait::LONG, "the next engine serves", || {
        volume.wait_attached(CLIENT)?;
        Ok(volume.engines(CLIENT)?.iter().any(|pid| *pid != engine))
    })?;
    writer.wait_for(100)?;
    ensure!(
        driver.devices()? == before,
        "another device: {:?}",
        driver.devices()?
    );
    println!("agent and engine killed: longest wait {:?}", writer.longest());
    volume.closes_well(CLIENT, &medium, writer.stop()?)?;
    ensure!(driver.devices()?.is_empty());
    Ok(())
}

fn is_verified_by_fio(driver: Driver, cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    let device = volume.attach(CLIENT, driver.transport(), false)?.device;
    let (path, scratch) = (device.clone(), cluster.scratch());
    // More than a ublk device can have: an engine that dies has all of its requests in its hands.
    let depth = if driver == Driver::Ublk { 256 } else { 16 };
    let (stop, stopped) = (Arc::new(AtomicBool::new(false)), AtomicBool::new(false));
    let enough = Arc::clone(&stop);
    let load = std::thread::spawn(move || {
        while !enough.load(Ordering::Relaxed) {
            clients::check_device_fio(&path, depth, &scratch)?;
        }
        anyhow::Ok(())
    });
    let done = (|| {
        std::thread::sleep(Duration::from_secs(2));
        kill_engine(cluster, volume)?;
        // The kernel gives connections of nbd up then, and sends again what was unanswered.
        let engine = volume.engine(CLIENT)?;
        process::pause(engine, &cluster.dir())?;
        std::thread::sleep(TOO_SLOW);
        process::resume(engine, &cluster.dir())?;
        ensure!(volume.engine(CLIENT)? == engine);
        stopped.store(load.is_finished(), Ordering::Relaxed);
        anyhow::Ok(())
    })();
    stop.store(true, Ordering::Relaxed);
    let loaded = load.join().map_err(|_| anyhow::anyhow!("the load panicked"))?;
    loaded.context("under load")?;
    done?;
    ensure!(
        !stopped.load(Ordering::Relaxed),
        "the load has ended before all was done to it"
    );
    volume.wait_attached(CLIENT)?;
    driver.leaves_nothing(volume, &device)
}

/// What is written out waits for the next engine, or for force; nothing waits for what is written out.
fn while_it_is_taken_away(driver: Driver, cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    for force in [false, true] {
        let device = volume.attach(CLIENT, driver.transport(), false)?.device;
        let node = fs::canonicalize(&device)?;
        let of = of(&node);
        run_ok(
            "dd",
            &["if=/dev/urandom", &of, "bs=1M", "count=4", "conv=notrunc"],
        )?;
        let (agent, engine) = (cluster.pid(CLIENT).context("no agent")?, volume.engine(CLIENT)?);
        process::pause(engine, &cluster.dir())?;
        cluster.run(cluster.client().detach(volume.name, CLIENT, false))?;
        wait::until(wait::LONG, "the agent writes the device out", || {
            Ok(process::has_open(agent, &node))
        })?;
        if force {
            cluster.run(cluster.client().detach(volume.name, CLIENT, true))?;
        }
        process::kill(engine, &cluster.dir())?;
        wait::that(wait::LONG, "it is detached", || {
            let left = volume.shown()?.attachments;
            Ok(if left.is_empty() {
                Ok(())
            } else {
                Err(format!("force {force}: {left:?}"))
            })
        })?;
        wait::until(wait::LONG, "no device is left", || {
            Ok(driver.devices()?.is_empty() && !Path::new(&device).exists())
        })?;
    }
    // Cut off, its copies may differ until the next engine has been there.
    let device = volume.attach(CLIENT, driver.transport(), false)?.device;
    driver.leaves_nothing(volume, &device)
}

/// The agent dies at each of its steps: while a device is made, and while it is taken away.
pub(crate) fn is_one_or_none_wherever_the_agent_dies(driver: Driver, test: &str) -> anyhow::Result<()> {
    driver.with(test, |cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &NODES)?;
        let passed = || {
            let all = cluster.points_passed()?.into_iter();
            anyhow::Ok(
                all.filter_map(|(node, point)| (node == CLIENT).then_some(point))
                    .collect::<Vec<_>>(),
            )
        };
        passed()?;
        volume.attach(CLIENT, driver.transport(), false)?;
        let making = passed()?;
        volume.detach(CLIENT)?;
        let taking = passed()?;
        println!("steps to a device: {making:?}; from it: {taking:?}");
        let known = |steps: &[String], step: &str| steps.iter().any(|passed| passed == step);
        ensure!(known(&making, "device-connected") && known(&taking, "device-taken-down"));
        let dies = |point: &str| {
            wait::until(wait::LONG, &format!("the agent dies at {point}"), || {
                Ok(cluster.pid(CLIENT).is_none())
            })?;
            cluster.start_again(&[CLIENT])
        };
        for step in 0..making.len().max(taking.len()) {
            if let Some(point) = making.get(step) {
                cluster.die_at(CLIENT, point)?;
            }
            let wish = volume::wish(CLIENT, driver.transport(), false);
            cluster.run(cluster.client().attach("db1", &wish))?;
            if let Some(point) = making.get(step) {
                dies(point)?;
            }
            let device = volume.wait_attached(CLIENT)?.device;
            let there = driver.devices()?;
            ensure!(
                there.len() == 1 && Path::new(&device).exists(),
                "{device}: {there:?}"
            );
            if let Some(point) = taking.get(step) {
                cluster.die_at(CLIENT, point)?;
            }
            cluster.run(cluster.client().detach("db1", CLIENT, false))?;
            if let Some(point) = taking.get(step) {
                dies(point)?;
            }
            wait::until(wait::LONG, "it is detached", || {
                Ok(volume.shown()?.attachments.is_empty())
            })?;
            let left = driver.devices()?;
            ensure!(
                left.is_empty() && !Path::new(&device).exists(),
                "left after {:?}: {left:?}",
                taking.get(step)
            );
        }
        volume.copies_are_equal()
    })
}

pub(crate) fn of(file: &Path) -> String {
    format!("of={}", file.display())
}
