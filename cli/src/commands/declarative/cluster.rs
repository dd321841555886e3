//! The configuration that a cluster has, and its dump.

use serde_json::Value;
use stor_api::calls::{Call, Method};
use stor_api::name::linstor::DRBD_NAME_PROPERTY;
use stor_api::objects::is_linstor_definition;
use stor_input::settings::{Kind, Rule};

use super::object::{Object, Objects, all, inherited, is_internal};
use super::value::{self, entries};
use crate::context::Context;
use crate::error::{Exit, Failure};

/// Maximum number of pages in a list.
const MAX_PAGES: usize = 10_000;
const LINSTOR: &str = "managed through LINSTOR's API";

pub(super) async fn get(context: &Context, path: &str) -> Result<Value, Failure> {
    Ok(context
        .client
        .send(Call::to_path(Method::GET, path).returning())
        .await?)
}

/// The value at a path such as `limits/iops`, or null.
pub(super) fn at<'a>(value: &'a Value, path: &str) -> &'a Value {
    path.split('/')
        .try_fold(value, |value, key| value.get(key))
        .unwrap_or(&Value::Null)
}

async fn list(context: &Context, collection: &str) -> Result<Vec<Value>, Failure> {
    let (mut items, mut path) = (Vec::new(), format!("/{collection}"));
    for _ in 0..MAX_PAGES {
        let mut page = get(context, &path).await?;
        if let Some(Value::Array(found)) = page.get_mut("items") {
            items.append(found);
        }
        let Some(next) = at(&page, "next").as_str() else {
            return Ok(items);
        };
        let next = percent_encoding::utf8_percent_encode(next, percent_encoding::NON_ALPHANUMERIC);
        path = format!("/{collection}?after={next}");
    }
    Err(Failure::failed(format!("the list of {collection} does not end")))
}

pub(super) async fn read(context: &Context) -> Result<Objects, Failure> {
    let mut objects = Objects::new();
    for kind in Kind::ALL {
        for item in list(context, kind.section()).await? {
            if kind == Kind::Volume && at(&item, "rules").is_null() {
                return Err(Failure::new(
                    Exit::Conflict,
                    "the controller does not report the placement rules of volumes",
                )
                .help("upgrade the controllers"));
            }
            let object = convert(kind, &item);
            objects.insert(object.key(), object);
        }
    }
    // A LINSTOR volume that was never attached has only its annotation.
    let mut annotations = list(context, "annotations/volume").await?;
    annotations.retain(|one| is_linstor_definition(at(one, "value")));
    for annotation in annotations {
        let name = at(&annotation, "name").as_str().unwrap_or_default();
        if let Some(volume) = objects.get_mut(&(Kind::Volume, name.to_owned())) {
            volume.excluded = Some(LINSTOR);
        }
    }
    Ok(objects)
}

/// The objects that no file can declare, as far as the caller may list them: a noun and a count for each kind.
pub(super) async fn undeclarable(context: &Context) -> Result<Vec<(&'static str, usize)>, Failure> {
    let mut counts = Vec::new();
    for (noun, path) in [
        ("targets", "targets"),
        ("mirrors", "mirrors"),
        ("mirror groups", "mirror-groups"),
        ("webhooks", "webhooks"),
        ("tokens", "tokens"),
        ("volumes in the trash", "trash"),
    ] {
        counts.push((noun, visible(list(context, path).await)?.len()));
    }
    let provider = visible(get(context, "/oidc").await)?;
    counts.push(("OpenID providers", usize::from(!provider.is_null())));
    counts.retain(|(_, count)| *count > 0);
    Ok(counts)
}

/// Takes what the caller may not read, and an OpenID provider that is not set, for empty.
fn visible<T: Default>(result: Result<T, Failure>) -> Result<T, Failure> {
    match result {
        Err(failure)
            if failure
                .problem
                .as_ref()
                .is_some_and(|problem| matches!(problem.status, 403 | 404)) =>
        {
            Ok(T::default())
        }
        result => result,
    }
}

