//! Takeover of a volume by a second node. It requires force, and it fences the first node, however late that
//! node resumes.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use stor_api::calls;
use stor_api::client::Error;
use stor_tests::block::{self, BLOCK};
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::files::FileWriter;
use stor_tests::filesystem::{FileSystem, Kind};
use stor_tests::medium::Medium;
use stor_tests::nbd::Nbd;
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, skip, wait};

/// The node that takes over. It has no replica.
const OTHER: &str = "s3";
/// A slot beyond those of the writer, for individual requests.
const SPARE_SLOT: u64 = 8192;
/// How long the engine stays paused: sixty lease periods, and longer than any timeout that waits for it.
const PAUSE_DURATION: Duration = Duration::from_mins(1);

/// Attaches a volume on `node`. Checks that another node can attach it only with force, and that this fences
/// `node`.
fn check_takeover_needs_force_and_fences(
    cluster: &Cluster,
    name: &str,
    node: &'static str,
) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, name, volume::SIZE, &["s1", "s2"])?;
    let medium = volume.medium(&volume.attach(node, "socket", false)?)?;
    let writer = Writer::start(&medium, OnLoss::End)?;
    writer.wait_for(200)?;

    let spec = volume::attachment_spec(OTHER, "socket", false);
    match cluster.run(cluster.client().send(calls::attach(name, &spec))) {
        Err(Error::Conflict(problem)) => {
            let text = format!("{} {} {}", problem.title, problem.detail, problem.remedy);
            ensure!(problem.status == 409, "{problem:?}");
            ensure!(
                text.contains(node),
                "the error does not name the node: {problem:?}"
            );
            ensure!(
                text.contains("force"),
                "the error does not suggest force: {problem:?}"
            );
        }
        other => bail!("attaching on {OTHER} while attached on {node} gave no conflict: {other:?}"),
    }
    let (exit, _, stderr) = cluster.storctl(&["volume", "attach", name, "--node", OTHER])?;
    ensure!(exit == 4 && stderr.contains(node), "exit status {exit}: {stderr}");
    // An attached volume cannot be deleted either.
    match cluster.run(cluster.client().send(calls::delete_volume(name, false))) {
        Err(Error::Conflict(problem)) => {
            let text = format!("{} {}", problem.title, problem.detail);
            ensure!(
                text.contains(node),
                "the error does not name the node: {problem:?}"
            );
        }
        other => bail!("deleting an attached volume gave no conflict: {other:?}"),
    }
    writer.wait_for(200)?;
    ensure!(
        volume.engines(OTHER)?.is_empty(),
        "a rejected attach started an engine"
    );

    let attachment = volume.attach(OTHER, "socket", true)?;
    let other_medium = volume.medium(&attachment)?;
    let mut history = writer.wait_disconnected()?;
    volume.verify(&other_medium, &mut history)?;
    wait_engine_exited(volume, node)?;
    let nodes: Vec<String> = volume.get()?.attachments.into_iter().map(|a| a.node).collect();
    ensure!(nodes == [OTHER], "attached on {nodes:?}");
    let writer = Writer::resume(&other_medium, OnLoss::Fail, history)?;
    writer.wait_for(200)?;
    volume.verify_and_detach(OTHER, &other_medium, writer.stop()?)
}

/// Checks that exactly one of two concurrent attach requests succeeds.
fn check_concurrent_attach(cluster: &Cluster, name: &'static str, node: &'static str) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, name, volume::SIZE, &["s1", "s2"])?;
    for round in 0..4 {
        let request_attach = |controller: &str, node: &'static str| {
            let client = cluster.client_of(controller)?;
            anyhow::Ok(cluster.spawn(async move {
                let spec = volume::attachment_spec(node, "socket", false);
                client.send(calls::attach(name, &spec)).await
            }))
        };
        let (one, other) = (request_attach("c2", node)?, request_attach("c3", OTHER)?);
        let results = [(node, cluster.run(one)?), (OTHER, cluster.run(other)?)];
        let [winner] = results
            .iter()
            .filter(|(_, result)| result.is_ok())
            .map(|(node, _)| *node)
            .collect::<Vec<_>>()[..]
        else {
            bail!("expected exactly one attach to succeed: {results:?}");
        };
        let rejected = results.iter().find_map(|(_, result)| result.as_ref().err());
        match rejected {
            Some(Error::Conflict(problem)) => {
                let text = format!("{} {}", problem.title, problem.detail);
                ensure!(
                    text.contains(winner),
                    "the error does not name {winner}: {problem:?}"
                );
            }
            other => bail!("{other:?}"),
        }
        println!("round {round}: {winner}");
        volume.wait_attached(winner)?;
        volume.detach(winner)?;
    }
    Ok(())
}

