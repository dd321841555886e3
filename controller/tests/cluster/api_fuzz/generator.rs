//! A seeded generator of requests that match the OpenAPI document, or nearly match it.

use serde_json::Value;

use crate::random::Random;

/// Mostly invalid names, and a few valid ones.
const NAMES: [&str; 12] = [
    "",
    "..",
    "%00",
    "%FF%FE",
    "%2F",
    "x%20y",
    "default",
    "-",
    "Ünïcode",
    "🜚",
    "0",
    "db1",
];

/// The IDs of transfers. The last one is left for a new transfer.
pub(super) const TRANSFERS: [&str; 4] = [
    "00000001-0000-4000-8000-000000000000",
    "00000002-0000-4000-8000-000000000000",
    "00000003-0000-4000-8000-000000000000",
    "00000004-0000-4000-8000-000000000000",
];

/// Returns plausible values for a field or path parameter: names that exist, and some that the test may
/// create.
pub(super) fn plausible_values(field: &str) -> &'static [&'static str] {
    match field {
        "node" => &["s1", "s2", "k1", "s3", "g1"],
        "mirror" => &["standby", "db1"],
        "names" => &["standby", "db1", "db2"],
        "volume" | "source" => &["db1", "db1", "db2"],
        "pool" => &["sp01", "sp01", "sp02"],
        "class" => &["gold", "silver"],
        "controller" => &["c1"],
        "remote" => &["gold", "gold", "silver"],
        "kind" => &["volume", "class", "cluster", "pool"],
        "revision" => &["0"],
        "url" => &["file:///backups"],
        "time_zone" => &["Europe/Vienna", "UTC"],
        "schedule" | "target" | "group" => &["gold", "db1"],
        "cron" => &["0 2 1 1 *", "0 2 30 2 *"],
        "name" => &["s3", "k2", "db1", "db2", "db3", "sp01", "sp02", "gold", "silver"],
        "id" => &TRANSFERS,
        "checksum" => &["af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262"],
        "address" => &["127.0.0.1"],
        "dir" => &["/pools/a", "/pools/b"],
        "transport" => &["socket", "fuse"],
        "spread" | "together" => &["zone"],
        "size_bytes" | "image_bytes" => &["1048576", "4096"],
        "replicas" | "min_in_sync" | "keep" => &["1", "2"],
        _ => &[],
    }
}

const NUMBERS: [&str; 9] = [
    "0",
    "-1",
    "1",
    "2",
    "1048576",
    "1073741824",
    "18446744073709551615",
    "18446744073709551616",
    "1e308",
];

/// An operation in the OpenAPI document.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    method: String,
    path: String,
    query: Vec<String>,
    body: Option<Value>,
}

/// Returns all operations, and the schemas of their bodies by name.
pub(super) fn operations() -> (Vec<Operation>, Value) {
    let document = serde_json::to_value(stor_rest::openapi()).unwrap();
    let mut operations = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            let query = parameters.filter(|parameter| parameter["in"] == "query");
            let body = &operation["requestBody"]["content"]["application/json"]["schema"];
            operations.push(Operation {
                method: method.to_uppercase(),
                path: path.clone(),
                query: query
                    .map(|one| one["name"].as_str().unwrap().to_owned())
                    .collect(),
                body: (!body.is_null()).then(|| body.clone()),
            });
        }
    }
    (operations, document["components"]["schemas"].clone())
}

pub(super) struct Request {
    pub(super) operation: String,
    pub(super) method: String,
    pub(super) path: String,
    pub(super) body: Vec<u8>,
    pub(super) if_match: Option<&'static str>,
}

impl Request {
    pub(super) fn describe(&self) -> String {
        format!(
            "{} {:.300} {:.300}",
            self.method,
            self.path,
            String::from_utf8_lossy(&self.body)
        )
    }
}

