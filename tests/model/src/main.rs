//! Command line of the model checker: `stor-model check`, `without RULE` and `table`. See `docs/dev/model.md`.

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use stor_model::check::search;
use stor_model::rules::Rule;
use stor_model::scope::Scope;
use stor_model::table;

const USAGE: &str =
    "stor-model check [CONFIGURATION..] | without RULE [CONFIGURATION] | table [--write DOCS] | rules";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match args.as_slice() {
        ["check", names @ ..] => check(names),
        ["without", rule] => without(rule, None),
        ["without", rule, scope] => without(rule, Some(scope)),
        ["table"] => {
            println!("{}\n{}", table::configurations(), table::rules().0);
            ExitCode::SUCCESS
        }
        ["table", "--write", docs] => write(Path::new(docs)),
        ["rules"] => {
            for rule in Rule::ALL {
                println!(
                    "{:<4} {:<14} {}",
                    rule.entry().id,
                    format!("{rule:?}"),
                    rule.entry().description
                );
            }
            ExitCode::SUCCESS
        }
        _ => fail(&format!("usage: {USAGE}")),
    }
}

fn fail(message: &str) -> ExitCode {
    println!("{message}");
    ExitCode::FAILURE
}

/// Checks the named configurations, or all of them, with all rules enabled.
fn check(names: &[&str]) -> ExitCode {
    let mut code = ExitCode::SUCCESS;
    for scope in Scope::ALL
        .iter()
        .filter(|scope| names.is_empty() || names.contains(&scope.name))
    {
        let started = Instant::now();
        let outcome = search(scope, &[]);
        let seconds = started.elapsed().as_secs_f64();
        let verdict = if outcome.counterexample.is_some() {
            "VIOLATED"
        } else {
            "holds"
        };
        println!(
            "{:<16} {:>9} states  {verdict}  ({seconds:.1} s)",
            scope.name, outcome.states
        );
        if let Some(counterexample) = outcome.counterexample {
            print!("{}", table::numbered(&counterexample.lines));
            code = ExitCode::FAILURE;
        }
    }
    code
}

fn without(rule: &str, scope: Option<&str>) -> ExitCode {
    let Some(rule) = Rule::named(rule) else {
        return fail(&format!(
            "rule {rule} not found; list the rules with `stor-model rules`"
        ));
    };
    let entry = rule.entry();
    let Some(scope) = Scope::named(scope.unwrap_or(entry.scope)) else {
        return fail(&format!("{}: {}", entry.description, entry.why_no_violation));
    };
    println!(
        "{} disabled: {}. Configuration {}: {}.",
        entry.id, entry.description, scope.name, scope.description
    );
    let outcome = search(scope, &[rule]);
    match outcome.counterexample {
        Some(counterexample) => print!("{}", table::numbered(&counterexample.lines)),
        None => println!("holds: {} states. {}", outcome.states, entry.why_no_violation),
    }
    ExitCode::SUCCESS
}

/// Writes the generated tables to `model.md` and the counterexamples to `generated/counterexamples.md` in the directory
/// `docs`.
fn write(docs: &Path) -> ExitCode {
    let file = docs.join("model.md");
    let text = match std::fs::read_to_string(&file) {
        Ok(text) => text,
        Err(error) => return fail(&format!("cannot read {}: {error}", file.display())),
    };
    let (rules, counterexamples) = table::rules();
    let text = table::replace(&text, "configurations", &table::configurations());
    let text = text.and_then(|text| table::replace(&text, "rules", &rules));
    let Some(text) = text else {
        return fail(&format!("cannot find the table markers in {}", file.display()));
    };
    for (file, text) in [
        (file, text),
        (docs.join("generated/counterexamples.md"), counterexamples),
    ] {
        if let Err(error) = std::fs::write(&file, text) {
            return fail(&format!("cannot write {}: {error}", file.display()));
        }
    }
    ExitCode::SUCCESS
}
