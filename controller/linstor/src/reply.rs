//! Replies in LINSTOR's format. A change and every error is answered with a list of `ApiCallRc` entries.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use serde::Serialize;
use serde_json::Value;
use stor_api::problem::Problem;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// Maximum number of warnings about the fields or the properties of one object in a request.
pub(crate) const MAX_WARNINGS: usize = 64;

// The top two bits of a return code. It must be signed, or Go clients cannot decode it.
const ERROR: i64 = -1 << 62;
const WARNING: i64 = i64::MIN;
const INFO: i64 = 1 << 62;

// The codes of warnings and notes.
const NO_EFFECT: i64 = 3001;
const NOT_FOUND: i64 = 3000;
const NOT_CONNECTED: i64 = 1002;
const NOTHING_TO_DO: i64 = 10_007;

/// LINSTOR's error codes. Clients test some of them, so the numbers matter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    InvalidProperty = 213,
    InvalidRequest = 234,
    NoNode = 300,
    NoDefinition = 301,
    NoResource = 302,
    NoVolumeDefinition = 303,
    NoVolume = 304,
    NoInterface = 305,
    NoPool = 310,
    NoSnapshot = 313,
    NoKeyValueStore = 316,
    NoGroup = 317,
    NoVolumeGroup = 318,
    Forbidden = 412,
    NodeExists = 500,
    DefinitionExists = 501,
    ResourceExists = 502,
    VolumeDefinitionExists = 503,
    InterfaceExists = 505,
    PoolExists = 510,
    SnapshotExists = 514,
    GroupExists = 522,
    VolumeGroupExists = 523,
    NoSpace = 980,
    UnsupportedLayer = 988,
    UnsupportedProvider = 989,
    Busy = 992,
    NotConnected = 995,
    NotEnoughNodes = 996,
    InUse = 997,
    Failed = 998,
    Internal = 999,
    Unauthenticated = 10_001,
}

/// The kind of object in a return code.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Object {
    Snapshot = 0x0c,
    Controller = 0x10,
    Pool = 0x14,
    Interface = 0x1c,
    Connection = 0x24,
    Volume = 0x2c,
    VolumeDefinition = 0x30,
    Resource = 0x34,
    Definition = 0x38,
    Node = 0x3c,
    KeyValueStore = 0x40,
    Group = 0x44,
    VolumeGroup = 0x48,
    Disk = 0x4c,
}

impl Object {
    /// The noun for messages, and the key in `obj_refs`.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Snapshot => ("snapshot", "Snapshot"),
            Self::Controller => ("property", "Controller"),
            Self::Pool => ("storage pool", "StorPool"),
            Self::Interface => ("network interface", "NetIf"),
            Self::Connection => ("connection", "Connection"),
            Self::Volume => ("volume of resource", "RscDfn"),
            Self::VolumeDefinition => ("volume definition of", "RscDfn"),
            Self::Resource => ("resource", "RscDfn"),
            Self::Definition => ("resource definition", "RscDfn"),
            Self::Node => ("node", "Node"),
            Self::KeyValueStore => ("key-value store", "Kvs"),
            Self::Group => ("resource group", "RscGrp"),
            Self::VolumeGroup => ("volume group of", "RscGrp"),
            Self::Disk => ("LVM thin pool", "PoolName"),
        }
    }

    pub(crate) fn created(self, name: &str) -> Entry {
        self.success(1, 1, name, "created")
    }

    pub(crate) fn modified(self, name: &str) -> Entry {
        self.success(2, 3, name, "modified")
    }

    pub(crate) fn deleted(self, name: &str) -> Entry {
        self.success(3, 2, name, "deleted")
    }

    /// The reply to the deletion of something that does not exist, which clients expect to succeed.
    pub(crate) fn already_absent(self, name: &str) -> Reply {
        let message = format!("{} {name} does not exist", self.names().0);
        Reply::ok([Entry::new(
            WARNING | 3 << 24 | (self as i64) << 16 | NOT_FOUND,
            message,
        )])
    }

    fn success(self, action: i64, code: i64, name: &str, verb: &str) -> Entry {
        let (noun, key) = self.names();
        let code = action << 24 | (self as i64) << 16 | code;
        Entry::new(code, format!("{noun} {name} {verb}")).with(key, name)
    }
}

