//! JSON that is stored or exchanged between versions: Raft commands, rows and the engine control socket.

use std::any::type_name;

use anyhow::{Context as _, ensure};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use stor_satellite_control::engine_control::{FromEngine, ToEngine};

use super::fixture::{self, Release};

/// Decodes each line of `messages/{name}.jsonl` as a `T` and requires the same JSON from encoding it.
///
/// Decoding alone would not be enough: serde ignores an unknown field, so a renamed optional field would be
/// dropped without an error.
pub(crate) fn round_trip<T: Serialize + DeserializeOwned>(name: &str) -> anyhow::Result<()> {
    round_trip_since::<T>(Release::V0_1, name)
}

fn round_trip_since<T: Serialize + DeserializeOwned>(first: Release, name: &str) -> anyhow::Result<()> {
    fixture::for_releases_since(first, |release| {
        let file = format!("messages/{name}.jsonl");
        for (number, line) in (1..).zip(release.text(&file)?.lines()) {
            let decoded: T = serde_json::from_str(line).with_context(|| {
                format!("{file}:{number} does not decode as {}: {line}", type_name::<T>())
            })?;
            let encoded = serde_json::to_value(decoded)?;
            ensure!(
                encoded == serde_json::from_str::<Value>(line)?,
                "{file}:{number} is encoded differently\nreleased: {line}\ncurrent:  {encoded}"
            );
        }
        Ok(())
    })
}

#[test]
fn raft_commands_are_unchanged() -> anyhow::Result<()> {
    round_trip::<stor_catalogue::Command>("commands")
}

#[test]
fn catalogue_rows_are_unchanged() -> anyhow::Result<()> {
    round_trip_since::<stor_catalogue::checksums::Damage>(Release::V0_3, "row-damage")?;
    round_trip_since::<stor_catalogue::pool::PoolErrors>(Release::V0_3, "row-pool-errors")?;
    round_trip_since::<stor_catalogue::mirror::Mirror>(Release::V0_3, "row-mirror")?;
    round_trip_since::<stor_catalogue::volume::RestoreState>(Release::V0_3, "row-restore")?;
    round_trip_since::<stor_catalogue::target::Target>(Release::V0_3, "row-target")?;
    round_trip_since::<stor_catalogue::mirror::MirrorGroup>(Release::V0_4, "row-mirror-group")?;
    round_trip_since::<stor_catalogue::volume::Trash>(Release::V0_4, "row-trash")?;
    round_trip_since::<stor_catalogue::pool::PoolIdentity>(Release::V0_5, "row-pool-identity")?;
    round_trip_since::<stor_catalogue::pool::Extension>(Release::V0_5, "row-pool-extension")
}

#[test]
fn messages_to_an_engine_are_unchanged() -> anyhow::Result<()> {
    round_trip_since::<ToEngine>(Release::PREVIOUS, "to-engine")
}

#[test]
fn messages_from_an_engine_are_unchanged() -> anyhow::Result<()> {
    round_trip_since::<FromEngine>(Release::PREVIOUS, "from-engine")
}

/// Each line of `variants.txt` names a file, a JSON pointer, and a variant that must occur there.
#[test]
fn every_released_variant_has_a_fixture() -> anyhow::Result<()> {
    fixture::for_each_release(|release| {
        for line in release.text("messages/variants.txt")?.lines() {
            let [name, pointer, variant] = line.split(' ').collect::<Vec<_>>()[..] else {
                anyhow::bail!("malformed line in variants.txt: {line}");
            };
            let samples = release.text(&format!("messages/{name}.jsonl"))?;
            let samples: Vec<Value> = samples
                .lines()
                .map(serde_json::from_str)
                .collect::<Result<_, _>>()?;
            let found = samples
                .iter()
                .filter_map(|sample| sample.pointer(pointer.trim_end_matches('/')))
                .any(|value| mentions(value, variant));
            ensure!(found, "{name}.jsonl has no variant {variant} at {pointer}");
        }
        Ok(())
    })
}

/// Whether `variant` is the key of an externally tagged `value`, or a string anywhere in it.
fn mentions(value: &Value, variant: &str) -> bool {
    match value {
        Value::String(text) => text == variant,
        Value::Array(items) => items.iter().any(|item| mentions(item, variant)),
        Value::Object(fields) => {
            (fields.len() == 1 && fields.contains_key(variant))
                || fields.values().any(|field| mentions(field, variant))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}
