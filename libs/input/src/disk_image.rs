//! Recognition of disk images from their first bytes: the container format, and the sector size that the
//! partition table or file system needs.

/// Number of bytes at the start of an image that the functions of this module examine.
pub const HEAD_BYTES: usize = 16 << 10;

/// The format of an image file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// The bytes of the disk, without a container.
    Raw,
    /// QEMU's copy-on-write format.
    Qcow2,
    /// VMware's format: a sparse extent or a text descriptor.
    Vmdk,
}

/// The sector size that an image was made for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SectorHint {
    /// 512 or 4096.
    pub bytes: u32,
    /// The structure that determines it, such as "a GPT partition table".
    pub evidence: &'static str,
}

fn field<const N: usize>(head: &[u8], offset: usize) -> Option<[u8; N]> {
    head.get(offset..)?.first_chunk().copied()
}

fn has(head: &[u8], offset: usize, magic: &[u8]) -> bool {
    head.get(offset..).is_some_and(|rest| rest.starts_with(magic))
}

fn contains(head: &[u8], text: &[u8]) -> bool {
    head.windows(text.len())
        .take(HEAD_BYTES)
        .any(|window| window == text)
}

/// Detects the format from its magic number.
pub fn format(head: &[u8]) -> Format {
    let is_descriptor = has(head, 0, b"# Disk DescriptorFile")
        || ((has(head, 0, b"#") || has(head, 0, b"version=")) && contains(head, b"createType="));
    if has(head, 0, b"QFI\xfb") {
        Format::Qcow2
    } else if has(head, 0, b"KDMV") || has(head, 0, b"COWD") || is_descriptor {
        Format::Vmdk
    } else {
        Format::Raw
    }
}

/// Describes the other files that a reader of the image would open, if there are any. An image from a stranger
/// can name any local file or network address there.
pub fn external_reference(head: &[u8], format: Format) -> Option<&'static str> {
    let number = |offset| field(head, offset).map_or(0, u64::from_be_bytes);
    match format {
        Format::Qcow2 if number(8) != 0 => Some("a backing file"),
        // Bit 2 of the incompatible features, which version 2 does not have.
        Format::Qcow2 if !has(head, 4, &[0, 0, 0, 2]) && number(72) & 4 != 0 => Some("an external data file"),
        Format::Vmdk if contains(head, b"parentFileNameHint") => Some("a parent disk"),
        // A sparse extent without a capacity is only the carrier of a descriptor.
        Format::Vmdk if !has(head, 0, b"KDMV") || number(12) == 0 => Some("extents in other files"),
        Format::Raw | Format::Qcow2 | Format::Vmdk => None,
    }
}

/// Finds the sector size in a raw image. Returns `None` if nothing in it depends on the sector size.
pub fn sector_hint(head: &[u8]) -> Option<SectorHint> {
    let hint = |is_small, evidence| {
        let bytes = if is_small { 512 } else { 4096 };
        Some(SectorHint { bytes, evidence })
    };
    if has(head, 0, b"XFSB") {
        return hint(u16::from_be_bytes(field(head, 102)?) < 4096, "an XFS file system");
    }
    if has(head, 512, b"EFI PART") || has(head, 4096, b"EFI PART") {
        return hint(has(head, 512, b"EFI PART"), "a GPT partition table");
    }
    if has(head, 510, &[0x55, 0xaa]) {
        if has_mbr_partition(head) {
            return hint(true, "an MBR partition table");
        }
        let sector = u16::from_le_bytes(field(head, 11)?);
        if matches!(head.first(), Some(0xeb | 0xe9)) && matches!(sector, 512 | 1024 | 2048 | 4096) {
            return hint(sector < 4096, "a FAT or NTFS file system");
        }
    }
    // What these contain is out of sight, and 512-byte sectors suit any file system.
    if (0..4).any(|sector| has(head, sector * 512, b"LABELONE")) || has(head, 0, b"LUKS\xba\xbe") {
        return hint(true, "an LVM or LUKS header");
    }
    // The block size is 1024 shifted left by this field.
    if has(head, 1080, &[0x53, 0xef]) && u32::from_le_bytes(field(head, 1048)?) < 2 {
        return hint(true, "an ext file system with blocks of less than 4096 bytes");
    }
    None
}

