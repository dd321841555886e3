//! What does a client's requests: the volume's engine, or on a guest's node the way to it.

use stor_replication::engine::{
    Command, Counters, Engine, Event, Progress, ScrubStatus, SnapshotStage, State,
};
use stor_replication::ids::SnapshotId;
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
