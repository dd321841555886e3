//! The metrics of a real cluster, the files in `deploy/monitoring`, and the support bundle.

mod live;
mod rules;
mod support_bundle;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use serde_json::Value;

fn shipped(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../deploy/monitoring")
        .join(name)
}

/// Parses a YAML or JSON file in `deploy/monitoring`.
fn parsed(name: &str) -> anyhow::Result<Value> {
    Ok(serde_yaml_ng::from_str(&fs::read_to_string(shipped(name))?)?)
}

/// All objects at any depth that have `key`.
fn objects_with<'a>(value: &'a Value, key: &str) -> Vec<&'a Value> {
    let children: Vec<&Value> = match value {
        Value::Object(fields) if fields.contains_key(key) => return vec![value],
        Value::Object(fields) => fields.values().collect(),
        Value::Array(items) => items.iter().collect(),
        _ => Vec::new(),
    };
    children
        .into_iter()
        .flat_map(|child| objects_with(child, key))
        .collect()
}

/// The text of `key` in all objects at any depth.
fn texts<'a>(value: &'a Value, key: &str) -> Vec<&'a str> {
    objects_with(value, key)
        .into_iter()
        .filter_map(|object| object.get(key)?.as_str())
        .collect()
}

fn promtool(arguments: &[&str], file: &Path) -> anyhow::Result<()> {
    let output = Command::new("promtool").args(arguments).arg(file).output();
    let output = output.context("cannot run promtool; tests/install-tools installs it")?;
    ensure!(
        output.status.success(),
        "promtool {arguments:?}:\n{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
