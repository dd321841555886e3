//! The path, query and body of a request, read as leniently as LINSTOR's clients need.
//!
//! Clients send no content type, an empty or `null` body, `null` for absent fields, numbers as strings and
//! strings as numbers. Unknown fields cause a warning, and unknown query parameters are ignored.

use std::sync::OnceLock;

use axum::http::StatusCode;
use percent_encoding::percent_decode_str;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use stor_api::name::linstor;

use crate::ignored_fields;
use crate::reply::{Entry, Error, Result, remove_nulls};

/// Splits a path into its decoded segments. Empty ones are dropped, because some clients end a path with a slash.
pub(crate) fn segments(path: &str) -> Vec<String> {
    let parts = path.split('/').filter(|part| !part.is_empty());
    parts
        .map(|part| percent_decode_str(part).decode_utf8_lossy().into_owned())
        .collect()
}

/// Returns the Stor name of an object. It is safe in a path of the native API.
pub(crate) fn stor_name(name: &str) -> Result<String> {
    linstor::to_stor(name).ok_or_else(|| {
        let shown: String = name.chars().take(80).collect();
        Error::invalid(format!("invalid name {shown:?}"))
            .remedy("use letters, digits, hyphens and underscores")
    })
}

#[derive(Debug)]
pub(crate) struct Input<'a> {
    query: Vec<(String, String)>,
    body: &'a [u8],
    ignored_fields: OnceLock<Vec<String>>,
}

impl<'a> Input<'a> {
    pub(crate) fn new(query: &str, body: &'a [u8]) -> Self {
        let query = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        Self {
            query,
            body,
            ignored_fields: OnceLock::new(),
        }
    }

    pub(crate) fn body<T: DeserializeOwned + Default>(&self) -> Result<T> {
        let bad = |error: String| {
            Error::invalid(format!("invalid request body: {error}")).status(StatusCode::BAD_REQUEST)
        };
        if self.body.trim_ascii().is_empty() {
            return Ok(T::default());
        }
        let mut value: Value = serde_json::from_slice(self.body).map_err(|error| bad(error.to_string()))?;
        if value.is_null() {
            return Ok(T::default());
        }
        remove_nulls(&mut value);
        let body = serde_path_to_error::deserialize(&value).map_err(|error| bad(error.to_string()))?;
        self.ignored_fields.get_or_init(|| {
            ignored_fields::find(&value, &|probe| {
                serde_path_to_error::deserialize::<_, T>(&probe).is_ok()
            })
        });
        Ok(body)
    }

    /// Warnings for the settings in the body that the handler has not read.
    pub(crate) fn warnings(&self) -> Vec<Entry> {
        let fields = self.ignored_fields.get().into_iter().flatten();
        fields
            .map(|field| Entry::warning(format!("the field {field} has no effect in Stor")))
            .collect()
    }

    /// The values of a query parameter, which can be repeated.
    pub(crate) fn values(&self, key: &'static str) -> impl Iterator<Item = &str> {
        let pairs = self
            .query
            .iter()
            .filter(move |(name, value)| name == key && !value.is_empty());
        pairs.map(|(_, value)| value.as_str())
    }

    pub(crate) fn is_set(&self, key: &'static str) -> bool {
        self.values(key).any(is_true)
    }

    /// The filter for names in a query parameter.
    pub(crate) fn names(&self, key: &'static str) -> Names {
        Names(
            self.values(key)
                .map(|name| linstor::to_stor(name).unwrap_or_default())
                .collect(),
        )
    }

    /// The parameters `offset` and `limit`. A limit of 0 means none.
    fn page(&self) -> (usize, usize) {
        let number = |key| self.values(key).next().and_then(|text| text.parse().ok());
        (
            number("offset").unwrap_or(0),
            number("limit").filter(|limit| *limit > 0).unwrap_or(usize::MAX),
        )
    }

    /// The number of items beyond which [`Self::select`] uses none.
    pub(crate) fn needed(&self) -> usize {
        let (offset, limit) = self.page();
        self.values("props")
            .next()
            .map_or(offset.saturating_add(limit), |_| usize::MAX)
    }