/// Extracts the settings from an object of the API.
pub(super) fn convert(kind: Kind, item: &Value) -> Object {
    let mut object = Object::new(kind);
    let is_file_pool = at(item, "kind") == "file";
    for field in kind.settings().iter().filter(|field| field.rule != Rule::Local) {
        let mut value = match (kind, field.name) {
            (Kind::Pool, "dir") if !is_file_pool => Value::Null,
            (Kind::Pool, "lvm_thin") if !is_file_pool => at(item, "dir").clone(),
            (Kind::Volume, "size") if at(item, "growing_to_bytes").is_u64() => {
                at(item, "growing_to_bytes").clone()
            }
            (Kind::Volume, "replicas") => replica_count(item).into(),
            (Kind::Volume, "checksums") if at(item, "checksums/state") == "off" => "off".into(),
            (Kind::Volume, "checksums") => "on".into(),
            _ => at(item, field.path).clone(),
        };
        match &mut value {
            Value::Null => value = field.default_value(),
            Value::Object(map) if field.name == "properties" => map.retain(|key, _| !is_internal(key)),
            Value::Array(items) => {
                items.sort_by(|a, b| a.as_str().cmp(&b.as_str()));
                items.dedup();
            }
            _ => {}
        }
        if matches!(
            (kind, field.name),
            (Kind::Node, "properties") | (Kind::Schedule, "selector")
        ) && let Ok(stored) = serde_json::from_value(value.clone())
        {
            value = serde_json::json!(stor_input::property::escape(stored));
        }
        object.values.insert(field.name, value);
    }
    let has_property = |prefix: &str| {
        let mut properties = at(item, "properties").as_object().into_iter().flatten();
        properties.any(|(key, _)| key.starts_with(prefix))
    };
    object.is_unsettled = matches!(kind, Kind::Pool | Kind::Volume)
        && (matches!(
            at(item, "state").as_str(),
            Some("pending" | "creating" | "failed")
        ) || at(item, "growing_to_bytes").is_u64());
    object.outdated = serde_json::from_value(at(item, "outdated_rules").clone()).unwrap_or_default();
    object.excluded = match kind {
        Kind::Node if at(item, "tenant").is_string() => Some("managed by a tenant"),
        Kind::Volume if at(item, "retired") == true || at(item, "state") == "deleting" => {
            Some("being deleted")
        }
        Kind::Volume if at(item, "standby") == true => Some("managed by a mirror"),
        Kind::Volume if has_property("kubernetes/") => Some("managed by Kubernetes"),
        Kind::Volume if has_property(DRBD_NAME_PROPERTY) => Some(LINSTOR),
        _ => None,
    };
    object
}

/// The number of replicas that remain when the running moves and removals have ended.
fn replica_count(volume: &Value) -> usize {
    let replicas = at(volume, "replicas").as_array().into_iter().flatten();
    let staying: Vec<_> = replicas
        .filter(|one| at(one, "leaving") != true && at(one, "state") != "deleting")
        .collect();
    let is_replaced = |old: &Value| staying.iter().any(|new| at(new, "replaces") == at(old, "id"));
    staying.iter().filter(|one| !is_replaced(one)).count()
}

/// Writes sorted YAML without the values that a new object gets anyway.
pub(super) fn dump(objects: &Objects) -> String {
    let mut lines = Vec::new();
    for kind in Kind::ALL {
        let mut heading = Some(format!("{}:", kind.section()));
        for object in all(objects, kind) {
            if object.excluded.is_some() || (kind == Kind::Node && !object.has("properties")) {
                continue;
            }
            lines.extend(heading.take());
            for field in kind
                .settings()
                .iter()
                .filter(|field| is_dumped(objects, object, field.name))
            {
                let (name, value) = (field.name, object.get(field.name));
                if value.is_object() {
                    lines.push(format!("    {name}:"));
                    lines.extend(entries(value).iter().map(|entry| format!("      {entry}")));
                } else {
                    let mark = if name == "name" { '-' } else { ' ' };
                    lines.push(format!("  {mark} {name}: {}", value::show(field.ty, value)));
                }
            }
        }
    }
    if lines.is_empty() {
        "{}\n".to_owned()
    } else {
        lines.join("\n") + "\n"
    }
}

fn is_dumped(objects: &Objects, object: &Object, field: &str) -> bool {
    match (object.kind, field) {
        (Kind::Volume, "sector_size" | "checksums") => {
            *object.get(field) != inherited(objects, object, field)
        }
        (Kind::Volume, "min_in_sync") => {
            object.number(field) != if object.number("replicas") < 3 { 1 } else { 2 }
        }
        _ => object.has(field),
    }
}
