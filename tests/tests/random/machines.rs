//! What happens to the machine of a node: it is cut off, loses its power, or is reinstalled.

use std::fs;

use anyhow::{Context as _, bail};
use stor_tests::cluster::{CLIENT, Cluster, machine_of};
use stor_tests::network::{self, Cut, Traffic};
use stor_tests::process;

use super::faults::Kind;
use super::model::Damage;
use super::verdicts::Outcome;
use super::world::World;

/// The variable that replaces the boot ID of a satellite's machine.
const BOOT_VARIABLE: &str = "STOR_TEST_CACHE_ID";
/// What a reinstallation keeps of a node's directory.
const NO_STATE: [&str; 4] = ["pool", "pool.image", "extra", "keys"];

/// Gives a node's machine another boot ID, from the next start of its satellite on.
pub(super) fn set_boot(cluster: &Cluster, node: &str, boot: u64) -> anyhow::Result<()> {
    let path = cluster.dir().join("run").join(format!("{node}.start"));
    let (script, export) = (
        fs::read_to_string(&path)?,
        format!("export {BOOT_VARIABLE}=boot-{boot}"),
    );
    let mut lines: Vec<_> = script
        .lines()
        .filter(|line| !line.contains(BOOT_VARIABLE))
        .collect();
    lines.insert(1, &export);
    Ok(fs::write(path, lines.join("\n") + "\n")?)
}

impl World {
    /// Cuts the machine of a daemon off from the others, if the cluster has a network.
    pub(super) fn isolate(&mut self, daemon: &str, traffic: &str) -> anyhow::Result<bool> {
        let traffic = match traffic {
            "all" => Traffic::All,
            "control" => Traffic::Control,
            "inbound" => Traffic::Inbound,
            "data" => Traffic::Data,
            _ => bail!("the traffic is `all`, `control`, `inbound` or `data`, not `{traffic}`"),
        };
        let Some(network) = self
            .site
            .cluster
            .network()
            .ok()
            .filter(|_| !self.is_faulty(daemon))
        else {
            return Ok(false);
        };
        let number = network.cut(network::isolate(
            &machine_of(daemon),
            &network.machines(),
            traffic,
        ))?;
        let kind = match traffic {
            Traffic::Inbound => Kind::NoRoute(number),
            _ => Kind::Isolated(number),
        };
        self.record(daemon, kind);
        Ok(true)
    }

    /// Drops the client's connections to the controller that leads.
    pub(super) fn cut_route(&mut self) -> anyhow::Result<bool> {
        let cluster = &self.site.cluster;
        let (Ok(network), true) = (cluster.network(), self.faults.is_empty()) else {
            return Ok(false);
        };
        let leader = machine_of(&cluster.leader()?);
        let number = network.cut(vec![Cut::between(CLIENT, &leader, Traffic::Inbound)])?;
        self.record("route", Kind::NoRoute(number));
        Ok(true)
    }

    pub(super) fn cut_dns(&mut self) -> anyhow::Result<bool> {
        let is_cut = self.site.cluster.set_dns(false)?;
        if is_cut {
            self.record("dns", Kind::NoDns);
        }
        Ok(is_cut)
    }

    /// Kills the satellite of a node, and its engines.
    pub(super) fn kill_node(&mut self, node: &str) -> anyhow::Result<()> {
        let cluster = &self.site.cluster;
        if cluster.pid(node).is_some() {
            cluster.kill(&[node])?;
        }
        let engines = cluster.dir().join(node).join("engines");
        for pid in process::all_of(&engines) {
            // It may have just exited.
            _ = process::kill(pid, &engines);
        }
        let ids = fs::read_dir(engines).into_iter().flatten().flatten();
        ids.for_each(|id| self.note_engine_kill(id.file_name().to_string_lossy().into_owned()));
        Ok(())
    }

    pub(super) fn note_engine_kill(&mut self, id: String) {
        self.ended_engines.insert(id.clone());
        self.inherited_clients.insert(id);
    }

    /// Whether a volume's device may fail until it is detached. A new engine cannot know what its client has flushed.
    pub(super) fn may_have_lost_writes(&self, id: &str) -> bool {
        let has_unflushed = self.lost_caches.get(id);
        has_unflushed.is_some_and(|has_unflushed| *has_unflushed || self.inherited_clients.contains(id))
    }

    /// Cuts the power of storage nodes at one instant. Their controllers keep running.
    pub(super) fn cut_power(&mut self, nodes: &[&str]) -> anyhow::Result<bool> {
        if !self.observe()? || nodes.iter().any(|node| self.is_faulty(node)) {
            return Ok(false);
        }
        self.allow_cache_loss(nodes);
        for node in nodes {
            let cluster = &self.site.cluster;
            process::pause(
                cluster.pid(node).context("the node is not running")?,
                &cluster.dir(),
            )?;
        }
        for node in nodes {
            self.site.break_disk(node)?;
            self.kill_node(node)?;
            self.record(node, Kind::PowerOff);
            self.note_crash(node, false);
        }
        Ok(true)
    }

    /// Lets each volume lose its unflushed writes, unless a replica on none of `nodes` is sure to have them.
    pub(super) fn allow_cache_loss(&mut self, nodes: &[&str]) {
        for volume in self.view.volumes.iter().chain(&self.view.unmodelled) {
            let is_modelled = self.model.knows(&volume.id);
            let is_damaged = is_modelled
                && !self
                    .model
                    .get(&volume.id)
                    .indices(|block| block.damage != Damage::None)
                    .is_empty();
            let (struck, others): (Vec<_>, Vec<_>) = volume
                .replicas
                .iter()
                .partition(|one| nodes.contains(&one.node.as_str()));
            let has_survivor =
                !self.is_degraded && !is_damaged && others.iter().any(|one| self.is_reliable(volume, one));
            if !struck.is_empty() && !has_survivor {
                let has_unflushed = !is_modelled || self.model.lose_unflushed(&volume.id);
                *self.lost_caches.entry(volume.id.clone()).or_default() |= has_unflushed;
            }
        }
    }

    /// Gives a node that has no attachments a new system disk, and lets it rejoin. Its pool may be missing then.
    pub(super) fn reinstall(&mut self, node: &str) -> anyhow::Result<bool> {
        let mut faults = self.faults.iter();
        if faults.any(|fault| fault.victim != node || fault.kind != Kind::FailedPool) || !self.observe()? {
            return Ok(false);
        }
        let mut attachments = self.view.volumes.iter().flat_map(|one| &one.attachments);
        if attachments.any(|one| one.node == node) {
            return Ok(false);
        }
        let answer = self.site.storctl(&format!("node token {node}"))?;
        let Some(token) = answer.json["token"]
            .as_str()
            .filter(|_| answer.outcome == Outcome::Done)
        else {
            return Ok(false);
        };
        self.kill_node(node)?;
        self.note_fault();
        self.note_crash(node, true);
        let cluster = &self.site.cluster;
        for entry in fs::read_dir(cluster.dir().join(node))?.flatten() {
            if !NO_STATE.iter().any(|name| entry.file_name() == *name) {
                fs::remove_dir_all(entry.path()).or_else(|_| fs::remove_file(entry.path()))?;
            }
        }
        fs::write(cluster.token_file(node), token)?;
        cluster.start_again(&[node])?;
        Ok(true)
    }
}