    /// Applies the filter `props`, and then `offset` and `limit`.
    pub(crate) fn select(&self, items: impl Iterator<Item = Value>) -> impl Iterator<Item = Value> {
        let (offset, limit) = self.page();
        let has_properties = |item: &Value| {
            self.values("props").all(|wanted| {
                let (key, value) = wanted
                    .split_once('=')
                    .map_or((wanted, None), |(key, value)| (key, Some(value)));
                let found = item.get("props").and_then(|props| props.get(key));
                found.is_some_and(|found| value.is_none_or(|value| found == value))
            })
        };
        items.filter(has_properties).skip(offset).take(limit)
    }
}

/// Stor names to which a list is restricted. Without any, every name matches.
#[derive(Debug, Default)]
pub(crate) struct Names(Vec<String>);

impl Names {
    pub(crate) fn is_any(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn matches(&self, name: &str) -> bool {
        self.is_any() || self.0.iter().any(|wanted| wanted == name)
    }

    /// The name, if there is exactly one and it is valid.
    pub(crate) fn single(&self) -> Option<&str> {
        match self.0.as_slice() {
            [name] if !name.is_empty() => Some(name),
            _ => None,
        }
    }
}

pub(crate) fn is_true(text: &str) -> bool {
    ["true", "yes"].iter().any(|word| text.eq_ignore_ascii_case(word))
}

/// A string that the client may have sent as a number or a boolean.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Text(pub(crate) String);

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        match Value::deserialize(deserializer)? {
            Value::String(text) => Ok(Self(text)),
            scalar @ (Value::Number(_) | Value::Bool(_)) => Ok(Self(scalar.to_string())),
            _ => Err(D::Error::custom("expected a string or a number")),
        }
    }
}

/// A whole number that the client may have sent as a string, or as `16.0`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Number(pub(crate) u64);

impl<'de> Deserialize<'de> for Number {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        let Text(text) = Text::deserialize(deserializer)?;
        let digits = text.trim();
        let number = digits.strip_suffix(".0").unwrap_or(digits).parse();
        number
            .map(Self)
            .map_err(|_| D::Error::custom("expected a whole number that is not negative"))
    }
}

/// A boolean that the client may have sent as a string.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Flag(pub(crate) bool);

impl<'de> Deserialize<'de> for Flag {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        let Text(text) = Text::deserialize(deserializer)?;
        let flag = text.to_ascii_lowercase().parse();
        flag.map(Self)
            .map_err(|_| D::Error::custom("expected true or false"))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default)]
    struct Body {
        count: Number,
        flag: Flag,
        text: Text,
    }

    fn read(body: &str) -> Result<Body> {
        Input::new("", body.as_bytes()).body()
    }

    #[test]
    fn absent_values_have_several_spellings() {
        for body in [
            "",
            " ",
            "null",
            "{}",
            r#"{"count":null,"flag":null,"unknown":[1]}"#,
        ] {
            assert_eq!(read(body).unwrap(), Body::default(), "{body}");
        }
    }

    #[test]
    fn malformed_body_gets_status_400() {
        for body in [
            "{",
            "7",
            r#"{"count":-1}"#,
            r#"{"count":1.5}"#,
            r#"{"flag":"maybe"}"#,
            r#"{"text":{}}"#,
        ] {
            assert_eq!(read(body).unwrap_err().into_reply().status, 400, "{body}");
        }
    }

    #[test]
    fn lists_are_filtered_before_they_are_paged() {
        let items = || {
            ["a", "b", "a", "a"]
                .into_iter()
                .zip(0..)
                .map(|(zone, n)| json!({"n": n, "props": {"Aux/z": zone}}))
        };
        let select = |query| -> Vec<Value> {
            let input = Input::new(query, b"");
            input
                .select(items())
                .filter_map(|item| item.get("n").cloned())
                .collect()
        };
        assert_eq!(select("cached=true&limit=0&offset=0"), [0, 1, 2, 3]);
        assert_eq!(select("props=Aux%2Fz%3Da&offset=1&limit=1"), [2]);
        assert_eq!(select("props=Aux/z&props=Aux/other"), [0; 0]);
    }

    proptest! {
        #[test]
        fn scalars_mean_the_same_as_strings(count: u64, flag: bool) {
            let typed = json!({"count": count, "flag": flag, "text": count});
            let quoted = json!({"count": count.to_string(), "flag": flag.to_string().to_uppercase(), "text": count.to_string()});
            prop_assert_eq!(read(&typed.to_string()).unwrap(), read(&quoted.to_string()).unwrap());
        }
    }
}
