//! Multi-attach: two nodes write to one volume. Whichever process between them crashes or is detached, no
//! data is lost, and the clients on the other node notice only a pause.
//= docs/dev/replication.md#H5

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::objects::{AttachmentRole, AttachmentSpec, AttachmentState};
use stor_replication::ids::{ConfigSeq, Epoch, OpId, ReplicaId, View, VolumeId};
use stor_replication::wire::{Header, Kind, Status};
use stor_tests::block::{self, BLOCK};
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::history::History;
use stor_tests::medium::Medium;
use stor_tests::raw_client::{RawDataClient, attach_token_of};
use stor_tests::registers::RegisterWorkload;
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, SLOTS, Writer};
use stor_tests::{process, skip, wait};

use super::migration;

/// The second node. It has no replica, and can reach `k1` only by a relay through the nodes that have one.
pub(crate) const OTHER: &str = "s3";
/// A slot that no writer uses.
const SPARE_SLOT: u64 = 8192;
/// Time within which a detached engine exits if no secondary keeps it running.
const ENGINE_EXIT_TIME: Duration = Duration::from_millis(500);
/// Number of requests between two faults.
const REQUESTS_PER_STEP: u64 = 200;

pub(crate) fn attach(cluster: &Cluster, volume: Volume<'_>, node: &str) -> anyhow::Result<Medium> {
    let spec = AttachmentSpec {
        shared: true,
        ..volume::attachment_spec(node, "socket", false)
    };
    cluster.run(cluster.client().send(calls::attach(volume.name, &spec)))?;
    volume.medium(&volume.wait_attached(node)?)
}

/// Waits until the volume is attached on exactly `nodes`, with the first as the primary.
pub(crate) fn wait_nodes(volume: Volume<'_>, nodes: &[&str]) -> anyhow::Result<()> {
    wait::that(
        wait::LONG,
        &format!("{} is attached on {nodes:?}", volume.name),
        || {
            let attachments = volume.get()?.attachments;
            let names: Vec<_> = attachments.iter().map(|one| one.node.as_str()).collect();
            let first_is_primary = attachments
                .first()
                .is_none_or(|first| first.role == AttachmentRole::Serving);
            Ok(if names == nodes && first_is_primary {
                Ok(())
            } else {
                Err(format!("{attachments:?}"))
            })
        },
    )
}

fn kill_engine(cluster: &Cluster, volume: Volume<'_>, node: &str) -> anyhow::Result<()> {
    let before = volume.engine(node)?;
    process::kill(before, &cluster.dir())?;
    wait::that(wait::LONG, "a new engine is running", || {
        Ok(match volume.engine(node) {
            Ok(now) if now != before => Ok(()),
            other => Err(format!("{other:?}")),
        })
    })
}

/// Pauses the primary engine and checks that the secondary attachment is reported as suspended, naming the
/// primary's node.
fn pause_primary_engine(cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    let engine = volume.engine(CLIENT)?;
    process::pause(engine, &cluster.dir())?;
    wait::that(
        wait::LONG,
        "the secondary attachment is reported as suspended",
        || {
            let attachment = volume.attachment(OTHER)?;
            let reported =
                attachment.state == AttachmentState::Suspended && attachment.reason.contains(CLIENT);
            Ok(if reported {
                Ok(())
            } else {
                Err(format!("{attachment:?}"))
            })
        },
    )?;
    process::resume(engine, &cluster.dir())
}

/// Waits until both writers have made progress.
fn wait_both(one: &Writer, other: &Writer) -> anyhow::Result<()> {
    one.wait_for(REQUESTS_PER_STEP)?;
    other.wait_for(REQUESTS_PER_STEP)
}

/// Checks that the writer has never lost a connection, and prints its longest wait.
fn check_no_reconnect(writer: &Writer, fault: &str) -> anyhow::Result<()> {
    println!("{fault}: longest wait {:?}", writer.max_latency());
    ensure!(writer.reconnects() == 0, "a connection was lost when {fault}");
    Ok(())
}

