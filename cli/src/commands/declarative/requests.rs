//! The API requests for a change. None of them deletes an object, forces or wipes.

use serde_json::{Map, Value, json};
use stor_api::calls::{Call, Method};
use stor_input::settings::{Kind, Rule, Setting};

use super::object::{Objects, inherited};
use super::plan::Change;

/// One request. It has no `Debug`, because the body can hold secrets.
#[derive(Clone)]
pub(super) struct Request {
    /// The field to which an error points.
    pub(super) field: &'static str,
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) body: Value,
    /// Its consequences depend on earlier changes, so it is planned again before it is sent.
    pub(super) is_unplanned: bool,
}

impl Request {
    pub(super) fn call(&self) -> Call<()> {
        let call = Call::to_path(self.method.clone(), &self.path);
        if self.body.is_null() {
            call
        } else {
            call.body(&self.body)
        }
    }
}

/// Returns the requests in order. The first one creates a new object.
pub(super) fn of(change: &Change<'_>, result: &Objects, secrets: Map<String, Value>) -> Vec<Request> {
    let wanted = change.wanted;
    let patch = |field, body| Request {
        field,
        method: Method::PATCH,
        path: wanted.path(),
        body,
        is_unplanned: false,
    };
    let post = |field, action: &str, body| Request {
        field,
        method: Method::POST,
        path: format!("{}/{action}", wanted.path()),
        body,
        is_unplanned: false,
    };
    let body_of = |select: &dyn Fn(&Setting) -> bool| -> Map<String, Value> {
        let fields = wanted.kind.settings().iter().filter(|field| select(field));
        fields
            .map(|field| (field.request_key().to_owned(), wanted.get(field.name).clone()))
            .collect()
    };
    let only = |names: &[&str]| {
        Value::from(body_of(&|field| {
            names.contains(&field.name) && wanted.has(field.name)
        }))
    };
    let mut body = body_of(&|field| match field.name {
        // The secret stands for it.
        "encrypted" => false,
        "adopt" => change.current.is_none(),
        // A schedule's new target replaces the old one.
        name if field.path.starts_with("target/") => change.has(name) && wanted.has(name),
        name => change.has(name) && field.rule != Rule::Later,
    });
    body.extend(secrets);

    let mut requests = Vec::new();
    match change.current {
        None => requests.push(Request {
            field: "name",
            method: Method::POST,
            path: format!("/{}", wanted.kind.section()),
            body: body.into(),
            is_unplanned: false,
        }),
        Some(_) if wanted.kind == Kind::Volume => {
            if change.has("checksums") {
                requests.push(post("checksums", "checksums", only(&["checksums"])));
            }
            for field in ["size", "class"].into_iter().filter(|field| change.has(field)) {
                requests.push(patch(field, only(&[field])));
            }
            if wanted.has("replicas") && (change.has("replicas") || change.has("min_in_sync")) {
                requests.push(post(
                    "replicas",
                    "replica-count",
                    only(&["replicas", "min_in_sync"]),
                ));
            } else if change.has("min_in_sync") && change.has("class") {
                // Only this request accepts a minimum for replicas that are not in sync yet.
                let replicas = inherited(result, wanted, "replicas");
                let count = json!({"replicas": replicas, "min_in_sync": wanted.get("min_in_sync")});
                requests.push(post("min_in_sync", "replica-count", count));
            } else if change.has("min_in_sync") {
                requests.push(patch("min_in_sync", only(&["min_in_sync"])));
            }
        }
        Some(current) => {
            if let Some(granted) = body.remove("tenants") {
                let mut revoked = current.texts("tenants");
                revoked.retain(|tenant| !wanted.texts("tenants").contains(tenant));
                body.extend([
                    ("grant".to_owned(), granted),
                    ("revoke".to_owned(), revoked.into()),
                ]);
            }
            match change.fields.as_slice() {
                _ if body.is_empty() => {}
                [field] => requests.push(patch(field.name, body.into())),
                _ => requests.push(patch("name", body.into())),
            }
        }
    }
    let limits = ["iops", "bandwidth", "max_iops", "max_bandwidth"];
    match (limits.into_iter().find(|field| change.has(field)), wanted.kind) {
        (Some(field), Kind::Volume) => requests.push(patch(field, json!({"limits": only(&limits)}))),
        (Some(field), Kind::Tenant | Kind::Class) => requests.push(post(field, "ceiling", only(&limits))),
        _ => {}
    }
    if change.has("protected") {
        let action = if wanted.has("protected") {
            "protect"
        } else {
            "unprotect"
        };
        requests.push(post("protected", action, Value::Null));
    }
    if change.has("properties") {
        let mut properties = wanted.get("properties").as_object().cloned().unwrap_or_default();
        let old = change
            .current
            .and_then(|current| current.get("properties").as_object());
        for (key, _) in old.into_iter().flatten() {
            properties.entry(key).or_insert_with(|| "".into());
        }
        requests.push(patch("properties", json!({"properties": properties})));
    }
    requests
}