/// One `ApiCallRc`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Entry {
    ret_code: i64,
    message: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    cause: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    correction: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    details: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    obj_refs: BTreeMap<&'static str, String>,
}

impl Entry {
    fn new(ret_code: i64, message: impl Into<String>) -> Self {
        Self {
            ret_code,
            message: message.into(),
            cause: String::new(),
            correction: String::new(),
            details: String::new(),
            obj_refs: BTreeMap::new(),
        }
    }

    pub(crate) fn info(message: impl Into<String>) -> Self {
        Self::new(INFO | NOTHING_TO_DO, message)
    }

    /// A warning that part of a request has no effect, or none yet.
    pub(crate) fn warning(message: impl Into<String>) -> Self {
        Self::new(WARNING | NO_EFFECT, message)
    }

    pub(crate) fn not_connected(node: &str) -> Self {
        Self::new(WARNING | NOT_CONNECTED, format!("node {node} is not connected"))
    }

    pub(crate) fn with(mut self, key: &'static str, value: &str) -> Self {
        self.obj_refs.insert(key, value.to_owned());
        self
    }

    /// Names the node of a resource, pool or interface.
    pub(crate) fn on(mut self, node: &str) -> Self {
        self.message.extend([" on node ", node]);
        self.with("Node", node)
    }

    pub(crate) fn details(mut self, details: impl Into<String>) -> Self {
        self.details = details.into();
        self
    }
}

/// A failed request.
#[derive(Debug)]
pub(crate) struct Error {
    pub(crate) code: Code,
    status: StatusCode,
    entry: Box<Entry>,
}

impl Error {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Self {
        let status = match code as i64 {
            300..400 => StatusCode::NOT_FOUND,
            400..500 => StatusCode::FORBIDDEN,
            10_001 => StatusCode::UNAUTHORIZED,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let entry = Box::new(Entry::new(ERROR | code as i64, message));
        Self { code, status, entry }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Code::InvalidRequest, message)
    }

    /// Refuses what LINSTOR can do and Stor cannot. Status 404 would tell clients that an object is absent.
    pub(crate) fn unsupported(what: &str) -> Self {
        Self::new(Code::Internal, format!("Stor does not support {what}")).status(StatusCode::NOT_IMPLEMENTED)
    }

    pub(crate) fn status(mut self, status: StatusCode) -> Self {
        self.status = status;
        self
    }

    pub(crate) fn because(mut self, cause: impl Into<String>) -> Self {
        self.entry.cause = cause.into();
        self
    }

    pub(crate) fn remedy(mut self, remedy: impl Into<String>) -> Self {
        self.entry.correction = remedy.into();
        self
    }

    /// The message, if the same request would always be refused.
    pub(crate) fn lasting_refusal(&self) -> Option<&str> {
        let is_invalid = matches!(
            self.code,
            Code::InvalidProperty | Code::InvalidRequest | Code::UnsupportedLayer | Code::UnsupportedProvider
        );
        (is_invalid || self.status == StatusCode::NOT_IMPLEMENTED).then_some(&self.entry.message)
    }

    /// Reports the failure of an optional step as a warning.
    pub(crate) fn into_warning(self) -> Entry {
        let ret_code = WARNING | self.code as i64;
        Entry {
            ret_code,
            ..*self.entry
        }
    }

    pub(crate) fn into_entry(self) -> Entry {
        *self.entry
    }

    pub(crate) fn into_reply(self) -> Reply {
        Reply::entries(self.status, [self.into_entry()])
    }

    /// Reports the error in the field `messages` of an object.
    pub(crate) fn into_messages(self) -> Reply {
        Reply {
            status: self.status,
            ..Reply::object(&serde_json::json!({"messages": [self.entry]}))
        }
    }
}

