//! The OpenAPI document: what utoipa generates from the handlers, completed by the rules that hold for all
//! operations, so that the handler attributes need not repeat them.

use axum::http::StatusCode;
use serde_json::{Map, Value, json};
use stor_api::name::MAX_NAME;
use stor_api::objects::Plan;
use stor_api::problem::CONTENT_TYPE;
use utoipa::OpenApi;

use super::{leader_routes, local_routes};
use crate::auth::authorize::Operation;

/// Name of the security scheme. Each operation lists its required roles under this name.
const SECURITY_SCHEME: &str = "token";
const JSON: &str = "application/json";
/// The form of a name that [`stor_api::name::check`] accepts.
const NAME_PATTERN: &str = r"^[a-z0-9]([a-z0-9-]*[a-z0-9])?(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)*$";
/// The path parameters and request fields that hold the name of an object.
const NAME_FIELDS: [&str; 12] = [
    "class",
    "controller",
    "mirror",
    "name",
    "node",
    "pool",
    "remote",
    "schedule",
    "target",
    "tenant",
    "token",
    "volume",
];

#[derive(OpenApi)]
#[openapi(
    components(schemas(Plan)),
    info(
        title = "Stor",
        description = "Replicated block storage. Sizes are in bytes, and times are RFC 3339 in UTC. Create requests \
             are idempotent by name, and every request is safe to retry. Errors are returned as \
             application/problem+json. With `?watch=1`, any GET streams a new response whenever the result \
             changes (server-sent events)."
    )
)]
struct Document;

/// Returns the document as utoipa generates it, and the operations that need authentication.
pub(crate) fn generated() -> (utoipa::openapi::OpenApi, Vec<Operation>) {
    let (_, mut document, mut operations) = leader_routes(Some(Document::openapi())).into_parts();
    let (_, local_document, local_operations) = local_routes(Some(Document::openapi())).into_parts();
    document.merge(local_document);
    operations.extend(local_operations);
    (document, operations)
}

/// Returns the OpenAPI document of all routes on the API address.
pub fn openapi() -> Value {
    let (document, operations) = generated();
    let mut document = json!(document);
    for operation in values(document.get_mut("paths")).flat_map(|path| values(Some(path))) {
        let id = operation.get("operationId").and_then(Value::as_str);
        // Backups of the catalogue have a volume name that no volume can have.
        let is_backup = id.is_some_and(|id| id.starts_with("backups_"));
        // The name of an annotation can have two parts.
        let is_annotation = id.is_some_and(|id| id.starts_with("annotations_"));
        if let Some(guarded) = operations.iter().find(|one| Some(one.id.as_str()) == id) {
            let roles = guarded.requirement.documented_roles();
            set(operation, "security", json!([{ SECURITY_SCHEME: roles }]));
        }
        complete_responses(operation);
        add_plan_response(operation);
        let parameters = operation.get_mut("parameters").and_then(Value::as_array_mut);
        for parameter in parameters.into_iter().flatten() {
            let is_name = !is_annotation && NAME_FIELDS.iter().any(|name| is(parameter, "name", name));
            if is(parameter, "in", "path") && is_name && !(is_backup && is(parameter, "name", "volume")) {
                require_name(parameter.get_mut("schema"));
            }
        }
    }
    allow_class_fields(&mut document);
    if let Some(components) = document.get_mut("components") {
        let bearer = json!({ SECURITY_SCHEME: { "type": "http", "scheme": "bearer" } });
        set(components, "securitySchemes", bearer);
        complete_request_schemas(components);
    }
    document
}

/// Gives each response a description, and the error response its content type.
fn complete_responses(operation: &mut Value) {
    let responses = operation.get_mut("responses").and_then(Value::as_object_mut);
    for (status, response) in responses.into_iter().flatten() {
        let status = status.parse::<StatusCode>().ok();
        if response.get("description").is_none_or(|text| text == "") {
            let reason = status.and_then(|status| status.canonical_reason());
            set(
                response,
                "description",
                json!(reason.unwrap_or("The request failed")),
            );
        }
        if status.is_none()
            && let Some(content) = response.get_mut("content").and_then(Value::as_object_mut)
            && let Some(problem) = content.remove(JSON)
        {
            content.insert(CONTENT_TYPE.to_owned(), problem);
        }
    }
}

