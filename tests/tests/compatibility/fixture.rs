//! Access to the fixtures, and the comparisons that the tests share.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use stor_tests::wait;

/// Names a directory into which [`check_names`] writes the current lists, for a new release.
const RECORD_DIR: &str = "STOR_TESTS_RECORD_INTERFACES";

/// The names that an interface offers, one line of a list each.
pub(crate) type Names = BTreeSet<String>;

/// A path relative to the root of the repository.
pub(crate) fn repository(relative: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(relative)
}

/// A release that has fixtures.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Release {
    V0_1,
    V0_2,
    V0_3,
    V0_4,
    V0_5,
}

impl Release {
    const ALL: [Self; 5] = [Self::V0_1, Self::V0_2, Self::V0_3, Self::V0_4, Self::V0_5];
    /// The release that may run beside this build. Only it has interface lists, and samples of the messages
    /// that are never stored.
    pub(crate) const PREVIOUS: Self = Self::V0_5;

    fn version(self) -> &'static str {
        match self {
            Self::V0_1 => "0.1.0",
            Self::V0_2 => "0.2.0",
            Self::V0_3 => "0.3.0",
            Self::V0_4 => "0.4.0",
            Self::V0_5 => "0.5.0",
        }
    }

    pub(crate) fn path(self, name: &str) -> PathBuf {
        repository("tests/fixtures").join(self.version()).join(name)
    }

    /// The content of a text fixture. An empty one would make its test pass, so it is an error.
    pub(crate) fn text(self, name: &str) -> anyhow::Result<String> {
        let text = fs::read_to_string(self.path(name)).with_context(|| format!("reading fixture {name}"))?;
        ensure!(!text.trim().is_empty(), "fixture {name} is empty");
        Ok(text)
    }

    /// Fails if a line of the fixture `name` is not in `current`.
    pub(crate) fn require_lines(self, name: &str, current: &Names) -> anyhow::Result<()> {
        let released = self.text(name)?;
        let missing: Vec<&str> = released.lines().filter(|line| !current.contains(*line)).collect();
        ensure!(
            missing.is_empty(),
            "the release has these entries of {name}, and this build does not:\n{}",
            missing.join("\n")
        );
        Ok(())
    }
}

/// Runs `test` for each release, oldest first, and names the release in an error.
pub(crate) fn for_each_release(test: impl Fn(Release) -> anyhow::Result<()>) -> anyhow::Result<()> {
    for_releases_since(Release::V0_1, test)
}

/// Like [`for_each_release`], for a feature that `first` introduced.
pub(crate) fn for_releases_since(
    first: Release,
    test: impl Fn(Release) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    for release in Release::ALL.into_iter().filter(|release| *release >= first) {
        test(release).with_context(|| format!("fixtures of release {}", release.version()))?;
    }
    Ok(())
}

/// Like [`require_names`], for a list that the tests generate. If [`RECORD_DIR`] is set, writes `current` there.
pub(crate) fn check_names(list: &str, current: &Names) -> anyhow::Result<()> {
    if let Some(dir) = env::var_os(RECORD_DIR) {
        let lines: Vec<&str> = current.iter().map(String::as_str).collect();
        fs::write(Path::new(&dir).join(list), lines.join("\n") + "\n")?;
    }
    require_names(list, current)
}

/// Fails if a line of `interfaces/{list}` is not in `current`. Additional names are allowed.
pub(crate) fn require_names(list: &str, current: &Names) -> anyhow::Result<()> {
    Release::PREVIOUS.require_lines(&format!("interfaces/{list}"), current)
}

/// Waits until `current` returns each value of the JSON object in `fixture`, given its key.
pub(crate) fn check_objects(
    fixture: &str,
    current: impl Fn(&str) -> anyhow::Result<Value>,
) -> anyhow::Result<()> {
    for (key, released) in &serde_json::from_str::<serde_json::Map<String, Value>>(fixture)? {
        wait::that(wait::LONG, &format!("{key} matches {released}"), || {
            let current = current(key)?;
            Ok(if includes(&current, released) {
                Ok(())
            } else {
                Err(current.to_string())
            })
        })?;
    }
    Ok(())
}

/// Whether `current` equals `released`, apart from additional fields in objects.
pub(crate) fn includes(current: &Value, released: &Value) -> bool {
    match (current, released) {
        (Value::Object(current), Value::Object(released)) => released
            .iter()
            .all(|(key, old)| current.get(key).is_some_and(|new| includes(new, old))),
        (Value::Array(current), Value::Array(released)) => {
            current.len() == released.len()
                && current.iter().zip(released).all(|(new, old)| includes(new, old))
        }
        _ => current == released,
    }
}
