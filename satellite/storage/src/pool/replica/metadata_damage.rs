//! Reporting of recoverable metadata corruption that is found when a replica is opened.
//!
//! One copy of a page can be corrupted by a power failure during its write, or by a failing disk. The state
//! machine recovers automatically ([`stor_replication::metadata_format`]): it uses the other copy of the
//! superblock, and treats a map page as all ones. No data is lost, but the administrator must be informed.

use stor_replication::metadata_format::PageId;
use stor_replication::replica::CorruptPage;

use super::ReplicaSpec;

/// Maximum number of corrupt pages that are logged individually.
const MAX_LOGGED_PAGES: usize = 8;

/// Logs the corrupt pages of a replica and returns a one-sentence summary, or an empty string if there are
/// none.
pub(super) fn report(spec: &ReplicaSpec, corrupt: &[CorruptPage]) -> String {
    for one in corrupt.iter().take(MAX_LOGGED_PAGES) {
        tracing::warn!(
            volume = %spec.volume, replica = %spec.replica, path = %spec.meta.display(), offset = offset(one),
            description = description(one), done = recovery(one), "a page of the replica's metadata is corrupt"
        );
    }
    let Some(first) = corrupt.first() else {
        return String::new();
    };
    let more = match corrupt.len() - 1 {
        0 => String::new(),
        more => format!("; and {more} more"),
    };
    let (description, offset, path) = (description(first), offset(first), spec.meta.display());
    format!(
        "corruption in {description} at byte {offset} of {path}: {}{more}",
        recovery(first)
    )
}

fn offset(corrupt: &CorruptPage) -> u64 {
    corrupt.page.offset(!corrupt.first)
}

fn description(corrupt: &CorruptPage) -> String {
    let copies = match (corrupt.first, corrupt.second) {
        (true, true) => "both copies",
        (true, false) => "copy A",
        (false, _) => "copy B",
    };
    match corrupt.page {
        PageId::Superblock => format!("{copies} of the superblock"),
        PageId::Dirty(index) => format!("{copies} of page {index} of the dirty map"),
        PageId::Unconfirmed(index) => format!("{copies} of page {index} of the unconfirmed map"),
        PageId::Occupied(index) => format!("{copies} of page {index} of the occupied map"),
        PageId::Fill(index) => format!("{copies} of page {index} of the fill map"),
        PageId::Table(index) => format!("page {index} of the checksum table"),
        PageId::Log(slot) => format!("{copies} of page {slot} of the checksum log"),
        PageId::OutOfSync(slot, index) => {
            format!("{copies} of page {index} of the out-of-sync map (slot {slot})")
        }
    }
}

fn recovery(corrupt: &CorruptPage) -> &'static str {
    match corrupt.page {
        PageId::Superblock => "the other copy is used, and both copies are rewritten at the next change",
        PageId::Dirty(_) => "all regions that the page covers are resynced with the other replicas",
        PageId::Unconfirmed(_) | PageId::Occupied(_) | PageId::Table(_) => {
            "the checksums of all regions that the page covers are confirmed again"
        }
        PageId::Log(_) if corrupt.second => "all checksums of the replica are confirmed again",
        PageId::Log(_) | PageId::Fill(_) => "the other copy is used",
        PageId::OutOfSync(..) => {
            "all blocks that the page covers are resynced to the offline replica when it reconnects"
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, HashMap};
    use std::convert::Infallible;
    use std::path::PathBuf;

    use stor_replication::ids::{CacheId, ConfigSeq, Lineage, ReplicaId, VolumeId};
    use stor_replication::metadata_format::{PAGE, Superblock, encode_page};
    use stor_replication::replica::Metadata;
    use uuid::Uuid;

    use super::*;
    use crate::pool::store::ReplicaStore;

    fn spec() -> ReplicaSpec {
        ReplicaSpec {
            volume: VolumeId(Uuid::from_u128(1)),
            replica: ReplicaId(2),
            store: ReplicaStore::directory(PathBuf::from("/p")),
            data: PathBuf::from("/p/r2.data"),
            meta: PathBuf::from("/p/r2.meta"),
            size: 1 << 30,
            lineage: Lineage(Uuid::from_u128(3)),
            create: None,
            source: None,
            relative: None,
            downloaded: false,
            fills_from: None,
            format: None,
            checksums: None,
            cache: CacheId::default(),
            snapshots: BTreeSet::new(),
        }
    }

    /// Builds intact pages for a replica, applies `damage` to them and returns the summary.
    fn summary(damage: impl FnOnce(&mut HashMap<u64, Vec<u8>>)) -> String {
        let spec = spec();
        let mut superblock = Superblock::fresh(spec.size, spec.lineage, spec.cache, None);
        superblock.maps[1] = Some((ReplicaId(0), ConfigSeq(4)));
        let body = superblock.encode();
        let pages = [PageId::Superblock, PageId::Dirty(0), PageId::OutOfSync(1, 0)];
        let mut pages: HashMap<u64, Vec<u8>> = pages
            .into_iter()
            .map(|page| {
                let copy = |seq| encode_page(page, spec.volume, spec.replica, seq, &body).to_vec();
                (page.offset(false), [copy(6), copy(7)].concat())
            })
            .collect();
        damage(&mut pages);
        let mut read = |offset, _| Ok::<_, Infallible>(pages.get(&offset).cloned().unwrap_or_default());
        let metadata = Metadata::load(spec.volume, spec.replica, &mut read).unwrap();
        report(&spec, metadata.corrupt_pages())
    }

    #[test]
    fn corruption_is_reported_with_location_and_recovery() {
        assert_eq!(summary(|_| {}), "");
        // A copy that was never written, or that lies beyond the end of the file, is not corrupt.
        assert_eq!(summary(|pages| pages.get_mut(&0).unwrap()[PAGE..].fill(0)), "");
        assert_eq!(summary(|pages| pages.get_mut(&0).unwrap().truncate(PAGE)), "");
        assert_eq!(
            summary(|pages| pages.get_mut(&0).unwrap()[PAGE + 99] ^= 1),
            "corruption in copy B of the superblock at byte 4096 of /p/r2.meta: the other copy is used, \
             and both copies are rewritten at the next change"
        );
        let both = summary(|pages| {
            for page in [PageId::Dirty(0), PageId::OutOfSync(1, 0)] {
                let bytes = pages.get_mut(&page.offset(false)).unwrap();
                bytes[99] ^= 1;
                bytes[PAGE + 99] ^= 1;
            }
        });
        assert!(
            both.starts_with("corruption in both copies of page 0 of the dirty map at byte 8192")
                && both.ends_with("; and 1 more"),
            "{both}"
        );
    }
}