/// Declares the 200 response of a dry run, in addition to any other 200 response of the operation.
fn add_plan_response(operation: &mut Value) {
    let parameters = operation.get("parameters").and_then(Value::as_array);
    if !parameters
        .into_iter()
        .flatten()
        .any(|one| is(one, "name", "dry_run"))
    {
        return;
    }
    let Some(responses) = operation.get_mut("responses") else {
        return;
    };
    let plan = json!({ "$ref": "#/components/schemas/Plan" });
    let existing = responses.pointer("/200/content/application~1json/schema");
    let schema = match existing.filter(|existing| **existing != plan) {
        Some(existing) => json!({ "anyOf": [existing, plan] }),
        None => plan,
    };
    let description = match responses.pointer("/200/description").and_then(Value::as_str) {
        Some(existing) => format!("{existing}. With `dry_run`, the plan"),
        None => "With `dry_run`, the plan".to_owned(),
    };
    let response = json!({ "description": description, "content": { JSON: { "schema": schema } } });
    set(responses, "200", response);
}

/// `Class` extends `ClassSpec`, which therefore cannot forbid other fields. The request forbids them instead.
fn allow_class_fields(document: &mut Value) {
    if let Some(Value::Object(spec)) = document.pointer_mut("/components/schemas/ClassSpec") {
        spec.remove("additionalProperties");
    }
    let request = "/paths/~1api~1v1~1classes/post/requestBody/content/application~1json/schema";
    if let Some(schema) = document.pointer_mut(request) {
        set(schema, "unevaluatedProperties", json!(false));
    }
}

/// Adds the name pattern to the required names of the create requests, and examples to the common ones.
fn complete_request_schemas(components: &mut Value) {
    let schemas = components.get_mut("schemas").and_then(Value::as_object_mut);
    for (name, schema) in schemas.into_iter().flatten() {
        if !name.ends_with("Spec") {
            continue;
        }
        for field in NAME_FIELDS {
            require_name(schema.pointer_mut(&format!("/properties/{field}")));
        }
        if let Some(example) = example(name) {
            set(schema, "examples", json!([example]));
        }
    }
}

fn example(schema: &str) -> Option<Value> {
    Some(match schema {
        "AttachmentSpec" => json!({ "node": "k1" }),
        "ClassSpec" => json!({ "name": "fast", "replicas": 3, "tags": ["nvme"], "spread": "zone" }),
        "ScheduleSpec" => json!({ "name": "nightly", "cron": "0 2 * * *", "volume": "db1", "keep": 7 }),
        "SnapshotsSpec" => json!({ "snapshots": [{ "volume": "db1", "name": "nightly" }] }),
        "TenantSpec" => json!({ "name": "team-a", "quota_bytes": 1_u64 << 40 }),
        "TokenSpec" => json!({ "name": "ci", "role": "operator", "days": 90 }),
        "VolumeSpec" => json!({ "name": "db2", "size_bytes": 1 << 30, "replicas": 2 }),
        _ => return None,
    })
}

/// Restricts a schema to valid names, if it describes a string that is not optional.
fn require_name(schema: Option<&mut Value>) {
    if let Some(schema) = schema.filter(|schema| is(schema, "type", "string")) {
        set(schema, "pattern", json!(NAME_PATTERN));
        set(schema, "maxLength", json!(MAX_NAME));
    }
}

fn values(object: Option<&mut Value>) -> impl Iterator<Item = &mut Value> {
    let object = object.and_then(Value::as_object_mut);
    object.into_iter().flat_map(Map::values_mut)
}

fn is(object: &Value, key: &str, text: &str) -> bool {
    object.get(key).is_some_and(|value| value == text)
}

fn set(object: &mut Value, key: &str, value: Value) {
    if let Some(object) = object.as_object_mut() {
        object.insert(key.to_owned(), value);
    }
}
