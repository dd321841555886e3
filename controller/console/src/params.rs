//! The values of a query string or a submitted form.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;

/// Maximum size of a submitted form, in bytes.
const MAX_FORM_BYTES: usize = 16 << 10;
/// Time limit for receiving a form.
const FORM_TIMEOUT: Duration = Duration::from_secs(10);

/// The parameter with the selected volumes. Checkboxes repeat it, and its values are joined with commas.
pub(crate) const SELECTION: &str = "selected";

/// The parameter with the page that has opened a form.
pub(crate) const BACK: &str = "back";

/// Values by name. An empty value is the same as an absent one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Params(BTreeMap<String, String>);

impl Params {
    pub(crate) fn parse(encoded: &[u8]) -> Self {
        let mut values = BTreeMap::<String, String>::new();
        for (name, value) in form_urlencoded::parse(encoded).filter(|(_, value)| !value.trim().is_empty()) {
            match values.get_mut(&*name) {
                Some(list) if name == SELECTION => list.extend([",", &*value]),
                _ => drop(values.insert(name.into_owned(), value.into_owned())),
            }
        }
        Self(values)
    }

    pub(crate) fn set(&mut self, name: &str, value: &str) {
        self.0.insert(name.to_owned(), value.to_owned());
    }

    /// The trimmed value.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.exact(name).trim()
    }

    /// The value with its spaces, which count in a passphrase.
    pub(crate) fn exact(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// The page that has opened the form, with its filters. It is always one of the console.
    pub(crate) fn back(&self) -> Option<&str> {
        let is_form = |page: &str| {
            ["/ui/actions", "/ui/login"]
                .iter()
                .any(|form| page.starts_with(form))
        };
        Some(self.get(BACK)).filter(|page| page.starts_with("/ui") && !is_form(page))
    }

    /// The query string with some values replaced, including its `?`.
    pub(crate) fn query_with(&self, changes: &[(&str, &str)]) -> String {
        let mut pairs: BTreeMap<&str, &str> =
            self.0.iter().map(|(name, value)| (&**name, &**value)).collect();
        pairs.extend(changes.iter().copied());
        pairs.retain(|name, value| !value.is_empty() && *name != "done");
        format!(
            "?{}",
            form_urlencoded::Serializer::new(String::new())
                .extend_pairs(pairs)
                .finish()
        )
    }
}

impl<S: Sync> FromRequestParts<S> for Params {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::parse(parts.uri.query().unwrap_or_default().as_bytes()))
    }
}

/// A submitted form.
pub(crate) struct Form(pub(crate) Params);

impl<S: Sync> FromRequest<S> for Form {
    type Rejection = (StatusCode, &'static str);

    async fn from_request(request: Request, _: &S) -> Result<Self, Self::Rejection> {
        let body = axum::body::to_bytes(request.into_body(), MAX_FORM_BYTES);
        match tokio::time::timeout(FORM_TIMEOUT, body).await {
            Ok(Ok(bytes)) => Ok(Self(Params::parse(&bytes))),
            Ok(Err(_)) => Err((StatusCode::PAYLOAD_TOO_LARGE, "the form is larger than 16 KiB\n")),
            Err(_) => Err((
                StatusCode::REQUEST_TIMEOUT,
                "the form did not arrive within 10 s\n",
            )),
        }
    }
}
