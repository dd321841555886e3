//! Fuzz entry for the first bytes of a disk image.

use stor_input::disk_image::{Format, external_reference, format, sector_hint};

pub(crate) fn head(input: &[u8]) {
    let found = format(input);
    assert!(external_reference(input, found).is_none() || found != Format::Raw);
    assert!(sector_hint(input).is_none_or(|hint| matches!(hint.bytes, 512 | 4096)));
}
