//! The invariants, the documented risks that excuse a violation, and the counts of a run.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

// The message of a violation starts with its invariant.
pub(super) const WRONG_BYTE: &str = "1 (no wrong byte)";
pub(super) const LOST: &str = "2 (nothing recoverable is lost)";
pub(super) const NOT_DONE: &str = "3 (status 0 means done, and a refusal changes nothing)";
pub(super) const FALSE_HEALTH: &str = "4 (HEALTH_OK is a promise)";
pub(super) const UNSETTLED: &str = "5 (it settles)";
pub(super) const LEAK: &str = "6 (nothing leaks)";
pub(super) const STALLED: &str = "7 (it keeps serving)";
pub(super) const UNPROTECTED: &str = "8 (protection is kept)";
pub(super) const CRASH: &str = "9 (nothing crashes)";
pub(super) const FINAL: &str = "10 (what was destroyed can be brought back)";
pub(super) const UNEXPLAINED: &str = "11 (whatever has waited for a minute names its cause)";

/// The invariant that an error violates, or `None` for an error of the test itself.
pub(super) fn invariant(error: &anyhow::Error) -> Option<&'static str> {
    let text = format!("{error:#}");
    let all = [
        WRONG_BYTE,
        LOST,
        NOT_DONE,
        FALSE_HEALTH,
        UNSETTLED,
        LEAK,
        STALLED,
        UNPROTECTED,
        CRASH,
        FINAL,
    ];
    all.into_iter().find(|invariant| text.contains(invariant))
}

/// A risk that release 0.3.0 already documents. All but the last excuse only blocks that the test has damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Risk {
    /// A node crashed with dirty regions, or its pool failed, and no scrub has completed since.
    Unconfirmed,
    /// The checksums are off or being converted.
    NoChecksums,
    /// A copy has no valid table, and the others are out of reach.
    NoTable,
    /// A copy was removed although another one had damage that no scrub had met.
    UnscrubbedRemoval,
    /// The minimum of in-sync replicas blocks a replacement, and the test lowers it although no health check says so.
    Minimum,
}

impl Risk {
    const ALL: [Self; 5] = [
        Self::Unconfirmed,
        Self::NoChecksums,
        Self::NoTable,
        Self::UnscrubbedRemoval,
        Self::Minimum,
    ];

    /// Words from its entry in `docs/reference/known-risks.md`.
    fn entry(self) -> &'static str {
        match self {
            Self::Unconfirmed | Self::NoTable => "Checksums leave [some data unprotected]",
            Self::NoChecksums => "Only a scrub finds corrupt data",
            Self::UnscrubbedRemoval => "It does not scrub it",
            Self::Minimum => "If the minimum number of in-sync replicas forbids",
        }
    }
}

#[test]
fn every_excuse_is_a_documented_risk() {
    let risks = include_str!("../../../docs/reference/known-risks.md");
    for risk in Risk::ALL {
        assert!(risks.contains(risk.entry()), "{risk:?} is no longer documented");
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Outcome {
    Done,
    /// Stor refused the command, or the test found nothing to apply the step to.
    Refused,
    /// The command was accepted, and has failed.
    Failed,
    /// It timed out or was interrupted, and may still take effect.
    Unknown,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Summary {
    /// By operation, how often it had each outcome.
    pub outcomes: BTreeMap<String, BTreeMap<Outcome, u64>>,
    /// How often each risk has excused a block or a wait.
    pub excused: BTreeMap<Risk, u64>,
}

impl Summary {
    pub(super) fn count(&mut self, operation: &str, outcome: Outcome, times: u64) {
        *self
            .outcomes
            .entry(operation.to_owned())
            .or_default()
            .entry(outcome)
            .or_default() += times;
    }

    pub(super) fn add(&mut self, other: &Self) {
        for (operation, outcomes) in &other.outcomes {
            for (outcome, times) in outcomes {
                self.count(operation, *outcome, *times);
            }
        }
        for (risk, blocks) in &other.excused {
            *self.excused.entry(*risk).or_default() += blocks;
        }
    }

    pub(super) fn has_succeeded(&self, operation: &str) -> bool {
        let outcomes = self.outcomes.get(operation);
        outcomes.is_some_and(|outcomes| outcomes.contains_key(&Outcome::Done))
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (operation, outcomes) in &self.outcomes {
            writeln!(f, "{outcomes:?}: {operation}")?;
        }
        write!(f, "excused: {:?}", self.excused)
    }
}
