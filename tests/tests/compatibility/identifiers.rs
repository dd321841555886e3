//! Identifiers that no output lists in full, such as health codes and event kinds.
//!
//! Each must still be a string literal in the product's code. That detects a rename or a removal, but not an
//! identifier that is also a literal for another purpose in the same directory.

use std::fs;
use std::path::Path;

use super::fixture::{self, Names};

#[test]
fn no_health_or_fsck_code_is_removed() -> anyhow::Result<()> {
    check("health-codes.txt", &["controller"])
}

#[test]
fn no_event_kind_is_removed() -> anyhow::Result<()> {
    check("event-kinds.txt", &["controller/catalogue"])
}

#[test]
fn no_problem_type_is_removed() -> anyhow::Result<()> {
    check(
        "problem-types.txt",
        &[
            "controller/rest",
            "controller/cluster/src/operations",
            "libs/api/src/transfer.rs",
            "libs/api/src/objects/plan.rs",
        ],
    )?;
    check("problem-types-storctl.txt", &["cli"])
}

/// Label values, and the metrics that the clusters of the fixtures lack, such as those of thin pools.
#[test]
fn no_other_metric_name_is_removed() -> anyhow::Result<()> {
    check("metrics-other.txt", &["controller"])
}

/// The variables that belong to no flag.
#[test]
fn no_other_variable_is_removed() -> anyhow::Result<()> {
    check(
        "variables-other.txt",
        &[
            "controller",
            "satellite",
            "csi-bridge",
            "libs",
            "cli/base/src/connection",
        ],
    )
}

fn check(list: &str, directories: &[&str]) -> anyhow::Result<()> {
    let mut literals = Names::new();
    for directory in directories {
        add_literals(&mut literals, &fixture::repository(directory))?;
    }
    fixture::require_names(list, &literals)
}

/// Adds the text between each two quotes on a line of Rust code. Skips tests and comments.
fn add_literals(literals: &mut Names, path: &Path) -> anyhow::Result<()> {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    if stem == "tests" || stem.ends_with("_tests") {
        return Ok(());
    }
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            add_literals(literals, &entry?.path())?;
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let source = fs::read_to_string(path)?;
        let code = source.lines().take_while(|line| *line != "mod tests {");
        for line in code.filter(|line| !line.trim_start().starts_with("//")) {
            literals.extend(line.split('"').skip(1).step_by(2).map(str::to_owned));
        }
    }
    Ok(())
}
