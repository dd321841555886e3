//! Annotations: JSON documents that clients store for objects, and that Stor does not interpret.
//!
//! The object need not exist. Triggers delete an annotation with its object or its tenant, so no command that
//! removes an object has to know about annotations.

use serde::{Deserialize, Serialize};
use sqlx::SqliteConnection;

use crate::db::{Json, Loading, from_columns, query, words};
use crate::outcome::{Kind, Object};
use crate::sql;

/// A page ends with the annotation that reaches this size.
const MAX_PAGE_BYTES: u64 = 4 << 20;

/// The kind of object that an annotation describes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AnnotationKind {
    /// A volume.
    Volume,
    /// A snapshot; named `VOLUME@NAME`.
    Snapshot,
    /// A class.
    Class,
    /// A node.
    Node,
    /// A pool; named `POOL@NODE`.
    Pool,
    /// The cluster, under any name.
    Cluster,
}

words!(AnnotationKind {
    Volume = "volume", Snapshot = "snapshot", Class = "class", Node = "node", Pool = "pool", Cluster = "cluster"
});

impl AnnotationKind {
    /// Whether annotations of this kind can belong to a tenant.
    pub fn has_owner(self) -> bool {
        matches!(self, Self::Volume | Self::Snapshot)
    }

    /// Returns the reference to the annotation `name` of this kind, for messages.
    pub fn object(self, name: &str) -> Object {
        Object::new(Kind::Annotation, format!("{}/{name}", self.word()))
    }
}

/// A compare-and-set of an annotation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AnnotationWrite {
    /// The kind of the object.
    pub kind: AnnotationKind,
    /// The name of the object.
    pub name: String,
    /// A JSON object. Equal objects must have the same text.
    pub value: String,
    /// Whether the annotation stays when its object is deleted.
    pub keep: bool,
    /// The revision that the client has read, or 0 if the annotation must not exist.
    pub expect: u64,
}

/// A stored annotation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Annotation {
    /// The name of the object.
    pub name: String,
    /// The tenant that owned the object at the last write.
    pub tenant: Option<String>,
    /// Whether the annotation stays when its object is deleted.
    pub keep: bool,
    /// Time of the first write.
    pub created: String,
    /// Index of the log entry that last changed the annotation.
    pub revision: u64,
    /// What the annotation counts towards the size limit.
    pub bytes: u64,
    /// A JSON object.
    pub value: String,
}

from_columns! { Annotation: name, tenant, keep, created, revision, bytes, value }

/// Loads an annotation, if it is visible to `tenant`.
pub fn annotation<'a>(
    conn: &'a mut SqliteConnection,
    kind: AnnotationKind,
    name: &'a str,
    tenant: Option<&'a str>,
) -> Loading<'a, Option<Annotation>> {
    query(sql::ANNOTATION, (kind.word(), name, tenant)).optional(conn)
}

/// Loads up to `limit` annotations that are visible to `tenant` and whose names sort after `after`. Also
/// returns whether more follow.
pub fn page<'a>(
    conn: &'a mut SqliteConnection,
    kind: AnnotationKind,
    tenant: Option<&'a str>,
    (after, limit): (&'a str, u64),
) -> Loading<'a, (Vec<Annotation>, bool)> {
    Box::pin(async move {
        let page = (kind.word(), after, limit.saturating_add(1));
        let sizes = match (kind, tenant) {
            (_, None) | (AnnotationKind::Class | AnnotationKind::Pool, _) => {
                query(sql::ANNOTATION_SIZES, page)
            }
            (AnnotationKind::Volume | AnnotationKind::Snapshot | AnnotationKind::Cluster, Some(tenant)) => {
                query(sql::TENANT_ANNOTATION_SIZES, (tenant, page))
            }
            (AnnotationKind::Node, Some(tenant)) => query(sql::TENANT_NODE_ANNOTATION_SIZES, (tenant, page)),
        };
        // Read the sizes first, so that no value is loaded for a later page.
        let sizes: Vec<(String, u64)> = sizes.all(conn).await?;
        let (mut names, mut total) = (Vec::new(), 0);
        for (name, bytes) in &sizes {
            if total >= MAX_PAGE_BYTES || names.len() as u64 == limit {
                break;
            }
            names.push(name.as_str());
            total += bytes;
        }
        let has_more = names.len() < sizes.len();
        let rows = query(sql::ANNOTATIONS, (kind.word(), Json(names)))
            .all(conn)
            .await?;
        Ok((rows, has_more))
    })
}
