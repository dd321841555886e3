//! Repeated power cuts of some or all machines, with clients that flush often, rarely or never.

use anyhow::Context as _;
use stor_tests::block::{self, BLOCK};
use stor_tests::cluster::{self, CLIENT, CONTROLLERS};
use stor_tests::lossy::rng::{LossRng, Survival};
use stor_tests::medium::Medium;
use stor_tests::volume::{self, Volume};
use stor_tests::{lossy, process, skip};

use super::catalogue::{self, CatalogueLoad, ExpectedVolumes};
use super::ledger::Ledger;
use super::load::{self, Load};
use super::machines::{self, Machines};
use crate::backups::{MIB, Target, back_up, filling, noise};

/// Default number of power cuts in a run.
const DEFAULT_CUTS: u64 = 4;
/// Environment variable that sets the number of power cuts, for a longer run.
const CUTS_VAR: &str = "STOR_POWER_CUTS";
/// Environment variable that sets the first seed, to reproduce a run.
const SEED_VAR: &str = "STOR_POWER_SEED";

fn env_number(name: &str) -> anyhow::Result<Option<u64>> {
    let text = std::env::var(name).ok();
    text.map(|text| text.parse().with_context(|| format!("{name}={text}")))
        .transpose()
}

/// The state that was acknowledged to the volume's clients and to the API client.
struct ExpectedState {
    ledgers: Vec<Ledger>,
    volumes: ExpectedVolumes,
}

/// Runs a test on a new set of machines, or skips it if lossy disks are not available.
fn with_machines(name: &str, test: impl FnOnce(&mut Machines) -> anyhow::Result<()>) -> anyhow::Result<()> {
    if let Some(missing) = lossy::missing() {
        skip::skipped(name, &missing);
        return Ok(());
    }
    let mut machines = Machines::start()?;
    let result = test(&mut machines);
    if result.is_err() {
        machines.cluster.keep_logs();
    }
    result
}

/// Runs I/O and catalogue load for a while, then cuts the power of all machines.
fn run_load_and_cut_power(
    machines: &mut Machines,
    medium: &Medium,
    expected: ExpectedState,
    rng: &mut LossRng,
    seed: u64,
) -> anyhow::Result<ExpectedState> {
    let catalogue_load = CatalogueLoad::start(&machines.cluster, expected.volumes)?;
    let load = Load::start(medium, expected.ledgers, seed)?;
    load.wait_for(100 + rng.below(900))?;
    let lost = machines.cut(&machines::all(), rng)?;
    let completed = load.completed();
    let ledgers = load.join()?;
    let volumes = catalogue_load.stop()?;
    println!(
        "seed {seed}: {completed} requests and {} changes acknowledged; {:?}: {} blocks and {} directory \
         entries lost",
        volumes.acknowledged(),
        rng.survival(),
        lost.blocks,
        lost.names
    );
    Ok(ExpectedState { ledgers, volumes })
}

/// After the machines have booted, checks the volume's data and the catalogue against the expected state.
fn check(machines: &Machines, volume: Volume<'_>, expected: &mut ExpectedState) -> anyhow::Result<Medium> {
    let attached = volume
        .wait_attached(CLIENT)
        .and_then(|attachment| volume.medium(&attachment));
    machines.check_all_running()?;
    let medium = attached?;
    load::check(&medium, &mut expected.ledgers, true)?;
    expected.volumes.check(&machines.cluster)?;
    Ok(medium)
}

