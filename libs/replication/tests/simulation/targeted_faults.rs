//! Targeted faults: injected at a specific protocol event, and in combinations that depend on a single rule.
//!
//! Some rules overlap, and purely random faults exercise one of them alone only once in ten thousand seeds. A
//! third of the seeds therefore use one of these targeted plans.

use super::faults::{Fault, Plan};
use super::rng::Rng;
use super::world::{MS, SECOND, SimEvent, World};

/// A protocol event that can trigger a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Trigger {
    /// The catalogue has removed a replica from the in-sync set.
    Removal,
    /// The catalogue has added a replica, and the engine has not received the outcome yet.
    Addition,
    /// A new epoch has started.
    Attach,
    /// An engine has started serving.
    Serving,
    /// A replica has given its promise.
    Promise,
    /// The engine declares a replica's data authoritative, for example before a resync target joins.
    Joining,
    /// A write or flush has failed on a disk.
    DiskError,
    /// Regions are declared clean.
    Clean,
}

const TRIGGERS: [Trigger; 8] = [
    Trigger::Removal,
    Trigger::Addition,
    Trigger::Attach,
    Trigger::Serving,
    Trigger::Promise,
    Trigger::Joining,
    Trigger::DiskError,
    Trigger::Clean,
];

/// The faults that a trigger can inject.
const TRIGGERED_FAULTS: [Fault; 10] = [
    Fault::EngineCrash,
    Fault::EnginePause,
    Fault::SatelliteCrash,
    Fault::MachineCrash,
    Fault::PrimaryCrash,
    Fault::PowerLoss,
    Fault::BreakConnection,
    Fault::Takeover,
    Fault::PartitionController,
    Fault::CrashMidStep,
];

impl Plan {
    /// Adds one to three random pairs of trigger and fault.
    pub(crate) fn add_random_triggers(&mut self, rng: &mut Rng) {
        for _ in 0..rng.between(1, 3) {
            let trigger = TRIGGERS[rng.index(TRIGGERS.len())];
            self.triggers
                .push((trigger, TRIGGERED_FAULTS[rng.index(TRIGGERED_FAULTS.len())]));
        }
    }

