//! The index of a volume: the keys of its records and damage markers, in an object that is read by its own key.
//!
//! It finds what a listing omits. It does not replace listings, because release 0.2.0 does not write it and
//! concurrent writers can lose an update. A stale entry is harmless.

use std::collections::BTreeSet;

use uuid::Uuid;

use crate::error::{Error, Result, unless_damaged};
use crate::store::{Mode, Part, Store};

/// Enough for the markers of 5 TiB of damaged packs.
const MAX_BYTES: u64 = 64 << 20;

fn key(volume: Uuid) -> String {
    format!("volumes/{volume}/index.json")
}

/// A missing or damaged index is empty. The next backup fills it from the listings.
async fn read(store: &Store, volume: Uuid) -> Result<BTreeSet<String>> {
    let stored = unless_damaged(store.get(&key(volume), Part::AtMost(MAX_BYTES)).await)?;
    Ok(serde_json::from_slice(&stored.flatten().unwrap_or_default()).unwrap_or_default())
}

/// Returns the entries below `directory` that `parse` accepts.
pub(crate) async fn entries<T>(
    store: &Store,
    volume: Uuid,
    directory: &str,
    parse: fn(&str) -> Option<T>,
) -> Result<Vec<T>> {
    let keys = read(store, volume).await?;
    Ok(keys
        .iter()
        .filter_map(|key| parse(key.strip_prefix(directory)?.strip_prefix('/')?))
        .collect())
}

/// Adds and removes keys. An empty index is deleted.
pub(crate) async fn update(store: &Store, volume: Uuid, add: Vec<String>, remove: Vec<String>) -> Result<()> {
    let (mut keys, mut has_changed) = (read(store, volume).await?, false);
    for key in add {
        has_changed |= keys.insert(key);
    }
    for key in remove {
        has_changed |= keys.remove(&key);
    }
    if keys.is_empty() {
        store.delete(&key(volume)).await?;
    } else if has_changed {
        let stored = serde_json::to_vec(&keys).map_err(Error::local)?;
        store
            .put(&key(volume), vec![stored.into()], Mode::Overwrite)
            .await?;
    }
    Ok(())
}
