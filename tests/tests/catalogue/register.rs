//! Linearizability checker for a compare-and-set register.
//!
//! A register is an API object whose revision identifies the write that produced its value. The responses
//! therefore give the order of the writes, and a history is linearizable if and only if that order is
//! consistent with real time. An operation that starts after another has completed must observe the same or a
//! later revision, and every write must directly follow the revision that it expected.

use std::collections::BTreeMap;

use anyhow::ensure;

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// A read returned this value at this revision.
    Read {
        /// The revision that was read.
        revision: u64,
        /// The value; empty before the first write.
        value: String,
    },
    /// A write replaced the expected revision.
    Wrote {
        /// The revision that the write expected.
        expected: u64,
        /// The revision that the write created.
        revision: u64,
        /// The value that was written.
        value: String,
    },
    /// A write was sent, but its outcome is unknown.
    Unknown {
        /// The revision that the write expected.
        expected: u64,
        /// The value that was sent.
        value: String,
    },
}

/// An operation, timed by a logical clock that all clients share.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    /// Time just before the request was sent.
    pub(crate) began: u64,
    /// Time just after the response arrived.
    pub(crate) ended: u64,
    /// The result of the operation.
    pub(crate) outcome: Outcome,
}

/// Checks a history. The error names the operations that contradict each other.
pub(crate) fn check(history: &[Operation]) -> anyhow::Result<()> {
    let mut values: BTreeMap<u64, (&str, &Operation)> = BTreeMap::new();
    let mut issued: BTreeMap<&str, u64> = BTreeMap::new();
    let mut replaced: BTreeMap<u64, &Operation> = BTreeMap::new();
    for operation in history {
        match &operation.outcome {
            Outcome::Read { .. } => {}
            Outcome::Wrote { expected, value, .. } | Outcome::Unknown { expected, value } => {
                ensure!(
                    issued.insert(value, *expected).is_none(),
                    "{value} was sent twice"
                );
            }
        }
        if let Outcome::Wrote {
            expected, revision, ..
        } = &operation.outcome
        {
            ensure!(
                revision > expected,
                "a write did not increase the revision: {operation:?}"
            );
            if let Some(other) = replaced.insert(*expected, operation) {
                anyhow::bail!("two writes replaced the same revision: {other:?} and {operation:?}");
            }
        }
    }
    for operation in history {
        let (Outcome::Read { revision, value } | Outcome::Wrote { revision, value, .. }) = &operation.outcome
        else {
            continue;
        };
        if let Some((other, first)) = values.insert(*revision, (value, operation)) {
            ensure!(
                other == value,
                "one revision has two values: {first:?} and {operation:?}"
            );
        }
        if !value.is_empty() {
            let expected = issued.get(value.as_str());
            ensure!(
                expected.is_some_and(|expected| expected < revision),
                "no matching write was sent for this value: {operation:?}"
            );
        }
    }
    check_compare_and_set(&values, &issued)?;
    check_real_time_order(history)
}

/// Checks that no revision was observed between the one that a write expected and the one that it created.
fn check_compare_and_set(
    values: &BTreeMap<u64, (&str, &Operation)>,
    issued: &BTreeMap<&str, u64>,
) -> anyhow::Result<()> {
    for (revision, (value, operation)) in values {
        let Some(expected) = issued.get(value) else {
            continue;
        };
        if let Some((between, (_, other))) = values.range(expected + 1..*revision).next() {
            anyhow::bail!("{operation:?} overwrote revision {between}, which it did not expect: {other:?}");
        }
    }
    Ok(())
}

fn check_real_time_order(history: &[Operation]) -> anyhow::Result<()> {
    let revision_of = |operation: &Operation| match &operation.outcome {
        Outcome::Read { revision, .. } | Outcome::Wrote { revision, .. } => Some(*revision),
        Outcome::Unknown { .. } => None,
    };
    let mut by_end: Vec<&Operation> = history.iter().filter(|one| revision_of(one).is_some()).collect();
    let mut by_begin = by_end.clone();
    by_end.sort_by_key(|operation| operation.ended);
    by_begin.sort_by_key(|operation| operation.began);
    let mut completed = by_end.into_iter().peekable();
    let mut latest: Option<&Operation> = None;
    for operation in by_begin {
        while let Some(before) = completed.next_if(|before| before.ended < operation.began) {
            if latest.is_none_or(|latest| revision_of(latest) < revision_of(before)) {
                latest = Some(before);
            }
        }
        let Some(latest) = latest else { continue };
        let is_new = matches!(operation.outcome, Outcome::Wrote { .. });
        let valid = if is_new {
            revision_of(operation) > revision_of(latest)
        } else {
            revision_of(operation) >= revision_of(latest)
        };
        ensure!(
            valid,
            "{operation:?} started after {latest:?} completed, but observed an earlier state"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(began: u64, ended: u64, revision: u64, value: &str) -> Operation {
        let value = value.to_owned();
        Operation {
            began,
            ended,
            outcome: Outcome::Read { revision, value },
        }
    }

    fn wrote(began: u64, ended: u64, expected: u64, revision: u64, value: &str) -> Operation {
        Operation {
            began,
            ended,
            outcome: Outcome::Wrote {
                expected,
                revision,
                value: value.to_owned(),
            },
        }
    }

    #[test]
    fn linearizable_histories_are_accepted() {
        let maybe = Operation {
            began: 3,
            ended: 9,
            outcome: Outcome::Unknown {
                expected: 5,
                value: "b".into(),
            },
        };
        let good = [
            read(0, 1, 1, ""),
            wrote(1, 4, 1, 5, "a"),
            // A read that is concurrent with the write may return either value.
            read(2, 3, 1, ""),
            read(2, 3, 5, "a"),
            maybe,
            // The write with the unknown outcome takes effect much later.
            read(10, 12, 5, "a"),
            read(13, 14, 8, "b"),
        ];
        check(&good).unwrap();
    }

    #[test]
    fn each_kind_of_violation_is_detected() {
        let a = || wrote(1, 4, 1, 5, "a");
        let violations = [
            ("own write not read", vec![a(), read(5, 6, 1, "")]),
            (
                "non-monotonic read",
                vec![a(), read(2, 3, 5, "a"), read(4, 5, 1, "")],
            ),
            ("value never written", vec![a(), read(5, 6, 7, "x")]),
            (
                "two values",
                vec![a(), read(5, 6, 5, "b"), wrote(1, 2, 1, 9, "b")],
            ),
            ("lost update", vec![a(), wrote(2, 6, 1, 7, "b")]),
            (
                "unexpected revision overwritten",
                vec![wrote(1, 2, 1, 9, "b"), a(), read(1, 9, 5, "a")],
            ),
            (
                "write ordered before an earlier read",
                vec![read(0, 1, 9, ""), wrote(2, 3, 1, 5, "a")],
            ),
        ];
        for (name, history) in violations {
            assert!(check(&history).is_err(), "{name}");
        }
    }
}
