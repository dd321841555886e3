//! The claims about a user, which come from the ID token and from the user info.

use serde_json::{Map, Value};

const ADDRESS: &str = "email";
const IS_VERIFIED: &str = "email_verified";

/// Looks up a claim by its name, or by a path with dots such as `realm_access.roles`. A null counts as missing.
fn claim<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    claims
        .get(name)
        .or_else(|| name.split('.').try_fold(claims, |object, key| object.get(key)))
        .filter(|value| !value.is_null())
}

/// Looks up a claim that may be relied on. A user could enter another person's address.
pub fn trusted_claim<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    claim(claims, name).filter(|_| name != ADDRESS || !claims.get(IS_VERIFIED).is_some_and(denies))
}

/// Some providers send the flag as a string or a number.
fn denies(flag: &Value) -> bool {
    match flag {
        Value::Null => false,
        Value::String(text) => !text.eq_ignore_ascii_case("true"),
        other => other != true && other != 1,
    }
}

/// Whether the ID token leaves a question about this claim to the user info.
pub(crate) fn is_incomplete(token: &Value, name: &str) -> bool {
    claim(token, name).is_none() || name == ADDRESS && claim(token, IS_VERIFIED).is_none()
}

/// Adds the user info to the ID token. The token prevails, but either can mark the address as unverified.
pub(crate) fn merge(token: &mut Map<String, Value>, info: Map<String, Value>) {
    for (name, value) in info {
        if token.get(&name).is_none_or(Value::is_null) || name == IS_VERIFIED && denies(&value) {
            token.insert(name, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn completed(mut token: Value, info: &Value, name: &str) -> Option<Value> {
        if is_incomplete(&token, name) {
            merge(token.as_object_mut().unwrap(), info.as_object().unwrap().clone());
        }
        trusted_claim(&token, name).cloned()
    }

    #[test]
    fn address_is_trusted_unless_either_source_denies_it() {
        let verdicts = [json!(true), json!("True"), json!(1), Value::Null].map(|flag| (flag, true));
        let denials = [json!(false), json!("false"), json!("False"), json!(0)].map(|flag| (flag, false));
        for (flag, is_trusted) in verdicts.into_iter().chain(denials) {
            let marked = json!({"email": "a", "email_verified": flag});
            for token in [
                marked.clone(),
                json!({"email": "a"}),
                json!({"email_verified": true}),
            ] {
                let found = completed(token.clone(), &marked, "email");
                assert_eq!(found.is_some(), is_trusted, "{token} with {marked}");
            }
        }
    }

    #[test]
    fn user_info_fills_in_only_what_the_token_lacks() {
        let info = json!({"groups": ["b"]});
        for (groups, expected) in [(json!(["a"]), json!(["a"])), (Value::Null, json!(["b"]))] {
            assert_eq!(
                completed(json!({"groups": groups}), &info, "groups"),
                Some(expected)
            );
        }
    }
}