/// One connection writes, a second one flushes, and all machines lose power without any other I/O. The write
/// must survive, because the export advertises CAN_MULTI_CONN.
fn check_flush_covers_other_connection(machines: &mut Machines, medium: &Medium) -> anyhow::Result<Medium> {
    const SLOT: u64 = 3;
    let (mut writer, mut flusher) = (medium.open()?, medium.open()?);
    writer.write(SLOT * BLOCK as u64, &block::fill(SLOT, 1))?;
    flusher.flush()?;
    machines.cut(
        &machines::all(),
        &mut LossRng::with_survival(1, Survival::Nothing),
    )?;
    machines.boot(&machines::all())?;
    let volume = Volume::of(&machines.cluster, "db1");
    let medium = volume.medium(&volume.wait_attached(CLIENT)?)?;
    let mut reader = medium.open()?;
    let mut bytes = vec![0; BLOCK];
    reader.read(SLOT * BLOCK as u64, &mut bytes)?;
    let number = block::number(SLOT, &bytes)?;
    anyhow::ensure!(
        number == 1,
        "a write that another connection flushed is lost: the block holds write {number}"
    );
    // Zero the block again, because the clients that follow expect an unwritten volume.
    reader.zero(SLOT * BLOCK as u64, BLOCK, false)?;
    reader.flush()?;
    Ok(medium)
}

fn run(machines: &mut Machines, nodes: &[&str], seeds: std::ops::Range<u64>) -> anyhow::Result<()> {
    let created = Volume::create(&machines.cluster, "db1", volume::SIZE, nodes)?;
    let medium = created.attach_socket()?;
    let mut medium = check_flush_covers_other_connection(machines, &medium)?;
    let mut expected = ExpectedState {
        ledgers: load::empty_ledgers(),
        volumes: ExpectedVolumes::default(),
    };
    for seed in seeds {
        let mut rng = LossRng::new(seed);
        expected = run_load_and_cut_power(machines, &medium, expected, &mut rng, seed)?;
        machines.boot(&machines::all())?;
        if rng.below(3) == 0 {
            // Cut the power again during recovery.
            std::thread::sleep(std::time::Duration::from_millis(rng.below(4000)));
            let lost = machines.cut(&machines::all(), &mut rng)?;
            println!(
                "seed {seed}: second power cut during recovery, {} blocks and {} directory entries lost",
                lost.blocks, lost.names
            );
            machines.boot(&machines::all())?;
        }
        let volume = Volume::of(&machines.cluster, "db1");
        medium = check(machines, volume, &mut expected).with_context(|| format!("seed {seed}"))?;
    }
    let volume = Volume::of(&machines.cluster, "db1");
    volume.wait_in_sync()?;
    load::check(&medium, &mut expected.ledgers, false)?;
    expected.volumes.wait_until_converged(&machines.cluster)?;
    machines.cluster.wait_healthy()?;
    catalogue::wait_until_identical(&machines.cluster)?;
    volume.check_scrub_is_clean()?;
    machines.cluster.check_no_checksum_errors()?;
    volume.detach(CLIENT)?;
    volume.check_replicas_identical()?;
    machines.cluster.check_no_orphans()
}

#[test]
fn flushed_writes_survive_repeated_full_power_cuts() -> anyhow::Result<()> {
    with_machines("power cuts of all machines", |machines| {
        let first = env_number(SEED_VAR)?.unwrap_or(1);
        let cuts = env_number(CUTS_VAR)?.unwrap_or(DEFAULT_CUTS);
        run(machines, &["s1", "s2"], first..first + cuts)
    })
}

#[test]
fn single_replica_has_no_checksum_error_after_power_cuts() -> anyhow::Result<()> {
    with_machines("power cuts of a single replica", |machines| {
        let first = env_number(SEED_VAR)?.unwrap_or(1);
        let cuts = env_number(CUTS_VAR)?.unwrap_or(DEFAULT_CUTS);
        run(machines, &["s1"], first..first + cuts)
    })
}

