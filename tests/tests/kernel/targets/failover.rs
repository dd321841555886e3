//! Changes of the gateway under load.

use anyhow::{Context as _, ensure};
use stor_api::objects::TargetState;
use stor_tests::cluster::{POOL, STORAGE, machine_of};
use stor_tests::network::{Cut, Traffic};
use stor_tests::vm::Kernel;
use stor_tests::volume::Volume;

use super::initiator::{PROTOCOLS, Protocol};
use super::load::{Load, Written};
use super::rig::{self, GATEWAYS, Rig};

/// An event that takes both targets from the first gateway to the second, and leaves the first as the standby.
type Event = fn(&mut Rig<'_>, &str, &str) -> anyhow::Result<[Written; 2]>;

fn planned_move(rig: &mut Rig<'_>, from: &str, to: &str) -> anyhow::Result<[Written; 2]> {
    let load = Load::start(rig)?;
    for Protocol { name, .. } in PROTOCOLS {
        rig.cluster
            .storctl_line(&format!("target move {name} --to {to}"))?;
    }
    rig.wait_standby(from)?;
    load.verify(rig)
}

fn drain(rig: &mut Rig<'_>, from: &str, to: &str) -> anyhow::Result<[Written; 2]> {
    let load = Load::start(rig)?;
    rig.cluster.storctl_line(&format!("node drain {from}"))?;
    for protocol in PROTOCOLS {
        let target = rig.target(protocol)?;
        ensure!(
            target.state == TargetState::Serving && target.gateway.as_deref() == Some(to),
            "the drain has returned early: {target:?}"
        );
    }
    rig.cluster.storctl_line(&format!("node undrain {from}"))?;
    rig.wait_standby(from)?;
    load.verify(rig)
}

/// The gateway then boots with a stored desired state that still has the targets.
fn power_cut(rig: &mut Rig<'_>, from: &str, to: &str) -> anyhow::Result<[Written; 2]> {
    let load = Load::start(rig)?;
    rig.cut_power(from)?;
    rig.wait_serving(to)?;
    let written = load.verify(rig)?;
    let load = Load::start(rig)?;
    rig.boot(from)?;
    rig.wait_standby(from)?;
    load.verify(rig)?;
    Ok(written)
}

/// The gateway holds one of three replicas of each volume, as in a cluster of three machines. It needs a pool.
fn power_cut_with_replica(rig: &mut Rig<'_>, from: &str, to: &str) -> anyhow::Result<[Written; 2]> {
    for Protocol { name, .. } in PROTOCOLS {
        rig.cluster
            .storctl_line(&format!("replica add {name} --node {from}"))?;
        Volume::of(rig.cluster, name).wait_membership(from, true)?;
    }
    let written = power_cut(rig, from, to)?;
    for Protocol { name, .. } in PROTOCOLS {
        Volume::of(rig.cluster, name).wait_in_sync()?;
        rig.cluster
            .storctl_line(&format!("replica remove {name} --node {from} --yes"))?;
    }
    Ok(written)
}

/// The kernel and the engines keep running, so the initiators could receive the errors of a fenced device.
fn dead_agent(rig: &mut Rig<'_>, from: &str, to: &str) -> anyhow::Result<[Written; 2]> {
    let load = Load::start(rig)?;
    rig.stop_agent(from, "KILL")?;
    rig.wait_serving(to)?;
    for protocol in PROTOCOLS {
        rig.wait_for(
            from,
            &format!("! ip address | grep -F {}/", rig.address(protocol)?),
        )?;
    }
    let written = load.verify(rig)?;
    rig.start_agent(from)?;
    rig.wait_standby(from)?;
    Ok(written)
}

/// The gateway freezes with writes in its engines, and resumes after their blocks have been overwritten.
fn frozen_gateway(rig: &mut Rig<'_>, from: &str, to: &str) -> anyhow::Result<[Written; 2]> {
    let network = rig.cluster.network()?;
    let old = Load::start(rig)?;
    let cut = network.cut(
        STORAGE
            .map(|node| Cut::between(from, &machine_of(node), Traffic::Data))
            .into(),
    )?;
    rig.wait_for(
        from,
        "awk '$2 { busy++ } END { exit busy != 2 }' /sys/block/*[0-9]/inflight",
    )?;
    rig.vm(from)?.freeze()?;
    network.heal(cut)?;
    rig.wait_serving(to)?;
    let written = old.verify(rig)?;

    let new = Load::start(rig)?;
    new.wait_past(rig, written[0].bytes.max(written[1].bytes))?;
    rig.vm(from)?.resume()?;
    rig.wait_standby(from)?;
    new.verify(rig)?;
    Ok(written)
}

fn restart_agent(rig: &mut Rig<'_>, gateway: &str) -> anyhow::Result<()> {
    let load = Load::start(rig)?;
    for signal in ["TERM", "KILL"] {
        rig.stop_agent(gateway, signal)?;
        rig.start_agent(gateway)?;
        // This command waits for the new agent to apply it.
        for Protocol { name, initiator, .. } in PROTOCOLS {
            let change = if signal == "TERM" { "allow" } else { "disallow" };
            rig.cluster
                .storctl_line(&format!("target set {name} --{change} {initiator}2"))?;
        }
        rig.wait_serving(gateway)?;
    }
    load.verify(rig).map(drop)
}

/// Runs each event `rounds` times, starting from `g1`, and prints the longest write of each round and
/// protocol as `pause<TAB>PROTOCOL-EVENT<TAB>SECONDS`.
fn run_events(rig: &mut Rig<'_>, rounds: usize, events: &[(&str, Event)]) -> anyhow::Result<()> {
    let [mut from, mut to] = GATEWAYS;
    // The test harness may have started a line.
    println!();
    for (name, event) in events {
        for _ in 0..rounds {
            let written = event(rig, from, to).with_context(|| format!("{name}, from {from} to {to}"))?;
            for (protocol, written) in ["iscsi", "nvme"].into_iter().zip(written) {
                let seconds = written.longest_write.as_secs_f64();
                println!("pause\t{protocol}-{name}\t{seconds:.1}");
            }
            rig.wait_serving(to)?;
            for protocol in PROTOCOLS {
                Volume::of(rig.cluster, protocol.name).wait_in_sync()?;
            }
            (from, to) = (to, from);
        }
    }
    Ok(())
}

#[test]
fn initiators_keep_their_data_through_every_change_of_gateway() -> anyhow::Result<()> {
    rig::with(Kernel::complete(), |rig| {
        rig.create_targets()?;
        rig.connect()?;
        restart_agent(rig, "g1").context("agent restart")?;
        run_events(rig, 1, &[("move", planned_move), ("dead", power_cut)])?;
        run_events(rig, 2, &[("drain", drain)])?;
        // Two rounds fence both an nbd and a ublk device. The freeze is last, so that a stale write to a single
        // replica would remain for the comparison.
        run_events(rig, 2, &[("dead-agent", dead_agent), ("frozen", frozen_gateway)])?;
        let log = rig.cluster.storctl_line("event list --limit 0 -o json")?;
        ensure!(
            log.contains("target-failed-over"),
            "no event reports a failover: {log}"
        );
        rig.delete_targets()?;
        let identical =
            |protocol: &Protocol| Volume::of(rig.cluster, protocol.name).check_replicas_identical();
        PROTOCOLS.iter().try_for_each(identical)
    })
}

#[test]
fn no_acknowledged_write_is_lost_when_the_gateway_and_all_replicas_lose_power() -> anyhow::Result<()> {
    rig::with(Kernel::complete(), |rig| {
        rig.create_targets()?;
        rig.connect()?;
        let [from, to] = GATEWAYS;
        let load = Load::start(rig)?;
        rig.cut_power(from)?;
        rig.cluster.cut_power_of_disks()?;
        rig.wait_serving(to)?;
        load.verify(rig).map(drop)
    })
}

#[test]
#[ignore = "a benchmark, which bench/targets runs"]
fn pauses() -> anyhow::Result<()> {
    let rounds = std::env::var("STOR_FAILOVERS").map_or(Ok(1), |rounds| rounds.parse())?;
    rig::with(Kernel::complete(), |rig| {
        rig.create_targets()?;
        rig.connect()?;
        for gateway in GATEWAYS {
            rig.run(gateway, "mkdir /var/lib/stor/pool && sync")?;
            rig.cluster.storctl_line(&format!(
                "pool create {POOL} --node {gateway} --dir /var/lib/stor/pool --tag for-iscsi --tag for-nvme-tcp"
            ))?;
        }
        let events: [(_, Event); 3] = [
            ("move", planned_move),
            ("dead", power_cut),
            ("dead-with-replica", power_cut_with_replica),
        ];
        run_events(rig, rounds, &events)
    })
}
