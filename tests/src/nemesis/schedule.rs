//! Seeded fault schedules.
//!
//! Fault kinds are drawn from a shuffled deck, so every kind occurs once before any repeats, and a run of one
//! minute covers most of them. About half of the faults start before the previous one has ended.

use std::fmt;
use std::time::Duration;

use crate::network::Traffic;

/// The process to kill or pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    /// The satellite of storage node `s1` to `s3`, including its agent and its replicas.
    Storage(u8),
    /// Controller `c1` to `c3`.
    Controller(u8),
    /// The current leader.
    Leader,
    /// All daemons of machine `n1` to `n3`.
    Machine(u8),
    /// The agent of the node to which the volume is attached.
    Agent,
    /// The engine.
    Engine,
}

/// A network partition. The client is the node to which the volume is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Partition {
    /// One machine is isolated from all others.
    Machine(u8),
    /// The client is isolated from all others.
    Client,
    /// Traffic between the client and one machine is dropped in one direction.
    OneWay {
        /// The machine.
        machine: u8,
        /// `true` drops the traffic from the client, and `false` the traffic to it.
        outward: bool,
        /// The kind of traffic to drop.
        traffic: Traffic,
    },
    /// One machine's control-plane traffic with all other machines is dropped.
    Control(u8),
    /// The client reaches the replicas but no controller.
    ClientControl,
    /// The client cannot reach one machine's replicas.
    Data(u8),
    /// The controllers cannot reach each other.
    Controllers,
    /// One machine and the client can reach only each other.
    Halves(u8),
}

/// One fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL. The process is restarted when the fault ends; an engine is restarted by its agent.
    Kill(Victim),
    /// SIGSTOP, followed by SIGCONT when the fault ends.
    Pause(Victim),
    /// The network is partitioned.
    Cut(Partition),
    /// The disk of a storage node is filled up.
    FullDisk(u8),
    /// The wall clocks of a machine jump by this number of seconds, and jump back when the fault ends.
    WallClock(u8, i64),
    /// A storage node is killed and restarted with its boot-time and monotonic clocks offset by this number
    /// of seconds.
    BootClock(u8, i64),
    /// Rolling restart of all storage satellites, then of all controllers.
    Rolling,
    /// Another node takes over the volume by force while the current node is isolated.
    TakeOver,
    /// Another node takes over the volume by force while the current engine and agent are paused.
    TakeOverAsleep,
    /// Another node takes over the volume by force while the current node and one machine can reach only each
    /// other. The fault lasts until the new engine has removed that machine's replica.
    TakeOverSplit(u8),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// A fault and its timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    /// Start time, relative to the start of the round.
    pub at: Duration,
    /// Time until the fault is reverted.
    pub lasts: Duration,
    /// The fault to inject.
    pub fault: Fault,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, lasts) = (self.at.as_secs_f32(), self.lasts.as_secs_f32());
        write!(f, "{at:6.1} s for {lasts:4.1} s  {}", self.fault)
    }
}

/// Number of fault kinds in a deck.
const KINDS: u64 = 23;
/// The last kind, [`Fault::TakeOverSplit`].
const SPLIT: u64 = KINDS - 1;
/// Longer than the 30 s that a new engine waits for replicas that may hold the only copy of some data.
const SPLIT_DURATION: Duration = Duration::from_secs(38);

/// Generates a schedule of faults that start within `length`.
pub fn schedule(seed: u64, length: Duration) -> Vec<Step> {
    let mut rng = Rng(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1);
    let mut steps = Vec::new();
    let mut deck: Vec<u64> = Vec::new();
    let mut at = Duration::from_secs(1);
    while at < length {
        let Some(kind) = deck.pop() else {
            deck = rng.shuffled(KINDS);
            continue;
        };
        if kind == SPLIT && length.saturating_sub(at) < 2 * SPLIT_DURATION {
            continue;
        }
        let lasts = match kind {
            SPLIT => SPLIT_DURATION,
            _ => Duration::from_millis(1500 + rng.below(5000)),
        };
        let fault = fault(kind, &mut rng);
        steps.push(Step { at, lasts, fault });
        at += Duration::from_millis(800 + rng.below(4200));
    }
    steps
}

