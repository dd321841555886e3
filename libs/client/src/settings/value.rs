//! The values of settings. Each has many spellings in a flag, a file or a form, and one JSON value, which is that of the API.

use std::collections::BTreeMap;
use std::error::Error;

use serde_json::{Value, json};
use stor_api::{name, size};
use stor_input::duration;
use stor_input::yaml::{Content, quote};

use super::Type;

type Parsed = Result<Value, Box<dyn Error + Send + Sync>>;

impl Type {
    /// Reads a value from a file.
    pub fn parse_yaml(self, content: &Content) -> Parsed {
        match (self, content) {
            (Self::Set(check), Content::List(items)) => {
                let mut texts = Vec::new();
                for item in items.iter() {
                    texts.push(check(text(&item.content)?.trim())?);
                }
                texts.sort_unstable();
                texts.dedup();
                Ok(texts.into())
            }
            (Self::Properties, Content::Map(entries)) => {
                let mut properties = BTreeMap::new();
                for (key, node) in entries.iter() {
                    let value = text(&node.content).unwrap_or_default().trim();
                    if value.is_empty() {
                        return Err(format!("{key:.80} needs text as its value").into());
                    }
                    properties.insert(key.trim().to_owned(), value.to_owned());
                }
                name::check_properties(&properties)?;
                Ok(json!(properties))
            }
            _ => self.parse(text(content)?),
        }
    }

    /// Reads a value that is neither a list nor a mapping.
    pub fn parse(self, text: &str) -> Parsed {
        let text = text.trim();
        Ok(match self {
            Self::Text => text.into(),
            Self::Checked(check) => check(text)?.into(),
            Self::Choice(words) if words.contains(&text) => text.into(),
            Self::Choice(words) => return Err(format!("expected one of {}", words.join(", ")).into()),
            Self::Flag => stor_input::boolean(text)?.into(),
            Self::Switch if stor_input::boolean(text)? => "on".into(),
            Self::Switch => "off".into(),
            Self::Count(..) | Self::Days if text.starts_with('0') && matches!(text.parse(), Ok(8_u64..)) => {
                return Err("remove the leading zero, which can mean octal".into());
            }
            Self::Count(min, max) => match text.parse::<u64>() {
                Ok(count) if (min..=max).contains(&count) => count.into(),
                _ => return Err(format!("expected a whole number from {min} to {max}").into()),
            },
            Self::Days => duration::days::<u16>(text)?.into(),
            // The catalogue stores thousandths.
            Self::Factor => ((overprovision(text)? * 1000.0).round() / 1000.0).into(),
            Self::Size => size::parse(text)?.into(),
            Self::VolumeSize => size::check_volume(size::parse(text)?)?.into(),
            Self::SectorSize => size::parse_sector(text)?.into(),
            Self::Rate => size::parse_rate(text)?.into(),
            Self::Millis => duration::milliseconds(text)?.into(),
            Self::KeepDeleted => duration::keep_deleted(text)?.into(),
            Self::Set(_) => return Err("expected a list, such as [a, b]".into()),
            Self::Properties => return Err("expected a mapping, such as {zone: a}".into()),
        })
    }

    /// Writes a value as one line of YAML, without rounding.
    pub fn show(self, value: &Value) -> String {
        match (self, value) {
            (Self::Size | Self::VolumeSize | Self::Rate, _) => exact_size(value.as_u64().unwrap_or(0)),
            (Self::Millis, _) => format!("{value}ms"),
            (Self::KeepDeleted, Value::Number(_)) => duration::exact(value.as_u64().unwrap_or(0)),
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
pub fn entries(map: &Value) -> Vec<String> {
    let pairs = map.as_object().into_iter().flatten();
    pairs
        .map(|(key, value)| format!("{}: {}", quote(key), Type::Text.show(value)))
        .collect()
}

fn text(content: &Content) -> Result<&str, &'static str> {
    match content {
        Content::Text(text) => Ok(text),
        Content::Null => Err("a value is missing"),
        Content::List(_) => Err("a list is not allowed here"),
        Content::Map(_) => Err("a mapping is not allowed here"),
    }
}

/// A size in the largest unit that needs no rounding.
pub fn exact_size(bytes: u64) -> String {
    let mut units = [(40, "Ti"), (30, "Gi"), (20, "Mi"), (10, "Ki")].into_iter();
    let unit = units.find(|(shift, _)| bytes > 0 && bytes.trailing_zeros() >= *shift);
    let (shift, unit): (u32, _) = unit.unwrap_or((0, "B"));
    format!("{}{unit}", bytes >> shift)
}

/// A tag, trimmed.
pub fn tag(text: &str) -> Result<String, String> {
    let tag = text.trim().to_owned();
    name::check_tags(std::slice::from_ref(&tag)).map_err(|e| e.to_string())?;
    Ok(tag)
}

/// Parses an overprovisioning factor: the maximum ratio of provisioned size to pool capacity.
pub fn overprovision(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(factor) if (1.0..=1000.0).contains(&factor) => Ok(factor),
        _ => Err(format!(
            "invalid factor {text:?}; expected a number between 1 and 1000"
        )),
    }
}
