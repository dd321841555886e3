//! One volume on two nodes, both writing: whoever dies between them or is told to go, nothing is lost, and clients of the other node
//! notice nothing but a pause.
//= docs/replication.md#H5

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use stor_api::objects::{AttachmentRole, AttachmentSpec, AttachmentState};
use stor_replication::ids::{ConfigSeq, Epoch, OpId, ReplicaId, View, VolumeId};
use stor_replication::wire::{Header, Kind, Status};
use stor_tests::block::{self, BLOCK};
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::history::History;
use stor_tests::medium::Medium;
use stor_tests::registers::Crowd;
use stor_tests::stranger::{Stranger, right_of};
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, SLOTS, Writer};
use stor_tests::{process, skip, wait};

use super::migration;

/// The other node: it has no replica, and `k1` can't be reached from it but by those that do.
pub(crate) const OTHER: &str = "s3";
/// A slot that no writer has.
const BESIDE: u64 = 8192;
/// An engine that nobody keeps has ended by then.
const TO_END: Duration = Duration::from_millis(500);
/// Requests between two faults.
const SOME: u64 = 200;

pub(crate) fn attach(cluster: &Cluster, volume: Volume<'_>, node: &str) -> anyhow::Result<Medium> {
    let spec = AttachmentSpec {
        shared: true,
        ..volume::wish(node, "socket", false)
    };
    cluster.run(cluster.client().attach(volume.name, &spec))?;
    volume.medium(&volume.wait_attached(node)?)
}

/// Waits until exactly these nodes have it, the first as the serving one.
pub(crate) fn wait_nodes(volume: Volume<'_>, nodes: &[&str]) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("{} is on {nodes:?}", volume.name), || {
        let is = volume.shown()?.attachments;
        let names: Vec<_> = is.iter().map(|one| one.node.as_str()).collect();
        let serves = is
            .first()
            .is_none_or(|first| first.role == AttachmentRole::Serving);
        Ok(if names == nodes && serves {
            Ok(())
        } else {
            Err(format!("{is:?}"))
        })
    })
}

fn kill_engine(cluster: &Cluster, volume: Volume<'_>, node: &str) -> anyhow::Result<()> {
    let before = volume.engine(node)?;
    process::kill(before, &cluster.dir())?;
    wait::that(wait::LONG, "there is another engine", || {
        Ok(match volume.engine(node) {
            Ok(now) if now != before => Ok(()),
            other => Err(format!("{other:?}")),
        })
    })
}

/// The other node's attachment says for whom its I/O waits.
fn serving_engine_stops(cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    let engine = volume.engine(CLIENT)?;
    process::pause(engine, &cluster.dir())?;
    wait::that(wait::LONG, "the other attachment says that it waits", || {
        let is = volume.attachment(OTHER)?;
        let told = is.state == AttachmentState::Suspended && is.reason.contains(CLIENT);
        Ok(if told { Ok(()) } else { Err(format!("{is:?}")) })
    })?;
    process::resume(engine, &cluster.dir())
}

/// Both go on.
fn both(one: &Writer, other: &Writer) -> anyhow::Result<()> {
    one.wait_for(SOME)?;
    other.wait_for(SOME)
}

/// Clients of a node that only has a pause.
fn unharmed(writer: &Writer, while_: &str) -> anyhow::Result<()> {
    println!("{while_}: longest wait {:?}", writer.longest());
    ensure!(writer.reconnects() == 0, "a connection was lost while {while_}");
    Ok(())
}