#[test]
fn takeover_of_mounted_file_system_keeps_all_synced_data() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        for node in [CLIENT, OTHER] {
            if let Some(missing) = skip::missing_transport(cluster, node, "fuse")? {
                skip::skipped("a takeover of a mounted file system", &missing);
                return Ok(());
            }
        }
        // Use a unique name: all clusters on a machine share one device directory.
        let name = format!("m{}", std::process::id());
        let volume = Volume::create(cluster, &name, volume::SIZE, &["s1", "s2"])?;
        let device = volume.attach(CLIENT, "fuse", false)?.device;
        let old = FileSystem::create(Kind::Ext4, Path::new(&device), cluster.scratch().join("old"))?;
        let files = FileWriter::start(old.mount_point())?;
        files.wait_for(150)?;

        let started = Instant::now();
        let new_device = volume.attach(OTHER, "fuse", true)?.device;
        let attached = started.elapsed();
        let new =
            FileSystem::mount_existing(Kind::Ext4, Path::new(&new_device), cluster.scratch().join("new"))?;
        println!(
            "{OTHER} has the device after {attached:?} and has mounted it after {:?}",
            started.elapsed()
        );
        let (synced, error) = files.wait_for_failure()?;
        println!("{synced:?} on {CLIENT}, then: {error}");
        synced.verify(new.mount_point())?;
        new.unmount()?;
        new.check()?;

        // New writes on the fenced node must fail too.
        let again = FileWriter::start(old.mount_point())?.wait_for_failure()?;
        ensure!(again.0.0 == 0, "{CLIENT} can still write: {again:?}");
        old.unmount()?;
        wait_engine_exited(volume, CLIENT)?;
        wait_cleaned_up(cluster, CLIENT, Path::new(&device))?;
        volume.detach(OTHER)?;
        volume.check_replicas_identical()
    })
}

/// Waits until `node` has no device, mount or loop device for the volume.
fn wait_cleaned_up(cluster: &Cluster, node: &str, device: &Path) -> anyhow::Result<()> {
    let dir = cluster.dir().join(node).display().to_string();
    wait::that(wait::LONG, &format!("{node} has no device or mount"), || {
        let mounts = std::fs::read_to_string("/proc/self/mounts")?;
        let mounted = mounts.lines().find(|line| line.contains(&dir));
        let loops =
            stor_tests::clients::run_ok("losetup", &["--list", "--noheadings", "--output", "BACK-FILE"])?;
        let loop_device = loops.lines().find(|line| line.contains(&dir));
        Ok(match mounted.or(loop_device) {
            Some(left) => Err(left.to_owned()),
            None if device.symlink_metadata().is_ok() => Err(device.display().to_string()),
            None => Ok(()),
        })
    })
}

/// Waits until the volume has no engine on `node`.
fn wait_engine_exited(volume: Volume<'_>, node: &str) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("the engine on {node} has exited"), || {
        let left = volume.engines(node)?;
        Ok(if left.is_empty() {
            Ok(())
        } else {
            Err(format!("{left:?}"))
        })
    })
}

fn socket(medium: &Medium) -> anyhow::Result<Nbd> {
    match medium {
        Medium::Socket { path, export } => Ok(Nbd::connect(path, export)?),
        Medium::Device(path) => bail!("{} is a device", path.display()),
    }
}

