//! Recognition of disk images from their first and last bytes: the compression, the container format, and the
//! length and sector size that the partition table or file system needs.

/// Number of bytes at the start of an image that the functions of this module examine.
pub const HEAD_BYTES: usize = 16 << 10;
/// Length of the footer of a VHD or DMG image.
pub const FOOTER_BYTES: usize = 512;

/// The format of an image file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// The bytes of the disk, without a container.
    Raw,
    /// QEMU's copy-on-write format.
    Qcow2,
    /// VMware's format: a sparse extent or a text descriptor.
    Vmdk,
    /// The format of Virtual PC and Azure. A fixed one is raw data with a footer.
    Vhd,
    /// Hyper-V's format.
    Vhdx,
    /// VirtualBox's format.
    Vdi,
    /// QEMU's enhanced disk format.
    Qed,
    /// The predecessor of qcow2.
    Qcow,
    /// The format of Parallels and Virtuozzo.
    Parallels,
    /// The growing format of Bochs.
    Bochs,
    /// A compressed loop image.
    Cloop,
    /// Apple's format.
    Dmg,
}

impl Format {
    /// The usual name, which is also the file extension.
    pub fn name(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
            Self::Vhd => "vhd",
            Self::Vhdx => "vhdx",
            Self::Vdi => "vdi",
            Self::Qed => "qed",
            Self::Qcow => "qcow",
            Self::Parallels => "parallels",
            Self::Bochs => "bochs",
            Self::Cloop => "cloop",
            Self::Dmg => "dmg",
        }
    }
}

/// A compression or an archive around an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packing {
    /// One or more gzip members.
    Gzip,
    /// One or more xz streams.
    Xz,
    /// One or more zstd frames.
    Zstd,
    /// Anything else, with a description such as "a zip archive".
    Other(&'static str),
}

/// Magic numbers with their offsets. The first match counts.
type Signatures<T> = &'static [(usize, &'static [u8], T)];

const FORMATS: Signatures<Format> = &[
    (0, b"QFI\xfb\0\0\0\x01", Format::Qcow),
    (0, b"QFI\xfb", Format::Qcow2),
    (0, b"KDMV", Format::Vmdk),
    (0, b"COWD", Format::Vmdk),
    (0, b"# Disk DescriptorFile", Format::Vmdk),
    (0, b"conectix", Format::Vhd),
    (0, b"vhdxfile", Format::Vhdx),
    (64, b"\x7f\x10\xda\xbe", Format::Vdi),
    (0, b"QED\0", Format::Qed),
    (0, b"WithoutFreeSpace", Format::Parallels),
    (0, b"WithouFreSpacExt", Format::Parallels),
    (0, b"Bochs Virtual HD Image", Format::Bochs),
    (0, b"#!/bin/sh\n#V2.0 Format\n", Format::Cloop),
];

const PACKINGS: Signatures<Packing> = &[
    (0, b"\x1f\x8b\x08", Packing::Gzip),
    (0, b"\xfd7zXZ\0", Packing::Xz),
    (0, b"\x28\xb5\x2f\xfd", Packing::Zstd),
    // pzstd begins with a skippable frame.
    (0, b"\x50\x2a\x4d\x18", Packing::Zstd),
    (257, b"ustar", Packing::Other("a tar or OVA archive")),
    (0, b"PK\x03\x04", Packing::Other("a zip archive")),
    (0, b"7z\xbc\xaf\x27\x1c", Packing::Other("a 7z archive")),
    (0, b"Rar!\x1a\x07", Packing::Other("a RAR archive")),
    (0, b"07070", Packing::Other("a cpio archive")),
    (0, b"VMA\0", Packing::Other("a Proxmox VMA archive")),
    (0, b"MSWIM\0", Packing::Other("a WIM archive")),
    (4, b"1AY&SY", Packing::Other("compressed with bzip2")),
    (0, b"\x04\x22\x4d\x18", Packing::Other("compressed with lz4")),
    (0, b"\x89LZO\0", Packing::Other("compressed with lzop")),
    (0, b"LZIP\x01", Packing::Other("compressed with lzip")),
    (0, b"<!DOCTYPE html", Packing::Other("a web page")),
    (0, b"<!DOCTYPE HTML", Packing::Other("a web page")),
    (0, b"<!doctype html", Packing::Other("a web page")),
    (0, b"<html", Packing::Other("a web page")),
    (0, b"<?xml ", Packing::Other("an XML document")),
    (0, b"\x3a\xff\x26\xed", Packing::Other("an Android sparse image")),
    (0, b"partclone-image", Packing::Other("a Partclone image")),
    (0, b"rbd image v2\n", Packing::Other("an RBD export in format 2")),
    (
        0,
        b"\xbe\xba\xfe\xca\0\0\0\0",
        Packing::Other("the changes of an ESXi snapshot"),
    ),
    (0, b"rbd diff v", Packing::Other("an RBD diff")),
];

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

