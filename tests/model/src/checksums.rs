//! A second model, for the checksum rules K1 to K8 and K10: one sector on two replicas.
//!
//! The main model shows that fencing, leases and membership changes are correct, so here each of them is one step.
//! A sector's content stands for its checksum: 0 is zeroes, and each write has the next number.

use std::collections::{HashSet, VecDeque};

const WRITES: u8 = 3;
const FAULTS: u8 = 3;
const GARBAGE: u8 = 99;

/// A simplification of the rules that the model must refute.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shortcut {
    /// K1: a write leaves the entry unchanged.
    EntryNotUpdated,
    /// K2: a dirty bit is cleared before the entry is durable.
    DirtyClearedBeforeTable,
    /// K3: a clean region counts as confirmed.
    CleanConfirms,
    /// K3: a replica that starts takes its entries from its data.
    Recomputed,
    /// K4: a zero entry verifies in an unconfirmed region.
    ZeroEntryVerifies,
    /// K5: unverified data is used without asking the other replica.
    UnverifiedTrusted,
    /// K6: verified data wins even on a replica that lost writes.
    VerifiedOutranks,
    /// K7: a replica is confirmed without a comparison.
    ConfirmedUncompared,
    /// K8: a lost sector is copied with a wrong entry that only a confirmed region rejects.
    DamageNotMarked,
    /// K8: a resync does not look for the good copy on its target.
    TargetNotSalvaged,
    /// K10: a resync overwrites its target without a recheck.
    NoRecheck,
    /// K10: a sector is rechecked after a client has written or read it.
    SettledRechecked,
    /// K10: a target that has lost unflushed writes counts as recent.
    LossRechecked,
}