/// The boot code of a file system can occupy the place of the table, so every entry must be plausible.
fn has_mbr_partition(head: &[u8]) -> bool {
    let entries = || (0..4).filter_map(|index| field::<16>(head, 446 + 16 * index));
    entries().all(|entry| matches!(entry[0], 0 | 0x80))
        && entries().any(|entry| entry[4] != 0 && entry[8..12] != [0; 4] && entry[12..] != [0; 4])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Parts<'a> = &'a [(usize, &'a [u8])];

    const BOOT: (usize, &[u8]) = (510, &[0x55, 0xaa]);
    const PARTITION: (usize, &[u8]) = (450, &[0x83, 0, 0, 0, 0, 8, 0, 0, 0, 8]);

    fn image(parts: Parts<'_>) -> Vec<u8> {
        let mut head = vec![0; HEAD_BYTES];
        for (offset, bytes) in parts {
            head[*offset..][..bytes.len()].copy_from_slice(bytes);
        }
        head
    }

    #[test]
    fn sector_size_follows_the_contents() {
        let cases: [(Parts<'_>, _); 13] = [
            (&[], None),
            (&[BOOT], None),
            (&[(512, b"LABELONE")], Some(512)),
            (&[(0, b"LUKS\xba\xbe")], Some(512)),
            (&[BOOT, PARTITION], Some(512)),
            (&[BOOT, PARTITION, (512, b"EFI PART")], Some(512)),
            (&[BOOT, PARTITION, (4096, b"EFI PART")], Some(4096)),
            (&[BOOT, (0, &[0xeb]), (11, &[0, 2])], Some(512)),
            (
                &[BOOT, (0, &[0xeb]), (11, &[0, 16]), (446, b"boot code")],
                Some(4096),
            ),
            (&[(0, b"XFSB"), (102, &[2, 0])], Some(512)),
            (&[(0, b"XFSB"), (102, &[16, 0])], Some(4096)),
            (&[(1080, &[0x53, 0xef])], Some(512)),
            (&[(1080, &[0x53, 0xef]), (1048, &[2])], None),
        ];
        for (parts, expected) in cases {
            assert_eq!(
                sector_hint(&image(parts)).map(|hint| hint.bytes),
                expected,
                "{parts:?}"
            );
        }
    }

    #[test]
    fn references_to_other_files_are_found() {
        let cases: [(Parts<'_>, _, _); 9] = [
            (&[(1, b"QFI\xfb")], Format::Raw, false),
            (&[(0, b"QFI\xfb\0\0\0\x03")], Format::Qcow2, false),
            (&[(0, b"QFI\xfb\0\0\0\x03"), (15, &[1])], Format::Qcow2, true),
            (&[(0, b"QFI\xfb\0\0\0\x03"), (79, &[4])], Format::Qcow2, true),
            (&[(0, b"QFI\xfb\0\0\0\x02"), (79, &[4])], Format::Qcow2, false),
            (&[(0, b"KDMV"), (12, &[1])], Format::Vmdk, false),
            (&[(0, b"KDMV")], Format::Vmdk, true),
            (
                &[(0, b"KDMV"), (12, &[1]), (600, b"parentFileNameHint=")],
                Format::Vmdk,
                true,
            ),
            (&[(0, b"# Disk DescriptorFile\n")], Format::Vmdk, true),
        ];
        for (parts, expected, is_external) in cases {
            let head = image(parts);
            assert_eq!(format(&head), expected, "{parts:?}");
            assert_eq!(
                external_reference(&head, expected).is_some(),
                is_external,
                "{parts:?}"
            );
        }
    }

    proptest! {
        #![proptest_config(crate::tests::seeded())]

        #[test]
        fn any_prefix_is_accepted_and_a_gpt_is_found_among_noise(
            noise in prop::collection::vec(any::<u8>(), 1100),
            magic in prop::sample::select(vec![&b"XFSB"[..], b"QFI\xfb", b"KDMV", b"\xeb", b"#"]),
            length in 0..1200_usize,
            sector in prop::sample::select(vec![512_u32, 4096]),
        ) {
            let head = &image(&[(0, &noise), (0, magic), BOOT, (1080, &[0x53, 0xef])])[..length];
            external_reference(head, format(head));
            prop_assert!(sector_hint(head).is_none_or(|hint| matches!(hint.bytes, 512 | 4096)));
            let gpt = image(&[(0, &noise), BOOT, (sector as usize, b"EFI PART")]);
            prop_assert_eq!(sector_hint(&gpt).map(|hint| hint.bytes), Some(sector));
        }
    }
}