pub(super) struct RequestGenerator {
    random: Random,
    pub(super) operations: Vec<Operation>,
    schemas: Value,
    /// Generate only dry runs, which must change nothing.
    dry_run: bool,
    /// The current request has plausible values and few options, so that large bodies are valid too.
    is_plain: bool,
}

impl RequestGenerator {
    pub(super) fn new(seed: u64, dry_run: bool) -> Self {
        let (operations, schemas) = operations();
        Self {
            random: Random::of(seed),
            operations,
            schemas,
            dry_run,
            is_plain: false,
        }
    }

    fn deviates(&mut self, once_in: u64) -> bool {
        !self.is_plain && self.random.once_in(once_in)
    }

    pub(super) fn request(&mut self) -> Request {
        self.is_plain = self.random.once_in(3);
        let mut operation = self.random.one_of(&self.operations).clone();
        // Prefer changes: there are fewer of them, and they have more ways to fail.
        if operation.method == "GET" {
            operation = self.random.one_of(&self.operations).clone();
        }
        let mut path = String::new();
        for part in operation.path.split('/').skip(1) {
            path.push('/');
            let name = part
                .strip_prefix('{')
                .map(|name| self.name(name.trim_end_matches('}')));
            path.push_str(&name.unwrap_or_else(|| part.to_owned()));
        }
        if self.deviates(20) {
            path = format!("{path}/{}", self.name(""));
        }
        let mut query = self.query(&operation);
        let method = if self.deviates(20) {
            (*self
                .random
                .one_of(&["PUT", "PATCH", "OPTIONS", "BREW", "DELETE", "POST", "HEAD"]))
            .to_owned()
        } else {
            operation.method.clone()
        };
        if self.dry_run && method != "GET" {
            query.retain(|part| !part.starts_with("dry_run"));
            query.push("dry_run=1".into());
        }
        if !query.is_empty() {
            path = format!("{path}?{}", query.join("&"));
        }
        let body = match &operation.body {
            Some(schema) => self.body(&schema.clone()),
            None if self.deviates(8) => self.bytes(),
            None => Vec::new(),
        };
        let tags = ["*", "\"1\"", "\"2\"", "3", "x", "99999999999999999999", "\"\""];
        Request {
            operation: format!("{} {}", operation.method, operation.path),
            method,
            path,
            body,
            if_match: self.deviates(8).then(|| *self.random.one_of(&tags)),
        }
    }

    fn name(&mut self, field: &str) -> String {
        let plausible = plausible_values(field);
        if !plausible.is_empty() && !self.deviates(8) {
            return (*self.random.one_of(plausible)).to_owned();
        }
        if self.random.once_in(30) {
            return "long".repeat(self.random.below(400) as usize);
        }
        (*self.random.one_of(&NAMES)).to_owned()
    }

    fn query(&mut self, operation: &Operation) -> Vec<String> {
        let mut query = Vec::new();
        for name in &operation.query {
            if self.deviates(6) {
                let values = [
                    "",
                    "=",
                    "=1",
                    "=-1",
                    "=true",
                    "=99999999999999999999",
                    "=%FF",
                    "=s1",
                    "=db1",
                ];
                query.push(format!("{name}{}", self.random.one_of(&values)));
            }
        }
        if self.deviates(20) {
            query.push(
                (*self
                    .random
                    .one_of(&["a[]=1", "%00", "=", "force", "limit=5", "&&"]))
                .to_owned(),
            );
        }
        query
    }

    fn bytes(&mut self) -> Vec<u8> {
        (0..self.random.below(300))
            .map(|_| self.random.below(256) as u8)
            .collect()
    }

