//! The names of LINSTOR objects in Stor.
//!
//! LINSTOR compares names without regard to case, and allows underscores. The mapping is stored implicitly in the
//! name of every object that a LINSTOR client has created, so it must never change.

use crate::{Kind, check, with_hash};

/// The volume property that asks nodes for the link `/dev/drbd/by-res/VALUE/0`, and to report whether the device
/// is open. It has an effect only if its value [names](is_name_of) the volume.
pub const DRBD_NAME_PROPERTY: &str = "stor/drbd-name";

/// The volume property that asks the first node that attaches the volume to create a file system. It has an effect
/// only together with [`DRBD_NAME_PROPERTY`].
pub const FILESYSTEM_PROPERTY: &str = "stor/filesystem";

/// The valid values of [`FILESYSTEM_PROPERTY`].
pub const FILESYSTEMS: [&str; 2] = ["ext4", "xfs"];

/// Longer than any name that LINSTOR allows: a host name has 253 characters.
const MAX_LENGTH: usize = 255;

/// Returns the Stor name for a LINSTOR name: lower case, with a dot for each underscore. If that is no valid name,
/// it is its letters and digits followed by a hash. A valid Stor name maps to itself.
///
/// Returns `None` unless the name consists of letters, digits, `_`, `-` and `.`, has a letter or digit, and does
/// not begin with a dot.
pub fn to_stor(name: &str) -> Option<String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    if name.len() > MAX_LENGTH || name.starts_with('.') || !name.chars().all(is_allowed) {
        return None;
    }
    let plain = name.to_ascii_lowercase().replace('_', ".");
    if check(Kind::Volume, &plain).is_ok() {
        return Some(plain);
    }
    let parts: Vec<&str> = plain.split(['.', '-']).filter(|part| !part.is_empty()).collect();
    (!parts.is_empty()).then(|| with_hash(&parts.join("-"), &plain))
}

/// Whether `linstor_name` is a spelling of the object `stor_name`. It is then also a safe file name.
pub fn is_name_of(linstor_name: &str, stor_name: &str) -> bool {
    to_stor(linstor_name).is_some_and(|mapped| mapped == stor_name)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn mapping_is_stable() {
        for (linstor, stor) in [
            ("res1", "res1"),
            ("DfltStorPool", "dfltstorpool"),
            ("snap_pm-1a2b3c4d_Before", "snap.pm-1a2b3c4d.before"),
            ("node1.example.com", "node1.example.com"),
            ("_tmp__1", "tmp-1-9b79106d"),
            ("all", "all-13254bc4"),
        ] {
            assert_eq!(to_stor(linstor).as_deref(), Some(stor));
        }
        for invalid in ["", ".", "..", "__", "a/b", "a b", "é", "a\0"] {
            assert_eq!(to_stor(invalid), None, "{invalid:?}");
        }
    }

    proptest! {
        #[test]
        fn every_linstor_name_has_one_valid_stor_name(name in "[A-Za-z_][A-Za-z0-9_-]{0,80}[A-Za-z0-9][_-]?") {
            let mapped = to_stor(&name).unwrap();
            prop_assert_eq!(check(Kind::Volume, &mapped), Ok(()));
            prop_assert!(is_name_of(&name.to_ascii_uppercase(), &mapped));
            prop_assert!(is_name_of(&mapped, &mapped));
        }
    }
}
