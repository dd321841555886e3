//! Properties: `KEY=VALUE`, or several as in `zone=a,rack=r1`.
//!
//! Placement compares values byte by byte. A stray space or an unsplit list would make two nodes of one zone
//! look like nodes of two zones.

use std::collections::BTreeMap;

use stor_name::{check_properties, check_property_key};

use crate::InvalidValue;

/// Parses one or more properties and trims keys and values. A comma separates two properties only if a key and
/// `=` follow it, so `owners=ann,bob` is one property. So is a value that begins with its own `KEY=`,
/// such as `dn=cn=x,ou=y`. `\,` is a comma that never separates. An empty value is allowed.
pub fn parse_list(text: &str) -> Result<Vec<(String, String)>, InvalidValue> {
    let (key, value) = text
        .split_once('=')
        .ok_or_else(|| InvalidValue::new(text, "is not KEY=VALUE"))?;
    let pairs = split(key, value);
    for pair in &pairs {
        check_properties(&BTreeMap::from([pair.clone()]))
            .map_err(|error| InvalidValue::new(text, format!("is not a valid property: {error}")))?;
    }
    Ok(pairs)
}

/// Applies the rules of [`parse_list`] to a map in which a client has put what a user typed.
pub fn normalize(properties: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>, InvalidValue> {
    to_map(properties.iter().flat_map(|(key, value)| split(key, value)))
}

/// The inverse of [`normalize`], for properties that are already parsed. The controller normalizes those of a node
/// and of a selector, and would split a value such as `ro,uid=0`.
pub fn escape(mut properties: BTreeMap<String, String>) -> BTreeMap<String, String> {
    for (key, value) in &mut properties {
        if split(key, value) != [(key.clone(), value.clone())] {
            *value = value.replace(',', r"\,");
        }
    }
    properties
}

/// Collects properties. A key that occurs twice is an error, because the intended value is unknown.
pub fn to_map(
    pairs: impl IntoIterator<Item = (String, String)>,
) -> Result<BTreeMap<String, String>, InvalidValue> {
    let mut properties = BTreeMap::new();
    for (key, value) in pairs {
        if properties.insert(key.clone(), value).is_some() {
            return Err(InvalidValue::new(
                &key,
                "is given more than once; give each key one value",
            ));
        }
    }
    Ok(properties)
}

fn split(first_key: &str, rest: &str) -> Vec<(String, String)> {
    let mut pairs = Vec::new();
    let mut parts = rest.split(',');
    let (mut key, mut value) = (first_key, parts.next().unwrap_or_default().to_owned());
    let trimmed = |key: &str, value: &str| {
        let value = value
            .trim()
            .trim_end_matches(|c: char| c == ',' || c.is_whitespace());
        (key.trim().to_owned(), value.to_owned())
    };
    for part in parts {
        match part.split_once('=') {
            _ if value.ends_with('\\') => {
                value.pop();
                value.extend([",", part]);
            }
            Some((next, start)) if !value.contains('=') && check_property_key(next.trim()).is_ok() => {
                pairs.push(trimmed(key, &value));
                (key, value) = (next, start.to_owned());
            }
            _ => value.extend([",", part]),
        }
    }
    pairs.push(trimmed(key, &value));
    pairs
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pairs(list: &[(&str, &str)]) -> Vec<(String, String)> {
        list.iter()
            .map(|&(key, value)| (key.into(), value.into()))
            .collect()
    }

    #[test]
    fn lists_are_split_and_trimmed() {
        for (text, expected) in [
            ("zone=b ", &[("zone", "b")][..]),
            (" zone = b\u{a0}", &[("zone", "b")]),
            ("zone=b,", &[("zone", "b")]),
            ("zone=a,rack=r1", &[("zone", "a"), ("rack", "r1")]),
            ("zone=a , rack=", &[("zone", "a"), ("rack", "")]),
            ("owners=ann, bob", &[("owners", "ann, bob")]),
            ("dn=cn=x,ou=y", &[("dn", "cn=x,ou=y")]),
            (r"options=ro\,uid=0", &[("options", "ro,uid=0")]),
            ("query=a=b", &[("query", "a=b")]),
        ] {
            assert_eq!(parse_list(text), Ok(pairs(expected)), "{text}");
        }
        for text in ["zone", "=a", "zone=a\u{1b}b", "a b=c"] {
            assert!(parse_list(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_key_may_occur_once() {
        let map = pairs(&[("zone", "a,rack=r1"), ("rack", "r2")])
            .into_iter()
            .collect();
        let error = normalize(&map).unwrap_err().to_string();
        assert!(error.starts_with("\"rack\" is given more than once"), "{error}");
    }

    proptest! {
        #![proptest_config(crate::tests::seeded())]

        #[test]
        fn escaped_properties_survive_the_controller(
            map in prop::collection::btree_map("[a-z]{1,3}", r"[a=,\\]{0,6}a", 1..4),
        ) {
            prop_assert_eq!(normalize(&escape(map.clone())), Ok(map));
        }

        #[test]
        fn a_joined_list_parses_to_its_parts(
            map in prop::collection::btree_map("[a-z]{1,8}", "[a-z0-9-]{0,8}", 1..6),
            comma in " ?, ?",
        ) {
            let parts: Vec<String> = map.iter().map(|(key, value)| format!("{key}={value}")).collect();
            prop_assert_eq!(parse_list(&parts.join(&comma)).and_then(to_map), Ok(map));
        }
    }
}
