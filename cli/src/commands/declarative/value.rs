//! The values of settings. Each has many spellings in a file, and one JSON value, which is that of the API.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use stor_api::{name, size};
use stor_input::duration;
use stor_input::settings::{Type, exact_size};
use stor_input::yaml::{Content, quote};

use crate::parse;

/// Reads a value from a file.
pub(super) fn parse(ty: Type, content: &Content) -> anyhow::Result<Value> {
    match (ty, content) {
        (Type::Set, Content::List(items)) => {
            let mut texts = Vec::new();
            for item in items.iter() {
                texts.push(text(&item.content)?.trim());
            }
            texts.sort_unstable();
            texts.dedup();
            Ok(texts.into())
        }
        (Type::Properties, Content::Map(entries)) => {
            let mut properties = BTreeMap::new();
            for (key, node) in entries.iter() {
                let value = text(&node.content).unwrap_or_default().trim();
                anyhow::ensure!(!value.is_empty(), "{key:.80} needs text as its value");
                properties.insert(key.trim().to_owned(), value.to_owned());
            }
            name::check_properties(&properties)?;
            Ok(json!(properties))
        }
        _ => parse_text(ty, text(content)?.trim()),
    }
}

fn parse_text(ty: Type, text: &str) -> anyhow::Result<Value> {
    let invalid = anyhow::Error::msg::<String>;
    Ok(match ty {
        Type::Text => text.into(),
        Type::Checked(check) => check(text).map_err(invalid)?.into(),
        Type::Choice(words) if words.contains(&text) => text.into(),
        Type::Choice(words) => anyhow::bail!("expected one of {}", words.join(", ")),
        Type::Flag => stor_input::boolean(text)?.into(),
        Type::Switch if stor_input::boolean(text)? => "on".into(),
        Type::Switch => "off".into(),
        Type::Count(min, max) => match text.parse::<u64>() {
            Ok(8..) if text.starts_with('0') => {
                anyhow::bail!("remove the leading zero, which can mean octal")
            }
            Ok(count) if (min..=max).contains(&count) => count.into(),
            _ => anyhow::bail!("expected a whole number from {min} to {max}"),
        },
        // The catalogue stores thousandths.
        Type::Factor => ((parse::overprovision(text).map_err(invalid)? * 1000.0).round() / 1000.0).into(),
        Type::Size => size::parse(text)?.into(),
        Type::VolumeSize => size::check_volume(size::parse(text)?)?.into(),
        Type::SectorSize => size::parse_sector(text).map_err(invalid)?.into(),
        Type::Rate => size::parse_rate(text)?.into(),
        Type::Millis => duration::milliseconds(text)?.into(),
        Type::KeepDeleted => duration::keep_deleted(text)?.into(),
        Type::Set => anyhow::bail!("expected a list, such as [a, b]"),
        Type::Properties => anyhow::bail!("expected a mapping, such as {{zone: a}}"),
    })
}

/// Writes a value as one line of YAML, without rounding.
pub(super) fn show(ty: Type, value: &Value) -> String {
    match (ty, value) {
        (Type::Size | Type::VolumeSize | Type::Rate, _) => exact_size(value.as_u64().unwrap_or(0)),
        (Type::Millis, _) => format!("{value}ms"),
        (Type::KeepDeleted, Value::Number(_)) => duration::exact(value.as_u64().unwrap_or(0)),
        (Type::Switch, Value::String(text)) if !text.is_empty() => (text == "on").to_string(),
        (_, Value::String(text)) => quote(text),
        (_, Value::Array(items)) => {
            let items: Vec<_> = items.iter().map(|item| show(ty, item)).collect();
            format!("[{}]", items.join(", "))
        }
        (_, Value::Object(_)) => format!("{{{}}}", entries(value).join(", ")),
        _ => value.to_string(),
    }
}

/// The `KEY: VALUE` lines of a mapping.
pub(super) fn entries(map: &Value) -> Vec<String> {
    let pairs = map.as_object().into_iter().flatten();
    pairs
        .map(|(key, value)| format!("{}: {}", quote(key), show(Type::Text, value)))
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
