//! Linearizability checker for the history of one register. A history is linearizable if its operations can
//! be ordered so that each takes effect at one instant between its start and its end, and every read returns
//! the latest write.
//!
//! Every write has a unique value, so each read identifies the write that it observed. This makes the problem
//! easy (P. B. Gibbons, E. Korach, "Testing Shared Memories", SIAM J. Comput. 26, 1997). The *cluster* of a
//! value consists of its write and all reads of it. If the earliest end of these operations precedes their
//! latest start, the register must have held the value throughout that interval (a *forward* cluster).
//! Otherwise it must have held the value at some instant between the two times (a *backward* cluster). The
//! history is linearizable if and only if no value is read before its write starts, no two forward intervals
//! overlap, and no backward interval lies within a forward one.
//!
//! An unacknowledged write may take effect at any time after it was sent, or never. If a client read its
//! value, the write is treated as having no end; otherwise it is ignored. A read without a response is
//! ignored.
//!
//! A takeover of the volume limits that time: a write through the old engine takes effect before the new
//! engine's first response (`fenced_at`), or never. Without this limit, a write that reached only one
//! replica, which was disconnected during the takeover, could later replace newer writes and be accepted as a
//! slow write. The rules in `docs/dev/replication.md` imply the limit:
//!
//! * The new engine responds only after every in-sync replica has acknowledged the request, or granted a
//!   lease, under its epoch (R1, R6). A replica does so only once its fence is durable and all older disk I/O
//!   has completed (R4). It then rejects older engines permanently (R5), also across restarts. So after the
//!   first response, no write of an older engine reaches the disk of an in-sync replica.
//! * The old engine cannot acknowledge a later write either. It needs all in-sync replicas that it knew, and
//!   at least one of them is still in sync, because the catalogue changes the set only under the new epoch
//!   (R2, R5).
//! * A replica that was out of sync at the takeover may still accept old writes. It is not read (R13), and it
//!   rejoins only after the regions in its own dirty map have been resynced (R11).
//! * A write that reached only some in-sync replicas is reconciled before any client reads the range (R8).
//!   Whichever version wins, no client has read the other since the fence, so the result is the same as if it
//!   had been there all the time.
//!
//! The acknowledgement of an old write may arrive after that limit: every in-sync replica had the write, and
//! the old engine was slow to respond.
//!
//! A block may be zeroed once, after which it reads the same as before its first write. Each read of zeroes
//! must be assigned to one of these two states. If any valid assignment exists, there is one in which the
//! reads that started first saw the unwritten block, so it is enough to try every split point.

use std::collections::BTreeMap;

use super::record::{Kind, Operation};

/// The value of a register that has never been written.
const UNWRITTEN: u64 = 0;
/// The value recorded for the single write that zeroes a block. Reads of it return [`UNWRITTEN`].
pub const ZEROED: u64 = u64::MAX;

/// A linearizability violation, with the operations that prove it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Human-readable description.
    pub message: String,
    /// The conflicting operations.
    pub proof: Vec<Operation>,
}

/// The write of one value and all reads of that value.
#[derive(Clone, Debug)]
struct Cluster {
    value: u64,
    operations: Vec<Operation>,
    /// The earliest end time of the operations.
    ended: u64,
    /// The latest start time of the operations.
    begun: u64,
}

impl Cluster {
    fn is_forward(&self) -> bool {
        self.ended < self.begun
    }
}

/// Checks the recorded history of one register. The caller must make written values unique: a history with
/// two writes of the same value is rejected even if it is linearizable.
pub fn check(operations: &[Operation]) -> Result<(), Violation> {
    if !operations.iter().any(|operation| operation.value == ZEROED) {
        return check_unique(operations);
    }
    let is_zero = |operation: &Operation| operation.kind == Kind::Read && operation.value == UNWRITTEN;
    let mut zeroes: Vec<Operation> = operations.iter().copied().filter(is_zero).collect();
    zeroes.sort_by_key(|operation| operation.begun);
    let others: Vec<Operation> = operations.iter().copied().filter(|o| !is_zero(o)).collect();
    let mut result = Ok(());
    for unwritten in 0..=zeroes.len() {
        let assigned = zeroes.iter().enumerate().map(|(index, read)| Operation {
            value: if index < unwritten { UNWRITTEN } else { ZEROED },
            ..*read
        });
        let history: Vec<Operation> = others.iter().copied().chain(assigned).collect();
        result = check_unique(&history);
        if result.is_ok() {
            break;
        }
    }
    result
}