fn identify<T: Copy>(head: &[u8], signatures: Signatures<T>) -> Option<T> {
    let found = signatures
        .iter()
        .find(|(offset, magic, _)| has(head, *offset, magic));
    found.map(|(_, _, kind)| *kind)
}

/// Detects a compression or an archive from its magic number.
pub fn packing(head: &[u8]) -> Option<Packing> {
    // lzma has no magic number, only its usual parameters and the size of its dictionary.
    let is_lzma = has(head, 0, b"\x5d\0\0")
        && field(head, 1).is_some_and(|size| u32::from_le_bytes(size).is_power_of_two());
    identify(head, PACKINGS).or(is_lzma.then_some(Packing::Other("compressed with lzma")))
}

/// Detects the format from its magic number.
pub fn format(head: &[u8]) -> Format {
    let is_descriptor = (has(head, 0, b"#") || has(head, 0, b"version=")) && contains(head, b"createType=");
    identify(head, FORMATS).unwrap_or(if is_descriptor { Format::Vmdk } else { Format::Raw })
}

/// The format that a lower-case file name promises. The flat extent of a VMware disk and many a `.dmg` file
/// are raw data, so these promise none.
pub fn format_of_name(name: &str) -> Option<Format> {
    use Format::{Qcow, Qcow2, Qed, Raw, Vdi, Vhd, Vhdx, Vmdk};
    let (stem, extension) = name.rsplit_once('.')?;
    let named = [Qcow, Qcow2, Qed, Raw, Vdi, Vhd, Vhdx, Vmdk]
        .into_iter()
        .find(|format| format.name() == extension);
    named.filter(|format| *format != Vmdk || !stem.ends_with("-flat"))
}

/// Whether the last [`FOOTER_BYTES`] of a file make it a DMG image, which has no header.
pub fn is_dmg(footer: &[u8]) -> bool {
    has(footer, 0, b"koly\0\0\0\x04")
}

/// Returns the size of the disk if the last [`FOOTER_BYTES`] of a file make it a fixed VHD, which has no header.
pub fn fixed_vhd_bytes(footer: &[u8]) -> Option<u64> {
    let is_fixed = has(footer, 0, b"conectix") && has(footer, 60, &[0, 0, 0, 2]);
    field(footer, 48).filter(|_| is_fixed).map(u64::from_be_bytes)
}

/// Whether an image is a VHD that holds only the changes to a parent. `qemu-img` reads the rest as zeroes.
pub fn is_differencing_vhd(head: &[u8]) -> bool {
    has(head, 0, b"conectix") && has(head, 60, &[0, 0, 0, 4])
}

/// Returns an offset that the mapping tables of a qcow or qcow2 image reach. A missing table reads as unallocated.
pub fn tables_end(head: &[u8], format: Format) -> Option<u64> {
    let long = |offset| field(head, offset).map(u64::from_be_bytes);
    let first_level = long(40)?;
    match format {
        // `qemu-img check` finds missing tables of the second level.
        Format::Qcow2 => first_level.checked_add(8 * u64::from(u32::from_be_bytes(field(head, 36)?))),
        Format::Qcow => {
            let [cluster_bits, table_bits] = field(head, 32)?.map(u32::from);
            let entries = long(24)?.div_ceil(1_u64.checked_shl(cluster_bits + table_bits)?);
            let end = first_level.checked_add(entries.checked_mul(8)?)?;
            let tables = (first_level..end)
                .step_by(8)
                .map_while(|at| long(usize::try_from(at).ok()?));
            tables
                .filter(|offset| *offset != 0)
                .map(|offset| offset.saturating_add(8 << table_bits))
                .chain([end])
                .max()
        }
        _ => None,
    }
}