/// Checks that a resent write is not applied twice. The test acts as the secondary, whose real engine is
/// paused.
fn check_resent_write_is_applied_once(cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "once", volume::SIZE, &["s1", "s2"])?;
    let primary = attach(cluster, volume, CLIENT)?;
    attach(cluster, volume, OTHER)?;
    let engine = volume.engine(OTHER)?;
    process::pause(engine, &cluster.dir())?;
    // Use a session id that is newer than that of the paused engine.
    let session = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos())?;
    let id = VolumeId(volume.get()?.id.parse()?);
    let epoch = volume.attachment(OTHER)?.epoch;
    let header = |kind, op, length| Header {
        kind,
        flags: 0,
        volume: id,
        replica: ReplicaId(0),
        view: View {
            epoch: Epoch(epoch),
            config: ConfigSeq(1),
        },
        op: OpId(op),
        offset: SPARE_SLOT * BLOCK as u64,
        length,
        status: Status::Ok,
    };
    let (secondary_token, primary_token) = (
        attach_token_of(&cluster.dir().join(OTHER), &volume)?,
        attach_token_of(&cluster.dir().join(CLIENT), &volume)?,
    );
    // Neither attach token is valid for the other's purpose.
    for (client_node, kind, token) in [
        (OTHER, Kind::Open, &secondary_token),
        (CLIENT, Kind::Secondary, &primary_token),
    ] {
        let mut peer = RawDataClient::connect(cluster, "s1", &cluster.dir().join(client_node), false)?;
        let response = peer.request(&header(kind, 1, 0), token)?;
        ensure!(
            response.is_some_and(|response| response.status == Status::NotAuthorised),
            "{kind:?}: {response:?}"
        );
    }
    let connect_as_secondary = |relay: &str, session, attempt| {
        let mut peer = RawDataClient::connect(cluster, relay, &cluster.dir().join(OTHER), false)?;
        let request = Header {
            offset: session,
            ..header(Kind::Secondary, attempt, 0)
        };
        let response = peer.request(&request, &secondary_token)?;
        anyhow::Ok((peer, response.map(|response| response.status)))
    };
    let (first, second) = (block::fill(SPARE_SLOT, 1), block::fill(SPARE_SLOT, 2));
    let write = header(Kind::Write, 1, u32::try_from(BLOCK)?);
    let (mut peer, response) = connect_as_secondary("s1", session, 1)?;
    ensure!(response == Some(Status::Ok), "{response:?}");
    let done = |response: Option<Header>| response.is_some_and(|response| response.status == Status::Ok);
    ensure!(done(peer.request(&write, &first)?), "the secondary cannot write");
    let mut open = primary.open()?;
    open.write(SPARE_SLOT * BLOCK as u64, &second)?;
    // Reconnect and resend, as if the response had been lost.
    let (mut again, response) = connect_as_secondary("s2", session, 2)?;
    ensure!(response == Some(Status::Ok), "{response:?}");
    // A delayed request from an earlier, dead process must be rejected.
    let (_, response) = connect_as_secondary("s1", session - 1, 9)?;
    ensure!(
        response == Some(Status::NotOpen),
        "the session of a dead process was accepted: {response:?}"
    );
    ensure!(
        done(again.request(&write, &first)?),
        "the resent write was not acknowledged"
    );
    let late = peer.request(&header(Kind::Write, 2, u32::try_from(BLOCK)?), &first);
    ensure!(
        !late.is_ok_and(done),
        "the superseded connection still accepts writes"
    );
    // That response is lost too, and the primary is detached.
    drop((again, open));
    cluster.run(cluster.client().send(calls::detach(volume.name, CLIENT, false)))?;
    std::thread::sleep(ENGINE_EXIT_TIME);
    let (mut last, response) = connect_as_secondary("s1", session, 3)?;
    ensure!(
        response == Some(Status::Ok),
        "a detaching engine did not wait for the secondary to collect its responses: {response:?}"
    );
    ensure!(
        done(last.request(&write, &first)?),
        "the resent write was not acknowledged during the detach"
    );
    let mut confirmation = header(Kind::Ping, 0, 0);
    confirmation.view.config = ConfigSeq(2);
    last.request(&confirmation, &[])?;
    process::kill(engine, &cluster.dir())?;
    wait_nodes(volume, &[OTHER])?;
    let mut bytes = vec![0; BLOCK];
    let promoted = volume.medium(&volume.wait_attached(OTHER)?)?;
    promoted.open()?.read(SPARE_SLOT * BLOCK as u64, &mut bytes)?;
    ensure!(
        bytes == second,
        "an acknowledged write was applied again, over a newer write"
    );
    volume.detach(OTHER)
}