/// Like [`check`], for a history in which every value is written only once.
fn check_unique(operations: &[Operation]) -> Result<(), Violation> {
    let clusters = clusters(operations)?;
    let mut forward: Vec<&Cluster> = clusters.iter().filter(|c| c.is_forward()).collect();
    forward.sort_by_key(|c| c.ended);
    for pair in forward.windows(2) {
        if let [one, other] = pair
            && other.ended < one.begun
        {
            return Err(violation(
                format!(
                    "the register held both {:#x} and {:#x} during overlapping intervals",
                    one.value, other.value
                ),
                &[one, other],
            ));
        }
    }
    for backward in clusters.iter().filter(|c| !c.is_forward()) {
        // Find the last forward interval that starts before the backward one. Forward intervals are sorted
        // and disjoint.
        let before = forward.partition_point(|c| c.ended < backward.begun);
        if let Some(enclosing) = before.checked_sub(1).and_then(|last| forward.get(last))
            && backward.ended < enclosing.begun
        {
            return Err(violation(
                format!(
                    "{:#x} took effect while the register continuously held {:#x}",
                    backward.value, enclosing.value
                ),
                &[backward, enclosing],
            ));
        }
    }
    Ok(())
}

fn clusters(operations: &[Operation]) -> Result<Vec<Cluster>, Violation> {
    let mut by_value: BTreeMap<u64, Vec<Operation>> = BTreeMap::new();
    // The initial value is modelled as a write that precedes all other operations.
    let first = Operation {
        kind: Kind::Write,
        value: UNWRITTEN,
        begun: 0,
        ended: Some(0),
        fenced_at: None,
        client: 0,
    };
    by_value.entry(UNWRITTEN).or_default().push(first);
    for operation in operations {
        if operation.kind == Kind::Write || operation.ended.is_some() {
            by_value.entry(operation.value).or_default().push(*operation);
        }
    }
    let mut clusters = Vec::new();
    for (value, operations) in by_value {
        let writes: Vec<&Operation> = operations.iter().filter(|o| o.kind == Kind::Write).collect();
        let [write] = writes.as_slice() else {
            let message = match writes.len() {
                0 => format!("{value:#x} was read but never written"),
                count => format!("{value:#x} was written {count} times"),
            };
            return Err(Violation {
                message,
                proof: operations,
            });
        };
        let write = **write;
        if operations.len() == 1 && write.ended.is_none() {
            continue;
        }
        // The write was read or acknowledged, so it must have taken effect before the new engine's first
        // response.
        if write.fenced_at.is_some_and(|fenced_at| fenced_at < write.begun) {
            return Err(Violation {
                message: format!("{value:#x} was written through a fenced engine"),
                proof: operations,
            });
        }
        let ends = operations.iter().filter_map(|o| o.ended);
        let ended = ends.chain(write.fenced_at).min().unwrap_or(u64::MAX);
        let begun = operations.iter().map(|o| o.begun).max().unwrap_or(0);
        if ended < write.begun {
            return Err(Violation {
                message: format!("{value:#x} was read before it was written"),
                proof: operations,
            });
        }
        clusters.push(Cluster {
            value,
            operations,
            ended,
            begun,
        });
    }
    Ok(clusters)
}

fn violation(message: String, clusters: &[&Cluster]) -> Violation {
    let mut proof: Vec<Operation> = clusters.iter().flat_map(|c| c.operations.clone()).collect();
    proof.sort_by_key(|o| o.begun);
    Violation { message, proof }
}

#[cfg(test)]
#[path = "check_tests.rs"]
mod tests;
