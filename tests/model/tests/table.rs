//! Checks that the committed tables match the model. The tests search all configurations again, reproduce all
//! counterexamples, and check that every rule has a row and that disabling some rule violates each property.

use stor_model::check::search;
use stor_model::checksums::{self, Shortcut};
use stor_model::rules::Rule;
use stor_model::scope::Scope;
use stor_model::table::{NOT_MODELLED, RuleResult};

const DOCUMENT: &str = include_str!("../../../docs/dev/model.md");
const COUNTEREXAMPLES: &str = include_str!("../../../docs/dev/generated/counterexamples.md");
const RULES: &str = include_str!("../../../docs/dev/replication.md");

/// The descriptions of the property violations.
const PROPERTIES: &[&str] = &[
    "a flushed write is not on every in-sync disk",
    "an acknowledged write is lost",
    "a read returns older data than an earlier read",
    "an older epoch responds after a newer epoch",
    "a write is acknowledged with fewer replicas than the minimum",
    "in-sync replicas differ in a clean region",
    "a ready snapshot differs between replicas or lacks a write",
];

fn table(name: &str) -> Vec<&'static str> {
    let begin = format!("<!-- {name}: begin -->\n");
    let end = format!("<!-- {name}: end -->");
    let (_, rest) = DOCUMENT
        .split_once(&begin)
        .expect("the table has no begin marker");
    let (lines, _) = rest.split_once(&end).expect("the table has no end marker");
    lines.lines().skip(2).collect()
}

fn line_of(rule: Rule) -> &'static str {
    let name = format!("(`{rule:?}`)");
    let found = table("rules").into_iter().find(|line| line.contains(&name));
    found.unwrap_or_else(|| {
        panic!("{rule:?} has no row in docs/dev/model.md; run `stor-model table --write docs/dev`")
    })
}

/// Returns the rule ids from the headings of `docs/dev/replication.md`. An id is a letter and a number.
fn ids() -> Vec<&'static str> {
    let headings = RULES.lines().filter_map(|line| line.strip_prefix("### "));
    let ids = headings.filter_map(|heading| Some(heading.split_once(". ")?.0));
    ids.filter(|id| id.len() > 1 && id[1..].parse::<u8>().is_ok())
        .collect()
}

fn cells(line: &str) -> Vec<&str> {
    line.split('|').map(str::trim).collect()
}

#[test]
fn every_rule_has_counterexample_or_explanation() {
    for rule in Rule::ALL {
        let entry = rule.entry();
        let cells = cells(line_of(*rule));
        assert!(
            cells[1].starts_with(&format!("{} {}", entry.id, entry.description)),
            "{rule:?}: {cells:?}"
        );
        assert_eq!(cells[2], entry.scope, "{rule:?}");
        let has_counterexample = cells[3].parse::<usize>().is_ok();
        assert_eq!(
            has_counterexample,
            entry.why_no_violation.is_empty(),
            "{rule:?}: {cells:?}"
        );
    }
    assert!(
        ids().len() >= 31,
        "too few rules found in docs/dev/replication.md: {:?}",
        ids()
    );
    for id in ids() {
        let begin = format!("| {id} ");
        assert!(
            [table("rules"), table("checksums")]
                .concat()
                .iter()
                .any(|line| line.starts_with(&begin)),
            "{id} has no row in the table and no explanation in `NOT_MODELLED`"
        );
    }
    assert_eq!(table("rules").len(), Rule::ALL.len() + NOT_MODELLED.len());
}

/// Whether a configuration is searched in a few seconds, by its number of states in the committed table.
fn is_small(scope: &str) -> bool {
    const MAX_STATES: usize = 250_000;
    let line = table("configurations")
        .into_iter()
        .find(|line| cells(line)[1] == scope);
    line.is_some_and(|line| {
        cells(line)[3]
            .parse()
            .is_ok_and(|states: usize| states <= MAX_STATES)
    })
}

#[test]
fn counterexamples_of_small_configurations_match_docs() {
    assert_counterexamples_match_docs(is_small);
}

#[test]
fn counterexamples_of_large_configurations_match_docs() {
    assert_counterexamples_match_docs(|scope| !is_small(scope));
}

fn assert_counterexamples_match_docs(is_chosen: fn(&str) -> bool) {
    let has_counterexample = |rule: &Rule| cells(line_of(*rule))[3].parse::<usize>().is_ok();
    let rules: Vec<Rule> = Rule::ALL.iter().copied().filter(has_counterexample).collect();
    assert!(rules.len() > 15, "too few rules are checked: {rules:?}");
    for rule in rules.into_iter().filter(|rule| is_chosen(rule.entry().scope)) {
        let result = RuleResult::of(rule);
        assert_eq!(result.line, line_of(rule));
        assert!(
            !result.counterexample.is_empty() && COUNTEREXAMPLES.contains(&result.counterexample),
            "counterexample not found in docs/dev/generated/counterexamples.md: {}",
            result.counterexample
        );
    }
}

#[test]
fn small_configurations_hold() {
    configurations_hold(is_small);
}

#[test]
fn large_configurations_hold() {
    configurations_hold(|scope| !is_small(scope));
}

fn configurations_hold(is_chosen: fn(&str) -> bool) {
    for scope in Scope::ALL.iter().filter(|scope| is_chosen(scope.name)) {
        let outcome = search(scope, &[]);
        assert_eq!(outcome.counterexample, None, "{}", scope.name);
        let line = format!(
            "| {} | {} | {} | holds |",
            scope.name, scope.description, outcome.states
        );
        assert!(
            table("configurations").contains(&line.as_str()),
            "row not found in docs/dev/model.md: {line}"
        );
    }
}

#[test]
fn every_property_is_violated_when_some_rule_is_disabled() {
    for property in PROPERTIES {
        assert!(
            table("rules").iter().any(|line| line.contains(property)),
            "no disabled rule causes this violation: {property}"
        );
    }
}

#[test]
fn all_configurations_are_in_the_table() {
    let lines = table("configurations");
    assert_eq!(lines.len(), Scope::ALL.len());
    for (scope, line) in Scope::ALL.iter().zip(lines) {
        assert!(
            line.starts_with(&format!("| {} | {} |", scope.name, scope.description)),
            "{line}"
        );
        assert!(line.ends_with("| holds |"), "{line}");
    }
}

#[test]
fn checksum_rules_hold_and_each_shortcut_fails_as_documented() {
    let states = checksums::search(None).expect("the rules hold");
    assert!(
        DOCUMENT.contains(&format!(" {states} states")),
        "the model has {states} states"
    );
    for shortcut in [
        Shortcut::EntryNotUpdated,
        Shortcut::DirtyClearedBeforeTable,
        Shortcut::CleanConfirms,
        Shortcut::Recomputed,
        Shortcut::ZeroEntryVerifies,
        Shortcut::UnverifiedTrusted,
        Shortcut::VerifiedOutranks,
        Shortcut::ConfirmedUncompared,
        Shortcut::DamageNotMarked,
        Shortcut::TargetNotSalvaged,
        Shortcut::NoRecheck,
        Shortcut::SettledRechecked,
        Shortcut::LossRechecked,
    ] {
        let violation = checksums::search(Some(shortcut)).expect_err("the shortcut fails");
        let row = format!("`{shortcut:?}` | `{violation:?}` |");
        assert!(
            table("checksums").iter().any(|line| line.ends_with(&row)),
            "no row ends with {row}"
        );
    }
}
