//! Command types for annotations.

use serde::{Deserialize, Serialize};

use crate::annotation::AnnotationKind;

#[cfg(doc)]
use super::Action;

/// The arguments of [`Action::DeleteAnnotation`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteAnnotation {
    /// The kind of the object.
    pub kind: AnnotationKind,
    /// The name of the object.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
}
