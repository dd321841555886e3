//! The REST API and the metrics, as a running controller serves them.

use anyhow::Context as _;
use serde_json::Value;
use stor_tests::wait;

use super::fixture::{self, Names, Release};
use super::old_cluster;

#[test]
fn nothing_is_removed_from_the_rest_api() -> anyhow::Result<()> {
    old_cluster::with(Release::PREVIOUS, |cluster| {
        cluster.start_controller()?;
        let document: Value = serde_json::from_str(&cluster.get("/api/v1/openapi.json")?)?;
        let mut names = Names::new();
        for (path, methods) in entries(document.get("paths")) {
            for (method, operation) in entries(Some(methods)) {
                add_operation(
                    &mut names,
                    &format!("{path} {}", method.to_uppercase()),
                    operation,
                );
            }
        }
        for (name, schema) in entries(document.pointer("/components/schemas")) {
            add_schema(&mut names, &format!("schema {name}"), schema);
        }
        fixture::check_names("rest.txt", &names)
    })
}

fn add_operation(names: &mut Names, at: &str, operation: &Value) {
    names.insert(format!("{at} id {}", string(operation, "operationId")));
    for parameter in items(operation.get("parameters")) {
        let at = format!("{at} {} {}", string(parameter, "in"), string(parameter, "name"));
        add_schema(names, &at, parameter.get("schema").unwrap_or(&Value::Null));
    }
    let request = operation
        .get("requestBody")
        .map(|body| ("request".to_owned(), body));
    let responses =
        entries(operation.get("responses")).map(|(code, body)| (format!("response {code}"), body));
    for (role, body) in request.into_iter().chain(responses) {
        for (media_type, content) in entries(body.get("content")) {
            let schema = content.get("schema").unwrap_or(&Value::Null);
            add_schema(names, &format!("{at} {role} {media_type}"), schema);
        }
    }
}

/// Adds one line for each type, reference and enum value in a schema, at any depth.
pub(crate) fn add_schema(names: &mut Names, at: &str, schema: &Value) {
    let types = items(schema.get("type"))
        .chain(schema.get("type"))
        .chain(schema.get("$ref"));
    for name in types.filter_map(Value::as_str).filter(|name| *name != "null") {
        names.insert(format!(
            "{at}: {}",
            name.trim_start_matches("#/components/schemas/")
        ));
    }
    for value in items(schema.get("enum")) {
        names.insert(format!("{at} = {value}"));
    }
    for (field, schema) in entries(schema.get("properties")) {
        add_schema(names, &format!("{at}.{field}"), schema);
    }
    for element in ["items", "additionalProperties"]
        .into_iter()
        .filter_map(|key| schema.get(key))
    {
        add_schema(names, &format!("{at}[]"), element);
    }
    for part in ["allOf", "anyOf", "oneOf"]
        .into_iter()
        .flat_map(|key| items(schema.get(key)))
    {
        add_schema(names, at, part);
    }
}

fn entries(object: Option<&Value>) -> impl Iterator<Item = (&String, &Value)> {
    object.and_then(Value::as_object).into_iter().flatten()
}

fn items(array: Option<&Value>) -> impl Iterator<Item = &Value> {
    array.and_then(Value::as_array).into_iter().flatten()
}

fn string<'a>(object: &'a Value, key: &str) -> &'a str {
    object.get(key).and_then(Value::as_str).unwrap_or_default()
}

#[test]
fn no_metric_or_label_is_removed() -> anyhow::Result<()> {
    old_cluster::with(Release::PREVIOUS, |cluster| {
        cluster.start_controller()?;
        cluster.start_nodes()?;
        // The metrics of a pool or an engine appear when its node has reported it.
        wait::that(wait::LONG, "every released metric is served", || {
            let mut names = Names::new();
            for path in ["/metrics", "/api/v1/metrics"] {
                add_metrics(&mut names, path, &cluster.get(path)?)?;
            }
            Ok(fixture::check_names("metrics.txt", &names).map_err(|error| error.to_string()))
        })
    })
}

/// Adds the type and the label names of each metric on a page in the Prometheus text format.
fn add_metrics(names: &mut Names, path: &str, page: &str) -> anyhow::Result<()> {
    for line in page.lines().filter(|line| !line.starts_with("# HELP")) {
        if let Some(name_and_type) = line.strip_prefix("# TYPE ") {
            names.insert(format!("{path} {name_and_type}"));
        } else if let Some((metric, labels)) = line.split_once('{') {
            for pair in labels.split(',') {
                let (label, _) = pair
                    .split_once('=')
                    .with_context(|| format!("malformed sample: {line}"))?;
                names.insert(format!("{path} {metric} label {label}"));
            }
        }
    }
    Ok(())
}
