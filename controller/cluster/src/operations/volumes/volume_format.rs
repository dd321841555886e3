//! Validation of a volume's sector size and wrapped key.

use stor_api::objects::DEFAULT_SECTOR_SIZE;
use stor_api::size;
use stor_catalogue::volume::VolumeFormat;
use stor_input::text::printable;

use crate::operations::{OperationError, Result};

/// Maximum length of a wrapped key in bytes.
const MAX_WRAPPED_KEY: usize = stor_replication::metadata_format::DataFormat::MAX_WRAPPED_KEY;

/// The longest name of a file, after which a key is named by default.
const MAX_KEY_NAME: usize = 255;

/// Validates a format, and returns its stored form.
pub fn check(sector_size: Option<u32>, wrapped_key: Option<String>) -> Result<VolumeFormat> {
    wrapped_key.as_deref().map_or(Ok(()), check_wrapped_key)?;
    Ok(VolumeFormat {
        sector_size: check_sector_size(sector_size)?,
        wrapped_key,
        ..VolumeFormat::default()
    })
}

/// The format of a volume that is restored from a backup. Its key is at least as old as the backup.
pub fn of_backup(backup: &stor_backup::Description) -> Result<VolumeFormat> {
    let mut format = check(backup.sector_size, backup.wrapped_key.clone())?;
    if format.wrapped_key.is_some() {
        let since = backup
            .key_since
            .as_ref()
            .unwrap_or(&backup.created)
            .parse::<jiff::Timestamp>();
        format.key_since = since.ok().map(Into::into);
        format.key_name = check_key_name(backup.key_name.clone()).unwrap_or_default();
    }
    Ok(format)
}

/// Validates a sector size. Returns `None` for the default, so that equivalent requests are equal.
pub fn check_sector_size(bytes: Option<u32>) -> Result<Option<u32>> {
    let checked = bytes
        .map(|bytes| size::parse_sector(&bytes.to_string()))
        .transpose();
    Ok(checked
        .map_err(OperationError::invalid)?
        .filter(|bytes| *bytes != DEFAULT_SECTOR_SIZE))
}

/// Validates the form of a wrapped key. Its content is up to the clients.
pub fn check_wrapped_key(key: &str) -> Result<()> {
    if (1..=MAX_WRAPPED_KEY).contains(&key.len())
        && key.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic())
    {
        return Ok(());
    }
    Err(OperationError::invalid(format!(
        "invalid wrapped key: expected 1 to {MAX_WRAPPED_KEY} printable ASCII characters"
    )))
}

/// Validates the name of a key.
pub fn check_key_name(name: Option<String>) -> Result<Option<String>> {
    match name {
        Some(name) if name.len() > MAX_KEY_NAME || printable(&name) != name => Err(OperationError::invalid(
            format!("invalid key name: expected at most {MAX_KEY_NAME} bytes of printable text"),
        )),
        name => Ok(name.filter(|name| !name.is_empty())),
    }
}
