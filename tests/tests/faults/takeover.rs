//! A second node takes a volume: never without force, and with it the first one is out, however late it wakes up.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use stor_api::client::Error;
use stor_tests::block::{self, BLOCK};
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::files::Files;
use stor_tests::filesystem::{FileSystem, Kind};
use stor_tests::medium::Medium;
use stor_tests::nbd::Nbd;
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, skip, wait};

/// The node that takes over: it has no replica.
const OTHER: &str = "s3";
/// A slot beyond the writer's, for single requests.
const BESIDE: u64 = 8192;
/// What sleeps does so for this long: sixty leases, and longer than anything waits for it.
const SLEEP: Duration = Duration::from_mins(1);

/// A volume on `node`, which another one may have only with force.
fn is_refused_and_fences(cluster: &Cluster, name: &str, node: &'static str) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, name, volume::SIZE, &["s1", "s2"])?;
    let medium = volume.medium(&volume.attach(node, "socket", false)?)?;
    let writer = Writer::start(&medium, OnLoss::End)?;
    writer.wait_for(200)?;

    let wish = volume::wish(OTHER, "socket", false);
    match cluster.run(cluster.client().attach(name, &wish)) {
        Err(Error::Conflict(problem)) => {
            let text = format!("{} {} {}", problem.title, problem.detail, problem.remedy);
            ensure!(problem.status == 409, "{problem:?}");
            ensure!(text.contains(node), "it does not name the node: {problem:?}");
            ensure!(text.contains("force"), "it does not say what to do: {problem:?}");
        }
        other => bail!("attached on {node}, and then on {OTHER}: {other:?}"),
    }
    let (exit, _, said) = cluster.storctl(&["volume", "attach", name, "--node", OTHER])?;
    ensure!(exit == 4 && said.contains(node), "exit status {exit}: {said}");
    // In use, it can't be deleted either.
    match cluster.run(cluster.client().delete_volume(name, false)) {
        Err(Error::Conflict(problem)) => {
            let text = format!("{} {}", problem.title, problem.detail);
            ensure!(text.contains(node), "it does not name the node: {problem:?}");
        }
        other => bail!("deleted while it was attached: {other:?}"),
    }
    writer.wait_for(200)?;
    ensure!(
        volume.engines(OTHER)?.is_empty(),
        "a refused attach has left an engine"
    );

    let attachment = volume.attach(OTHER, "socket", true)?;
    let there = volume.medium(&attachment)?;
    let mut history = writer.ended()?;
    volume.holds(&there, &mut history)?;
    gone(volume, node)?;
    let nodes: Vec<String> = volume.shown()?.attachments.into_iter().map(|a| a.node).collect();
    ensure!(nodes == [OTHER], "attached on {nodes:?}");
    let writer = Writer::go_on(&there, OnLoss::Fail, history)?;
    writer.wait_for(200)?;
    volume.closes_well(OTHER, &there, writer.stop()?)
}

/// Of two nodes that ask at once exactly one gets the volume.
fn one_of_two_gets(cluster: &Cluster, name: &'static str, node: &'static str) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, name, volume::SIZE, &["s1", "s2"])?;
    for round in 0..4 {
        let ask = |controller: &str, node: &'static str| {
            let client = cluster.client_of(controller)?;
            anyhow::Ok(cluster.spawn(async move {
                let wish = volume::wish(node, "socket", false);
                client.attach(name, &wish).await
            }))
        };
        let (one, other) = (ask("c2", node)?, ask("c3", OTHER)?);
        let answers = [(node, cluster.run(one)?), (OTHER, cluster.run(other)?)];
        let [winner] = answers
            .iter()
            .filter(|(_, answer)| answer.is_ok())
            .map(|(node, _)| *node)
            .collect::<Vec<_>>()[..]
        else {
            bail!("not exactly one got it: {answers:?}");
        };
        let refused = answers.iter().find_map(|(_, answer)| answer.as_ref().err());
        match refused {
            Some(Error::Conflict(problem)) => {
                let text = format!("{} {}", problem.title, problem.detail);
                ensure!(text.contains(winner), "it does not name {winner}: {problem:?}");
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
fn a_mounted_file_system_is_taken_over_with_all_that_was_synced() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        for node in [CLIENT, OTHER] {
            if let Some(missing) = skip::without_transport(cluster, node, "fuse")? {
                skip::skipped("a take-over of a mounted file system", &missing);
                return Ok(());
            }
        }
        // Devices of all clusters of a machine are in one directory.
        let name = format!("m{}", std::process::id());
        let volume = Volume::create(cluster, &name, volume::SIZE, &["s1", "s2"])?;
        let device = volume.attach(CLIENT, "fuse", false)?.device;
        let old = FileSystem::make(Kind::Ext4, Path::new(&device), cluster.scratch().join("old"))?;
        let files = Files::begin(old.tree())?;
        files.wait_for(150)?;

        let asked = Instant::now();
        let there = volume.attach(OTHER, "fuse", true)?.device;
        let attached = asked.elapsed();
        let new = FileSystem::there_is(Kind::Ext4, Path::new(&there), cluster.scratch().join("new"))?;
        println!(
            "{OTHER} has the device after {attached:?} and has mounted it after {:?}",
            asked.elapsed()
        );
        let (synced, error) = files.fails()?;
        println!("{synced:?} on {CLIENT}, then: {error}");
        synced.are_in(new.tree())?;
        new.unmount()?;
        new.check()?;

        // Whoever tries again there is told as well.
        let again = Files::begin(old.tree())?.fails()?;
        ensure!(again.0.0 == 0, "{CLIENT} still writes: {again:?}");
        old.unmount()?;
        gone(volume, CLIENT)?;
        nothing_left(cluster, CLIENT, Path::new(&device))?;
        volume.detach(OTHER)?;
        volume.copies_are_equal()
    })
}

