//! Request extractors that return problem documents instead of axum's plain-text errors.

use std::collections::BTreeMap;

use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request};
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri, header};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use stor_api::problem::Problem;
use stor_cluster::cluster::Context;
use stor_cluster::operations::Options;
use utoipa::IntoParams;

use super::problem::Failure;

/// Maximum size of a request body, in bytes.
pub const MAX_BODY: usize = 1 << 20;

/// Parses a request body in the same way as the handlers do.
pub fn body<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Box<Problem>> {
    read(bytes).map_err(|failure| Box::new(failure.into_problem()))
}

/// Extractor for the JSON body.
pub(super) struct Body<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Body<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, _: &S) -> Result<Self, Failure> {
        let bytes = axum::body::to_bytes(request.into_body(), MAX_BODY)
            .await
            .map_err(|_| Failure::too_large())?;
        read(&bytes).map(Body)
    }
}

/// Parses a JSON object. An error names the invalid field.
pub(super) fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    let text = stor_input::text::decode(bytes).map_err(bad_json)?;
    let bytes = text.as_bytes();
    read_exact(bytes).or_else(|failure| match normalize(bytes) {
        Some(normalized) => read_exact(normalized.as_bytes()),
        None => Err(failure),
    })
}

/// Rewrites two habits of generated clients in the top-level fields: `null` for a field that is absent, and
/// `16.0` for a whole number. Returns `None` if the body has neither.
///
/// Nested values stay raw text, because a tree of them takes a hundred times the memory of the body.
fn normalize(bytes: &[u8]) -> Option<String> {
    let fields: BTreeMap<&str, &RawValue> = serde_json::from_slice(bytes).ok()?;
    let (mut kept, mut is_changed) = (Vec::new(), false);
    for (name, value) in fields {
        let text = value.get();
        let float = text
            .parse::<f64>()
            .ok()
            .filter(|_| text.contains(['.', 'e', 'E']));
        let whole = float.and_then(|float| float.to_string().parse::<u64>().ok());
        // A float holds every whole number up to 2^53 exactly.
        match whole.filter(|whole| *whole <= 1 << 53) {
            Some(whole) => {
                kept.push(format!("\"{name}\":{whole}"));
                is_changed = true;
            }
            None if text == "null" => is_changed = true,
            None => kept.push(format!("\"{name}\":{text}")),
        }
    }
    is_changed.then(|| format!("{{{}}}", kept.join(",")))
}

fn bad_json(error: impl std::fmt::Display) -> Failure {
    let title = format!("the request body is not valid JSON: {error}");
    Failure::new(StatusCode::BAD_REQUEST, "bad-json", title)
}

fn read_exact<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    // serde would accept an array as a struct with positional fields.
    if bytes.trim_ascii_start().starts_with(b"[") {
        return Err(Failure::invalid(
            "the request body must be a JSON object, not an array",
        ));
    }
    let bad = |field: String, error: serde_json::Error| {
        if !error.is_data() {
            return bad_json(error);
        }
        // A missing field has no path; the error message itself names it.
        let prefix = if field == "." {
            String::new()
        } else {
            format!("{field}: ")
        };
        Failure::invalid(format!("invalid request body: {prefix}{error}"))
    };
    let mut json = serde_json::Deserializer::from_slice(bytes);
    let object = serde_path_to_error::deserialize(&mut json)
        .map_err(|error| bad(error.path().to_string(), error.into_inner()))?;
    json.end().map_err(|error| bad(String::from("."), error))?;
    Ok(object)
}

/// Extractor for the query parameters.
pub(super) struct Params<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Params<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        query(&parts.uri).map(Self)
    }
}

/// Parses the query parameters of a request.
pub(super) fn query<T: DeserializeOwned>(uri: &Uri) -> Result<T, Failure> {
    let Query(query) = Query::try_from_uri(uri)
        .map_err(|error| Failure::invalid(format!("invalid query parameters: {}", error.body_text())))?;
    Ok(query)
}

/// Extractor for the path parameters.
pub(super) struct PathParams<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for PathParams<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Failure> {
        let Path(names) = Path::from_request_parts(parts, state)
            .await
            .map_err(|error| Failure::invalid(format!("invalid path: {}", error.body_text())))?;
        Ok(Self(names))
    }
}

/// Extractor for the revision in `If-Match`. A change is applied only if the object still has this revision.
pub(super) struct IfMatch(pub(super) Option<u64>);

impl<S: Send + Sync> FromRequestParts<S> for IfMatch {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        let Some(value) = parts.headers.get(header::IF_MATCH) else {
            return Ok(Self(None));
        };
        let text = value.to_str().unwrap_or_default().trim();
        if text == "*" {
            return Ok(Self(None));
        }
        let revision = text.trim_matches('"').parse();
        revision
            .map(|revision| Self(Some(revision)))
            .map_err(|_| Failure::invalid("the If-Match header must contain the ETag of the object"))
    }
}

/// Query parameters of a request that changes something.
#[derive(Clone, Copy, Debug, Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct MutationOptions {
    /// Change nothing, and return a Plan of what would happen.
    #[serde(default, deserialize_with = "flag")]
    #[param(value_type = bool, required = false)]
    pub(super) dry_run: bool,
    /// Override the safety checks that would reject the request.
    #[serde(default, deserialize_with = "flag")]
    #[param(value_type = bool, required = false)]
    pub(super) force: bool,
}