impl From<Box<Problem>> for Error {
    fn from(problem: Box<Problem>) -> Self {
        let code = match problem.code() {
            "unauthorized" => Code::Unauthenticated,
            "forbidden" | "tls-only" => Code::Forbidden,
            "invalid" | "smaller" | "too-large" | "too-slow" => Code::InvalidRequest,
            "no-placement" => Code::NotEnoughNodes,
            "no-room" | "quota" => Code::NoSpace,
            "in-use" | "protected" | "attached" | "detaching" => Code::InUse,
            "node-offline" | "offline" => Code::NotConnected,
            "busy" | "changed" | "name-busy" | "not-ready" => Code::Busy,
            "no-such-path" => {
                return Self::new(
                    Code::Failed,
                    "the leading controller runs a release without LINSTOR's API",
                )
                .remedy("upgrade all controllers");
            }
            // Includes `not-found`: the missing object may be another one than the client has named.
            _ => Code::Failed,
        };
        let mut error = Self::new(code, problem.title)
            .because(problem.detail)
            .remedy(problem.remedy);
        let excluded = problem.placement.iter().filter(|verdict| !verdict.chosen);
        let lines: Vec<_> = excluded
            .map(|one| format!("{}: {}", one.node, one.reason))
            .collect();
        error.entry.details = lines.join("\n");
        match problem.status {
            413 => error.status = StatusCode::PAYLOAD_TOO_LARGE,
            503 => error.status = StatusCode::SERVICE_UNAVAILABLE,
            _ => {}
        }
        error
    }
}

/// A complete response with a JSON body.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    pub(crate) body: Vec<u8>,
}

impl Reply {
    pub(crate) fn ok(entries: impl IntoIterator<Item = Entry>) -> Self {
        Self::entries(StatusCode::OK, entries)
    }

    pub(crate) fn created(entries: impl IntoIterator<Item = Entry>) -> Self {
        Self::entries(StatusCode::CREATED, entries)
    }

    fn entries(status: StatusCode, entries: impl IntoIterator<Item = Entry>) -> Self {
        // Serializing strings and numbers cannot fail.
        let body = serde_json::to_vec(&Vec::from_iter(entries)).unwrap_or_default();
        Self { status, body }
    }

    /// Adds entries to the reply to a change, unless that is an object.
    pub(crate) fn and(mut self, entries: Vec<Entry>) -> Self {
        if !entries.is_empty()
            && let Ok(mut all) = serde_json::from_slice::<Vec<Value>>(&self.body)
        {
            all.extend(entries.into_iter().map(|entry| serde_json::json!(entry)));
            self.body = Value::Array(all).to_string().into_bytes();
        }
        self
    }

    pub(crate) fn object(value: &Value) -> Self {
        let mut value = value.clone();
        remove_nulls(&mut value);
        Self {
            status: StatusCode::OK,
            body: value.to_string().into_bytes(),
        }
    }

    /// Serializes one item at a time, because a tree of thousands takes many times the memory of its text.
    pub(crate) fn list(items: impl IntoIterator<Item = Value>) -> Self {
        let mut body = vec![b'['];
        for mut item in items {
            if body.len() > 1 {
                body.push(b',');
            }
            remove_nulls(&mut item);
            body.extend(item.to_string().into_bytes());
        }
        body.push(b']');
        Self {
            status: StatusCode::OK,
            body,
        }
    }
}

/// Removes every field that is null. In requests it means "absent", and in replies it crashes clients.
pub(crate) fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_body_is_a_client_error() {
        let problem = stor_rest::in_process::problem(413, String::new());
        assert_eq!(Error::from(problem).status, 413);
    }

    #[test]
    fn return_codes_equal_those_of_linstor() {
        assert_eq!(Object::Definition.created("a").ret_code, 20_447_233);
        assert_eq!(Object::Controller.modified("a").ret_code, 34_603_011);
        assert_eq!(Object::Definition.deleted("a").ret_code, 54_001_666);
        let error = Error::new(Code::NoNode, "");
        assert_eq!(
            (error.status.as_u16(), error.entry.ret_code),
            (404, -4_611_686_018_427_387_604)
        );
        let error = Error::new(Code::NotEnoughNodes, "");
        assert_eq!(
            (error.status.as_u16(), error.entry.ret_code),
            (500, -4_611_686_018_427_386_908)
        );
    }
}