/// A forcibly detached node can still write until the primary engine learns of the detach, so it stays listed
/// until then.
//= docs/dev/replication.md#H7
fn check_secondary_is_listed_until_fenced(cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "cut", volume::SIZE, &["s1", "s2"])?;
    attach(cluster, volume, CLIENT)?;
    attach(cluster, volume, OTHER)?;
    let engine = volume.engine(CLIENT)?;
    process::pause(engine, &cluster.dir())?;
    cluster.run(cluster.client().send(calls::detach(volume.name, OTHER, true)))?;
    let attachment = volume.attachment(OTHER)?;
    ensure!(
        attachment.state == AttachmentState::Detaching && attachment.reason.contains(CLIENT),
        "{attachment:?}"
    );
    process::resume(engine, &cluster.dir())?;
    wait_nodes(volume, &[CLIENT])?;
    // Detach both nodes at once, so that a node becomes the primary while it is detaching.
    attach(cluster, volume, OTHER)?;
    let begun = Instant::now();
    for node in [CLIENT, OTHER] {
        cluster.run(cluster.client().send(calls::detach(volume.name, node, false)))?;
    }
    wait_nodes(volume, &[])?;
    println!("detached from both nodes: {:?}", begun.elapsed());
    volume.check_replicas_identical()
}

/// Attaches a third node read-only, checks that it cannot write, and detaches it.
fn check_read_only_secondary(cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    const READER: &str = "s1";
    let spec = AttachmentSpec {
        shared: true,
        read_only: true,
        ..volume::attachment_spec(READER, "socket", false)
    };
    cluster.run(cluster.client().send(calls::attach(volume.name, &spec)))?;
    let mut open = volume.medium(&volume.wait_attached(READER)?)?.open()?;
    let mut bytes = vec![0; BLOCK];
    open.read(0, &mut bytes)?;
    ensure!(
        open.write(0, &bytes).is_err(),
        "a write to a read-only attachment succeeded"
    );
    cluster.run(cluster.client().send(calls::detach(volume.name, READER, false)))?;
    wait_nodes(volume, &[CLIENT, OTHER])
}

/// Clients on both nodes read and write the same blocks, and the combined history must be linearizable.
fn check_linearizable(cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "fought", volume::SIZE, &["s1", "s2"])?;
    let workload = RegisterWorkload::new(1, volume::SIZE);
    workload.start_clients(&attach(cluster, volume, CLIENT)?)?;
    let secondary = attach(cluster, volume, OTHER)?;
    workload.start_shared_clients(&secondary)?;
    check_read_only_secondary(cluster, volume)?;
    workload.wait_for(10 * REQUESTS_PER_STEP)?;
    cluster.kill(&["s2"])?;
    workload.wait_for(10 * REQUESTS_PER_STEP)?;
    cluster.start_again(&["s2"])?;
    workload.wait_for(10 * REQUESTS_PER_STEP)?;
    workload.supersede_first();
    cluster.run(cluster.client().send(calls::detach(volume.name, CLIENT, false)))?;
    wait_nodes(volume, &[OTHER])?;
    workload.wait_for(10 * REQUESTS_PER_STEP)?;
    let mut result = workload.stop()?;
    ensure!(
        result.reconnects == 0,
        "{} connections were lost",
        result.reconnects
    );
    let mut open = secondary.open()?;
    workload.read_all(&mut result.record, u16::MAX, |offset, into| {
        Ok(open.read(offset, into)?)
    })?;
    println!(
        "{} requests completed, longest wait {:?}",
        result.completed, result.max_latency
    );
    result.record.check(&cluster.scratch().join("history"))?;
    volume.wait_in_sync()?;
    volume.detach(OTHER)?;
    volume.check_replicas_identical()
}

#[test]
fn shared_volume_is_linearizable_and_supports_migration_and_switchover() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        check_linearizable(cluster)?;
        check_resent_write_is_applied_once(cluster)?;
        check_secondary_is_listed_until_fenced(cluster)?;
        migration::check_live_migration(cluster)?;
        if let Some(missing) = skip::missing_device_recovery(cluster, OTHER, "fuse")? {
            skip::skipped("a device during a switchover", &missing);
            return Ok(());
        }
        check_device_survives_switchover(cluster)
    })
}

