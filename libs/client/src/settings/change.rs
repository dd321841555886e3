//! The requests that give an object the wanted settings. None of them deletes an object, forces or wipes.

use serde_json::{Map, Value, json};
use stor_api::calls::{Call, Method};

use super::{Kind, Rule, Setting, Type, Values};

/// An object to create or update.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    /// What the object is to have.
    pub wanted: &'a Values,
    /// What it has, unless it is new.
    pub current: Option<&'a Values>,
    /// The settings to send.
    pub fields: &'a [&'static Setting],
}

/// One request.
#[derive(Clone)]
pub struct Request {
    /// The setting to which an error points.
    pub field: &'static str,
    /// The JSON body, or null. It can hold secrets.
    pub body: Value,
    call: Call<Value>,
}

impl std::fmt::Debug for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.call.fmt(f)
    }
}

impl Request {
    /// The call. Its response is the object.
    pub fn call(&self) -> Call<Value> {
        let call = self.call.clone();
        if self.body.is_null() {
            call
        } else {
            call.body(&self.body)
        }
    }
}

impl Change<'_> {
    fn has(&self, name: &str) -> bool {
        self.fields.iter().any(|field| field.name == name)
    }

    fn body_of(&self, select: impl Fn(&Setting) -> bool) -> Map<String, Value> {
        let fields = self.wanted.kind.settings().iter().filter(|field| select(field));
        let entry = |field: &Setting| {
            // A timeout that is stored would not follow a later default.
            let is_reset = matches!(field.ty, Type::Millis) && !self.wanted.has(field.name);
            let value = if is_reset {
                &Value::Null
            } else {
                self.wanted.get(field.name)
            };
            (field.request_key().to_owned(), value.clone())
        };
        fields.map(entry).collect()
    }

    /// The body with those of the settings that do not have their default.
    fn only(&self, names: &[&str]) -> Value {
        self.body_of(|field| names.contains(&field.name) && self.wanted.has(field.name))
            .into()
    }

    fn patch(&self, field: &'static str, body: Value) -> Request {
        let call = self.wanted.call(Method::PATCH, &[]);
        Request { field, body, call }
    }

    fn post(&self, field: &'static str, action: &str, body: Value) -> Request {
        let call = self.wanted.call(Method::POST, &[action]);
        Request { field, body, call }
    }

    /// Returns the requests in order. The first one creates a new object, and has the `secrets`.
    pub fn requests(&self, secrets: Map<String, Value>) -> Vec<Request> {
        let wanted = self.wanted;
        let mut body = self.body_of(|field| match field.name {
            // The secret stands for it.
            "encrypted" => false,
            "adopt" => self.current.is_none(),
            // A schedule's new target replaces the old one.
            name if field.path.starts_with("target/") => self.has(name) && wanted.has(name),
            name => self.has(name) && field.rule != Rule::Later,
        });
        body.extend(secrets);
        let mut requests = match self.current {
            None => vec![Request {
                field: "name",
                body: body.into(),
                call: Call::new(Method::POST, &[wanted.kind.section()]).returning(),
            }],
            Some(_) if wanted.kind == Kind::Volume => self.of_volume(),
            Some(current) => Vec::from_iter(self.update(current, body)),
        };
        requests.extend(self.later());
        requests
    }

    fn update(&self, current: &Values, mut body: Map<String, Value>) -> Option<Request> {
        if let Some(granted) = body.remove("tenants") {
            let mut revoked = current.texts("tenants");
            revoked.retain(|tenant| !self.wanted.texts("tenants").contains(tenant));
            body.extend([
                ("grant".to_owned(), granted),
                ("revoke".to_owned(), revoked.into()),
            ]);
        }
        match self.fields {
            _ if body.is_empty() => None,
            [field] => Some(self.patch(field.name, body.into())),
            _ => Some(self.patch("name", body.into())),
        }
    }

    /// A request for each setting, so that an error can point to it. The minimum goes with what sets the replica count.
    fn of_volume(&self) -> Vec<Request> {
        let mut requests = Vec::new();
        if self.has("checksums") {
            requests.push(self.post("checksums", "checksums", self.only(&["checksums"])));
        }
        if self.has("size") {
            requests.push(self.patch("size", self.only(&["size"])));
        }
        let has_count = self.wanted.has("replicas") && (self.has("replicas") || self.has("min_in_sync"));
        let has_minimum = self.has("min_in_sync") && !has_count;
        let changed = [("class", self.has("class")), ("min_in_sync", has_minimum)];
        let changed: Vec<_> = changed
            .iter()
            .filter_map(|(field, is_changed)| is_changed.then_some(*field))
            .collect();
        requests.extend(
            changed
                .first()
                .map(|field| self.patch(field, self.only(&changed))),
        );
        if has_count {
            requests.push(self.post(
                "replicas",
                "replica-count",
                self.only(&["replicas", "min_in_sync"]),
            ));
        }
        requests
    }

    /// The requests for the settings with [`Rule::Later`].
    fn later(&self) -> Vec<Request> {
        let (wanted, mut requests) = (self.wanted, Vec::new());
        let limits = ["iops", "bandwidth", "max_iops", "max_bandwidth"];
        match (limits.into_iter().find(|field| self.has(field)), wanted.kind) {
            (Some(field), Kind::Volume) => {
                requests.push(self.patch(field, json!({"limits": self.only(&limits)})));
            }
            (Some(field), Kind::Tenant | Kind::Class) => {
                requests.push(self.post(field, "ceiling", self.only(&limits)));
            }
            _ => {}
        }
        if self.has("protected") {
            let action = if wanted.has("protected") {
                "protect"
            } else {
                "unprotect"
            };
            requests.push(self.post("protected", action, Value::Null));
        }
        if self.has("properties") {
            let mut properties = wanted.get("properties").as_object().cloned().unwrap_or_default();
            let old = self
                .current
                .and_then(|current| current.get("properties").as_object());
            for (key, _) in old.into_iter().flatten() {
                properties.entry(key).or_insert_with(|| "".into());
            }
            requests.push(self.patch("properties", json!({"properties": properties})));
        }
        requests
    }
}