impl From<MutationOptions> for Options {
    fn from(MutationOptions { dry_run, force }: MutationOptions) -> Self {
        Self { dry_run, force }
    }
}

/// Pagination and filter parameters of a list request.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct ListParams {
    /// Maximum number of items to return, up to 1000.
    #[serde(default, deserialize_with = "limit")]
    #[param(value_type = u64, minimum = 1, maximum = 1000, required = false)]
    limit: Option<u64>,
    /// Return only items after this key. Pass `next` from the previous page.
    #[serde(default)]
    #[param(required = false)]
    pub(super) after: String,
    /// Return only items of this node.
    #[param(required = false)]
    pub(super) node: Option<String>,
    /// Return only items of this volume.
    #[param(required = false)]
    pub(super) volume: Option<String>,
    /// Return only the volumes or snapshots of this tenant.
    #[param(required = false)]
    pub(super) tenant: Option<String>,
    /// For the audit log: list the newest entries first.
    #[serde(default, deserialize_with = "flag")]
    #[param(value_type = bool, required = false)]
    pub(super) newest_first: bool,
    /// Return only volumes without a backup of data from this period, such as `24h`. Omits standbys.
    #[param(required = false)]
    pub(super) no_backup_within: Option<String>,
}

impl ListParams {
    /// Page size if the request has no `limit`.
    const DEFAULT_LIMIT: u64 = 500;

    pub(super) fn limit(&self) -> u64 {
        self.limit.unwrap_or(Self::DEFAULT_LIMIT)
    }
}

/// Query of a request that takes no parameters. An unexpected parameter is rejected, not ignored.
#[derive(Clone, Copy, Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub(super) struct NoParams {}

/// Maximum number of items in a page.
const MAX_PAGE_SIZE: u64 = 1_000;

/// Deserializes and validates the `limit` parameter.
pub(super) fn limit<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let text = String::deserialize(deserializer)?;
    match text.parse() {
        Ok(limit @ 1..=MAX_PAGE_SIZE) => Ok(Some(limit)),
        _ => Err(serde::de::Error::custom(format!(
            "limit={text}: expected a number from 1 to {MAX_PAGE_SIZE}"
        ))),
    }
}

/// Deserializes a boolean parameter. `?x`, `?x=1` and `?x=true` are true.
pub(super) fn flag<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    let text = String::deserialize(deserializer)?;
    match text.as_str() {
        "" | "1" | "true" => Ok(true),
        "0" | "false" => Ok(false),
        _ => Err(serde::de::Error::custom("expected true or false")),
    }
}

/// Defines an extractor of the request's [`Context`] and its other usual arguments.
macro_rules! extractor {
    ($(#[$doc:meta])* $name:ident$(<$path:ident>)?($($field:ty = $extractor:ty),*) $(, refusing $unknown:ty)?) => {
        $(#[$doc])*
        pub(super) struct $name$(<$path = String>)?(pub(super) Context, $(pub(super) $field),*);

        impl<S: Send + Sync, $($path: DeserializeOwned + Send)?> FromRequestParts<S> for $name$(<$path>)? {
            type Rejection = Failure;

            async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Failure> {
                let ctx = parts.extensions.get().cloned().ok_or_else(Failure::internal)?;
                let extracted = Self(ctx, $(<$extractor>::from_request_parts(parts, state).await?.0.into()),*);
                $(<$unknown>::from_request_parts(parts, state).await?;)?
                Ok(extracted)
            }
        }
    };
}

extractor! {
    /// A request without parameters.
    Plain(), refusing Params<NoParams>
}
extractor! {
    /// A request without parameters for the object in its path.
    Named<P>(P = PathParams<P>), refusing Params<NoParams>
}
extractor! {
    /// A request for a page of a list.
    List(ListParams = Params<ListParams>)
}
extractor! {
    /// A change that has no object in its path.
    Mutation(Options = Params<MutationOptions>)
}
extractor! {
    /// A change of the object in the path, with the revision in `If-Match`.
    Change<P>(P = PathParams<P>, Options = Params<MutationOptions>, Option<u64> = IfMatch)
}

#[cfg(test)]
mod tests {
    use stor_api::objects::VolumeSpec;

    use super::*;

    #[test]
    fn other_spellings_of_a_body_give_the_same_object() {
        let plain = r#"{"name":"v1","size_bytes":16777216}"#;
        let expected: VolumeSpec = body(plain.as_bytes()).unwrap();
        let marked = format!("\u{feff}{plain}");
        for bytes in [
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.into_bytes(),
            br#"{"name":"v1","size_bytes":16777216.0}"#.to_vec(),
            br#"{"name":"v1","size_bytes":1.6777216e7,"tags":null}"#.to_vec(),
        ] {
            assert_eq!(body::<VolumeSpec>(&bytes).unwrap(), expected);
        }
    }

    #[test]
    fn an_inexact_number_is_rejected_by_field() {
        for size in ["16777216.5", "1e19", "-1.0"] {
            let json = format!(r#"{{"name":"v1","tags":null,"size_bytes":{size}}}"#);
            let problem = body::<VolumeSpec>(json.as_bytes()).unwrap_err();
            assert!(problem.title.contains("size_bytes"), "{problem:?}");
        }
    }
}