fn check_device_survives_switchover(cluster: &Cluster) -> anyhow::Result<()> {
    // Use a unique name: all clusters on a machine share one device directory.
    let name = format!("h{}", std::process::id());
    let volume = Volume::create(cluster, &name, volume::SIZE, &["s1", "s2"])?;
    attach(cluster, volume, CLIENT)?;
    let spec = AttachmentSpec {
        shared: true,
        ..volume::attachment_spec(OTHER, "fuse", false)
    };
    cluster.run(cluster.client().send(calls::attach(&name, &spec)))?;
    let device = volume.medium(&volume.wait_attached(OTHER)?)?;
    let writer = Writer::start(&device, OnLoss::Fail)?;
    writer.wait_for(REQUESTS_PER_STEP)?;
    kill_engine(cluster, volume, OTHER)?;
    writer.wait_for(REQUESTS_PER_STEP)?;
    // A restarted agent must rediscover the role of its engine.
    cluster.kill(&[OTHER])?;
    cluster.start_again(&[OTHER])?;
    writer.wait_for(REQUESTS_PER_STEP)?;
    cluster.run(cluster.client().send(calls::detach(&name, CLIENT, false)))?;
    wait_nodes(volume, &[OTHER])?;
    writer.wait_for(REQUESTS_PER_STEP)?;
    kill_engine(cluster, volume, OTHER)?;
    writer.wait_for(REQUESTS_PER_STEP)?;
    println!("device: longest wait {:?}", writer.max_latency());
    volume.verify_and_detach(OTHER, &device, writer.stop()?)
}

#[test]
fn two_writers_survive_relay_and_engine_failures_and_switchover() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "both", volume::SIZE, &["s1", "s2"])?;
        let client_medium = attach(cluster, volume, CLIENT)?;
        let other_medium = attach(cluster, volume, OTHER)?;
        wait_nodes(volume, &[CLIENT, OTHER])?;
        let mut other_history = volume.fill(&other_medium, SLOTS)?;
        volume.verify(&client_medium, &mut other_history)?;

        let one = Writer::resume(&client_medium, OnLoss::Reconnect, other_history)?;
        let upper_slots = History::new(SLOTS as u64, SLOTS);
        let other = Writer::resume(&other_medium, OnLoss::Reconnect, upper_slots)?;
        wait_both(&one, &other)?;

        // Fail the secondary's relay nodes: kill one, then pause the other.
        cluster.kill(&["s1"])?;
        wait_both(&one, &other)?;
        cluster.start_again(&["s1"])?;
        volume.wait_in_sync()?;
        check_no_reconnect(&other, "a storage node was killed")?;
        let relay = cluster.pid("s2").context("s2 is not running")?;
        process::pause(relay, &cluster.dir())?;
        wait_both(&one, &other)?;
        process::resume(relay, &cluster.dir())?;
        volume.wait_in_sync()?;
        check_no_reconnect(&other, "a storage node was paused")?;
        pause_primary_engine(cluster, volume)?;
        wait_both(&one, &other)?;
        check_no_reconnect(&other, "the primary engine was paused")?;
        kill_engine(cluster, volume, CLIENT)?;
        wait_both(&one, &other)?;
        check_no_reconnect(&other, "the primary engine was killed")?;
        kill_engine(cluster, volume, OTHER)?;
        wait_both(&one, &other)?;
        let reconnects = other.reconnects();
        ensure!(
            reconnects > 0,
            "no client had to reconnect after its engine was killed"
        );

        // Stop the primary's writer before the switchover. The secondary's writer keeps running.
        let client_history = one.stop()?;
        cluster.run(cluster.client().send(calls::detach(volume.name, CLIENT, false)))?;
        wait_nodes(volume, &[OTHER])?;
        other.wait_for(REQUESTS_PER_STEP)?;
        ensure!(
            other.reconnects() == reconnects,
            "the switchover disconnected a client"
        );
        println!("switchover: longest wait {:?}", other.max_latency());

        // Attach the first node again as a secondary, then forcibly detach the primary while it writes.
        let client_medium = attach(cluster, volume, CLIENT)?;
        wait_nodes(volume, &[OTHER, CLIENT])?;
        let one = Writer::resume(&client_medium, OnLoss::Fail, client_history)?;
        wait_both(&one, &other)?;
        let other_history = other.stop()?;
        let last = Writer::resume(&other_medium, OnLoss::End, other_history)?;
        last.wait_for(REQUESTS_PER_STEP)?;
        cluster.run(cluster.client().send(calls::detach(volume.name, OTHER, true)))?;
        let mut other_history = last.wait_disconnected()?;
        wait_nodes(volume, &[CLIENT])?;
        one.wait_for(REQUESTS_PER_STEP)?;
        check_no_reconnect(&one, "the primary was forcibly detached")?;
        let mut client_history = one.stop()?;
        volume.wait_in_sync()?;
        volume.verify(&client_medium, &mut client_history)?;
        volume.verify(&client_medium, &mut other_history)?;
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()?;
        volume.verify_replicas(&client_history)?;
        volume
            .verify_replicas(&other_history)
            .context("the other node's writes")
    })
}
