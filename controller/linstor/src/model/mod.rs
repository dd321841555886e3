//! LINSTOR's objects. Each is a native object joined with its record, and knows its JSON form.

pub(crate) mod controller;
pub(crate) mod definition;
pub(crate) mod filter;
pub(crate) mod group;
pub(crate) mod inventory;
pub(crate) mod node;
pub(crate) mod pool;
pub(crate) mod resource;
pub(crate) mod snapshot;

use stor_api::name::linstor;

/// The name to show for an object: the client's spelling, if it belongs to the object.
pub(crate) fn spelling<'a>(recorded: &'a str, stor_name: &'a str) -> &'a str {
    if linstor::is_name_of(recorded, stor_name) {
        recorded
    } else {
        stor_name
    }
}

/// A stable UUID. Clients expect one for every object, including those that Stor identifies by name only.
pub(crate) fn uuid(parts: &[&str]) -> String {
    let mut bytes = [0; 16];
    let mut hasher = blake3::Hasher::new();
    hasher
        .update(parts.join("/").as_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    uuid::Builder::from_custom_bytes(bytes).into_uuid().to_string()
}

/// Converts an RFC 3339 time to milliseconds since 1970.
fn milliseconds(time: &str) -> Option<i64> {
    time.parse::<jiff::Timestamp>()
        .ok()
        .map(jiff::Timestamp::as_millisecond)
}

/// The flags whose condition holds.
fn flags<const N: usize>(conditions: [(&'static str, bool); N]) -> Vec<&'static str> {
    conditions
        .into_iter()
        .filter_map(|(flag, holds)| holds.then_some(flag))
        .collect()
}

/// The key of a connection between two nodes, given their Stor names in any order.
pub(crate) fn connection_key(a: &str, b: &str) -> String {
    format!("{} {}", a.min(b), a.max(b))
}
