//! The checksum table as a snapshot gets it. That of a replica that has just been loaded shows what a crash leaves.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;

use stor_replication::checksum::{ENTRIES, Entries, TableMaps, decode_table_page};
use stor_replication::ids::CacheId;
use stor_replication::metadata_format::{PAGE, PageId};
use stor_replication::replica::{FrozenTable, Replica};
use stor_replication::time::Time;

use super::disk::{Data, Disk};

pub(crate) struct TableCopy {
    pub(crate) maps: TableMaps,
    pages: BTreeMap<u64, Vec<u8>>,
}

impl TableCopy {
    /// `read` returns the page at an offset of the replica's metadata.
    pub(crate) fn new(frozen: FrozenTable, read: impl Fn(u64) -> Vec<u8>) -> Self {
        let offsets = frozen.maps.occupied.iter().map(offset_of);
        let pages: RefCell<BTreeMap<_, _>> = RefCell::new(offsets.map(|at| (at, read(at))).collect());
        let page = |index| {
            pages
                .borrow()
                .get(&offset_of(index))
                .cloned()
                .unwrap_or(vec![0; PAGE])
        };
        let Ok(maps) = frozen.complete(
            &mut |indices| indices.map(page).collect::<Vec<_>>().concat(),
            &mut |new| {
                pages
                    .borrow_mut()
                    .extend(new.iter().map(|one| (one.offset, one.page.to_vec())));
                Ok::<_, Infallible>(())
            },
        );
        Self {
            maps,
            pages: pages.into_inner(),
        }
    }

    /// Returns `None` if the page is damaged.
    pub(crate) fn entries(&self, index: u64) -> Option<Entries> {
        if self.maps.occupied.get(index) {
            decode_table_page(index, &self.pages[&offset_of(index)])
        } else {
            Some([0; ENTRIES])
        }
    }
}

fn offset_of(index: u64) -> u64 {
    PageId::Table(index).offset(false)
}

impl Disk {
    pub(crate) fn table_after_restart(&self) -> Option<FrozenTable> {
        let mut read = |offset, len| Ok::<_, Infallible>(self.read_meta(offset, len));
        let replica = Replica::<Data>::load(
            self.volume,
            self.replica,
            CacheId::default(),
            Time::default(),
            &mut read,
        );
        replica.ok()?.freeze_table()
    }

    pub(crate) fn copy_of_table(&self, frozen: FrozenTable) -> TableCopy {
        TableCopy::new(frozen, |offset| self.read_meta(offset, PAGE))
    }
}
