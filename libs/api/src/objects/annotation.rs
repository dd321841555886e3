//! API objects for annotations.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A JSON document that a client stores for an object. Stor does not interpret it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Annotation {
    /// The kind of the object: `volume`, `snapshot`, `class`, `node`, `pool` or `cluster`.
    pub kind: String,
    /// The name of the object, which need not exist: `VOLUME@NAME` for a snapshot, and `POOL@NODE` for a pool.
    pub name: String,
    /// The document, which is a JSON object.
    #[schema(value_type = Object)]
    pub value: serde_json::Value,
    /// Whether the annotation stays when its object is deleted.
    pub keep: bool,
    /// The tenant that owns the annotation of a volume or snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Time of the first write, RFC 3339.
    pub created: String,
    /// Index of the log entry that last changed the annotation.
    pub revision: u64,
}

/// Whether the annotation of a volume is the record of a LINSTOR resource definition. Other clients store their own
/// documents there.
pub fn is_linstor_definition(value: &serde_json::Value) -> bool {
    ["outlives_volume", "volume_props"]
        .iter()
        .all(|key| value.get(key).is_some())
}
