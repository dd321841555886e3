//! Faults of processes, clocks and whole pools. Most of them last until the step `heal`, which ends all faults.

use std::fs;

use anyhow::bail;
use stor_api::objects::VolumeState;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, POOL, STORAGE, machine_of};
use stor_tests::{maps, process, reflink, wait};

use super::disks::DISK_BYTES;
use super::machines::set_boot;
use super::verdicts::{CRASH, Risk};
use super::world::World;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    /// The daemon, or the volume of an engine.
    pub victim: String,
    pub kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Down,
    Frozen(i32),
    WrongClock,
    /// An empty disk is mounted over the pool's.
    FailedPool,
    FullPool,
    /// Every request to the pool's disk fails.
    BrokenDisk,
    /// The same under a thin pool, until the disk returns while its node runs.
    UnpluggedDisk,
    PowerOff,
    /// The machine is cut off, by the cuts with this number.
    Isolated(u32),
    /// The cuts with this number drop connections to a controller. The other daemons of its machine have no fault.
    NoRoute(u32),
    /// No host name can be looked up. That excuses no stall.
    NoDns,
    /// The bucket is cut off, or hangs.
    RemoteDown,
}

impl World {
    pub(super) fn is_faulty(&self, victim: &str) -> bool {
        self.faults.iter().any(|fault| match fault.kind {
            Kind::Isolated(_) => machine_of(&fault.victim) == machine_of(victim),
            _ => fault.victim == victim,
        })
    }

    /// Records that the cluster has something to recover from.
    pub(super) fn note_fault(&mut self) {
        (self.is_degraded, self.was_at_rest) = (true, false);
        if let Some(overload) = &mut self.overload {
            overload.last_event = None;
        }
    }

    pub(super) fn record(&mut self, victim: &str, kind: Kind) {
        self.faults.push(Fault {
            victim: victim.to_owned(),
            kind,
        });
        self.note_fault();
        self.has_lost_storage |= matches!(kind, Kind::FailedPool | Kind::BrokenDisk | Kind::UnpluggedDisk);
        let without_table = self
            .model
            .contents
            .values_mut()
            .filter(|one| !one.without_table.is_empty());
        without_table.for_each(|content| content.open_gap(Risk::NoTable));
    }

    pub(super) fn begin(&mut self, fault: &str, daemon: &str) -> anyhow::Result<bool> {
        let cluster = &self.site.cluster;
        let Some(pid) = cluster.pid(daemon).filter(|_| !self.is_faulty(daemon)) else {
            return Ok(false);
        };
        let kind = match fault {
            "kill" => cluster.kill(&[daemon]).map(|()| Kind::Down),
            "stop" => cluster.terminate(daemon).map(|()| Kind::Down),
            "freeze" => process::pause(pid, &cluster.dir()).map(|()| Kind::Frozen(pid)),
            "fill-pool" if self.site.is_large => return Ok(false),
            "fill-pool" => self.site.fill_pool(daemon).map(|()| Kind::FullPool),
            "break-disk" | "unplug-disk" => {
                self.allow_cache_loss(&[daemon]);
                let returns = fault == "unplug-disk" && self.site.is_thin(POOL);
                let kind = if returns {
                    Kind::UnpluggedDisk
                } else {
                    Kind::BrokenDisk
                };
                self.site.break_disk(daemon).map(|()| kind)
            }
            _ if self.site.is_thin(POOL) => return Ok(false),
            _ => {
                let pool = self.site.pool(daemon, POOL);
                let (image, aside) = (pool.with_extension("image"), self.site.file(daemon));
                fs::rename(&image, aside)?;
                reflink::EXT4
                    .mount_with_size(&pool, DISK_BYTES)
                    .map(|()| Kind::FailedPool)
            }
        }?;
        self.record(daemon, kind);
        if !matches!(kind, Kind::Frozen(_)) {
            self.note_crash(daemon, kind == Kind::Down);
        }
        Ok(true)
    }

    /// Records which checksums a node may not have stored. With `has_exited`, its dirty maps tell.
    pub(super) fn note_crash(&mut self, node: &str, has_exited: bool) {
        for volume in &self.view.volumes {
            let is_clean = |copy: &super::atlas::Copy| {
                has_exited && maps::dirty_regions(&copy.table).is_ok_and(|regions| regions == 0)
            };
            let is_at_rest = volume.state == VolumeState::Healthy && !self.is_busy;
            let mut copies = self
                .copies(&volume.name)
                .into_iter()
                .filter(|copy| copy.node == node);
            if copies.any(|copy| !is_at_rest || !is_clean(&copy)) {
                self.model
                    .change(&volume.id, |content, _| content.open_gap(Risk::Unconfirmed));
            }
        }
    }

