//! The sector size and wrapped key of an adopted volume. With wrong ones, an encrypted volume reads as noise.

use stor_api::name::TransportKind;
use stor_api::objects::DEFAULT_SECTOR_SIZE;
use stor_catalogue::volume::{Volume, VolumeFormat};

use super::{AdoptionPlan, Findings};

/// A sector size and a wrapped key, which is empty without encryption.
type Format<'a> = (u32, &'a str);

/// The reason why the format of a volume cannot be determined.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FormatError {
    /// The request differs from every record. Holds the records.
    #[error("the options contradict its recorded format ({0}); omit --sector-size and --wrapped-key")]
    Contradicted(String),
    /// The records differ, as they do if a node has missed a rekey. Holds the records.
    #[error("its replicas record different formats ({0}); choose one with --sector-size and --wrapped-key")]
    Ambiguous(String),
    /// The replicas of a known volume differ. Holds the key of each node.
    #[error(
        "its replicas record different wrapped keys ({0}); pass --wrapped-key with that of a node that was online \
         for the last rekey"
    )]
    AmbiguousKey(String),
    /// Nothing gives the sector size of an encrypted volume.
    #[error("its replicas do not record the sector size, which decryption depends on; pass --sector-size")]
    NoSectorSize,
}

impl AdoptionPlan {
    /// Sets the format of a volume that the catalogue does not know, from its records and the user's options.
    pub fn choose_format(
        &mut self,
        findings: &Findings<'_>,
        sector_size: Option<u32>,
        wrapped_key: Option<&str>,
    ) -> Result<(), FormatError> {
        let id = self.adoption.volume;
        // An engine with clients decides, because another format would corrupt its device.
        let engines = findings.engines(id).iter().filter(|(_, engine)| {
            !engine.transport.is_empty()
                && TransportKind::from_name(&engine.transport).is_none_or(TransportKind::has_clients)
        });
        let or_default = |size| if size == 0 { DEFAULT_SECTOR_SIZE } else { size };
        let mut records: Vec<_> = engines
            .map(|(_, engine)| (or_default(engine.sector_size), engine.wrapped_key.as_str()))
            .collect();
        if records.is_empty() {
            let stored = findings
                .replicas(id)
                .iter()
                .filter_map(|found| found.report.stored.as_ref()?.format.as_ref());
            records.extend(stored.map(|format| (format.sector_size, format.wrapped_key.as_str())));
        }
        let origin = if records.is_empty() {
            "assume, because no replica records it,"
        } else {
            "use"
        };
        let (size, key) = choose(records, sector_size, wrapped_key)?;
        let encryption = if key.is_empty() { "without" } else { "with" };
        self.steps.push(format!(
            "{origin} a sector size of {size} {encryption} encryption"
        ));
        self.adoption.format = VolumeFormat {
            sector_size: Some(size).filter(|size| *size != DEFAULT_SECTOR_SIZE),
            wrapped_key: (!key.is_empty()).then(|| key.to_owned()),
            ..VolumeFormat::default()
        };
        Ok(())
    }

    /// Keeps a rekey that the row of a known volume lacks. Wrapped keys have no order, so the user chooses if the
    /// replicas differ.
    pub fn choose_key(
        &mut self,
        row: &Volume,
        findings: &Findings<'_>,
        requested: Option<&str>,
    ) -> Result<(), FormatError> {
        let Some(known) = row.format.wrapped_key.as_deref() else {
            return Ok(());
        };
        let records: Vec<_> = stored_keys(row, findings).collect();
        let key = requested
            .or(records.first().map(|(_, key)| *key))
            .unwrap_or(known);
        let all = || {
            let each = records.iter().map(|(node, key)| format!("{node}: {key}"));
            each.collect::<Vec<_>>().join("; ")
        };
        if requested.is_none() && records.iter().any(|(_, other)| *other != key) {
            return Err(FormatError::AmbiguousKey(all()));
        }
        if key == known {
            return Ok(());
        }
        if records.iter().all(|(_, other)| *other != key) {
            return Err(FormatError::Contradicted(all()));
        }
        self.steps
            .push("replace the catalogue's wrapped key with the one that the replicas record".to_owned());
        self.adoption.newer_key = Some(key.to_owned());
        Ok(())
    }
}

/// The wrapped keys that the replicas of a volume record, each with its node.
pub(super) fn stored_keys<'a>(
    row: &Volume,
    findings: &Findings<'a>,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    findings.replicas(row.row.volume).iter().filter_map(|found| {
        let key = &found.report.stored.as_ref()?.format.as_ref()?.wrapped_key;
        (!key.is_empty()).then_some((found.node, key.as_str()))
    })
}

fn choose<'a>(
    mut records: Vec<Format<'a>>,
    size: Option<u32>,
    key: Option<&'a str>,
) -> Result<Format<'a>, FormatError> {
    if records.is_empty() {
        return match (size, key) {
            (None, Some(_)) => Err(FormatError::NoSectorSize),
            _ => Ok((size.unwrap_or(DEFAULT_SECTOR_SIZE), key.unwrap_or_default())),
        };
    }
    records.sort_unstable();
    records.dedup();
    let describe = |&(size, key): &Format<'_>| match key {
        "" => format!("sector size {size}, not encrypted"),
        key => format!("sector size {size}, wrapped key {key}"),
    };
    let all = records.iter().map(describe).collect::<Vec<_>>().join("; ");
    records.retain(|one| size.is_none_or(|size| size == one.0) && key.is_none_or(|key| key == one.1));
    match records[..] {
        [format] => Ok(format),
        [] => Err(FormatError::Contradicted(all)),
        _ => Err(FormatError::Ambiguous(all)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_only_select_among_the_records() {
        let (old, new) = ((512, "old"), (512, "new"));
        assert_eq!(choose(vec![new, new], None, None), Ok(new));
        assert_eq!(choose(vec![old, new], None, Some("new")), Ok(new));
        std::assert_matches!(choose(vec![old, new], None, None), Err(FormatError::Ambiguous(_)));
        for (size, key) in [(Some(4096), None), (None, Some("old"))] {
            std::assert_matches!(choose(vec![new], size, key), Err(FormatError::Contradicted(_)));
        }
    }

    #[test]
    fn key_without_a_record_needs_a_sector_size() {
        assert_eq!(
            choose(Vec::new(), None, Some("key")),
            Err(FormatError::NoSectorSize)
        );
        assert_eq!(choose(Vec::new(), Some(512), Some("key")), Ok((512, "key")));
        assert_eq!(choose(Vec::new(), None, None), Ok((4096, "")));
    }
}
