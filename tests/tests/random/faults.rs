//! Faults of processes, clocks and whole pools. They destroy nothing, and most last until the step `heal`.

use std::fs;

use anyhow::bail;
use stor_api::objects::VolumeState;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, POOL, STORAGE};
use stor_tests::{maps, process, reflink, wait};

use super::site::DISK_BYTES;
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
}

impl World {
    pub(super) fn is_faulty(&self, victim: &str) -> bool {
        self.faults.iter().any(|fault| fault.victim == victim)
    }

    fn record(&mut self, victim: &str, kind: Kind) {
        self.faults.push(Fault {
            victim: victim.to_owned(),
            kind,
        });
        (self.is_degraded, self.was_at_rest) = (true, false);
        self.has_lost_storage |= kind == Kind::FailedPool;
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
            "fill-pool" => cluster.fill_disk(daemon).map(|()| Kind::FullPool),
            _ => {
                let pool = self.site.pool(daemon, POOL);
                fs::remove_file(pool.with_extension("image"))?;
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
    fn note_crash(&mut self, node: &str, has_exited: bool) {
        for volume in self.view.volumes.iter().map(|one| &one.volume) {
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
        let engines = volume.map(|one| process::with_arguments(&dir, &["engine", &one.volume.id]));
        let Some(&pid) = engines.iter().flatten().next() else {
            return false;
        };
        self.ended_engines.extend(volume.map(|one| one.volume.id.clone()));
        (self.is_degraded, self.was_at_rest) = (true, false);
        // The engine may have just exited.
        if fault == "kill-engine" {
            return process::kill(pid, &dir).is_ok();
        }
        self.record(name, Kind::Frozen(pid));
        process::pause(pid, &dir).is_ok()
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
            && self.health_problem()?.is_none();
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
                    run_ok(
                        "umount",
                        &["--lazy", &self.site.pool(victim, POOL).to_string_lossy()],
                    )?;
                }
                Kind::FullPool => {
                    cluster.free_disk(victim)?;
                    self.note_crash(victim, false);
                }
            }
        }
        Ok(!ended.is_empty())
    }
}