/// Speaks for the other node, whose engine is stopped meanwhile.
fn asked_again_it_is_not_done_again(cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "once", volume::SIZE, &["s1", "s2"])?;
    let here = attach(cluster, volume, CLIENT)?;
    attach(cluster, volume, OTHER)?;
    let engine = volume.engine(OTHER)?;
    process::pause(engine, &cluster.dir())?;
    // A later process than that one.
    let session = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos())?;
    let id = VolumeId(volume.shown()?.id.parse()?);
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
        offset: BESIDE * BLOCK as u64,
        length,
        status: Status::Ok,
    };
    let (theirs, ours) = (
        right_of(&cluster.dir().join(OTHER), &volume)?,
        right_of(&cluster.dir().join(CLIENT), &volume)?,
    );
    // Neither right is good for what the other one is for.
    for (papers, kind, right) in [(OTHER, Kind::Open, &theirs), (CLIENT, Kind::Guest, &ours)] {
        let mut peer = Stranger::connect(cluster, "s1", &cluster.dir().join(papers), false)?;
        let answer = peer.ask(&header(kind, 1, 0), right)?;
        ensure!(
            answer.is_some_and(|answer| answer.status == Status::NotAuthorised),
            "{kind:?}: {answer:?}"
        );
    }
    let come = |by: &str, session, attempt| {
        let mut peer = Stranger::connect(cluster, by, &cluster.dir().join(OTHER), false)?;
        let guest = Header {
            offset: session,
            ..header(Kind::Guest, attempt, 0)
        };
        let answer = peer.ask(&guest, &theirs)?;
        anyhow::Ok((peer, answer.map(|answer| answer.status)))
    };
    let (first, second) = (block::fill(BESIDE, 1), block::fill(BESIDE, 2));
    let write = header(Kind::Write, 1, u32::try_from(BLOCK)?);
    let (mut peer, answer) = come("s1", session, 1)?;
    ensure!(answer == Some(Status::Ok), "{answer:?}");
    let done = |answer: Option<Header>| answer.is_some_and(|answer| answer.status == Status::Ok);
    ensure!(done(peer.ask(&write, &first)?), "a guest can't write");
    let mut open = here.open()?;
    open.write(BESIDE * BLOCK as u64, &second)?;
    // As if the answer had been lost.
    let (mut again, answer) = come("s2", session, 2)?;
    ensure!(answer == Some(Status::Ok), "{answer:?}");
    // The last word of a process that is dead comes late.
    let (_, answer) = come("s1", session - 1, 9)?;
    ensure!(
        answer == Some(Status::NotOpen),
        "a dead process is let in: {answer:?}"
    );
    ensure!(done(again.ask(&write, &first)?), "it is not answered");
    let late = peer.ask(&header(Kind::Write, 2, u32::try_from(BLOCK)?), &first);
    ensure!(
        !late.is_ok_and(done),
        "the connection before it is still good for something"
    );
    // That answer is lost as well, and the engine is to end.
    drop((again, open));
    cluster.run(cluster.client().detach(volume.name, CLIENT, false))?;
    std::thread::sleep(TO_END);
    let (mut last, answer) = come("s1", session, 3)?;
    ensure!(
        answer == Some(Status::Ok),
        "an engine that ends keeps what it has done to itself: {answer:?}"
    );
    ensure!(done(last.ask(&write, &first)?), "it is not answered at the end");
    let mut known = header(Kind::Ping, 0, 0);
    known.view.config = ConfigSeq(2);
    last.ask(&known, &[])?;
    process::kill(engine, &cluster.dir())?;
    wait_nodes(volume, &[OTHER])?;
    let mut bytes = vec![0; BLOCK];
    let there = volume.medium(&volume.wait_attached(OTHER)?)?;
    there.open()?.read(BESIDE * BLOCK as u64, &mut bytes)?;
    ensure!(
        bytes == second,
        "what was answered was done again, over a newer write"
    );
    volume.detach(OTHER)
}