/// A broken promise.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Violation {
    /// Good data is reported as damaged.
    FalseAlarm,
    /// Damaged data counts as verified.
    DamageVerified,
    /// Damaged data is used, although it was known to be damaged or another replica verifies the sector.
    DamageUsed,
    /// An acknowledged write is lost.
    WriteLost,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Verified,
    Unverified,
    Damaged,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Sector {
    content: u8,
    /// The truth, which the rules cannot see.
    damaged: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Replica {
    data: Sector,
    durable: Sector,
    entry: u8,
    stored_entry: u8,
    dirty: bool,
    unconfirmed: bool,
    /// The lost-write marker. The repair source has none (R8).
    lost: bool,
    /// The oldest write that this replica may hold.
    owed: u8,
}

impl Replica {
    fn write(&mut self, data: Sector) {
        (self.data, self.entry, self.dirty) = (data, data.content, true);
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct State {
    replicas: [Replica; 2],
    /// The second replica has left the in-sync set.
    degraded: bool,
    /// This engine has removed it, and the sector is not settled. The value says that a lost cache does not matter.
    absence: Option<bool>,
    divergent: bool,
    /// This engine's start detected that both replicas lost power.
    common_loss: bool,
    writes: u8,
    flushed: u8,
    faults: u8,
    corrupted: bool,
}

struct Rules(Option<Shortcut>);

impl Rules {
    fn takes(&self, shortcut: Shortcut) -> bool {
        self.0 == Some(shortcut)
    }

    fn verdict(&self, replica: &Replica) -> Verdict {
        let Replica {
            entry,
            unconfirmed,
            data,
            ..
        } = *replica;
        if data.content == entry && (!unconfirmed || entry != 0 || self.takes(Shortcut::ZeroEntryVerifies)) {
            Verdict::Verified
        } else if !unconfirmed || entry == !data.content {
            Verdict::Damaged
        } else {
            Verdict::Unverified
        }
    }

    fn restart(&self, replica: &mut Replica) {
        replica.entry = replica.stored_entry;
        replica.unconfirmed |= replica.dirty;
        if self.takes(Shortcut::Recomputed) && replica.unconfirmed {
            (replica.entry, replica.stored_entry) = (replica.data.content, replica.data.content);
        }
    }

    fn settle(&self, state: State) -> State {
        State {
            absence: state.absence.filter(|_| self.takes(Shortcut::SettledRechecked)),
            ..state
        }
    }

    /// Appends the states after client requests and the write-back.
    fn requests(&self, state: State, next: &mut Vec<State>) {
        let members = 2 - usize::from(state.degraded);
        if state.degraded && !state.replicas[0].data.damaged {
            // A read while the second replica is away.
            next.push(self.settle(state).with(0, |one| one.owed = one.data.content));
        }
        if state.writes < WRITES {
            let mut after = State {
                writes: state.writes + 1,
                ..self.settle(state)
            };
            for replica in &mut after.replicas[..members] {
                replica.write(Sector {
                    content: after.writes,
                    damaged: false,
                });
                replica.owed = after.writes;
                if self.takes(Shortcut::EntryNotUpdated) {
                    replica.entry = replica.stored_entry;
                }
            }
            next.push(after);
        }
        if state.replicas[..members].iter().all(|replica| !replica.lost) {
            let mut after = State {
                flushed: state.replicas[0].owed,
                ..state
            };
            for replica in &mut after.replicas[..members] {
                replica.durable = replica.data;
            }
            next.push(after);
        }
        let is_clean = !state.divergent
            && state.replicas[..members]
                .iter()
                .all(|one| one.durable == one.data);
        for (at, replica) in state.replicas.iter().enumerate().take(members) {
            next.push(state.with(at, |one| one.stored_entry = one.entry));
            if is_clean
                && (replica.stored_entry == replica.entry || self.takes(Shortcut::DirtyClearedBeforeTable))
            {
                next.push(state.with(at, |one| {
                    one.dirty = false;
                    one.unconfirmed &= !self.takes(Shortcut::CleanConfirms);
                }));
            }
        }
    }

    fn faults(&self, state: State, next: &mut Vec<State>) {
        for (at, content) in [(0, 0), (0, GARBAGE), (1, 0), (1, GARBAGE)] {
            if !state.corrupted && state.replicas[at].data.content != content {
                let data = Sector {
                    content,
                    damaged: true,
                };
                next.push(State {
                    corrupted: true,
                    ..state.with(at, |one| (one.data, one.durable) = (data, data))
                });
            }
        }
        if state.faults == FAULTS {
            return;
        }
        let state = State {
            faults: state.faults + 1,
            ..state
        };
        let second = state.replicas[1];
        next.extend((!state.divergent && !state.degraded).then_some(State {
            degraded: true,
            absence: Some(!second.lost && second.data == second.durable),
            ..state
        }));
        state.start_engine([false; 2], next);
        for at in 0..2 {
            next.push(state.with(at, |one| self.restart(one)));
            // A torn table page.
            next.push(state.with(at, |one| {
                (one.entry, one.stored_entry, one.unconfirmed) = (0, 0, true);
            }));
            if state.writes < WRITES && !state.degraded {
                let data = Sector {
                    content: state.writes + 1,
                    damaged: false,
                };
                State {
                    writes: data.content,
                    ..state.with(at, |one| one.write(data))
                }
                .start_engine([false; 2], next);
            }
        }
        for cut in [[true, false], [false, true], [true, true]] {
            for survives in 0..4 {
                let mut after = state;
                for (at, replica) in after.replicas.iter_mut().enumerate().filter(|(at, _)| cut[*at]) {
                    replica.data = if survives >> at & 1 == 1 {
                        replica.data
                    } else {
                        replica.durable
                    };
                    (replica.durable, replica.owed) = (replica.data, state.flushed);
                    self.restart(replica);
                }
                after.start_engine(cut, next);
            }
        }
    }

    /// Reads from replica `first`, and repairs or resyncs the other one. Returns `None` if the read fails, or if it uses
    /// damage that the rules cannot detect.
    fn read(&self, mut state: State, first: usize) -> Result<Option<State>, Violation> {
        let (own, other) = (state.replicas[first], state.replicas[1 - first]);
        let verdict = self.verdict(&own);
        let is_asked = |is_durable| !other.lost || is_durable || self.takes(Shortcut::LossRechecked);
        let other_verdict = if state.degraded && !state.absence.is_some_and(is_asked) {
            Verdict::Damaged
        } else {
            self.verdict(&other)
        };
        let is_recent =
            state.degraded || !other.lost || state.common_loss || self.takes(Shortcut::VerifiedOutranks);
        let ignores_other =
            self.takes(Shortcut::UnverifiedTrusted) || state.degraded && self.takes(Shortcut::NoRecheck);
        let has_better = other_verdict == Verdict::Verified && is_recent;
        let (data, owed) = match verdict {
            Verdict::Damaged if state.degraded && other_verdict == Verdict::Damaged => {
                return self.salvage(state).map(Some);
            }
            Verdict::Damaged if other_verdict == Verdict::Damaged => return Ok(None),
            Verdict::Damaged => (other.data, other.owed),
            Verdict::Unverified if has_better && !ignores_other => (other.data, own.owed),
            _ => (own.data, own.owed),
        };
        if data.damaged {
            return if has_better {
                Err(Violation::DamageUsed)
            } else {
                Ok(None)
            };
        }
        if data.content < owed {
            return Err(Violation::WriteLost);
        }
        for replica in &mut state.replicas {
            if replica.data != data || self.verdict(replica) == Verdict::Damaged {
                replica.write(data);
                if replica.durable.damaged || state.degraded {
                    replica.durable = data;
                }
            }
            if state.degraded {
                replica.durable = data;
            }
            (replica.lost, replica.owed) = (false, data.content);
        }
        Ok(Some(State {
            divergent: false,
            degraded: false,
            absence: None,
            common_loss: false,
            ..state
        }))
    }

    /// Resyncs the second replica from a damaged one.
    fn salvage(&self, mut state: State) -> Result<State, Violation> {
        let [source, target] = &mut state.replicas;
        if !source.unconfirmed && target.data.content == source.entry {
            if self.takes(Shortcut::TargetNotSalvaged) {
                return Err(Violation::WriteLost);
            }
            target.write(target.data);
        } else {
            target.write(source.data);
            target.entry = !source.data.content ^ u8::from(self.takes(Shortcut::DamageNotMarked));
            target.stored_entry = target.entry;
            if self.verdict(target) != Verdict::Damaged {
                return Err(Violation::DamageUsed);
            }
        }
        (target.durable, target.owed, target.lost) = (target.data, source.owed, false);
        Ok(State {
            degraded: false,
            absence: None,
            ..state
        })
    }

    fn confirm(&self, state: State, at: usize) -> Option<State> {
        let [a, b] = state
            .replicas
            .map(|replica| (self.verdict(&replica), replica.data.content));
        let (verdict, content) = if self.takes(Shortcut::ConfirmedUncompared) {
            [a, b][at]
        } else {
            a.min(b)
        };
        let agreed = (a.0 != b.0 || a == b) && verdict != Verdict::Damaged;
        // Equal damage on both replicas cannot be detected in an unconfirmed region.
        let detectable = state.replicas.iter().any(|replica| !replica.data.damaged);
        (agreed && detectable && !state.divergent && !state.degraded && state.replicas[at].unconfirmed).then(
            || {
                state.with(at, |one| {
                    (one.entry, one.stored_entry, one.unconfirmed) = (content, content, false);
                })
            },
        )
    }

    fn successors(&self, state: State, next: &mut Vec<State>) -> Result<(), Violation> {
        for (at, replica) in state.replicas.iter().enumerate() {
            match (self.verdict(replica), replica.data.damaged) {
                (Verdict::Damaged, false) => return Err(Violation::FalseAlarm),
                (Verdict::Verified, true) => return Err(Violation::DamageVerified),
                _ => {}
            }
            if !replica.lost && (at == 0 || !state.degraded) {
                next.extend(self.read(state, at)?);
            }
            next.extend(self.confirm(state, at));
        }
        self.requests(state, next);
        self.faults(state, next);
        Ok(())
    }
}

impl State {
    fn with(mut self, at: usize, change: impl FnOnce(&mut Replica)) -> Self {
        change(&mut self.replicas[at]);
        self
    }

    /// Starts an engine that finds that the replicas in `cut` have lost power. The oldest loss ranks highest (R8). The
    /// second replica may also return too late for the start.
    fn start_engine(mut self, cut: [bool; 2], next: &mut Vec<Self>) {
        if self.degraded && !cut[0] && cut[1] {
            // The engine can outlive the absent replica.
            next.push(self.with(1, |one| one.lost = true));
        } else if !self.degraded {
            let mut late = self.with(1, |one| one.lost |= cut[1]);
            (late.degraded, late.divergent, late.common_loss) = (true, false, false);
            (late.absence, late.replicas[0].lost) = (Some(cut[0]), false);
            next.push(late);
        }
        self.absence = None;
        self.divergent = !self.degraded && self.replicas.iter().any(|replica| replica.dirty);
        self.common_loss = self.divergent && cut == [true; 2];
        let ranks = [0, 1].map(|at| {
            if cut[at] {
                2
            } else {
                u8::from(self.replicas[at].lost)
            }
        });
        for source in (0..2).filter(|at| ranks[*at] <= ranks[1 - at]) {
            self.replicas[source].lost = false;
            self.replicas[1 - source].lost = self.divergent && ranks[1 - source] > 0;
            next.push(self);
        }
    }
}

/// Searches all states breadth-first. Returns their number, or the first violation.
pub fn search(shortcut: Option<Shortcut>) -> Result<usize, Violation> {
    let (mut seen, mut queue, mut next) = (HashSet::new(), VecDeque::from([State::default()]), Vec::new());
    while let Some(state) = queue.pop_front() {
        Rules(shortcut).successors(state, &mut next)?;
        queue.extend(next.drain(..).filter(|state| seen.insert(*state)));
    }
    Ok(seen.len())
}