/// Waits until a node has neither the device nor anything mounted for it.
fn nothing_left(cluster: &Cluster, node: &str, device: &Path) -> anyhow::Result<()> {
    let dir = cluster.dir().join(node).display().to_string();
    wait::that(wait::LONG, &format!("nothing is left on {node}"), || {
        let mounts = std::fs::read_to_string("/proc/self/mounts")?;
        let mounted = mounts.lines().find(|line| line.contains(&dir));
        let loops =
            stor_tests::clients::run_ok("losetup", &["--list", "--noheadings", "--output", "BACK-FILE"])?;
        let shown = loops.lines().find(|line| line.contains(&dir));
        Ok(match mounted.or(shown) {
            Some(left) => Err(left.to_owned()),
            None if device.symlink_metadata().is_ok() => Err(device.display().to_string()),
            None => Ok(()),
        })
    })
}

/// Waits until no engine of the volume is on a node any more.
fn gone(volume: Volume<'_>, node: &str) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("the engine on {node} has ended"), || {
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

/// A machine that stops for a while, as a VM does, and goes on with all it had under way. Other nodes fight for other
/// volumes meanwhile.
#[test]
fn an_engine_that_slept_for_a_minute_neither_writes_nor_reads_stale_data() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::End)?;
        writer.wait_for(300)?;
        // Both have been served before: nothing is left to negotiate.
        let (mut reads, mut writes) = (socket(&medium)?, socket(&medium)?);
        writes.write(BESIDE * BLOCK as u64, &block::fill(BESIDE, 1))?;
        let mut bytes = vec![0; BLOCK];
        reads.read(BESIDE * BLOCK as u64, &mut bytes)?;

        let beside = Volume::create(cluster, "db4", volume::SIZE, &["s1", "s2"])?;
        let mut unattended = socket(&beside.attach_socket()?)?;
        unattended.write(0, &block::fill(0, 1))?;

        let (agent, engine) = (
            cluster.pid(CLIENT).context("the agent does not run")?,
            volume.engine(CLIENT)?,
        );
        process::pause(agent, &cluster.dir())?;
        process::pause(engine, &cluster.dir())?;
        // Asked while it sleeps, answered, if at all, after it.
        reads.send_read(BESIDE * BLOCK as u64, BLOCK)?;
        writes.send_write((BESIDE + 1) * BLOCK as u64, &block::fill(BESIDE + 1, 1))?;

        let there = volume.medium(&volume.attach(OTHER, "socket", true)?)?;
        let mut new = socket(&there)?;
        new.write(BESIDE * BLOCK as u64, &block::fill(BESIDE, 2))?;
        new.write((BESIDE + 1) * BLOCK as u64, &block::fill(BESIDE + 1, 2))?;
        let asleep = Instant::now();
        who_is_cut_off_writes_no_more(cluster, &beside, &mut unattended)?;
        is_refused_and_fences(cluster, "db2", "s1")?;
        one_of_two_gets(cluster, "db3", "s2")?;
        std::thread::sleep(SLEEP.saturating_sub(asleep.elapsed()));

        wake(cluster, engine, agent, &mut reads, &mut writes)?;
        let mut history = writer.ended()?;
        volume.holds(&there, &mut history)?;
        for slot in [BESIDE, BESIDE + 1] {
            new.read(slot * BLOCK as u64, &mut bytes)?;
            let number = block::number(slot, &bytes)?;
            ensure!(number == 2, "slot {slot} holds write {number} of the old engine");
        }
        gone(volume, CLIENT)?;
        let writer = Writer::go_on(&there, OnLoss::Fail, history)?;
        writer.wait_for(200)?;
        volume.closes_well(OTHER, &there, writer.stop()?)
    })
}

/// The agent sleeps, so that nobody ends the engine, and nobody else wants the volume: the detach alone has to fence it.
fn who_is_cut_off_writes_no_more(
    cluster: &Cluster,
    volume: &Volume<'_>,
    client: &mut Nbd,
) -> anyhow::Result<()> {
    client.write(0, &block::fill(0, 2))?;
    let detach = ["volume", "detach", "db4", "--node", CLIENT, "--force", "--yes"];
    let (exit, _, said) = cluster.storctl(&detach)?;
    ensure!(exit == 0, "exit status {exit}: {said}");
    match client.write(0, &block::fill(0, 3)) {
        Ok(()) => bail!("detached by force, and written to"),
        Err(failure) => println!("after it was detached: {failure}"),
    }
    let mut there = socket(&volume.medium(&volume.attach(OTHER, "socket", false)?)?)?;
    let mut bytes = vec![0; BLOCK];
    there.read(0, &mut bytes)?;
    let number = block::number(0, &bytes)?;
    ensure!(number == 2, "it holds write {number}");
    volume.detach(OTHER)
}

/// The engine first, which has nobody to tell it that it is out; its agent when it has answered.
fn wake(cluster: &Cluster, engine: i32, agent: i32, reads: &mut Nbd, writes: &mut Nbd) -> anyhow::Result<()> {
    process::resume(engine, &cluster.dir())?;
    let mut bytes = vec![0; BLOCK];
    match reads.receive(&mut bytes) {
        Ok(()) => {
            let number = block::number(BESIDE, &bytes)?;
            ensure!(number == 2, "a stale read: write {number} instead of 2");
        }
        Err(failure) => println!("the sleeper's read: {failure}"),
    }
    match writes.receive(&mut []) {
        Ok(()) => bail!("the sleeper acknowledged a write"),
        Err(failure) => println!("the sleeper's write: {failure}"),
    }
    process::resume(agent, &cluster.dir())
}
