//! Who may open a replica: strangers change nothing, and who is attached stays so without any controller.

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::objects::ReplicaState;
use stor_attach_token::{Seconds, Signer, Statement, Use};
use stor_replication::ids::{Epoch, Milestone, ReplicaId, VolumeId};
use stor_replication::metadata_format::{Superblock, decode_superblock};
use stor_replication::wire::{Header, Kind, Status, crc32c, flags};
use stor_tests::cluster::{self, CLIENT, CONTROLLERS, Cluster};
use stor_tests::stranger::{self, Stranger, reach, right_of, sockets_for_nobody};
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{maps, wait};

/// A day: whatever was signed before has expired.
const DAY: &str = "86400";

#[test]
fn strangers_change_nothing_and_read_nothing() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let other = Volume::create(cluster, "db2", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        other.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;

        let epoch = volume.attachment(CLIENT)?.epoch;
        let shown = volume.shown()?;
        let id = VolumeId(shown.id.parse()?);
        let replica = shown
            .replicas
            .iter()
            .find(|r| r.node == "s1")
            .context("no replica on s1")?;
        let header = |kind, epoch, flags| Header {
            flags,
            ..stranger::header(kind, id, replica.id, epoch)
        };
        let (own, foreign) = (
            right_of(&cluster.dir().join(CLIENT), &volume)?,
            right_of(&cluster.dir().join(CLIENT), &other)?,
        );
        let (stranger, _) = Signer::generate()?;
        let forged = |epoch| {
            let statement = Statement {
                to: Use::Open,
                volume: id,
                epoch: Epoch(epoch),
                node: CLIENT.to_owned(),
                read_only: false,
                issued: Seconds::now(),
                expires: Seconds::now().after(Duration::from_mins(10)),
            };
            stranger.sign(&statement).bytes().to_vec()
        };
        let mut tampered = own.clone();
        tampered[32..40].copy_from_slice(&(epoch + 1).to_le_bytes());
        let cases: [(&str, &str, u64, Vec<u8>); 8] = [
            ("none", CLIENT, u64::MAX, Vec::new()),
            ("none", CLIENT, epoch, Vec::new()),
            ("of another volume", CLIENT, epoch, foreign),
            ("of another node", "s3", epoch, own.clone()),
            ("of this epoch", CLIENT, epoch + 1000, own),
            ("of another key", CLIENT, epoch + 1, forged(epoch + 1)),
            ("with another epoch written into it", CLIENT, epoch + 1, tampered),
            ("that is rubbish", CLIENT, epoch + 1, vec![0x5a; 300]),
        ];
        let (_, metadata) = volume.files("s1")?;
        // All but what the writer moves.
        let stored = || {
            let [first, second] = maps::superblocks(&metadata)?;
            let (_, superblock) = decode_superblock(&first, &second, id, ReplicaId(replica.id))?;
            anyhow::Ok(Superblock {
                milestone: Milestone(0),
                ..superblock
            })
        };
        let before = stored()?;
        for (what, papers_of, epoch, right) in cases {
            // As a member, and as one that would have to forget that it is one.
            for member in [flags::MEMBER, 0] {
                let mut peer = Stranger::connect(cluster, "s1", &cluster.dir().join(papers_of), false)?;
                let answer = peer.ask(&header(Kind::Open, epoch, member), &right)?;
                let status = answer.map(|answer| answer.status);
                ensure!(
                    status == Some(Status::NotAuthorised),
                    "a right {what}: {answer:?}"
                );
                let mut read = header(Kind::Read, epoch, 0);
                read.length = 4096;
                let answer = peer.ask(&read, &[])?;
                let status = answer.map(|answer| answer.status);
                ensure!(
                    status == Some(Status::NotOpen),
                    "a read after a right {what}: {answer:?}"
                );
                let answer = peer.ask(&header(Kind::Open, epoch, member), &right)?;
                ensure!(answer.is_none(), "a second try with a right {what}: {answer:?}");
            }
        }
        // Who shows no papers is not even listened to.
        let mut nobody = reach(cluster, "s1")?;
        nobody.write_all(&header(Kind::Open, epoch, flags::MEMBER).encode(0, crc32c(&[])))?;
        let mut answer = Vec::new();
        // The end, one way or the other.
        drop(nobody.read_to_end(&mut answer));
        ensure!(answer.is_empty(), "an answer to nobody: {answer:?}");
        ensure!(stored()? == before, "a stranger changed the superblock");
        let log = cluster.log("s1");
        ensure!(
            log.contains("an engine without a right to this replica was refused"),
            "{log}"
        );
        ensure!(log.contains("does not show a certificate of a node"), "{log}");

        // Who is only on the machine gets in nowhere: not to the satellites' own door, nor the engines', nor the administrator's.
        let doors = sockets_for_nobody(&cluster.dir())?;
        for program in ["local.sock", "engine", "api.sock"] {
            let named = |path: &Path| path.to_string_lossy().contains(program);
            ensure!(
                doors.iter().any(|(path, _)| named(path)),
                "no {program} in {doors:?}"
            );
        }
        for (door, outcome) in &doors {
            let denied = |error: &std::io::Error| error.kind() == std::io::ErrorKind::PermissionDenied;
            ensure!(
                outcome.as_ref().is_err_and(denied),
                "{}: {outcome:?}",
                door.display()
            );
        }

        writer.wait_for(200)?;
        let now = volume.shown()?;
        let in_sync = now.replicas.iter().all(|r| r.state == ReplicaState::InSync);
        ensure!(in_sync, "{:?}", now.replicas);
        ensure!(
            volume.attachment(CLIENT)?.epoch == epoch,
            "the engine was started anew"
        );
        other.detach(CLIENT)?;
        volume.closes_well(CLIENT, &medium, writer.stop()?)
    })
}