fn fault(kind: u64, rng: &mut Rng) -> Fault {
    let machine = rng.one_of_three();
    let outward = rng.below(2) == 0;
    let one_way = |traffic| Partition::OneWay {
        machine,
        outward,
        traffic,
    };
    match kind {
        0 => Fault::Kill(Victim::Storage(machine)),
        1 => Fault::Kill(Victim::Leader),
        2 => Fault::Kill(Victim::Controller(machine)),
        3 => Fault::Kill(Victim::Machine(machine)),
        4 => Fault::Kill(Victim::Agent),
        5 => Fault::Kill(Victim::Engine),
        6 => Fault::Pause(Victim::Storage(machine)),
        7 => Fault::Pause(Victim::Leader),
        8 => Fault::Pause(Victim::Engine),
        9 => Fault::Cut(Partition::Machine(machine)),
        10 => Fault::Cut(Partition::Client),
        11 => Fault::Cut(one_way(Traffic::All)),
        12 => Fault::Cut(one_way(Traffic::Data)),
        13 => Fault::Cut(Partition::Control(machine)),
        14 => Fault::Cut(Partition::ClientControl),
        15 => Fault::Cut(Partition::Data(machine)),
        16 => Fault::Cut(if outward {
            Partition::Controllers
        } else {
            Partition::Halves(machine)
        }),
        17 => Fault::FullDisk(machine),
        18 => Fault::WallClock(machine, rng.jump()),
        19 => Fault::BootClock(machine, rng.jump().abs()),
        20 => Fault::Rolling,
        SPLIT => Fault::TakeOverSplit(machine),
        _ if outward => Fault::TakeOver,
        _ => Fault::TakeOverAsleep,
    }
}

/// A seeded xorshift generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 9) % limit.max(1)
    }

    fn one_of_three(&mut self) -> u8 {
        u8::try_from(self.below(3)).unwrap_or(0) + 1
    }

    /// Returns a clock jump in seconds: a leap second, an hour or a day, in either direction.
    fn jump(&mut self) -> i64 {
        let size = match self.below(3) {
            0 => 1,
            1 => 3600,
            _ => 86_400,
        };
        if self.below(2) == 0 { size } else { -size }
    }

    fn shuffled(&mut self, count: u64) -> Vec<u64> {
        let mut cards: Vec<u64> = (0..count).collect();
        for index in (1..cards.len()).rev() {
            cards.swap(index, usize::try_from(self.below(index as u64 + 1)).unwrap_or(0));
        }
        cards
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn schedule_is_determined_by_seed_and_has_overlapping_faults() {
        let length = Duration::from_mins(3);
        assert_eq!(schedule(7, length), schedule(7, length));
        assert_ne!(schedule(7, length), schedule(8, length));
        let steps = schedule(7, length);
        assert!(steps.windows(2).all(|pair| pair[0].at < pair[1].at));
        assert!(steps.iter().all(|step| step.at < length));
        let overlapping = steps
            .windows(2)
            .filter(|pair| pair[0].at + pair[0].lasts > pair[1].at);
        assert!(overlapping.count() > steps.len() / 4);
    }

    #[test]
    fn deck_contains_every_fault_kind_once() {
        for seed in 0..50 {
            let mut rng = Rng(seed * 2 + 1);
            let kinds: BTreeSet<String> = rng
                .shuffled(KINDS)
                .into_iter()
                .map(|kind| format!("{}", fault(kind, &mut Rng(1))))
                .collect();
            assert_eq!(
                kinds.len() as u64,
                KINDS,
                "two kind numbers map to the same fault"
            );
        }
    }
}
