//! Replicas with corrupt files. One intact copy of a metadata page is enough, and an unreadable dirty map is
//! never treated as clean. An unusable replica reports the reason while the other replicas keep serving.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::objects::ReplicaState;
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::history::History;
use stor_tests::maps::{self, DIRTY, SUPERBLOCK};
use stor_tests::volume::Volume;
use stor_tests::wait;

const SIZE: u64 = 8 << 20;

/// Corrupts the replica on `s1`, given the paths of its data file and its metadata file.
type Corruption = fn(&Path, &Path) -> anyhow::Result<()>;

/// The expected result of a corruption.
enum Expected {
    /// The replica works normally.
    Healthy,
    /// The whole replica is treated as dirty and is repaired.
    Repaired,
    /// The replica is marked as failed, and its reason contains this text.
    Failed(&'static str),
}

const CASES: [(&str, Corruption, Expected); 9] = [
    (
        "superblock-a",
        |_, meta| maps::corrupt(meta, SUPERBLOCK[0]),
        Expected::Healthy,
    ),
    (
        "superblock-b",
        |_, meta| maps::corrupt(meta, SUPERBLOCK[1]),
        Expected::Healthy,
    ),
    (
        "superblock",
        |_, meta| {
            maps::corrupt(meta, SUPERBLOCK[0])?;
            maps::corrupt(meta, SUPERBLOCK[1])
        },
        Expected::Failed("superblock"),
    ),
    (
        "map-a",
        |_, meta| maps::corrupt(meta, DIRTY[0]),
        Expected::Healthy,
    ),
    (
        "map-b",
        |_, meta| maps::corrupt(meta, DIRTY[1]),
        Expected::Healthy,
    ),
    (
        "map",
        |_, meta| {
            maps::corrupt(meta, DIRTY[0])?;
            maps::corrupt(meta, DIRTY[1])
        },
        Expected::Repaired,
    ),
    (
        "newer",
        |_, meta| {
            let first = maps::set_version(meta, SUPERBLOCK[0], 99)?;
            let second = maps::set_version(meta, SUPERBLOCK[1], 99)?;
            ensure!(first || second, "no superblock was ever written");
            Ok(())
        },
        Expected::Failed("99"),
    ),
    (
        "cut-off",
        |data, _| {
            let file = fs::File::options().write(true).open(data)?;
            Ok(file.set_len(SIZE / 2)?)
        },
        Expected::Failed("the file was truncated"),
    ),
    (
        "no-data",
        |data, _| Ok(fs::rename(data, data.with_extension("away"))?),
        Expected::Failed("r"),
    ),
];

/// Keeps failed replicas in place, so that their reports can be checked.
fn disable_rebuilds(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kill(&["c1"])?;
    cluster.start_one("c1", &[("STOR_REPLACE_AFTER", "0")])?;
    cluster.wait_healthy()
}

/// Creates a volume for each name, writes data to it and detaches it.
fn prepare(cluster: &Cluster, names: &[&'static str]) -> anyhow::Result<BTreeMap<&'static str, History>> {
    let mut histories = BTreeMap::new();
    for name in names {
        let volume = Volume::create(cluster, name, SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        histories.insert(*name, volume.fill(&medium, 300)?);
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()?;
    }
    Ok(histories)
}

fn check_serving(volume: Volume<'_>, history: &History, expected: &Expected) -> anyhow::Result<()> {
    if let Expected::Failed(word) = expected {
        let label = format!("{} reports why its replica on s1 failed", volume.name);
        let reason = wait::that(wait::LONG, &label, || {
            let info = volume.get()?;
            let replica = info.replicas.into_iter().find(|r| r.node == "s1");
            let replica = replica.context("the volume has no replica on s1")?;
            Ok(
                if replica.state == ReplicaState::Failed && replica.reason.contains(word) {
                    Ok(replica.reason)
                } else {
                    Err(format!("{replica:?}"))
                },
            )
        })?;
        println!("{}: {reason}", volume.name);
    }
    let medium = volume.attach_socket()?;
    match expected {
        Expected::Healthy => volume.verify_and_detach(CLIENT, &medium, history.clone()),
        Expected::Repaired => {
            wait::that(wait::LONG, "the whole volume is repaired", || {
                let counters = volume.attachment(CLIENT)?.counters;
                let copied = counters.repaired_bytes + counters.resynced_bytes;
                Ok(if copied >= SIZE {
                    Ok(())
                } else {
                    Err(format!("{counters:?}"))
                })
            })?;
            volume.verify_and_detach(CLIENT, &medium, history.clone())
        }
        Expected::Failed(_) => {
            volume.verify(&medium, &mut history.clone())?;
            volume.detach(CLIENT)
        }
    }
}

/// Checks that corruption which the replica tolerates is still reported: in the satellite's log, and in
/// exactly one event.
fn check_reported(cluster: &Cluster, name: &str, expected: &Expected) -> anyhow::Result<()> {
    if let Expected::Failed(_) = expected {
        return Ok(());
    }
    let object = format!("volume/{name}");
    let event = wait::that(wait::LONG, &format!("there is a repair event for {name}"), || {
        let events = cluster.run(cluster.client().events(0))?;
        let mut matching = events
            .into_iter()
            .filter(|event| event.object == object && event.kind == "replica-mended");
        let first = matching.next().ok_or_else(|| "no event".to_owned());
        ensure!(matching.next().is_none(), "the repair event was recorded twice");
        Ok(first)
    })?;
    println!("{}", event.message);
    let page_kind = if name.starts_with("superblock") {
        "superblock"
    } else {
        "map"
    };
    for word in ["node s1", page_kind, ".meta"] {
        ensure!(
            event.message.contains(word),
            "the event does not mention {word}: {}",
            event.message
        );
    }
    wait::until(wait::LONG, "the log of s1 reports the corruption", || {
        Ok(cluster.log("s1").lines().any(|line| {
            line.contains("a page of the replica's metadata is corrupt") && line.contains(page_kind)
        }))
    })
}

/// Checks that the commands suggested for an unrecoverable replica do replace it.
fn check_replacement(cluster: &Cluster, name: &str, history: &History) -> anyhow::Result<()> {
    let volume = Volume::of(cluster, name);
    let info = volume.get()?;
    let replica = info.replicas.iter().find(|replica| replica.node == "s1");
    let replica = replica.context("the volume has no replica on s1")?;
    let id = replica.id.to_string();
    let remove = ["replica", "remove", name, "--id", &id];
    ensure!(
        replica.reason.contains(&format!("storctl {}", remove.join(" "))),
        "{}",
        replica.reason
    );
    let status = cluster.status()?.context("no controller responds")?;
    let check = status
        .checks
        .iter()
        .find(|check| check.code == "VOLUME_DEGRADED" && check.objects.contains(&format!("volume/{name}")));
    let remedy = &check.with_context(|| format!("{:?}", status.checks))?.remedy;
    ensure!(remedy.contains("storctl replica remove"), "{remedy}");
    for args in [&remove[..], &["replica", "add", name]] {
        let (exit, stdout, stderr) = cluster.storctl(&[args, &["--yes"][..]].concat())?;
        ensure!(
            exit == 0,
            "storctl {}: exit status {exit}\n{stdout}{stderr}",
            args.join(" ")
        );
    }
    volume.wait_in_sync()?;
    let medium = volume.attach_socket()?;
    volume.verify_and_detach(CLIENT, &medium, history.clone())
}

#[test]
fn corrupt_metadata_is_detected_and_loses_no_acknowledged_write() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        disable_rebuilds(cluster)?;
        let names: Vec<&'static str> = CASES.iter().map(|(name, ..)| *name).collect();
        let histories = prepare(cluster, &names)?;
        let files: BTreeMap<&str, _> = names
            .iter()
            .map(|name| Ok((*name, Volume::of(cluster, name).files("s1")?)))
            .collect::<anyhow::Result<_>>()?;
        cluster.kill(&["s1"])?;
        for (name, corrupt, _) in &CASES {
            let (data, meta) = &files[name];
            corrupt(data, meta).with_context(|| format!("cannot corrupt {name}"))?;
        }
        cluster.start_again(&["s1"])?;
        cluster.wait_node("s1", stor_api::objects::NodeState::Online)?;
        let mut failures = Vec::new();
        for (name, _, expected) in &CASES {
            let volume = Volume::of(cluster, name);
            let result = check_reported(cluster, name, expected)
                .and_then(|()| check_serving(volume, &histories[name], expected));
            if let Err(error) = result {
                failures.push(format!("{name}: {error:#}"));
            }
        }
        // The satellite has kept retrying the failed replicas, but must log each failure only once.
        let failed = CASES
            .iter()
            .filter(|(.., expected)| matches!(expected, Expected::Failed(_)));
        let log = cluster.wait_logged("s1", "cannot serve the replica", failed.clone().count())?;
        for (name, ..) in failed {
            let id = Volume::of(cluster, name).get()?.id;
            let lines = log.lines().filter(|line| line.contains(&id));
            let count = lines
                .filter(|line| line.contains("cannot serve the replica"))
                .count();
            if count != 1 {
                failures.push(format!(
                    "{name}: the replica failure was logged {count} times, expected once"
                ));
            }
        }
        if let Err(error) = check_replacement(cluster, "superblock", &histories["superblock"]) {
            failures.push(format!("cannot replace the failed replica: {error:#}"));
        }
        ensure!(
            failures.is_empty(),
            "{} of {} cases failed:\n{}",
            failures.len(),
            CASES.len(),
            failures.join("\n")
        );
        Ok(())
    })
}

#[test]
fn volume_is_not_served_until_a_valid_superblock_is_restored() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        disable_rebuilds(cluster)?;
        let histories = prepare(cluster, &["db1"])?;
        let volume = Volume::of(cluster, "db1");
        let mut saved = Vec::new();
        for node in ["s1", "s2"] {
            let (_, meta) = volume.files(node)?;
            cluster.kill(&[node])?;
            saved.push((node, meta.clone(), maps::superblocks(&meta)?));
            maps::corrupt(&meta, SUPERBLOCK[0])?;
            maps::corrupt(&meta, SUPERBLOCK[1])?;
            cluster.start_again(&[node])?;
        }
        let reason = volume.check_not_served(CLIENT, Duration::from_secs(6))?;
        println!("not served: {reason}");
        ensure!(
            reason.contains("superblock"),
            "the reason does not mention the superblock: {reason}"
        );
        for (node, meta, superblocks) in saved {
            cluster.kill(&[node])?;
            maps::restore(&meta, &superblocks)?;
            cluster.start_again(&[node])?;
        }
        let medium = volume.medium(&volume.attach(CLIENT, "socket", false)?)?;
        volume.verify_and_detach(CLIENT, &medium, histories["db1"].clone())?;
        check_flipped_bit_is_detected(volume, &histories["db1"])
    })
}

/// Self-test of the replica comparison that other tests rely on: it must detect a single flipped bit.
fn check_flipped_bit_is_detected(volume: Volume<'_>, history: &History) -> anyhow::Result<()> {
    let (data, _) = volume.files("s2")?;
    let file = fs::File::options().read(true).write(true).open(data)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, 5000)?;
    file.write_all_at(&[byte[0] ^ 1], 5000)?;
    ensure!(
        volume.check_replicas_identical().is_err(),
        "the comparison did not detect that the replicas differ"
    );
    ensure!(
        volume.verify_replicas(history).is_err(),
        "the content check did not detect the corrupt replica"
    );
    Ok(())
}
