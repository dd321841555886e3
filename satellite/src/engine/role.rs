//! What does a client's requests: the volume's engine, or on a guest's node the way to it.

use std::time::Duration;

use stor_replication::engine::{
    Command, Counters, Engine, Event, Progress, ReplicaFault, ScrubStatus, SnapshotStage, State,
};
use stor_replication::ids::{Milestone, ReplicaId, SnapshotId};
use stor_replication::time::Time;
use stor_replication::volume_row::VolumeRow;

use super::forward::secondary::Forwarder;
use crate::payload::Data;

/// See the module.
#[derive(Debug)]
pub(super) enum Core {
    Engine(Box<Engine<Data>>),
    Forwarder(Box<Forwarder>),
}

impl Core {
    pub(super) fn step(&mut self, now: Time, event: Event<Data>, out: &mut Vec<Command<Data>>) {
        match self {
            Self::Engine(engine) => engine.step(now, event, out),
            Self::Forwarder(forwarder) => forwarder.step(now, event, out),
        }
    }

    pub(super) fn state(&self, now: Time) -> State {
        match self {
            Self::Engine(engine) => engine.state(now),
            Self::Forwarder(forwarder) => forwarder.state(),
        }
    }

    pub(super) fn row(&self) -> &VolumeRow {
        match self {
            Self::Engine(engine) => engine.row(),
            Self::Forwarder(forwarder) => forwarder.row(),
        }
    }

    pub(super) fn deadline(&self) -> Time {
        match self {
            Self::Engine(engine) => engine.deadline(),
            Self::Forwarder(forwarder) => forwarder.deadline(),
        }
    }

    pub(super) fn counters(&self) -> Counters {
        match self {
            Self::Engine(engine) => engine.counters(),
            Self::Forwarder(forwarder) => forwarder.counters(),
        }
    }

    pub(super) fn progress(&self) -> Vec<Progress> {
        match self {
            Self::Engine(engine) => engine.progress(),
            Self::Forwarder(_) => Vec::new(),
        }
    }

    pub(super) fn snapshot(&self) -> Option<(SnapshotId, SnapshotStage)> {
        match self {
            Self::Engine(engine) => engine.snapshot(),
            Self::Forwarder(_) => None,
        }
    }

    pub(super) fn scrub(&self) -> Option<ScrubStatus> {
        match self {
            Self::Engine(engine) => engine.scrub(),
            Self::Forwarder(_) => None,
        }
    }

    pub(super) fn least_milestone(&self) -> Milestone {
        match self {
            Self::Engine(engine) => engine.least_milestone(),
            Self::Forwarder(_) => Milestone(0),
        }
    }

    pub(super) fn replica_faults(&self, now: Time) -> Vec<(ReplicaId, ReplicaFault)> {
        match self {
            Self::Engine(engine) => engine.replica_faults(now),
            Self::Forwarder(_) => Vec::new(),
        }
    }

    /// A forwarder's requests are timed by the engine that serves them, or it reports itself suspended.
    pub(super) fn longest_wait(&self, now: Time) -> Duration {
        match self {
            Self::Engine(engine) => engine.longest_wait(now),
            Self::Forwarder(_) => Duration::ZERO,
        }
    }

    /// Who refused the right, in words.
    pub(super) fn barred(&self) -> String {
        match self {
            Self::Engine(engine) => engine.barred(),
            Self::Forwarder(_) => String::new(),
        }
    }

    pub(super) fn waits_for(&self, now: Time) -> Option<String> {
        match self {
            Self::Engine(engine) => engine.waits_for(now),
            Self::Forwarder(forwarder) => Some(forwarder.waits_for()),
        }
    }
}
