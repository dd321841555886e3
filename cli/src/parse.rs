//! Parsers for the values of arguments: times, sizes, names and properties.

use std::collections::BTreeMap;
use std::time::Duration;

use stor_api::name::{self, Kind};
use stor_api::size;

use crate::error::{Exit, Failure};

/// `30s`, `5m`, `1h`, `500ms`; a bare number is seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let form = || format!("{text:?} is not a time; write 500ms, 30s, 5m or 1h");
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let number: u64 = number.parse().map_err(|_| form())?;
    let millis = match unit {
        "ms" => 1,
        "" | "s" => 1000,
        "m" => 60_000,
        "h" => 3_600_000,
        _ => return Err(form()),
    };
    match number.checked_mul(millis) {
        Some(total) if (1..=7 * 24 * 3_600_000).contains(&total) => Ok(Duration::from_millis(total)),
        _ => Err(format!("{text:?} is not between 1ms and a week (168h)")),
    }
}

/// The size a volume gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VolumeSize {
    pub(crate) bytes: u64,
    /// What was asked for, where that is no multiple of the block size.
    pub(crate) rounded_from: Option<u64>,
}

/// The size of a volume, rounded up as the cluster would.
pub(crate) fn volume_size(text: &str) -> Result<VolumeSize, String> {
    let asked = size::parse(text).map_err(|e| e.to_string())?;
    let bytes = size::check_volume(asked).map_err(|e| e.to_string())?;
    Ok(VolumeSize {
        bytes,
        rounded_from: (bytes != asked).then_some(asked),
    })
}

/// Bytes a second.
pub(crate) fn rate(text: &str) -> Result<u64, String> {
    size::parse(text).map_err(|e| e.to_string())
}

/// `key=value`; an empty value is allowed.
pub(crate) fn property(text: &str) -> Result<(String, String), String> {
    let (key, value) = text
        .split_once('=')
        .ok_or_else(|| format!("{text:?} is not KEY=VALUE"))?;
    let pair = (key.to_owned(), value.to_owned());
    name::check_properties(&[pair.clone()].into_iter().collect()).map_err(|e| e.to_string())?;
    Ok(pair)
}

/// Properties by key; one that is given twice is a mistake, not an order.
pub(crate) fn properties(pairs: Vec<(String, String)>) -> Result<BTreeMap<String, String>, Failure> {
    let mut properties = BTreeMap::new();
    for (key, value) in pairs {
        if let Some(other) = properties.insert(key.clone(), value) {
            return Err(
                Failure::new(Exit::Usage, format!("--property {key} is given more than once"))
                    .why(format!("once it is {key}={other}"))
                    .help("give each key one value"),
            );
        }
    }
    Ok(properties)
}

/// A tag.
pub(crate) fn tag(text: &str) -> Result<String, String> {
    let tag = text.to_owned();
    name::check_tags(std::slice::from_ref(&tag)).map_err(|e| e.to_string())?;
    Ok(tag)
}

/// How many times a pool's capacity may be promised.
pub(crate) fn overprovision(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(factor) if (1.0..=1000.0).contains(&factor) => Ok(factor),
        _ => Err(format!("{text:?} is not a factor between 1 and 1000")),
    }
}

/// The name of something that is there. Any name may be asked for; none at all would ask for the list.
pub(crate) fn existing(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err("a name is missing".to_owned());
    }
    Ok(text.to_owned())
}

/// The key of a node property.
pub(crate) fn property_key(text: &str) -> Result<String, String> {
    name::check_property_key(text).map_err(|e| e.to_string())?;
    Ok(text.to_owned())
}

macro_rules! new_name {
    ($(#[$doc:meta])* $function:ident, $kind:expr) => {
        $(#[$doc])*
        pub(crate) fn $function(text: &str) -> Result<String, String> {
            name::check($kind, text).map_err(|e| e.to_string())?;
            Ok(text.to_owned())
        }
    };
}
new_name!(/// The name of a new node.
    node_name, Kind::Node);
new_name!(/// The name of a new controller.
    controller_name, Kind::Controller);
new_name!(/// The name of a new pool.
    pool_name, Kind::Pool);
new_name!(/// The name of a new class.
    class_name, Kind::Class);
new_name!(/// The name of a new volume.
    volume_name, Kind::Volume);
new_name!(/// The name of a new token.
    token_name, Kind::Token);
new_name!(/// The name of a new tenant.
    tenant_name, Kind::Tenant);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_property_is_given_once() {
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        assert_eq!(
            properties(vec![pair("zone", "a"), pair("rack", "a")])
                .unwrap()
                .len(),
            2
        );
        let twice = properties(vec![pair("zone", "a"), pair("rack", "1"), pair("zone", "a")]).unwrap_err();
        assert_eq!(twice.exit, Exit::Usage);
        assert_eq!(twice.what, "--property zone is given more than once");
    }

    #[test]
    fn sizes_say_what_they_were() {
        let rounded = volume_size("10000000").unwrap();
        assert_eq!(
            (rounded.bytes, rounded.rounded_from),
            (10_002_432, Some(10_000_000))
        );
        assert_eq!(volume_size("10Mi").unwrap().rounded_from, None);
    }

    #[test]
    fn times() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("30"), Ok(Duration::from_secs(30)));
        assert_eq!(duration("5m"), Ok(Duration::from_mins(5)));
        assert_eq!(duration("1h"), Ok(Duration::from_hours(1)));
        for bad in ["", "s", "-1s", "1d", "0s", "99999999h", "1.5s"] {
            assert!(duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn properties_have_a_form() {
        assert_eq!(property("zone=a=b"), Ok(("zone".into(), "a=b".into())));
        assert_eq!(property("zone="), Ok(("zone".into(), String::new())));
        assert!(property("zone").is_err());
        assert!(property("=a").is_err());
    }
}
