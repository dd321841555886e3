//! Pools on a file system that can't share blocks: a snapshot is begun while writes are held, and copied behind them.

use anyhow::ensure;
use stor_api::objects::{SnapshotCopy, SnapshotState};
use stor_tests::cluster::{CLIENT, Cluster, Setup};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{reflink, skip, wait};

use super::anew::is_on;
use super::copies::{ask, decided, equal, nothing_leaks, run, under_load};
use super::restored;

#[test]
fn where_blocks_can_not_be_shared_they_are_copied_behind_the_writes() -> anyhow::Result<()> {
    if let Some(missing) = reflink::EXT4.missing() {
        skip::skipped(
            "where_blocks_can_not_be_shared_they_are_copied_behind_the_writes",
            &missing,
        );
        return Ok(());
    }
    let mut cluster = Cluster::start_prepared(Setup::ONE_CONTROLLER, |dir| {
        Cluster::prepare_points(dir)?;
        reflink::EXT4.mount(dir)
    })?;
    let done = all(&mut cluster).and_then(|()| cluster.leaves_nothing());
    if done.is_err() {
        cluster.keep_logs();
    }
    done
}

fn all(cluster: &mut Cluster) -> anyhow::Result<()> {
    let said = run(cluster, &["pool", "list"])?;
    ensure!(said.contains("copy"), "{said}");
    under_load(cluster, 3)?;
    restored::story(cluster)?;
    half_a_copy_is_void(cluster)
}

/// While a node has not finished its copy, it is shown how far that is.
fn progress_is_told(cluster: &Cluster) -> anyhow::Result<()> {
    let is_told = || {
        wait::that(wait::LONG, "it is told how far the copy is", || {
            let one = cluster.run(cluster.client().snapshot("db1", "slow"))?;
            let far = |copy: &SnapshotCopy| copy.node == "s2" && copy.copied_bytes > Some(0);
            let said = run(cluster, &["snapshot", "describe", "db1@slow"])?;
            let shown = |line: &str| line.starts_with("s2") && line.contains("copying") && line.contains('%');
            let told = one.copies.iter().any(far) && said.lines().any(shown);
            Ok(if told { Ok(()) } else { Err(said) })
        })
    };
    cluster.hold_at("s2", "copy-flushed", || ask(cluster, &["db1"], "slow"), is_told)?;
    is_on(cluster, "db1", "slow", &["s1", "s2"]).map(drop)
}

/// Its node dies before the copy is whole: what there is of it goes, and another is made of the one that is.
fn half_a_copy_is_void(cluster: &mut Cluster) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
    let medium = volume.attach_socket()?;
    let before = volume.fill(&medium, 4096)?;
    let writer = Writer::go_on(&medium, OnLoss::Fail, before)?;
    writer.wait_for(100)?;
    // Whoever asks for one is told what it costs.
    let (status, said, told) = cluster.storctl(&["snapshot", "create", "db1@told"])?;
    ensure!(status == 0, "{status}: {said}{told}");
    for part in [
        "no shared blocks in pool sp01 on s1 (",
        "sp01 on s2 (",
        "all that is used is copied",
    ] {
        ensure!(told.contains(part), "{part:?} is not in {told:?}");
    }
    progress_is_told(cluster)?;
    let mut ready = None;
    for _ in 0..5 {
        cluster.die_at("s2", "copy-filled")?;
        ask(cluster, &["db1"], "half")?;
        wait::until(wait::LONG, "the node dies", || Ok(cluster.pid("s2").is_none()))?;
        ensure!(cluster.has_died("s2")?);
        cluster.start_again(&["s2"])?;
        let one = decided(cluster, "db1", "half")?;
        volume.wait_in_sync()?;
        if one.state == SnapshotState::Ready {
            ready = Some(one);
            break;
        }
        // It died before the other replica had begun: then there is none, and it is asked for again.
        println!("{}", one.reason);
    }
    ensure!(ready.is_some(), "it never outlived the node");
    let one = is_on(cluster, "db1", "half", &["s1", "s2"])?;
    equal(cluster, &one)?;
    // If no node finishes its copy, there is none.
    for node in ["s1", "s2"] {
        cluster.die_at(node, "copy-filled")?;
    }
    ask(cluster, &["db1"], "never")?;
    for node in ["s1", "s2"] {
        wait::until(wait::LONG, "the node dies", || Ok(cluster.pid(node).is_none()))?;
        ensure!(cluster.has_died(node)?);
    }
    cluster.start_again(&["s1", "s2"])?;
    let one = decided(cluster, "db1", "never")?;
    println!("{}", one.reason);
    ensure!(one.state == SnapshotState::Failed, "{one:?}");
    volume.wait_attached(CLIENT)?;
    volume.wait_in_sync()?;
    let history = writer.stop()?;
    volume.closes_well(CLIENT, &medium, history)?;
    nothing_leaks(cluster)
}