    fn body(&mut self, schema: &Value) -> Vec<u8> {
        match self.random.below(12) {
            _ if self.is_plain => self.value_for_schema("", schema, 4).into_bytes(),
            0 => self.bytes(),
            1 => self.arbitrary_json(3).into_bytes(),
            2 => {
                let mut text = self.value_for_schema("", schema, 4).into_bytes();
                text.truncate(self.random.below(text.len() as u64 + 1) as usize);
                text
            }
            3 => {
                let mut text = self.value_for_schema("", schema, 4).into_bytes();
                let at = self.random.below(text.len() as u64) as usize;
                text[at] ^= 1 << self.random.below(8);
                text
            }
            _ => self.value_for_schema("", schema, 4).into_bytes(),
        }
    }

    /// Generates JSON for `field` that matches the schema or nearly matches it.
    fn value_for_schema(&mut self, field: &str, schema: &Value, depth: u32) -> String {
        if depth == 0 || self.deviates(25) {
            return self.arbitrary_json(depth);
        }
        if let Some(name) = schema["$ref"].as_str() {
            let named = self.schemas[name.rsplit('/').next().unwrap()].clone();
            return self.value_for_schema(field, &named, depth);
        }
        if let Some(values) = schema["enum"].as_array() {
            return self.random.one_of(values).to_string();
        }
        if let Some(choices) = schema["oneOf"].as_array() {
            let choice = self.random.one_of(choices).clone();
            return self.value_for_schema(field, &choice, depth);
        }
        let has_type = |kind: &str| {
            schema["type"] == kind
                || schema["type"]
                    .as_array()
                    .is_some_and(|all| all.contains(&kind.into()))
        };
        if has_type("object") {
            self.object(schema, depth)
        } else if has_type("array") {
            let items: Vec<String> = (0..self.random.below(3))
                .map(|_| self.value_for_schema(field, &schema["items"], depth - 1))
                .collect();
            format!("[{}]", items.join(","))
        } else if has_type("string") {
            Value::from(self.name(field)).to_string()
        } else if has_type("integer") || has_type("number") {
            let numbers = if self.deviates(4) {
                &[]
            } else {
                plausible_values(field)
            };
            let numbers = if numbers.is_empty() { &NUMBERS } else { numbers };
            (*self.random.one_of(numbers)).to_owned()
        } else if has_type("boolean") {
            (*self.random.one_of(&["true", "false"])).to_owned()
        } else {
            "null".to_owned()
        }
    }

    fn object(&mut self, schema: &Value, depth: u32) -> String {
        let mut members = Vec::new();
        let required: Vec<&str> = schema["required"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();
        for (name, property) in schema["properties"].as_object().into_iter().flatten() {
            let is_required = required.contains(&name.as_str());
            let is_present = if is_required {
                !self.deviates(25)
            } else {
                self.random.once_in(if self.is_plain { 20 } else { 6 })
            };
            if is_present {
                members.push(format!(
                    "\"{name}\":{}",
                    self.value_for_schema(name, property, depth - 1)
                ));
            }
        }
        if schema["additionalProperties"].is_object() && !self.random.once_in(4) {
            let value = self.random.below(3);
            members.push(format!("\"zone\":\"{value}\""));
        }
        if self.deviates(15) {
            let name = Value::from(self.name(""));
            members.push(format!("{name}:{}", self.arbitrary_json(depth - 1)));
        }
        format!("{{{}}}", members.join(","))
    }

    fn arbitrary_json(&mut self, depth: u32) -> String {
        match self.random.below(if depth == 0 { 8 } else { 10 }) {
            0 => "null".to_owned(),
            1 => "true".to_owned(),
            2 | 3 => (*self.random.one_of(&NUMBERS)).to_owned(),
            4 => "\"\\u0000\\ud800\"".to_owned(),
            5 => format!("\"{}\"", "y".repeat(self.random.below(30_000) as usize)),
            6 => "[".repeat(self.random.below(2000) as usize),
            7 => Value::from(self.name("")).to_string(),
            8 => format!(
                "[{},{}]",
                self.arbitrary_json(depth - 1),
                self.arbitrary_json(depth - 1)
            ),
            _ => format!("{{\"name\":{}}}", self.arbitrary_json(depth - 1)),
        }
    }
}
