//! Access control for replicas: unauthorized clients change nothing, and existing attachments keep working
//! without any controller.

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::objects::ReplicaState;
use stor_attach_token::{Claims, Scope, Seconds, Signer};
use stor_replication::ids::{Epoch, Milestone, ReplicaId, VolumeId};
use stor_replication::metadata_format::{Superblock, decode_superblock};
use stor_replication::wire::{Header, Kind, Status, crc32c, flags};
use stor_tests::cluster::{self, CLIENT, CONTROLLERS, Cluster};
use stor_tests::raw_client::{
    self, RawDataClient, attach_token_of, connect_data_port, connect_sockets_unprivileged,
};
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{maps, wait};

/// One day in seconds: long enough for all earlier attach tokens to expire.
const DAY: &str = "86400";

#[test]
fn unauthorized_clients_cannot_read_or_modify_replica() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let other = Volume::create(cluster, "db2", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        other.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;

        let epoch = volume.attachment(CLIENT)?.epoch;
        let info = volume.get()?;
        let id = VolumeId(info.id.parse()?);
        let replica = info
            .replicas
            .iter()
            .find(|r| r.node == "s1")
            .context("no replica on s1")?;
        let header = |kind, epoch, flags| Header {
            flags,
            ..raw_client::header(kind, id, replica.id, epoch)
        };
        let (own, foreign) = (
            attach_token_of(&cluster.dir().join(CLIENT), &volume)?,
            attach_token_of(&cluster.dir().join(CLIENT), &other)?,
        );
        let (unknown_signer, _) = Signer::generate()?;
        let forged = |epoch| {
            let claims = Claims {
                scope: Scope::Open,
                volume: id,
                epoch: Epoch(epoch),
                node: CLIENT.to_owned(),
                read_only: false,
                issued: Seconds::now(),
                expires: Seconds::now().after(Duration::from_mins(10)),
            };
            unknown_signer.sign(&claims).bytes().to_vec()
        };
        let mut tampered = own.clone();
        tampered[32..40].copy_from_slice(&(epoch + 1).to_le_bytes());
        let cases: [(&str, &str, u64, Vec<u8>); 8] = [
            ("missing", CLIENT, u64::MAX, Vec::new()),
            ("missing", CLIENT, epoch, Vec::new()),
            ("for another volume", CLIENT, epoch, foreign),
            ("for another node", "s3", epoch, own.clone()),
            ("for an earlier epoch", CLIENT, epoch + 1000, own),
            ("signed by an unknown key", CLIENT, epoch + 1, forged(epoch + 1)),
            ("with a modified epoch", CLIENT, epoch + 1, tampered),
            ("malformed", CLIENT, epoch + 1, vec![0x5a; 300]),
        ];
        let (_, metadata) = volume.files("s1")?;
        // The superblock without the milestone, which the writer advances.
        let stored = || {
            let [first, second] = maps::superblocks(&metadata)?;
            let (_, superblock) = decode_superblock(&first, &second, id, ReplicaId(replica.id))?;
            anyhow::Ok(Superblock {
                milestone: Milestone(0),
                ..superblock
            })
        };
        let before = stored()?;
        for (case, client_node, epoch, token) in cases {
            // Try both with and without the flag that marks the replica as in sync.
            for member in [flags::IN_SYNC, 0] {
                let mut peer =
                    RawDataClient::connect(cluster, "s1", &cluster.dir().join(client_node), false)?;
                let response = peer.request(&header(Kind::Open, epoch, member), &token)?;
                let status = response.map(|response| response.status);
                ensure!(
                    status == Some(Status::NotAuthorised),
                    "open with attach token {case}: {response:?}"
                );
                let mut read = header(Kind::Read, epoch, 0);
                read.length = 4096;
                let response = peer.request(&read, &[])?;
                let status = response.map(|response| response.status);
                ensure!(
                    status == Some(Status::NotOpen),
                    "read after attach token {case}: {response:?}"
                );
                let response = peer.request(&header(Kind::Open, epoch, member), &token)?;
                ensure!(
                    response.is_none(),
                    "second attempt with attach token {case}: {response:?}"
                );
            }
        }
        // A client without a certificate gets no response at all.
        let mut unauthenticated = connect_data_port(cluster, "s1")?;
        unauthenticated.write_all(&header(Kind::Open, epoch, flags::IN_SYNC).encode(0, crc32c(&[])))?;
        let mut response = Vec::new();
        // The connection may end with either EOF or a reset.
        drop(unauthenticated.read_to_end(&mut response));
        ensure!(
            response.is_empty(),
            "an unauthenticated client received a response: {response:?}"
        );
        ensure!(
            stored()? == before,
            "an unauthorized client changed the superblock"
        );
        cluster.wait_logged(
            "s1",
            "rejected an engine without a valid attach token for this replica",
            1,
        )?;
        cluster.wait_logged("s1", "did not present a valid node certificate", 1)?;

        check_sockets_are_private(cluster)?;

        writer.wait_for(200)?;
        let now = volume.get()?;
        let in_sync = now.replicas.iter().all(|r| r.state == ReplicaState::InSync);
        ensure!(in_sync, "{:?}", now.replicas);
        ensure!(
            volume.attachment(CLIENT)?.epoch == epoch,
            "the engine was restarted"
        );
        other.detach(CLIENT)?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

/// Another local user cannot connect to the satellites' local API, the engines' sockets or the controller's API.
fn check_sockets_are_private(cluster: &Cluster) -> anyhow::Result<()> {
    if !rustix::process::geteuid().is_root() {
        stor_tests::skip::skipped("connections of another user", "root");
        return Ok(());
    }
    let sockets = connect_sockets_unprivileged(&cluster.dir())?;
    for program in ["local.sock", "data.sock", "engine", "api.sock"] {
        let named = |path: &Path| path.to_string_lossy().contains(program);
        ensure!(
            sockets.iter().any(|(path, _)| named(path)),
            "no {program} in {sockets:?}"
        );
    }
    for (socket, outcome) in &sockets {
        let denied = |error: &std::io::Error| error.kind() == std::io::ErrorKind::PermissionDenied;
        ensure!(
            outcome.as_ref().is_err_and(denied),
            "{}: {outcome:?}",
            socket.display()
        );
    }
    Ok(())
}

/// Restarts a satellite with its clock one day ahead of the controllers'.
fn start_with_clock_ahead(cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    start_with(cluster, node, ("STOR_TEST_CLOCK_AHEAD", DAY))
}

/// Restarts a daemon with an additional environment variable.
fn start_with(cluster: &Cluster, node: &str, (name, value): (&str, &str)) -> anyhow::Result<()> {
    let script = cluster.dir().join("run").join(format!("{node}.start"));
    let output = Command::new(&script)
        .env(name, value)
        .stdin(Stdio::null())
        .output()?;
    ensure!(output.status.success(), "{} failed: {output:?}", script.display());
    wait::until(wait::LONG, &format!("{node} is running"), || {
        Ok(cluster.pid(node).is_some())
    })
}

#[test]
fn satellites_restarted_long_after_controller_loss_keep_serving() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;
        cluster.kill(&CONTROLLERS)?;
        for node in ["s1", "s2"] {
            cluster.kill(&[node])?;
            // Without a controller the replica cannot be ejected, so I/O is suspended.
            std::thread::sleep(Duration::from_secs(1));
            writer.check_suspended(Duration::from_secs(2))?;
            start_with_clock_ahead(cluster, node)?;
            writer.wait_for(200)?;
            println!(
                "{node} restarted without a controller: longest wait {:?}",
                writer.max_latency()
            );
        }
        cluster.kill(&["s1", "s2", CLIENT])?;
        start_with_clock_ahead(cluster, "s2")?;
        start_with_clock_ahead(cluster, "s1")?;
        cluster.start_again(&[CLIENT])?;
        writer.wait_for(200)?;
        println!(
            "all satellites restarted at once: longest wait {:?}",
            writer.max_latency()
        );

        // Meanwhile the operator has moved data traffic to a private network and disabled encryption. This
        // applies to new connections.
        for controller in CONTROLLERS {
            start_with(cluster, controller, ("STOR_PLAIN_DATA", "1"))?;
        }
        volume.wait_in_sync()?;
        writer.wait_for(200)?;
        let client = cluster.dir().join(CLIENT);
        wait::until(wait::LONG, "data connections use plaintext", || {
            Ok(!RawDataClient::connect(cluster, "s1", &client, true)?.is_encrypted())
        })?;
        ensure!(RawDataClient::connect(cluster, "s1", &client, false)?.is_encrypted());
        cluster.kill(&["s1"])?;
        start_with_clock_ahead(cluster, "s1")?;
        volume.wait_in_sync()?;
        writer.wait_for(200)?;
        volume.verify(&medium, &mut writer.stop()?)?;
        // An attach token signed a day ago is not valid for a new epoch, and the reason is reported.
        volume.detach(CLIENT)?;
        let reason = volume.check_not_served(CLIENT, Duration::from_secs(5))?;
        ensure!(
            reason.contains("rejects the attach token: the token has expired"),
            "{reason}"
        );
        cluster.kill(&["s1", "s2"])?;
        cluster.start_again(&["s1", "s2"])?;
        volume.wait_attached(CLIENT)?;
        Ok(())
    })
}