/// A node that was cut off may still write as long as the serving engine has not heard of it.
//= docs/replication.md#H7
fn who_is_cut_off_is_listed_until_it_is(cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "cut", volume::SIZE, &["s1", "s2"])?;
    attach(cluster, volume, CLIENT)?;
    attach(cluster, volume, OTHER)?;
    let engine = volume.engine(CLIENT)?;
    process::pause(engine, &cluster.dir())?;
    cluster.run(cluster.client().detach(volume.name, OTHER, true))?;
    let is = volume.attachment(OTHER)?;
    ensure!(
        is.state == AttachmentState::Detaching && is.reason.contains(CLIENT),
        "{is:?}"
    );
    process::resume(engine, &cluster.dir())?;
    wait_nodes(volume, &[CLIENT])?;
    // Both are to go, and one of them has it while it goes.
    attach(cluster, volume, OTHER)?;
    let begun = Instant::now();
    for node in [CLIENT, OTHER] {
        cluster.run(cluster.client().detach(volume.name, node, false))?;
    }
    wait_nodes(volume, &[])?;
    println!("detached from both nodes: {:?}", begun.elapsed());
    volume.copies_are_equal()
}

/// A third node, which may only read, comes and goes.
fn a_reader_can_not_write(cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    const READER: &str = "s1";
    let spec = AttachmentSpec {
        shared: true,
        read_only: true,
        ..volume::wish(READER, "socket", false)
    };
    cluster.run(cluster.client().attach(volume.name, &spec))?;
    let mut open = volume.medium(&volume.wait_attached(READER)?)?.open()?;
    let mut bytes = vec![0; BLOCK];
    open.read(0, &mut bytes)?;
    ensure!(open.write(0, &bytes).is_err(), "a reader has written");
    cluster.run(cluster.client().detach(volume.name, READER, false))?;
    wait_nodes(volume, &[CLIENT, OTHER])
}

/// Clients of both nodes read and write the same blocks; all they see has to be one history.
fn one_history(cluster: &Cluster) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "fought", volume::SIZE, &["s1", "s2"])?;
    let crowd = Crowd::new(1, volume::SIZE);
    crowd.serve(&attach(cluster, volume, CLIENT)?)?;
    let there = attach(cluster, volume, OTHER)?;
    crowd.serve_beside(&there)?;
    a_reader_can_not_write(cluster, volume)?;
    crowd.wait_for(10 * SOME)?;
    cluster.kill(&["s2"])?;
    crowd.wait_for(10 * SOME)?;
    cluster.start_again(&["s2"])?;
    crowd.wait_for(10 * SOME)?;
    crowd.dismiss_first();
    cluster.run(cluster.client().detach(volume.name, CLIENT, false))?;
    wait_nodes(volume, &[OTHER])?;
    crowd.wait_for(10 * SOME)?;
    let mut done = crowd.stop()?;
    ensure!(done.reconnects == 0, "{} connections were lost", done.reconnects);
    let mut open = there.open()?;
    crowd.read_all(&mut done.record, u16::MAX, |offset, into| {
        Ok(open.read(offset, into)?)
    })?;
    println!(
        "{} requests answered, longest wait {:?}",
        done.answered, done.longest
    );
    done.record.check(&cluster.scratch().join("history"))?;
    volume.wait_in_sync()?;
    volume.detach(OTHER)?;
    volume.copies_are_equal()
}

#[test]
fn one_history_a_live_migration_and_devices_that_stay() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        one_history(cluster)?;
        asked_again_it_is_not_done_again(cluster)?;
        who_is_cut_off_is_listed_until_it_is(cluster)?;
        migration::a_guest_moves(cluster)?;
        if let Some(missing) = skip::without_lasting_devices(cluster, OTHER, "fuse")? {
            skip::skipped("a device that is handed a volume", &missing);
            return Ok(());
        }
        a_device_stays(cluster)
    })
}

