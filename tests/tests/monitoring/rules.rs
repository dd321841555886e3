//! The alert rules, the dashboard's queries and the scrape configuration, checked with promtool.

use std::fs;

use anyhow::{Context as _, ensure};
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::{objects_with, parsed, promtool, shipped, texts};

#[test]
fn alert_rules_pass_their_unit_tests() -> anyhow::Result<()> {
    promtool(&["check", "rules", "--lint-fatal"], &shipped("alerts.yml"))?;
    promtool(&["test", "rules"], &shipped("alerts.test.yml"))
}

#[test]
fn every_alert_is_annotated_documented_and_tested_firing_and_silent() -> anyhow::Result<()> {
    let (rules, tests) = (parsed("alerts.yml")?, parsed("alerts.test.yml")?);
    let manual = fs::read_to_string(shipped("../../docs/reference/alerts.md"))?;
    let (rules, tests) = (objects_with(&rules, "alert"), objects_with(&tests, "alertname"));
    ensure!(!rules.is_empty());
    for rule in rules {
        let text = |path| {
            rule.pointer(path)
                .and_then(Value::as_str)
                .with_context(|| format!("no {path} in {rule}"))
        };
        let (name, severity) = (text("/alert")?, text("/labels/severity")?);
        text("/annotations/summary")?;
        text("/annotations/description")?;
        ensure!(
            ["warning", "critical"].contains(&severity),
            "{name} has severity {severity}"
        );
        ensure!(
            manual.contains(&format!("| `{name}` | {severity} |")),
            "alerts.md lacks {name}"
        );
        for fires in [true, false] {
            let is_tested = tests
                .iter()
                .any(|test| test["alertname"] == name && test.pointer("/exp_alerts/0").is_some() == fires);
            ensure!(is_tested, "{name} has no test with fires = {fires}");
        }
    }
    Ok(())
}

#[test]
fn dashboard_queries_are_valid() -> anyhow::Result<()> {
    let dashboard = parsed("dashboard.json")?;
    let rules: Vec<Value> = (0..)
        .zip(texts(&dashboard, "expr"))
        .map(|(number, query)| json!({ "record": format!("query{number}"), "expr": query.replace("$__rate_interval", "5m") }))
        .collect();
    ensure!(!rules.is_empty());
    let file = tempfile::NamedTempFile::new()?;
    fs::write(
        &file,
        json!({ "groups": [{ "name": "dashboard", "rules": rules }] }).to_string(),
    )?;
    promtool(&["check", "rules"], file.path())
}

#[test]
fn scrape_configuration_is_valid_and_the_service_monitor_has_the_same_jobs() -> anyhow::Result<()> {
    promtool(&["check", "config", "--syntax-only"], &shipped("prometheus.yml"))?;
    let text = fs::read_to_string(shipped("servicemonitor.yaml"))?;
    let documents = serde_yaml_ng::Deserializer::from_str(&text).map(Value::deserialize);
    let documents = Value::Array(documents.collect::<Result<_, _>>()?);
    ensure!(texts(&documents, "kind") == ["Service", "Endpoints", "ServiceMonitor"]);
    ensure!(texts(&documents, "replacement") == texts(&parsed("prometheus.yml")?, "job_name"));
    Ok(())
}