    /// Selects one of the targeted plans. Each exercises rules that other rules usually mask.
    pub(crate) fn choose_targeted_plan(&mut self, rng: &mut Rng) {
        self.triggers.clear();
        match rng.below(9) {
            // A write reaches only the engine's local replica, and its block is never written again (R10,
            // R11).
            0 => {
                self.spread_writes(rng);
                self.faults = vec![Fault::Split, Fault::Partition, Fault::SatelliteCrash];
                self.length = 80 * SECOND;
                self.max_fault_interval = 8 * SECOND;
            }
            // The engine never learns the outcome of an addition, and a second engine takes over (R3).
            1 => {
                self.replicas = 2;
                self.min_in_sync = 1;
                self.begin_stale = true;
                self.faults = vec![Fault::BreakConnection, Fault::SatelliteCrash];
                self.max_fault_interval = 10 * SECOND;
                self.max_fault_duration = 5 * SECOND;
                self.length = 90 * SECOND;
                self.triggers = vec![(Trigger::Addition, Fault::Split)];
            }
            // A disk fails, and the engine that received the error crashes or disconnects (R15).
            2 => {
                self.faults = vec![Fault::BrokenDisk, Fault::EngineCrash, Fault::SatelliteCrash];
                self.max_fault_duration = self.max_fault_duration.min(SECOND);
                self.triggers = vec![
                    (Trigger::DiskError, Fault::EngineCrash),
                    (Trigger::DiskError, Fault::PrimaryCrash),
                    (Trigger::DiskError, Fault::BreakConnection),
                ];
            }
            // Write caches are lost repeatedly (R8, R9).
            3 => {
                self.faults = vec![
                    Fault::MachineCrash,
                    Fault::EngineCrash,
                    Fault::PowerLoss,
                    Fault::PrimaryCrash,
                ];
                self.triggers = vec![
                    (Trigger::Serving, Fault::MachineCrash),
                    (Trigger::Serving, Fault::EngineCrash),
                    (Trigger::Joining, Fault::MachineCrash),
                ];
            }
            // The minimum in-sync count prevents removals (R16, R9).
            4 => {
                self.min_in_sync = 2;
                self.replicas = 2 + rng.index(2);
                self.faults = vec![
                    Fault::Partition,
                    Fault::MachineCrash,
                    Fault::SatelliteCrash,
                    Fault::DiskHang,
                ];
            }
            // Replicas leave and rejoin, and a fault occurs while they join (R3, R12, R13).
            5 => {
                self.spread_writes(rng);
                self.faults = vec![
                    Fault::SatelliteCrash,
                    Fault::BreakConnection,
                    Fault::PartitionOneWay,
                ];
                self.max_fault_interval = rng.log_uniform(300 * MS, 3 * SECOND);
                self.max_fault_duration = rng.log_uniform(500 * MS, 4 * SECOND);
                self.triggers = vec![
                    (Trigger::Joining, Fault::MachineCrash),
                    (Trigger::Addition, Fault::EngineCrash),
                    (Trigger::Joining, Fault::BreakConnection),
                ];
            }
            // Long idle periods allow regions to be declared clean, and a crash follows (R7).
            6 => {
                self.spread_writes(rng);
                self.long_idle = true;
                self.faults = vec![Fault::MachineCrash, Fault::PrimaryCrash, Fault::SatelliteCrash];
                self.max_fault_interval = 15 * SECOND;
                self.length = 90 * SECOND;
                self.triggers = vec![
                    (Trigger::Clean, Fault::MachineCrash),
                    (Trigger::Clean, Fault::PowerLoss),
                    (Trigger::Clean, Fault::EngineCrash),
                ];
            }
            // Superseded engines keep running, with slow disks and maximum clock drift (R4, R5, R6).
            7 => {
                self.faults = vec![Fault::Takeover, Fault::Sleep, Fault::EnginePause, Fault::DiskHang];
                self.clocks_differ = true;
                self.slow_disk = true;
                self.depth = 16;
                self.max_fault_interval = 4 * SECOND;
                self.max_fault_duration = 3 * SECOND;
                self.triggers = vec![
                    (Trigger::Attach, Fault::PartitionController),
                    (Trigger::Attach, Fault::SatelliteCrash),
                    (Trigger::Promise, Fault::SatelliteCrash),
                ];
            }
            // Metadata is corrupted or rolled back, and addresses are stale (R11, R14).
            _ => {
                self.spread_writes(rng);
                self.faults = vec![
                    Fault::RestoreBackup,
                    Fault::SatelliteCrash,
                    Fault::CorruptMetadata,
                    Fault::FlipBits,
                    Fault::MachineCrash,
                ];
                self.misrouted = 5;
                self.max_fault_interval = 5 * SECOND;
                self.length = 80 * SECOND;
            }
        }
    }

    /// Spreads writes over the whole volume, so that few blocks are written twice.
    pub(crate) fn spread_writes(&mut self, rng: &mut Rng) {
        self.hot = (0..60)
            .map(|_| rng.below(super::world::SIZE / super::disk::BLOCK - 8))
            .collect();
    }
}

impl World {
    /// Handles a protocol event. If the plan has a fault for it, may schedule that fault after a short delay.
    pub(crate) fn trigger(&mut self, moment: Trigger) {
        if self.faults_ended || self.plan.triggers.iter().all(|(at, _)| *at != moment) {
            return;
        }
        let percent = if matches!(moment, Trigger::Clean | Trigger::Promise) {
            10
        } else {
            40
        };
        if !self.rng.chance(percent) {
            return;
        }
        let candidates: Vec<Fault> = self
            .plan
            .triggers
            .iter()
            .filter(|(at, _)| *at == moment)
            .map(|(_, fault)| *fault)
            .collect();
        let fault = candidates[self.rng.index(candidates.len())];
        let delay = self.rng.log_uniform(10, 300 * MS);
        self.after(delay, SimEvent::Inject(fault));
    }
}