fn a_device_stays(cluster: &Cluster) -> anyhow::Result<()> {
    // Devices of all clusters of a machine are in one directory.
    let name = format!("h{}", std::process::id());
    let volume = Volume::create(cluster, &name, volume::SIZE, &["s1", "s2"])?;
    attach(cluster, volume, CLIENT)?;
    let spec = AttachmentSpec {
        shared: true,
        ..volume::wish(OTHER, "fuse", false)
    };
    cluster.run(cluster.client().attach(&name, &spec))?;
    let device = volume.medium(&volume.wait_attached(OTHER)?)?;
    let writer = Writer::start(&device, OnLoss::Fail)?;
    writer.wait_for(SOME)?;
    kill_engine(cluster, volume, OTHER)?;
    writer.wait_for(SOME)?;
    // An agent that starts anew finds out what its engine is.
    cluster.kill(&[OTHER])?;
    cluster.start_again(&[OTHER])?;
    writer.wait_for(SOME)?;
    cluster.run(cluster.client().detach(&name, CLIENT, false))?;
    wait_nodes(volume, &[OTHER])?;
    writer.wait_for(SOME)?;
    kill_engine(cluster, volume, OTHER)?;
    writer.wait_for(SOME)?;
    println!("a device: longest wait {:?}", writer.longest());
    volume.closes_well(OTHER, &device, writer.stop()?)
}

#[test]
fn two_nodes_write_while_all_between_them_dies_and_it_is_handed_over() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "both", volume::SIZE, &["s1", "s2"])?;
        let here = attach(cluster, volume, CLIENT)?;
        let there = attach(cluster, volume, OTHER)?;
        wait_nodes(volume, &[CLIENT, OTHER])?;
        let mut theirs = volume.fill(&there, SLOTS)?;
        volume.holds(&here, &mut theirs)?;

        let one = Writer::go_on(&here, OnLoss::Reconnect, theirs)?;
        let beside = History::new(SLOTS as u64, SLOTS);
        let other = Writer::go_on(&there, OnLoss::Reconnect, beside)?;
        both(&one, &other)?;

        // The nodes by which its requests go: one dies, and then the other falls silent.
        cluster.kill(&["s1"])?;
        both(&one, &other)?;
        cluster.start_again(&["s1"])?;
        volume.wait_in_sync()?;
        unharmed(&other, "a storage node was killed")?;
        let relay = cluster.pid("s2").context("s2 does not run")?;
        process::pause(relay, &cluster.dir())?;
        both(&one, &other)?;
        process::resume(relay, &cluster.dir())?;
        volume.wait_in_sync()?;
        unharmed(&other, "a storage node was stopped")?;
        serving_engine_stops(cluster, volume)?;
        both(&one, &other)?;
        unharmed(&other, "the serving engine was stopped")?;
        kill_engine(cluster, volume, CLIENT)?;
        both(&one, &other)?;
        unharmed(&other, "the serving engine was killed")?;
        kill_engine(cluster, volume, OTHER)?;
        both(&one, &other)?;
        let cut = other.reconnects();
        ensure!(cut > 0, "nobody noticed that his engine was killed");

        // Its clients here go first; that of the other node writes all the time.
        let ours = one.stop()?;
        cluster.run(cluster.client().detach(volume.name, CLIENT, false))?;
        wait_nodes(volume, &[OTHER])?;
        other.wait_for(SOME)?;
        ensure!(other.reconnects() == cut, "the hand-over cut a client off");
        println!("hand-over: longest wait {:?}", other.longest());

        // Back as a guest; then whoever serves is taken for dead, while he writes.
        let here = attach(cluster, volume, CLIENT)?;
        wait_nodes(volume, &[OTHER, CLIENT])?;
        let one = Writer::go_on(&here, OnLoss::Fail, ours)?;
        both(&one, &other)?;
        let theirs = other.stop()?;
        let last = Writer::go_on(&there, OnLoss::End, theirs)?;
        last.wait_for(SOME)?;
        cluster.run(cluster.client().detach(volume.name, OTHER, true))?;
        let mut theirs = last.ended()?;
        wait_nodes(volume, &[CLIENT])?;
        one.wait_for(SOME)?;
        unharmed(&one, "the serving node was taken for dead")?;
        let mut ours = one.stop()?;
        volume.wait_in_sync()?;
        volume.holds(&here, &mut ours)?;
        volume.holds(&here, &mut theirs)?;
        volume.detach(CLIENT)?;
        volume.copies_are_equal()?;
        volume.copies_hold(&ours)?;
        volume.copies_hold(&theirs).context("the other node's writes")
    })
}
