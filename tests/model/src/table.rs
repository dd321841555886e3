//! Generator for the tables in `docs/dev/model.md` and the counterexamples in `docs/dev/generated/counterexamples.md`.

use std::fmt::Write;

use crate::check::{Outcome, search};
use crate::rules::Rule;
use crate::scope::Scope;

/// Checks every configuration with all rules enabled, and returns the results as a table.
pub fn configurations() -> String {
    let mut text = String::from("| configuration | events | states | |\n|---|---|---|---|\n");
    for scope in Scope::ALL {
        let outcome = search(scope, &[]);
        let verdict = if outcome.counterexample.is_some() {
            "**violated**"
        } else {
            "holds"
        };
        let line = format!(
            "| {} | {} | {} | {verdict} |",
            scope.name, scope.description, outcome.states
        );
        append(&mut text, &line);
    }
    text
}

/// The rules that the model does not cover: id, description and reason.
pub const NOT_MODELLED: &[(&str, &str, &str)] = &[
    (
        "R17",
        "a partial write holds its lock from its read to its write",
        "The model writes its one block as a whole. The simulation checks parts of blocks",
    ),
    (
        "S2",
        "a snapshot replica is created from an idle disk",
        "Creating it is one step in the model, and S1 and R4 already exclude writes in flight on the disk",
    ),
    (
        "S5",
        "the write barrier is always released",
        "This is a timeout, and the model has no time. The catalogue decides on a snapshot in one step, so \
         a snapshot that may be ready is never aborted",
    ),
    (
        "S6",
        "snapshot replicas are rebuilt from complete ones",
        "The content of a snapshot never changes, so a rebuild cannot race with the protocol",
    ),
    (
        "S7",
        "the last snapshot replica is not removed with its volume replica",
        "The model never adds or deletes replicas of the volume",
    ),
    (
        "G1",
        "a resync preserves holes",
        "The rule affects how data is transferred, not its content. The R12 rows cover the lock that it \
         needs",
    ),
    (
        "G2",
        "a replica is removed only when no data is lost",
        "The model never adds or deletes replicas of the volume. R2 and R8 cover the removal from the \
         in-sync set",
    ),
    (
        "G3",
        "replicas grow before the volume",
        "The model has exactly one block",
    ),
    (
        "G4",
        "the resync window follows the load",
        "The window only limits the rate of a resync, and the model has no time",
    ),
    (
        "G5",
        "a node limits its resyncs",
        "The limit only delays a resync, and the model has one volume",
    ),
    (
        "G6",
        "a slow replica is excluded",
        "The rule only chooses the time of a removal and of a resync, and the model has no time",
    ),
    (
        "L1",
        "a replica is judged by its progress",
        "The rule only chooses the time of a removal, and the model has no time",
    ),
    (
        "L2",
        "the queue stays at the client",
        "The window only delays a request, which the model allows at any point",
    ),
    (
        "L3",
        "volumes share a pool's disk",
        "The turns only delay a request, and the model has one volume",
    ),
    (
        "L4",
        "storage nodes keep the limits",
        "A limit only delays a request, which the model allows at any point",
    ),
    (
        "F1",
        "a missing block is fetched first",
        "The model has no source. The tests `f1_fill_model` and `f3_source_wait` run a real replica through fills",
    ),
    (
        "F2",
        "the fill map follows the data",
        "The model has no source. The tests `f1_fill_model` and `f3_source_wait` run a real replica through fills",
    ),
    (
        "F3",
        "waiting for the source is not slowness",
        "The model has no source. The tests `f1_fill_model` and `f3_source_wait` run a real replica through fills",
    ),
    (
        "H4",
        "the next primary is one of the secondaries",
        "The catalogue chooses the node for the next epoch, and the choice does not affect the model. The \
         R4 and R5 rows show that only one engine serves",
    ),
    (
        "H5",
        "a retried request is not executed twice",
        "The model has no network between clients and their engine",
    ),
    (
        "H6",
        "a secondary's device exists as long as its attachment",
        "The model has no devices",
    ),
    (
        "H7",
        "a fenced node can no longer write",
        "The model has no network between clients and their engine",
    ),
    (
        "C1",
        "a scrub compares replicas while no write is in flight",
        "The model has no data corruption, so the only differences are those that the other rules cover",
    ),
    (
        "C2",
        "the majority of replicas is authoritative",
        "The model has no data corruption",
    ),
    (
        "C3",
        "a repair follows the rules for writes",
        "The model has no data corruption. The R7, R8 and R12 rows cover copies",
    ),
    (
        "C4",
        "a mismatch is reported before it is repaired",
        "The model has no data corruption",
    ),
    (
        "C5",
        "client I/O has priority over a scrub",
        "This is a rate limit, and the model has no time",
    ),
    (
        "K9",
        "entries are logged, and merged later",
        "The log only changes where an entry is stored, and the model stores it in one step",
    ),
];

