//! The OpenAPI document: the rows of the route tables, completed by the rules that hold for all operations.

use serde_json::{Map, Value, json};
use stor_api::name::MAX_NAME;
use stor_api::objects::Plan;
use stor_api::problem::{CONTENT_TYPE, Problem};

use crate::handlers::{leader_routes, local_routes};
use crate::routes::Endpoint;
use crate::routes::content::{Description, JSON, content};

/// Name of the security scheme. Each operation lists its required roles under this name.
const SECURITY_SCHEME: &str = "token";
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

const INTRODUCTION: &str = "Replicated block storage. Sizes are in bytes, and times are RFC 3339 in UTC. Create \
    requests are idempotent by name, and every request is safe to retry. Errors are returned as \
    application/problem+json. With `?watch=1`, any GET streams a new response whenever the result changes \
    (server-sent events).";

/// Returns the OpenAPI document of all routes on the API address.
pub fn openapi() -> Value {
    let (mut paths, mut schemas) = (Map::new(), Map::new());
    add_operations(&leader_routes(), &mut paths, &mut schemas);
    add_operations(&local_routes(), &mut paths, &mut schemas);
    complete_request_schemas(&mut schemas);
    let (license, bearer) = (
        env!("CARGO_PKG_LICENSE"),
        json!({ "type": "http", "scheme": "bearer" }),
    );
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Stor",
            "description": INTRODUCTION,
            "version": env!("CARGO_PKG_VERSION"),
            "license": { "name": license, "identifier": license },
        },
        "paths": paths,
        "components": { "schemas": schemas, "securitySchemes": { SECURITY_SCHEME: bearer } },
    });
    allow_class_fields(&mut document);
    document
}

fn add_operations<S: 'static>(
    endpoints: &[Endpoint<S>],
    paths: &mut Map<String, Value>,
    schemas: &mut Map<String, Value>,
) {
    for endpoint in endpoints {
        let row = &endpoint.row;
        let names = row.path.split(['{', '}']).skip(1).step_by(2);
        let mut description = Description {
            parameters: names.map(|name| path_parameter(row.id, name)).collect(),
            body: None,
            responses: Map::new(),
            schemas,
        };
        (endpoint.describe_inputs)(&mut description);
        (row.describe)(&mut description);
        add_common_responses(&mut description);
        let mut parameters = description.parameters;
        // All lists share their parameters, and this one is ignored by the others.
        parameters.retain(|one| row.id == "volumes_list" || !is(one, "name", "no_backup_within"));
        let lines: Vec<_> = row.doc.iter().map(|line| line.trim()).collect();
        let text = lines.join("\n");
        let (summary, details) = text.split_once("\n\n").unwrap_or((&text, ""));
        let roles = endpoint.operation().map(|one| one.requirement.documented_roles());
        let mut operation = json!({
            "operationId": row.id,
            "tags": [row.tag],
            "summary": summary,
            "description": (!details.is_empty()).then_some(details),
            "security": roles.map(|roles| json!([{ SECURITY_SCHEME: roles }])),
            "parameters": (!parameters.is_empty()).then_some(parameters),
            "requestBody": description.body.map(|content| json!({ "content": content, "required": true })),
            "responses": description.responses,
        });
        if let Value::Object(fields) = &mut operation {
            fields.retain(|_, value| !value.is_null());
        }
        let path = paths.entry(endpoint.path()).or_insert_with(|| json!({}));
        set(path, &row.method.as_str().to_lowercase(), operation);
    }
}

/// The parameter `name` in the path of the operation `id`.
fn path_parameter(id: &str, name: &str) -> Value {
    let mut parameter =
        json!({ "in": "path", "name": name, "required": true, "schema": { "type": "string" } });
    match (id.split('_').next().unwrap_or_default(), name) {
        ("annotations", "kind") => {
            let kinds = "`volume`, `snapshot`, `class`, `node`, `pool` or `cluster`.";
            set(&mut parameter, "description", kinds.into());
        }
        ("annotations", _) => {
            let forms = "The object's name: `VOLUME@NAME` for a snapshot, `POOL@NODE` for a pool, and any name for \
                         the cluster.";
            set(&mut parameter, "description", forms.into());
        }
        (_, "replica") => set(
            &mut parameter,
            "schema",
            json!(<u32 as utoipa::PartialSchema>::schema()),
        ),
        // Backups of the catalogue have a volume name that no volume can have.
        ("backups", "volume") => {}
        _ if NAME_FIELDS.contains(&name) => require_name(parameter.get_mut("schema")),
        _ => {}
    }
    parameter
}

/// Declares the error response, and the 200 response of a dry run in addition to any other 200 response.
fn add_common_responses(description: &mut Description<'_>) {
    let problem = content(CONTENT_TYPE, &description.schema::<Problem>());
    let failure = json!({ "description": "The request failed", "content": problem });
    description.responses.insert("default".to_owned(), failure);
    if !description
        .parameters
        .iter()
        .any(|one| is(one, "name", "dry_run"))
    {
        return;
    }
    let plan = description.schema::<Plan>();
    let other = description.responses.remove("200").unwrap_or_default();
    let schema = match other.pointer("/content/application~1json/schema") {
        Some(existing) if *existing != plan => json!({ "anyOf": [existing, plan] }),
        _ => plan,
    };
    let text = match other.get("description").and_then(Value::as_str) {
        Some(existing) => format!("{existing}. With `dry_run`, the plan"),
        None => "With `dry_run`, the plan".to_owned(),
    };
    let response = json!({ "description": text, "content": content(JSON, &schema) });
    description.responses.insert("200".to_owned(), response);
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
fn complete_request_schemas(schemas: &mut Map<String, Value>) {
    for (name, schema) in schemas {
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

fn is(object: &Value, key: &str, text: &str) -> bool {
    object.get(key).is_some_and(|value| value == text)
}

fn set(object: &mut Value, key: &str, value: Value) {
    if let Some(object) = object.as_object_mut() {
        object.insert(key.to_owned(), value);
    }
}