/// A machine is paused for a while, as a VM can be, and then resumes with all its requests in flight.
/// Meanwhile other nodes contend for other volumes.
#[test]
fn engine_paused_for_a_minute_cannot_write_or_read_stale_data() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::End)?;
        writer.wait_for(300)?;
        // Use both connections once, so that no negotiation remains.
        let (mut reads, mut writes) = (socket(&medium)?, socket(&medium)?);
        writes.write(SPARE_SLOT * BLOCK as u64, &block::fill(SPARE_SLOT, 1))?;
        let mut bytes = vec![0; BLOCK];
        reads.read(SPARE_SLOT * BLOCK as u64, &mut bytes)?;

        let other_volume = Volume::create(cluster, "db4", volume::SIZE, &["s1", "s2"])?;
        let mut unattended = socket(&other_volume.attach_socket()?)?;
        unattended.write(0, &block::fill(0, 1))?;

        let (agent, engine) = (
            cluster.pid(CLIENT).context("the agent is not running")?,
            volume.engine(CLIENT)?,
        );
        process::pause(agent, &cluster.dir())?;
        process::pause(engine, &cluster.dir())?;
        // These requests are sent during the pause. Any response arrives only after the engine resumes.
        reads.send_read(SPARE_SLOT * BLOCK as u64, BLOCK)?;
        writes.send_write((SPARE_SLOT + 1) * BLOCK as u64, &block::fill(SPARE_SLOT + 1, 1))?;

        let other_medium = volume.medium(&volume.attach(OTHER, "socket", true)?)?;
        let mut new = socket(&other_medium)?;
        new.write(SPARE_SLOT * BLOCK as u64, &block::fill(SPARE_SLOT, 2))?;
        new.write((SPARE_SLOT + 1) * BLOCK as u64, &block::fill(SPARE_SLOT + 1, 2))?;
        let paused_at = Instant::now();
        check_forced_detach_fences(cluster, &other_volume, &mut unattended)?;
        check_takeover_needs_force_and_fences(cluster, "db2", "s1")?;
        check_concurrent_attach(cluster, "db3", "s2")?;
        std::thread::sleep(PAUSE_DURATION.saturating_sub(paused_at.elapsed()));

        resume_and_check_fenced(cluster, engine, agent, &mut reads, &mut writes)?;
        let mut history = writer.wait_disconnected()?;
        volume.verify(&other_medium, &mut history)?;
        for slot in [SPARE_SLOT, SPARE_SLOT + 1] {
            new.read(slot * BLOCK as u64, &mut bytes)?;
            let number = block::number(slot, &bytes)?;
            ensure!(
                number == 2,
                "slot {slot} contains write {number} of the old engine"
            );
        }
        wait_engine_exited(volume, CLIENT)?;
        let writer = Writer::resume(&other_medium, OnLoss::Fail, history)?;
        writer.wait_for(200)?;
        ensure!(
            !cluster.log(CLIENT).contains("exited unexpectedly"),
            "the exit of a fenced engine was logged as a crash"
        );
        volume.verify_and_detach(OTHER, &other_medium, writer.stop()?)
    })
}

/// Checks that a forced detach alone fences the engine. The agent is paused, so it cannot stop the engine,
/// and no other node has attached the volume yet.
fn check_forced_detach_fences(
    cluster: &Cluster,
    volume: &Volume<'_>,
    client: &mut Nbd,
) -> anyhow::Result<()> {
    client.write(0, &block::fill(0, 2))?;
    let detach = ["volume", "detach", "db4", "--node", CLIENT, "--force", "--yes"];
    let (exit, _, stderr) = cluster.storctl(&detach)?;
    ensure!(exit == 0, "exit status {exit}: {stderr}");
    match client.write(0, &block::fill(0, 3)) {
        Ok(()) => bail!("a write succeeded after a forced detach"),
        Err(failure) => println!("write after the forced detach: {failure}"),
    }
    let mut other_medium = socket(&volume.medium(&volume.attach(OTHER, "socket", false)?)?)?;
    let mut bytes = vec![0; BLOCK];
    other_medium.read(0, &mut bytes)?;
    let number = block::number(0, &bytes)?;
    ensure!(number == 2, "the volume contains write {number}, expected 2");
    volume.detach(OTHER)
}

/// Resumes the engine first, so that no agent can notify it that it is fenced. Resumes the agent after the
/// engine has responded.
fn resume_and_check_fenced(
    cluster: &Cluster,
    engine: i32,
    agent: i32,
    reads: &mut Nbd,
    writes: &mut Nbd,
) -> anyhow::Result<()> {
    process::resume(engine, &cluster.dir())?;
    let mut bytes = vec![0; BLOCK];
    match reads.receive(&mut bytes) {
        Ok(()) => {
            let number = block::number(SPARE_SLOT, &bytes)?;
            ensure!(number == 2, "stale read: write {number} instead of 2");
        }
        Err(failure) => println!("read on the resumed engine: {failure}"),
    }
    match writes.receive(&mut []) {
        Ok(()) => bail!("the fenced engine acknowledged a write"),
        Err(failure) => println!("write on the resumed engine: {failure}"),
    }
    process::resume(agent, &cluster.dir())
}
