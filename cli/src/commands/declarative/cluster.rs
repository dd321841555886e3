//! The configuration that a cluster has, and its dump.

use serde_json::Value;
use stor_api::calls::Call;
use stor_api::client::Error;
use stor_api::name::linstor::DRBD_NAME_PROPERTY;
use stor_api::objects::{Page, is_linstor_definition};
use stor_api::reads::{self, Filter};
use stor_client::settings::{Kind, Values, at, entries};

use super::object::{Object, Objects, all, inherited};
use crate::context::Context;
use crate::error::Failure;

const LINSTOR: &str = "managed through LINSTOR's API";

pub(super) async fn read(context: &Context) -> Result<Objects, Failure> {
    let mut objects = Objects::new();
    for kind in Kind::ALL {
        for item in context.client.list(kind.list()).await? {
            let object = convert(kind, &item);
            objects.insert(object.key(), object);
        }
    }
    // A LINSTOR volume that was never attached has only its annotation.
    let mut annotations = context.client.annotations("volume").await?;
    annotations.retain(|one| is_linstor_definition(&one.value));
    for annotation in annotations {
        if let Some(volume) = objects.get_mut(&(Kind::Volume, annotation.name)) {
            volume.excluded = Some(LINSTOR);
        }
    }
    Ok(objects)
}

/// The objects that no file can declare, as far as the caller may list them: a noun and a count for each kind.
pub(super) async fn undeclarable(context: &Context) -> Result<Vec<(&'static str, usize)>, Failure> {
    let mut counts = Vec::new();
    let lists: [(_, Call<Page<Value>>); _] = [
        ("targets", reads::targets().returning()),
        ("mirrors", reads::mirrors().returning()),
        ("mirror groups", reads::mirror_groups().returning()),
        ("webhooks", reads::webhooks().returning()),
        ("tokens", reads::tokens().returning()),
        (
            "volumes in the trash",
            reads::deleted_volumes(&Filter::default()).returning(),
        ),
    ];
    for (noun, list) in lists {
        counts.push((noun, visible(context.client.list(list).await)?.len()));
    }
    let provider = visible(context.client.oidc().await)?;
    counts.push(("OpenID providers", usize::from(!provider.is_null())));
    counts.retain(|(_, count)| *count > 0);
    Ok(counts)
}

/// Takes what the caller may not read, and an OpenID provider that is not set, for empty.
fn visible<T: Default>(result: Result<T, Error>) -> Result<T, Error> {
    match result {
        Err(error)
            if error
                .problem()
                .is_some_and(|problem| matches!(problem.status, 403 | 404)) =>
        {
            Ok(T::default())
        }
        result => result,
    }
}

/// Extracts the settings from an object of the API.
pub(super) fn convert(kind: Kind, item: &Value) -> Object {
    let mut object = Object::new(Values::of(kind, item));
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
        Kind::Volume if at(item, "view_ends").is_string() => Some("a view of a backup"),
        Kind::Volume if has_property("kubernetes/") => Some("managed by Kubernetes"),
        Kind::Volume if has_property(DRBD_NAME_PROPERTY) => Some(LINSTOR),
        _ => None,
    };
    object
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
                    lines.push(format!("  {mark} {name}: {}", field.ty.show(value)));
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