/// Starts a satellite again whose clock is a day ahead of the controllers'.
fn start_tomorrow(cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    start_with(cluster, node, ("STOR_TEST_CLOCK_AHEAD", DAY))
}

/// Starts a program again with something in its environment.
fn start_with(cluster: &Cluster, node: &str, (name, value): (&str, &str)) -> anyhow::Result<()> {
    let script = cluster.dir().join("run").join(format!("{node}.start"));
    let output = Command::new(&script)
        .env(name, value)
        .stdin(Stdio::null())
        .output()?;
    ensure!(output.status.success(), "{} failed: {output:?}", script.display());
    wait::until(wait::LONG, &format!("{node} runs"), || {
        Ok(cluster.pid(node).is_some())
    })
}

#[test]
fn satellites_restarted_long_after_the_last_controller_go_on_serving() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;
        cluster.kill(&CONTROLLERS)?;
        for node in ["s1", "s2"] {
            cluster.kill(&[node])?;
            // Nobody can decide to do without it.
            std::thread::sleep(Duration::from_secs(1));
            writer.has_to_wait(Duration::from_secs(2))?;
            start_tomorrow(cluster, node)?;
            writer.wait_for(200)?;
            println!(
                "{node} is back, without a controller: longest wait {:?}",
                writer.longest()
            );
        }
        cluster.kill(&["s1", "s2", CLIENT])?;
        start_tomorrow(cluster, "s2")?;
        start_tomorrow(cluster, "s1")?;
        cluster.start_again(&[CLIENT])?;
        writer.wait_for(200)?;
        println!("all satellites at once: longest wait {:?}", writer.longest());

        // The operator gives data a network of its own meanwhile: from the next connection on, nothing is encrypted.
        for controller in CONTROLLERS {
            start_with(cluster, controller, ("STOR_PLAIN_DATA", "1"))?;
        }
        volume.wait_in_sync()?;
        writer.wait_for(200)?;
        let client = cluster.dir().join(CLIENT);
        wait::until(wait::LONG, "data connections are plain", || {
            Ok(!Stranger::connect(cluster, "s1", &client, true)?.is_sealed())
        })?;
        ensure!(Stranger::connect(cluster, "s1", &client, false)?.is_sealed());
        cluster.kill(&["s1"])?;
        start_tomorrow(cluster, "s1")?;
        volume.wait_in_sync()?;
        writer.wait_for(200)?;
        volume.holds(&medium, &mut writer.stop()?)?;
        // To a new epoch nothing that was signed a day ago is a right, and it is said why.
        volume.detach(CLIENT)?;
        let why = volume.is_not_served(CLIENT, Duration::from_secs(5))?;
        ensure!(
            why.contains("refuses the right to this epoch: it has expired"),
            "{why}"
        );
        cluster.kill(&["s1", "s2"])?;
        cluster.start_again(&["s1", "s2"])?;
        volume.wait_attached(CLIENT)?;
        Ok(())
    })
}