/// Disables each rule in turn. Returns the table of results and the page of counterexamples.
pub fn rules() -> (String, String) {
    let mut table = String::from("| disabled rule | configuration | steps | result |\n|---|---|---|---|\n");
    let mut counterexamples = String::from(COUNTEREXAMPLES_HEADER);
    for rule in Rule::ALL {
        let result = RuleResult::of(*rule);
        append(&mut table, &result.line);
        counterexamples.push_str(&result.counterexample);
    }
    for (id, description, reason) in NOT_MODELLED {
        append(&mut table, &format!("| {id} {description} | - | - | {reason} |"));
    }
    (table, counterexamples)
}

const COUNTEREXAMPLES_HEADER: &str = "# Counterexamples\n\nFor each rule of [replication.md](../replication.md), this page shows the shortest \
     trace that violates a property\nwhen only that rule is disabled. [The model checker](../model.md) \
     generates it:\n`cargo run --release -p stor-model -- table --write docs/dev`.\n";

/// The result of a search with one rule disabled.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RuleResult {
    /// The rule's row in the table.
    pub line: String,
    /// The counterexample, step by step. Empty if no property is violated.
    pub counterexample: String,
}

impl RuleResult {
    /// Searches the rule's configuration with the rule disabled.
    pub fn of(rule: Rule) -> Self {
        let entry = rule.entry();
        let Some(scope) = Scope::named(entry.scope) else {
            return Self {
                line: format!("| {rule:?} | configuration {} not found | - | - |", entry.scope),
                counterexample: String::new(),
            };
        };
        let Outcome {
            states,
            counterexample,
        } = search(scope, &[rule]);
        let section = counterexample
            .as_ref()
            .map_or_else(String::new, |counterexample| {
                format!(
                    "\n## {}: {} (`{rule:?}`)\n\n```text\n{}```\n",
                    entry.id,
                    entry.description,
                    numbered(&counterexample.lines)
                )
            });
        let (steps, result) = match &counterexample {
            // The last line names the violated property and is not a step.
            Some(counterexample) => (
                (counterexample.lines.len() - 1).to_string(),
                format!(
                    "{}: {}",
                    counterexample.violation,
                    last_step(&counterexample.lines)
                ),
            ),
            None => (
                "-".to_owned(),
                format!("holds, {states} states. {}", entry.why_no_violation),
            ),
        };
        let line = format!(
            "| {} {} (`{rule:?}`) | {} | {steps} | {result} |",
            entry.id, entry.description, scope.name
        );
        Self {
            line,
            counterexample: section,
        }
    }
}

/// Formats a trace with one numbered step on each line.
pub fn numbered(lines: &[String]) -> String {
    let mut text = String::new();
    for (number, line) in (1..).zip(lines) {
        if line.starts_with("->") {
            append(&mut text, &format!("      {line}"));
        } else {
            append(&mut text, &format!("  {number:>3} {line}"));
        }
    }
    text
}

/// Returns the step that causes the violation.
fn last_step(lines: &[String]) -> &str {
    lines.iter().rev().nth(1).map_or("", String::as_str)
}

fn append(text: &mut String, line: &str) {
    // Writing to a string cannot fail.
    let _ok = writeln!(text, "{line}").is_ok();
}

/// Replaces the text between the named markers with `table`. Returns `None` if a marker is missing.
pub fn replace(text: &str, name: &str, table: &str) -> Option<String> {
    let (begin, end) = (
        format!("<!-- {name}: begin -->\n"),
        format!("<!-- {name}: end -->"),
    );
    let (before, rest) = text.split_once(&begin)?;
    let (_, after) = rest.split_once(&end)?;
    Some(format!("{before}{begin}{table}{end}{after}"))
}
