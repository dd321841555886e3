//! The operations that change something, as values: one constructor for each, which returns a [`Call`].
//!
//! The HTTP client and the controller's in-process client send the same calls, and make a dry run of any of them
//! with [`Call::dry_run`].

pub use http::Method;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::objects::{Page, Plan};

/// Defines a constructor for each row. The response to a call without a type is ignored.
macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($($arg:ident: $ty:ty),*) $(-> $response:ty)? = $call:expr;)*) => {$(
        $(#[$doc])*
        pub fn $name($($arg: $ty),*) -> Call<calls!(@type $($response)?)> {
            $call$(.returning::<$response>())?
        }
    )*};
    (@type) => { () };
    (@type $response:ty) => { $response };
}
pub(crate) use calls;

mod access;
mod annotation;
mod backup;
mod cluster;
mod login;
mod mirror;
mod snapshot;
mod target;
mod volume;

pub use access::*;
pub use annotation::*;
pub use backup::*;
pub use cluster::*;
pub use login::*;
pub use mirror::*;
pub use snapshot::*;
pub use target::*;
pub use volume::*;

/// A request to the API whose response is an `R`.
#[must_use = "a call does nothing until it is sent"]
pub struct Call<R> {
    /// The HTTP method.
    pub method: Method,
    /// The percent-encoded path and query.
    pub path: String,
    /// The JSON body.
    pub body: Option<Vec<u8>>,
    headers: Vec<(&'static str, String)>,
    decode: fn(&[u8]) -> serde_json::Result<R>,
}

impl<R> std::fmt::Debug for Call<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The body can contain secrets.
        write!(f, "{} {}", self.method, self.path)
    }
}

impl<R> Clone for Call<R> {
    fn clone(&self) -> Self {
        Self {
            method: self.method.clone(),
            path: self.path.clone(),
            body: self.body.clone(),
            headers: self.headers.clone(),
            decode: self.decode,
        }
    }
}

impl Call<()> {
    /// A call to the path with these segments below `/api/v1`. Its response is ignored. Clients use the constructors.
    pub fn new(method: Method, segments: &[&str]) -> Self {
        let segments: Vec<String> = segments.iter().map(|text| segment(text)).collect();
        Self {
            method,
            path: format!("/api/v1/{}", segments.join("/")),
            body: None,
            headers: Vec::new(),
            decode: |_| Ok(()),
        }
    }
}

pub(crate) fn get(segments: &[&str]) -> Call<()> {
    Call::new(Method::GET, segments)
}

fn post(segments: &[&str]) -> Call<()> {
    Call::new(Method::POST, segments)
}

fn patch(segments: &[&str]) -> Call<()> {
    Call::new(Method::PATCH, segments)
}

fn delete(segments: &[&str]) -> Call<()> {
    Call::new(Method::DELETE, segments)
}

impl<T> Call<Page<T>> {
    /// The page after a cursor, which is the `next` of another page. An empty one selects the first.
    pub fn after(self, cursor: &str) -> Self {
        self.optional("after", Some(cursor).filter(|cursor| !cursor.is_empty()))
    }

    /// Limits the length of a page.
    pub fn limit(self, count: usize) -> Self {
        self.query("limit", &count.to_string())
    }

    /// Reverses the order of a log.
    pub fn newest_first(self) -> Self {
        self.flag("newest_first", true)
    }

    /// Reads the pages after a cursor with `send`, until there are `count` items. Converts each page before it reads the
    /// next. Returns `None` if the list has more than `max_pages`.
    pub async fn collect<U: From<T>, E, F: Future<Output = Result<Page<T>, E>>>(
        &self,
        after: &str,
        count: usize,
        max_pages: usize,
        send: impl Fn(Self) -> F,
    ) -> Result<Option<Vec<U>>, E> {
        let (mut items, mut after) = (Vec::new(), after.to_owned());
        for _ in 0..max_pages {
            let page = send(self.clone().after(&after)).await?;
            items.extend(page.items.into_iter().map(U::from));
            match page.next {
                // The last page of a log repeats the cursor.
                Some(next) if items.len() < count && next != after => after = next,
                _ => return Ok(Some(items)),
            }
        }
        Ok(None)
    }
}

impl<R> Call<R> {
    /// The call that checks this one and describes what it would do, without changing anything.
    pub fn dry_run(self) -> Call<Plan> {
        self.flag("dry_run", true).returning()
    }

    /// Has the call refused if it has other consequences than those of a [`Plan::confirmation`].
    pub fn confirmed(mut self, confirmation: Option<String>) -> Self {
        self.headers
            .extend(confirmation.map(|ids| (crate::objects::CONFIRMED_HEADER, ids)));
        self
    }

    /// Has the call fail with status 412 unless the object still has this revision.
    pub fn if_revision(mut self, revision: u64) -> Self {
        self.headers.push(("if-match", revision.to_string()));
        self
    }

    /// The headers that make the call conditional.
    pub fn headers(&self) -> &[(&'static str, String)] {
        &self.headers
    }

    /// Sets the body.
    pub fn body(mut self, value: &impl Serialize) -> Self {
        // Serialization cannot fail, because API objects have only string keys and finite numbers. If it did, the
        // server would reject the request for its missing body.
        self.body = serde_json::to_vec(value).ok();
        self
    }

    /// Reads the response as a `T`.
    pub fn returning<T: DeserializeOwned>(self) -> Call<T> {
        Call {
            method: self.method,
            path: self.path,
            body: self.body,
            headers: self.headers,
            // An `Option` can thus take the empty response to a repeated deletion.
            decode: |bytes| serde_json::from_slice(if bytes.is_empty() { b"null" } else { bytes }),
        }
    }

    /// Decodes the body of a successful response.
    pub fn decode(&self, body: &[u8]) -> serde_json::Result<R> {
        (self.decode)(body)
    }

    /// Adds a flag if it is set.
    fn flag(self, key: &str, is_set: bool) -> Self {
        if is_set { self.query(key, "true") } else { self }
    }

    /// Adds a parameter to the query if it has a value.
    pub fn optional(self, key: &str, value: Option<&str>) -> Self {
        value.into_iter().fold(self, |call, value| call.query(key, value))
    }

    /// Adds a parameter to the query.
    pub fn query(mut self, key: &str, value: &str) -> Self {
        let separator = if self.path.contains('?') { "&" } else { "?" };
        self.path.extend([separator, key, "=", &segment(value)]);
        self
    }
}

/// Percent-encodes user input so that it remains a single path segment or query value.
pub(crate) fn segment(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'_')
        .remove(b'~')
        .remove(b'@');
    const ESCAPED_EXCEPT_DOTS: &AsciiSet = &ESCAPED.remove(b'.');
    // `.` and `..` would name another path.
    let escaped = if text.len() > 2 {
        ESCAPED_EXCEPT_DOTS
    } else {
        ESCAPED
    };
    utf8_percent_encode(text, escaped).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dry_run_keeps_the_query_and_names_stay_one_segment() {
        let call = delete_volume_and_snapshots("../a?b", true).dry_run();
        assert_eq!(
            format!("{call:?}"),
            "DELETE /api/v1/volumes/..%2Fa%3Fb?force=true&snapshots=true&dry_run=true"
        );
    }
}
