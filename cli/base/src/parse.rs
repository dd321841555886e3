//! Parsers for argument values: durations, sizes, names and properties.

use std::collections::BTreeMap;
use std::time::Duration;

use stor_api::size;
pub use stor_client::settings::{overprovision, tag};
pub use stor_input::name::*;
use stor_input::{InvalidValue, duration, property};

use crate::error::{Exit, Failure};

/// The longest that a command may wait.
const MAX_TIMEOUT: Duration = Duration::from_hours(7 * 24);

/// A timeout such as `30s` or `1m30s`. A bare number is seconds, and 0 is [`MAX_TIMEOUT`].
pub fn duration(text: &str) -> Result<Duration, String> {
    match duration::parse(text, duration::SECOND).map_err(|error| error.to_string())? {
        Duration::ZERO => Ok(MAX_TIMEOUT),
        timeout if timeout <= MAX_TIMEOUT => Ok(timeout),
        _ => Err(format!("{text:?} is longer than the maximum of 7 days")),
    }
}

/// The age of data, such as `24h`. It needs a unit, because a bare `24` is hardly meant as seconds.
pub fn age(text: &str) -> Result<Duration, String> {
    let seconds = duration::seconds(text).map_err(|error| error.to_string())?;
    if seconds == 0 || !text.contains(char::is_alphabetic) {
        return Err("write a positive duration with a unit, such as 30m, 24h or 7d".to_owned());
    }
    Ok(Duration::from_secs(seconds))
}

/// The lifetime of a token in days: `90` or `2w`.
pub fn token_days(text: &str) -> Result<u32, String> {
    match duration::days(text).map_err(|error| error.to_string())? {
        days @ 1..=3650 => Ok(days),
        _ => Err(format!("{text:?} is not between 1 and 3650 days")),
    }
}

/// A validated volume size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeSize {
    pub bytes: u64,
    /// The requested size, if it was not a multiple of the block size.
    pub rounded_from: Option<u64>,
}

/// Parses a volume size and rounds it up in the same way as the controller.
pub fn volume_size(text: &str) -> Result<VolumeSize, String> {
    let requested = size::parse(text).map_err(|e| e.to_string())?;
    let bytes = size::check_volume(requested).map_err(|e| e.to_string())?;
    Ok(VolumeSize {
        bytes,
        rounded_from: (bytes != requested).then_some(requested),
    })
}

/// The properties in one argument: `zone=a` or `zone=a,rack=r1`.
#[derive(Clone, Debug)]
pub struct PropertyList(Vec<(String, String)>);

/// Parses a [`PropertyList`].
pub fn property(text: &str) -> Result<PropertyList, InvalidValue> {
    property::parse_list(text).map(PropertyList)
}

/// The properties of all arguments, by key.
pub fn properties(lists: Vec<PropertyList>) -> Result<BTreeMap<String, String>, Failure> {
    property::to_map(lists.into_iter().flat_map(|list| list.0))
        .map_err(|error| Failure::new(Exit::Usage, format!("the property {error}")))
}

/// Like [`properties`], for those of a node or a schedule's selector.
pub fn escaped_properties(lists: Vec<PropertyList>) -> Result<BTreeMap<String, String>, Failure> {
    properties(lists).map(property::escape)
}

/// The change that a pair of flags such as `--freeze` and `--no-freeze` requests.
pub fn toggle(on: bool, off: bool) -> Option<bool> {
    (on || off).then_some(on)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_property_key_is_rejected() {
        let parsed =
            |arguments: [&str; 2]| properties(arguments.map(|text| property(text).unwrap()).to_vec());
        assert_eq!(parsed(["zone=a,row=2", "rack=a"]).unwrap().len(), 3);
        let twice = parsed(["zone=a,rack=1", "zone=a"]).unwrap_err();
        assert_eq!(twice.exit, Exit::Usage);
        assert!(twice.title.contains("\"zone\" is given more than once"));
    }

    #[test]
    fn rounded_size_records_the_requested_size() {
        let rounded = volume_size("10000000").unwrap();
        assert_eq!(
            (rounded.bytes, rounded.rounded_from),
            (10_002_432, Some(10_000_000))
        );
        assert_eq!(volume_size("10Mi").unwrap().rounded_from, None);
    }

    #[test]
    fn durations_are_parsed_and_range_checked() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("30"), Ok(Duration::from_secs(30)));
        assert_eq!(duration("5m"), Ok(Duration::from_mins(5)));
        assert_eq!(duration("1h"), Ok(Duration::from_hours(1)));
        assert_eq!(duration("0"), Ok(MAX_TIMEOUT));
        for bad in ["", "s", "-1s", "8d", "99999999h"] {
            assert!(duration(bad).is_err(), "{bad}");
        }
    }
}