/// Returns the offset at which the last partition of a raw image ends. A shorter image is truncated.
pub fn partitions_end(head: &[u8]) -> Option<u64> {
    let long = |offset| field(head, offset).map(u64::from_le_bytes);
    let short = |offset| field(head, offset).map(u32::from_le_bytes).map(u64::from);
    if let Some(sector) = [512, 4096].into_iter().find(|at| has(head, *at, b"EFI PART")) {
        // Only the usual table is read, which has entries of 128 bytes from sector 2.
        let count =
            short(sector + 80).filter(|_| long(sector + 72) == Some(2) && short(sector + 84) == Some(128))?;
        let entries = (2 * sector..HEAD_BYTES)
            .step_by(128)
            .take(usize::try_from(count).ok()?);
        let last = entries
            .filter(|at| !has(head, *at, &[0; 16]))
            .filter_map(|at| long(at + 40))
            .max()?;
        return last.checked_add(1)?.checked_mul(sector as u64);
    }
    // Type 0 is unused, and a protective entry may exceed the disk.
    let used = (446..510)
        .step_by(16)
        .filter(|at| !matches!(head.get(at + 4), Some(0 | 0xee)));
    let end = used
        .filter_map(|at| Some((short(at + 8)? + short(at + 12)?) * 512))
        .max();
    end.filter(|_| has(head, 510, &[0x55, 0xaa]) && has_mbr_partition(head))
}

/// Describes the other files that a reader of the image would open, if there are any. An image from a stranger
/// can name any local file or network address there.
pub fn external_reference(head: &[u8], format: Format) -> Option<&'static str> {
    let number = |offset| field(head, offset).map_or(0, u64::from_be_bytes);
    match format {
        Format::Qcow | Format::Qcow2 if number(8) != 0 => Some("a backing file"),
        Format::Qed if head.get(16).is_some_and(|features| features & 1 != 0) => Some("a backing file"),
        // Bit 2 of the incompatible features, which version 2 does not have.
        Format::Qcow2 if !has(head, 4, &[0, 0, 0, 2]) && number(72) & 4 != 0 => Some("an external data file"),
        Format::Vmdk if contains(head, b"parentFileNameHint") => Some("a parent disk"),
        // A sparse extent without a capacity is only the carrier of a descriptor.
        Format::Vmdk if !has(head, 0, b"KDMV") || number(12) == 0 => Some("extents in other files"),
        _ => None,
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
    fn a_name_promises_a_format() {
        let names = [
            "vm.qcow2",
            "vm-000001-sesparse.vmdk",
            "vm-flat.vmdk",
            "vm.img",
            "vmdk",
        ];
        assert_eq!(
            names.map(format_of_name),
            [Some(Format::Qcow2), Some(Format::Vmdk), None, None, None]
        );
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
            prop_assert_eq!((packing(head), fixed_vhd_bytes(head)), (None, None));
            prop_assert!([Format::Qcow, Format::Qcow2].iter().all(|format| tables_end(head, *format).is_none() || head.len() >= 48));
            prop_assert!(partitions_end(head).is_none_or(|end| end % 512 == 0));
            prop_assert!(sector_hint(head).is_none_or(|hint| matches!(hint.bytes, 512 | 4096)));
            let gpt = image(&[(0, &noise), BOOT, (sector as usize, b"EFI PART")]);
            prop_assert_eq!(sector_hint(&gpt).map(|hint| hint.bytes), Some(sector));
        }

        #[test]
        fn end_of_the_last_partition_is_found(
            (start, sectors) in (1..u32::MAX, 1..u32::MAX),
            slot in 0..4_usize,
            sector in prop::sample::select(vec![512_usize, 4096]),
        ) {
            let (end, at) = (u64::from(start) + u64::from(sectors), 450 + 16 * slot);
            let mbr = image(&[BOOT, (at, &[0x83]), (at + 4, &start.to_le_bytes()), (at + 8, &sectors.to_le_bytes())]);
            prop_assert_eq!(partitions_end(&mbr), Some(end * 512));
            let (table, at) = ([2, 0, 0, 0, 0, 0, 0, 0, 128, 0, 0, 0, 128], 2 * sector + 128 * slot);
            let last = (end - 1).to_le_bytes();
            let gpt = image(&[(sector, b"EFI PART"), (sector + 72, &table), (at, &[1]), (at + 40, &last)]);
            prop_assert_eq!(partitions_end(&gpt), Some(end * sector as u64));
        }
    }
}
