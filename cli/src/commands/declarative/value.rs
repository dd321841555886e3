//! The types of fields. Each has many spellings in a file, and one JSON value, which is that of the API.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use stor_api::{name, size};
use stor_input::duration;
use stor_input::yaml::{Content, quote};

use crate::parse;

/// The type of a field.
#[derive(Clone, Copy, Debug)]
pub(super) enum Type {
    Text,
    /// Text that a function checks and normalizes.
    Checked(fn(&str) -> Result<String, String>),
    Choice(&'static [&'static str]),
    Flag,
    /// A flag that the API spells `on` or `off`.
    Switch,
    /// A whole number between two inclusive bounds.
    Count(u64, u64),
    Factor,
    Size,
    VolumeSize,
    SectorSize,
    Rate,
    Millis,
    /// A list whose order does not matter.
    Set,
    Properties,
}

impl Type {
    pub(super) fn parse(self, content: &Content) -> anyhow::Result<Value> {
        match (self, content) {
            (Self::Set, Content::List(items)) => {
                let mut texts = Vec::new();
                for item in items.iter() {
                    texts.push(text(&item.content)?.trim());
                }
                texts.sort_unstable();
                texts.dedup();
                Ok(texts.into())
            }
            (Self::Properties, Content::Map(entries)) => {
                let mut properties = BTreeMap::new();
                for (key, node) in entries.iter() {
                    let value = text(&node.content).unwrap_or_default();
                    anyhow::ensure!(!value.is_empty(), "{key:.80} needs text as its value");
                    properties.insert(key.to_string(), value.to_owned());
                }
                name::check_properties(&properties)?;
                Ok(json!(properties))
            }
            _ => self.parse_text(text(content)?.trim()),
        }
    }

    fn parse_text(self, text: &str) -> anyhow::Result<Value> {
        let invalid = anyhow::Error::msg::<String>;
        Ok(match self {
            Self::Text => text.into(),
            Self::Checked(check) => check(text).map_err(invalid)?.into(),
            Self::Choice(words) if words.contains(&text) => text.into(),
            Self::Choice(words) => anyhow::bail!("expected one of {}", words.join(", ")),
            Self::Flag => stor_input::boolean(text)?.into(),
            Self::Switch if stor_input::boolean(text)? => "on".into(),
            Self::Switch => "off".into(),
            Self::Count(min, max) => match text.parse::<u64>() {
                Ok(8..) if text.starts_with('0') => {
                    anyhow::bail!("remove the leading zero, which can mean octal")
                }
                Ok(count) if (min..=max).contains(&count) => count.into(),
                _ => anyhow::bail!("expected a whole number from {min} to {max}"),
            },
            // The catalogue stores thousandths.
            Self::Factor => ((parse::overprovision(text).map_err(invalid)? * 1000.0).round() / 1000.0).into(),
            Self::Size => size::parse(text)?.into(),
            Self::VolumeSize => size::check_volume(size::parse(text)?)?.into(),
            Self::SectorSize => size::parse_sector(text).map_err(invalid)?.into(),
            Self::Rate => size::parse_rate(text)?.into(),
            Self::Millis => duration::milliseconds(text)?.into(),
            Self::Set => anyhow::bail!("expected a list, such as [a, b]"),
            Self::Properties => anyhow::bail!("expected a mapping, such as {{zone: a}}"),
        })
    }

    /// The value of a field that is not set.
    pub(super) fn empty(self) -> Value {
        match self {
            Self::Text | Self::Checked(_) | Self::Choice(_) | Self::Switch => json!(""),
            Self::Flag => json!(false),
            Self::Set => json!([]),
            Self::Properties => json!({}),
            _ => json!(0),
        }
    }

    /// Writes a value as one line of YAML, without rounding.
    pub(super) fn show(self, value: &Value) -> String {
        match (self, value) {
            (Self::Size | Self::VolumeSize | Self::Rate, _) => {
                let bytes = value.as_u64().unwrap_or(0);
                let mut units = [(40, "Ti"), (30, "Gi"), (20, "Mi"), (10, "Ki")].into_iter();
                let exact = units.find(|(shift, _)| bytes > 0 && bytes.trailing_zeros() >= *shift);
                let (shift, unit) = exact.unwrap_or((0, "B"));
                format!("{}{unit}", bytes >> shift)
            }
            (Self::Millis, _) => format!("{value}ms"),
            (Self::Switch, Value::String(text)) if !text.is_empty() => (text == "on").to_string(),
            (_, Value::String(text)) => quote(text),
            (_, Value::Array(items)) => {
                let items: Vec<_> = items.iter().map(|item| self.show(item)).collect();
                format!("[{}]", items.join(", "))
            }
            (_, Value::Object(_)) => format!("{{{}}}", entries(value).join(", ")),
            _ => value.to_string(),
        }
    }
}

/// The `KEY: VALUE` lines of a mapping.
pub(super) fn entries(map: &Value) -> Vec<String> {
    let pairs = map.as_object().into_iter().flatten();
    pairs
        .map(|(key, value)| format!("{}: {}", quote(key), Type::Text.show(value)))
        .collect()
}

fn text(content: &Content) -> anyhow::Result<&str> {
    match content {
        Content::Text(text) => Ok(text),
        Content::Null => anyhow::bail!("a value is missing"),
        Content::List(_) => anyhow::bail!("a list is not allowed here"),
        Content::Map(_) => anyhow::bail!("a mapping is not allowed here"),
    }
}
