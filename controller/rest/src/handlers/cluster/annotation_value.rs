//! The canonical text of an annotation's value: no white space, sorted keys, and one spelling of each string.
//!
//! The catalogue compares values as text. Numbers keep their spelling, so that none loses precision. A value that
//! `serde_json` cannot decode inside a page is rejected, because it would break that page for other clients.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use serde::de::Error as _;
use serde_json::value::RawValue;
use serde_json::{Error, Value};

use crate::problem::Failure;

/// Maximum size of a value in its canonical form.
const MAX_VALUE_BYTES: usize = 256 << 10;
/// Maximum nesting of objects and arrays.
const MAX_DEPTH: usize = 64;
/// `serde_json` does not decode an object with such a key as an object.
const RESERVED_KEY_PREFIX: &str = "$serde_json::private::";

/// Validates a value and returns its canonical text.
pub(in crate::handlers) fn canonical(value: &RawValue) -> Result<String, Failure> {
    if !value.get().starts_with('{') {
        return Err(Failure::invalid("value: expected a JSON object"));
    }
    let mut text = String::new();
    append(&mut text, value, MAX_DEPTH).map_err(|error| Failure::invalid(format!("value: {error}")))?;
    if text.len() > MAX_VALUE_BYTES {
        let title = format!(
            "the annotation's value has {} bytes; at most {MAX_VALUE_BYTES} are allowed",
            text.len()
        );
        return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, "too-large", title));
    }
    Ok(text)
}

fn append(text: &mut String, value: &RawValue, depth_left: usize) -> Result<(), Error> {
    let raw = value.get();
    match raw.as_bytes().first() {
        Some(b'{' | b'[') if depth_left == 0 => {
            return Err(Error::custom(format!("nested more than {MAX_DEPTH} levels deep")));
        }
        Some(b'{') => {
            let fields: BTreeMap<String, &RawValue> = serde_json::from_str(raw)?;
            text.push('{');
            for (index, (key, value)) in fields.into_iter().enumerate() {
                if key.starts_with(RESERVED_KEY_PREFIX) {
                    return Err(Error::custom(format!(
                        "keys that begin with {RESERVED_KEY_PREFIX} are reserved"
                    )));
                }
                text.extend([separator(index), &serde_json::to_string(&key)?, ":"]);
                append(text, value, depth_left - 1)?;
            }
            text.push('}');
        }
        Some(b'[') => {
            let items: Vec<&RawValue> = serde_json::from_str(raw)?;
            text.push('[');
            for (index, item) in items.into_iter().enumerate() {
                text.push_str(separator(index));
                append(text, item, depth_left - 1)?;
            }
            text.push(']');
        }
        _ => match serde_json::from_str(raw)? {
            Value::String(string) => text.push_str(&serde_json::to_string(&string)?),
            _ => text.push_str(raw),
        },
    }
    Ok(())
}

fn separator(index: usize) -> &'static str {
    if index == 0 { "" } else { "," }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(text: &str) -> Result<String, String> {
        let raw: &RawValue = serde_json::from_str(text).unwrap();
        canonical(raw).map_err(|failure| failure.code().to_owned())
    }

    #[test]
    fn equal_values_have_one_text_and_numbers_keep_their_digits() {
        let text = r#"{ "b": [1.10, 123456789012345678901234567890, null, {}],
            "\u0061": "\u00e9\ud83d\ude00\u0000\/" }"#;
        let expected = r#"{"a":"é😀\u0000/","b":[1.10,123456789012345678901234567890,null,{}]}"#;
        assert_eq!(convert(text).unwrap(), expected);
        assert_eq!(convert(expected).unwrap(), expected);
    }

    #[test]
    fn value_that_clients_cannot_decode_is_rejected() {
        let nested = |depth| format!("{}1{}", r#"{"a":"#.repeat(depth), "}".repeat(depth));
        assert!(convert(&nested(MAX_DEPTH)).is_ok());
        for text in [
            "[]",
            "null",
            r#"{"a":"\ud800"}"#,
            r#"{"a":1e999}"#,
            r#"{"$serde_json::private::Number":1}"#,
            &nested(MAX_DEPTH + 1),
        ] {
            assert_eq!(convert(text).unwrap_err(), "invalid", "{text}");
        }
        let sized = |bytes: usize| format!(r#"{{"a":"{}"}}"#, "x".repeat(bytes - 8));
        assert!(convert(&sized(MAX_VALUE_BYTES)).is_ok());
        assert_eq!(convert(&sized(MAX_VALUE_BYTES + 1)).unwrap_err(), "too-large");
    }
}
