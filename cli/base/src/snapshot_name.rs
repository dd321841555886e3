//! The name of a snapshot or a backup as an argument.

use stor_api::name::{self, Kind};

use crate::existing::timestamp_name;

/// A snapshot reference in the form `VOLUME@NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name {
    pub volume: String,
    pub name: String,
}

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.volume, self.name)
    }
}

/// Parses a reference to an existing snapshot.
pub fn existing(text: &str) -> Result<Name, String> {
    match text.split_once('@') {
        Some((volume, name)) if !volume.is_empty() && !name.is_empty() => Ok(Name {
            volume: volume.to_owned(),
            name: name.to_owned(),
        }),
        _ => Err(format!("invalid snapshot name {text:?}; expected VOLUME@NAME")),
    }
}

/// Parses the name of a snapshot that may not exist yet. Without `@NAME`, it is named after the time.
pub fn new_snapshot(text: &str) -> Result<Name, String> {
    let snapshot = if text.is_empty() || text.contains('@') {
        existing(text)?
    } else {
        existing(&format!("{text}@{}", timestamp_name()))?
    };
    name::check(Kind::Snapshot, &snapshot.name).map_err(|e| e.to_string())?;
    Ok(snapshot)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_references_are_validated() {
        let name = existing("db1@a").unwrap();
        assert_eq!((name.volume.as_str(), name.name.as_str()), ("db1", "a"));
        for bad in ["db1", "@a", "db1@", ""] {
            assert!(existing(bad).is_err(), "{bad}");
        }
        assert!(new_snapshot("db1@No").is_err());
    }
}