    pub(super) fn strike_engine(&mut self, fault: &str, name: &str) -> bool {
        let (dir, volume) = (self.site.cluster.dir(), self.view.volume(name));
        let engines = volume.map(|one| process::with_arguments(&dir, &["engine", &one.id]));
        let Some(&pid) = engines.iter().flatten().next() else {
            return false;
        };
        if let Some(id) = volume.map(|one| one.id.clone()) {
            self.note_engine_kill(id);
        }
        self.note_fault();
        // The engine may have just exited.
        if fault == "kill-engine" {
            return process::kill(pid, &dir).is_ok();
        }
        self.record(name, Kind::Frozen(pid));
        process::pause(pid, &dir).is_ok()
    }

    pub(super) fn strike_remote(&mut self, fault: &str) -> bool {
        match self.site.remote.relay() {
            Some(relay) if fault == "cut-remote" => relay.set_cut(true),
            Some(relay) => relay.set_hung(true),
            None => return false,
        }
        self.record("r", Kind::RemoteDown);
        true
    }

    /// Restarts a daemon with a wrong wall clock. `heal` restarts it with the right one.
    pub(super) fn shift_clock(&mut self, daemon: &str, seconds: i64) -> anyhow::Result<bool> {
        if !self.begin("stop", daemon)? {
            return Ok(false);
        }
        self.faults.pop();
        self.record(daemon, Kind::WrongClock);
        self.site.cluster.start_with_wall_clock(daemon, seconds)?;
        Ok(true)
    }

    /// Ends what a fault or an unfinished command excuses, once the cluster has been at rest after two steps in a row.
    pub(super) fn end_excuses(&mut self) -> anyhow::Result<()> {
        let is_at_rest = (self.is_degraded || self.is_busy)
            && self.faults.is_empty()
            && self.unfinished_jobs()?.is_none()
            && self.health_problem().is_none();
        if is_at_rest && self.was_at_rest {
            // Nothing may have met a harmed file yet.
            (self.is_degraded, self.is_busy) = (self.is_degraded && !self.harmed.is_empty(), false);
        }
        self.was_at_rest = is_at_rest;
        Ok(())
    }

    /// Checks that no process has panicked or exited without a step. All faults must have ended.
    pub(super) fn check_processes(&self) -> anyhow::Result<()> {
        let cluster = &self.site.cluster;
        for daemon in cluster.controllers().iter().chain(&STORAGE).chain([&CLIENT]) {
            // A daemon that has just been started has no command line while it replaces its start script.
            let description = format!("{daemon} runs, as invariant {CRASH} demands");
            wait::until(wait::LONG / 5, &description, || Ok(cluster.pid(daemon).is_some()))?;
            let is_crash = |line: &&str| {
                // Status 101 is a panic.
                let is_excused =
                    self.ended_engines.iter().any(|id| line.contains(id)) && !line.contains(": 101");
                line.contains("panicked") || line.contains("the engine exited unexpectedly") && !is_excused
            };
            if let Some(line) = cluster.log(daemon).lines().find(is_crash) {
                bail!("{CRASH}: {daemon} has logged {line}");
            }
        }
        Ok(())
    }

    /// Ends all faults, or those of one daemon.
    pub(super) fn heal(&mut self, only: Option<&str>) -> anyhow::Result<bool> {
        let was_overloaded = only.is_none() && self.end_overload()?;
        let ends = |fault: &mut Fault| only.is_none_or(|victim| fault.victim == victim);
        let ended: Vec<_> = self.faults.extract_if(.., ends).collect();
        for Fault { victim, kind } in &ended {
            let cluster = &self.site.cluster;
            match kind {
                Kind::Down => cluster.start_again(&[victim])?,
                // A satellite kills an engine that it no longer needs.
                Kind::Frozen(pid) => _ = process::resume(*pid, &cluster.dir()),
                Kind::WrongClock => {
                    cluster.terminate(victim)?;
                    self.note_crash(victim, true);
                    self.site.cluster.start_again(&[victim])?;
                }
                Kind::FailedPool => {
                    let pool = self.site.pool(victim, POOL);
                    run_ok("umount", &["--lazy", &pool.to_string_lossy()])?;
                    fs::rename(self.site.file(victim), pool.with_extension("image"))?;
                }
                Kind::FullPool => {
                    self.site.free_pool(victim)?;
                    self.note_crash(victim, false);
                }
                // A file system comes back without a restart, as the manual says.
                Kind::BrokenDisk if !self.site.is_thin(POOL) => self.site.repair_disk(victim)?,
                Kind::BrokenDisk | Kind::PowerOff => {
                    self.kill_node(victim)?;
                    self.site.repair_disk(victim)?;
                    set_boot(&self.site.cluster, victim, self.tag())?;
                    self.site.cluster.start_again(&[victim])?;
                }
                Kind::UnpluggedDisk => self.site.plug_in_disk(victim)?,
                Kind::Isolated(number) | Kind::NoRoute(number) => cluster.network()?.heal(*number)?,
                Kind::NoDns => _ = cluster.set_dns(true)?,
                Kind::RemoteDown => {
                    if let Some(relay) = self.site.remote.relay() {
                        relay.set_cut(false);
                        relay.set_hung(false);
                    }
                }
            }
        }
        Ok(was_overloaded || !ended.is_empty())
    }
}
