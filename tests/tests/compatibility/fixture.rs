//! Access to the fixtures, and the comparisons that the tests share.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context as _, ensure};

/// Names a directory into which [`check_names`] also writes the current lists, for a new release.
const RECORD_DIR: &str = "STOR_TESTS_RECORD_INTERFACES";

/// The names that an interface offers, one line of a list each.
pub(crate) type Names = BTreeSet<String>;

/// A path relative to the root of the repository.
pub(crate) fn repository(relative: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(relative)
}

pub(crate) fn path(name: &str) -> PathBuf {
    repository("tests/fixtures/0.1.0").join(name)
}

/// The content of a text fixture. An empty one would make its test pass, so it is an error.
pub(crate) fn text(name: &str) -> anyhow::Result<String> {
    let text = fs::read_to_string(path(name)).with_context(|| format!("reading fixture {name}"))?;
    ensure!(!text.trim().is_empty(), "fixture {name} is empty");
    Ok(text)
}

/// Fails if a line of `interfaces/{list}` is not in `current`. Additional names are allowed.
pub(crate) fn check_names(list: &str, current: &Names) -> anyhow::Result<()> {
    if let Some(dir) = env::var_os(RECORD_DIR) {
        let lines: Vec<&str> = current.iter().map(String::as_str).collect();
        fs::write(Path::new(&dir).join(list), lines.join("\n") + "\n")?;
    }
    require_lines(&format!("interfaces/{list}"), current)
}

/// Fails if a line of the fixture `name` is not in `current`.
pub(crate) fn require_lines(name: &str, current: &Names) -> anyhow::Result<()> {
    let released = text(name)?;
    let missing: Vec<&str> = released.lines().filter(|line| !current.contains(*line)).collect();
    ensure!(
        missing.is_empty(),
        "release 0.1.0 has these entries of {name}, and this build does not:\n{}",
        missing.join("\n")
    );
    Ok(())
}
