//! Calls for annotations.

use super::{Call, Method, delete};

/// Writes an annotation. `revision` is the one that the caller has read, or 0 if the annotation must not exist. With
/// `keep`, it stays when its object is deleted.
pub fn set_annotation(
    kind: &str,
    name: &str,
    value: &impl serde::Serialize,
    keep: bool,
    revision: u64,
) -> Call<()> {
    let body = serde_json::json!({"value": value, "keep": keep, "revision": revision});
    Call::new(Method::POST, &["annotations", kind, name]).body(&body)
}

calls! {
    /// Deletes an annotation.
    delete_annotation(kind: &str, name: &str) = delete(&["annotations", kind, name]);
}
