//! Exhaustive breadth-first search of all traces within a scope.

use std::num::NonZeroUsize;

use stateright::{Checker, HasDiscoveries, Model};

use crate::properties;
use crate::protocol::Protocol;
use crate::rules::Rule;
use crate::scope::Scope;
use crate::trace;

/// The result of a search.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outcome {
    /// Number of distinct states, after symmetry reduction.
    pub states: usize,
    /// The shortest trace that violates a property, if any.
    pub counterexample: Option<Counterexample>,
}

/// A trace that violates a property.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Counterexample {
    /// Human-readable descriptions of the steps.
    pub lines: Vec<String>,
    /// The violated property.
    pub violation: &'static str,
}

/// Searches all traces of a scope with the given rules disabled. Uses one thread, because a parallel search
/// would not find the shortest trace first and would not count the same states in every run.
pub fn search(scope: &Scope, disabled: &[Rule]) -> Outcome {
    let checker = Protocol::without(*scope, disabled)
        .checker()
        .finish_when(HasDiscoveries::AnyFailures)
        .threads(NonZeroUsize::MIN.get())
        .spawn_bfs()
        .join();
    let model = Protocol::without(*scope, disabled);
    let counterexample = checker.discoveries().into_values().next().and_then(|path| {
        let violation = properties::violation(path.last_state())?;
        let start = model.init_states().into_iter().next()?;
        Some(Counterexample {
            lines: trace::lines(&model, &start, &path.into_actions()),
            violation,
        })
    });
    Outcome {
        states: checker.unique_state_count(),
        counterexample,
    }
}
