//! Validation of responses against the OpenAPI document.
//!
//! The validator implements only the JSON Schema keywords that the document uses, and panics on any other.

use std::sync::LazyLock;

use serde_json::{Value, json};
use stor_api::name::{self, Kind};

static DOCUMENT: LazyLock<Value> = LazyLock::new(stor_rest::openapi);

/// Checks that the document declares a response: its status, its content type and the schema of its body.
pub(crate) fn check_response(
    method: &str,
    path: &str,
    status: u16,
    content_type: Option<&str>,
    body: &[u8],
) -> Result<(), String> {
    let matches = |template: &str| {
        let same = |(expected, actual): (&str, &str)| expected == actual || expected.starts_with('{');
        template.split('/').count() == path.split('/').count()
            && template.split('/').zip(path.split('/')).all(same)
    };
    let mut paths = DOCUMENT["paths"].as_object().unwrap().iter();
    let operation = paths.find(|(template, _)| matches(template));
    let Some(operation) = operation.and_then(|(_, item)| item.get(method.to_lowercase())) else {
        let is_expected = status >= 400 || method == "HEAD";
        return if is_expected {
            Ok(())
        } else {
            Err("the operation is not declared".into())
        };
    };
    let responses = &operation["responses"];
    let response = responses.get(status.to_string());
    let response = response.or(responses.get("default").filter(|_| status >= 400));
    let response = response.ok_or(format!("status {status} is not declared"))?;
    if body.is_empty() && response.get("content").is_none() {
        return Ok(());
    }
    let media_type = content_type.unwrap_or_default().split(';').next().unwrap();
    let content = response["content"].get(media_type);
    let content = content.ok_or(format!(
        "content type {media_type:?} is not declared for status {status}"
    ))?;
    if !media_type.ends_with("json") {
        return Ok(());
    }
    validate(&content["schema"], &serde_json::from_slice(body).unwrap())
}

fn validate(schema: &Value, value: &Value) -> Result<(), String> {
    let Some(keywords) = schema.as_object() else {
        return if schema == true {
            Ok(())
        } else {
            Err("not allowed".into())
        };
    };
    let fields = || value.as_object().into_iter().flatten();
    let field =
        |name: &str, schema, value| validate(schema, value).map_err(|error| format!("{name}: {error}"));
    for (keyword, argument) in keywords {
        let mut arguments = argument.as_array().into_iter().flatten();
        let holds = match keyword.as_str() {
            "$ref" => {
                validate(DOCUMENT.pointer(&argument.as_str().unwrap()[1..]).unwrap(), value).map(|()| true)?
            }
            "allOf" => arguments
                .try_for_each(|part| validate(part, value))
                .map(|()| true)?,
            "anyOf" => arguments.any(|part| validate(part, value).is_ok()),
            "oneOf" => arguments.filter(|part| validate(part, value).is_ok()).count() == 1,
            "type" => arguments.chain([argument]).any(|name| has_type(value, name)),
            "enum" => arguments.any(|allowed| allowed == value),
            "required" => {
                !value.is_object() || arguments.all(|name| value.get(name.as_str().unwrap()).is_some())
            }
            "properties" => fields()
                .try_for_each(|(name, value)| {
                    argument
                        .get(name)
                        .map_or(Ok(()), |schema| field(name, schema, value))
                })
                .map(|()| true)?,
            "additionalProperties" => fields()
                .filter(|(name, _)| schema["properties"].get(name).is_none())
                .try_for_each(|(name, value)| field(name, argument, value))
                .map(|()| true)?,
            "propertyNames" => fields().all(|(name, _)| validate(argument, &json!(name)).is_ok()),
            "items" => {
                let mut items = value.as_array().into_iter().flatten();
                items
                    .try_for_each(|item| validate(argument, item))
                    .map(|()| true)?
            }
            "minimum" => value
                .as_f64()
                .is_none_or(|number| number >= argument.as_f64().unwrap()),
            "maximum" => value
                .as_f64()
                .is_none_or(|number| number <= argument.as_f64().unwrap()),
            // Only names have these keywords.
            "pattern" | "maxLength" => value
                .as_str()
                .is_none_or(|text| name::check(Kind::Volume, text).is_ok()),
            "default" | "description" | "examples" | "format" => true,
            other => panic!("add the keyword {other} to this validator"),
        };
        if !holds {
            return Err(format!("{value} violates {keyword}: {argument}"));
        }
    }
    Ok(())
}

fn has_type(value: &Value, name: &Value) -> bool {
    match value {
        Value::Null => name == "null",
        Value::Bool(_) => name == "boolean",
        Value::Number(number) => name == "number" || (name == "integer" && !number.is_f64()),
        Value::String(_) => name == "string",
        Value::Array(_) => name == "array",
        Value::Object(_) => name == "object",
    }
}

/// Returns the path and the example of each POST request that has one. The examples match their schemas.
pub(crate) fn examples() -> Vec<(String, Value)> {
    let example = |(path, item): (&String, &Value)| {
        let name = item["post"]["requestBody"]["content"]["application/json"]["schema"]["$ref"].as_str()?;
        let schema = DOCUMENT.pointer(&name[1..])?;
        let example = schema["examples"].get(0)?;
        validate(schema, example).unwrap();
        Some((path.clone(), example.clone()))
    };
    DOCUMENT["paths"]
        .as_object()
        .unwrap()
        .iter()
        .filter_map(example)
        .collect()
}

/// A generator then sees all fields of an object. It tries the alternatives of a response in turn, so it also needs
/// a required field that tells the object from a plan.
#[test]
fn objects_are_flat_and_differ_from_a_plan() {
    let schemas = DOCUMENT["components"]["schemas"].as_object().unwrap();
    let composed = schemas
        .iter()
        .filter(|(_, schema)| schema.to_string().contains("allOf"));
    let composed: Vec<_> = composed.map(|(name, _)| name).collect();
    assert_eq!(composed, ["Class", "Page_Class"]);
    assert_eq!(schemas["Class"].to_string().matches("allOf").count(), 1);

    let plan = json!({"steps": [], "placement": []});
    let paths = DOCUMENT["paths"].as_object().unwrap().values();
    let operations = paths.flat_map(|path| path.as_object().unwrap().values());
    let pointer = "/responses/200/content/application~1json/schema/anyOf/0";
    let objects: Vec<_> = operations.filter_map(|one| one.pointer(pointer)).collect();
    assert_ne!(objects.len(), 0);
    for object in objects {
        assert!(validate(object, &plan).is_err(), "{object}");
    }
}

#[test]
fn undeclared_responses_are_detected() {
    let check = |status, content_type, body: &Value| {
        check_response(
            "GET",
            "/api/v1/classes/gold",
            status,
            Some(content_type),
            body.to_string().as_bytes(),
        )
    };
    let class = json!({ "name": "gold", "volumes": 0, "revision": 1 });
    assert_eq!(check(200, "application/json", &class), Ok(()));
    assert!(check(201, "application/json", &class).is_err());
    assert!(check(200, "text/plain", &class).is_err());
    for body in [
        json!({ "name": "gold", "volumes": 0 }),
        json!({ "name": "gold", "volumes": "0", "revision": 1 }),
        json!({ "name": "Gold", "volumes": 0, "revision": 1 }),
    ] {
        assert!(check(200, "application/json", &body).is_err(), "{body}");
    }
}