/// Cuts the power of one machine at a time. As long as another replica keeps its power, no acknowledged write
/// is lost, even if it was not flushed.
#[test]
fn acknowledged_writes_survive_single_machine_power_cuts() -> anyhow::Result<()> {
    with_machines("power cuts of single machines", |machines| {
        let first = env_number(SEED_VAR)?.unwrap_or(1);
        let cuts = env_number(CUTS_VAR)?.unwrap_or(DEFAULT_CUTS);
        Volume::create(&machines.cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = Volume::of(&machines.cluster, "db1").attach_socket()?;
        let load = Load::start(&medium, load::empty_ledgers(), first)?;
        for seed in first..first + cuts {
            let mut rng = LossRng::new(seed);
            load.wait_for(load.completed() + 200 + rng.below(400))?;
            let machine = if rng.coin() { ["s1", "c1"] } else { ["s2", "c2"] };
            let lost = machines.cut(&machine, &mut rng)?;
            println!(
                "seed {seed}: {machine:?} powered off, {} blocks and {} directory entries lost",
                lost.blocks, lost.names
            );
            if rng.coin() {
                // Keep the machine off until the engine has detected the failure.
                load.wait_for(load.completed() + 200)?;
            }
            machines.boot(&machine)?;
            load.wait_for(load.completed() + 100)?;
            let volume = Volume::of(&machines.cluster, "db1");
            volume.wait_in_sync().with_context(|| format!("seed {seed}"))?;
            machines.check_all_running()?;
        }
        let volume = Volume::of(&machines.cluster, "db1");
        let mut ledgers = load.stop()?;
        load::check(&medium, &mut ledgers, false)?;
        machines.cluster.wait_healthy()?;
        catalogue::wait_until_identical(&machines.cluster)?;
        volume.check_scrub_is_clean()?;
        machines.cluster.check_no_checksum_errors()?;
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()?;
        machines.cluster.check_no_orphans()
    })
}

/// A replica times out while no controller is running to remove it from the in-sync set. It resumes, and then
/// the other replica loses power. The removal that was requested during the controller outage must not be
/// applied afterwards, because the replica that timed out is now the only one with all acknowledged writes.
#[test]
fn acknowledged_writes_survive_power_cut_without_controllers() -> anyhow::Result<()> {
    with_machines("a power cut without controllers", |machines| {
        Volume::create(&machines.cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = Volume::of(&machines.cluster, "db1").attach_socket()?;
        let load = Load::start(&medium, load::empty_ledgers(), 1)?;
        load.wait_for(300)?;
        machines.cluster.kill(&CONTROLLERS)?;
        let (paused_pid, dir) = (machines.cluster.pid("s1"), machines.cluster.dir());
        let paused_pid = paused_pid.context("s1 is not running")?;
        process::pause(paused_pid, &dir)?;
        // The engine detects an unresponsive replica within two seconds.
        std::thread::sleep(std::time::Duration::from_secs(5));
        process::resume(paused_pid, &dir)?;
        load.wait_for(load.completed() + 300)?;
        let lost = machines.cut(&["s2"], &mut LossRng::with_survival(1, Survival::Nothing))?;
        anyhow::ensure!(
            lost.blocks > 0,
            "s2 lost no blocks, so the test did not cover unflushed writes"
        );
        machines.boot(&["s2"])?;
        machines.cluster.start_again(&CONTROLLERS)?;
        load.wait_for(load.completed() + 300)?;
        let volume = Volume::of(&machines.cluster, "db1");
        volume.wait_in_sync()?;
        load::check(&medium, &mut load.stop()?, false)?;
        volume.check_scrub_is_clean()?;
        machines.cluster.check_no_checksum_errors()?;
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()
    })
}

/// Self-test: disks that acknowledge a flush without persisting the data must be detected. Otherwise the
/// tests above would prove nothing.
#[test]
fn ignored_flush_is_detected() -> anyhow::Result<()> {
    with_machines("power cuts of disks that ignore flushes", |machines| {
        Volume::without_checksums(&machines.cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = Volume::of(&machines.cluster, "db1").attach_socket()?;
        for name in ["s1", "s2"] {
            machines.disk(name)?.ignore_syncs_for(&[".data"]);
        }
        let mut expected = ExpectedState {
            ledgers: load::empty_ledgers(),
            volumes: ExpectedVolumes::default(),
        };
        let mut rng = LossRng::with_survival(1, Survival::Nothing);
        expected = run_load_and_cut_power(machines, &medium, expected, &mut rng, 1)?;
        for name in ["s1", "s2"] {
            machines.disk(name)?.ignore_syncs_for(&[]);
        }
        machines.boot(&machines::all())?;
        let volume = Volume::of(&machines.cluster, "db1");
        let found = check(machines, volume, &mut expected);
        let error = format!("{:#}", found.err().context("lost writes were not detected")?);
        println!("{}", error.lines().take(3).collect::<Vec<_>>().join("\n"));
        anyhow::ensure!(
            error.contains("violation"),
            "the check failed for an unexpected reason: {error}"
        );
        Ok(())
    })
}

/// Self-test for the controllers: a Raft log on disks that ignore flushes must be detected.
#[test]
fn non_durable_raft_log_is_detected() -> anyhow::Result<()> {
    with_machines("controllers on disks that ignore flushes", |machines| {
        for name in ["c1", "c2", "c3"] {
            machines.disk(name)?.ignore_syncs_for(&["log.db", "log.db-wal"]);
        }
        let catalogue_load = CatalogueLoad::start(&machines.cluster, ExpectedVolumes::default())?;
        std::thread::sleep(std::time::Duration::from_secs(2));
        machines.cut(
            &machines::all(),
            &mut LossRng::with_survival(1, Survival::Nothing),
        )?;
        let mut expected = catalogue_load.stop()?;
        anyhow::ensure!(
            expected.acknowledged() > 0,
            "no catalogue change was acknowledged"
        );
        machines.boot(&machines::all())?;
        std::thread::sleep(std::time::Duration::from_secs(1));
        let found = machines
            .check_all_running()
            .and_then(|()| expected.check(&machines.cluster));
        let error = format!(
            "{:#}",
            found.err().context("the loss of the Raft log was not detected")?
        );
        println!("{error}");
        Ok(())
    })
}

/// The clients' blocks lie between others that only the backup has.
#[test]
fn flushed_writes_survive_power_cuts_during_a_fill() -> anyhow::Result<()> {
    let target = Target::directory()?;
    let rest = (volume::SIZE / 2, noise(1, 16 * MIB));
    let mut ledgers = load::empty_ledgers();
    cluster::with(|cluster| {
        target.add_to(cluster)?;
        let medium = Volume::create(cluster, "original", volume::SIZE, &["s1"])?.attach_socket()?;
        medium.open()?.write(rest.0, &rest.1)?;
        let load = Load::start(&medium, std::mem::take(&mut ledgers), 0)?;
        load.wait_for(2000)?;
        ledgers = load.stop()?;
        back_up(cluster, "original@b").map(drop)
    })?;
    with_machines("power cuts during a fill", |machines| {
        let cluster = &machines.cluster;
        target.add_to(cluster)?;
        let first = env_number(SEED_VAR)?.unwrap_or(1);
        let job = filling::restore_slowly(cluster, "original@b", "128KiB")?;
        let mut medium = Volume::of(cluster, "db2").attach_socket()?;
        for seed in first..first + env_number(CUTS_VAR)?.unwrap_or(DEFAULT_CUTS) {
            let mut rng = LossRng::new(seed);
            let load = Load::start(&medium, ledgers, seed)?;
            load.wait_for(4 + rng.below(20))?;
            machines.cut(&machines::all(), &mut rng)?;
            ledgers = load.join()?;
            machines.boot(&machines::all())?;
            let volume = Volume::of(&machines.cluster, "db2");
            medium = volume.medium(&volume.wait_attached(CLIENT)?)?;
            filling::check_is_filling(&machines.cluster)?;
            load::check(&medium, &mut ledgers, true).with_context(|| format!("seed {seed}"))?;
        }
        let volume = Volume::of(&machines.cluster, "db2");
        filling::finish(&machines.cluster, &job)?;
        volume.wait_in_sync()?;
        load::check(&medium, &mut ledgers, false)?;
        let mut actual = vec![0; rest.1.len()];
        medium.open()?.read(rest.0, &mut actual)?;
        anyhow::ensure!(actual == rest.1, "data of the backup is lost");
        volume.check_scrub_is_clean()?;
        machines.cluster.check_no_checksum_errors()?;
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()
    })
}
