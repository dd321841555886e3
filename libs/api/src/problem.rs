//! Error responses in the `application/problem+json` format (RFC 9457), with a summary, a cause and a remedy.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::objects::PlacementVerdict;

/// Content type of an error response.
pub const CONTENT_TYPE: &str = "application/problem+json";

/// The error response to a rejected or failed request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// Problem type, in the form `urn:stor:problem:CODE`.
    #[serde(rename = "type")]
    pub kind: String,
    /// HTTP status.
    pub status: u16,
    /// Short summary, such as "volume db1 is attached".
    pub title: String,
    /// Explanation in one or two sentences.
    pub detail: String,
    /// Recommended action. May be empty.
    #[serde(default)]
    pub remedy: String,
    /// If placement failed: the decision for every node, with the rule that excluded it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub placement: Vec<PlacementVerdict>,
}

impl Problem {
    /// The last part of `type`: `not-found`, `conflict`, …
    pub fn code(&self) -> &str {
        self.kind.rsplit(':').next().unwrap_or_default()
    }
}
