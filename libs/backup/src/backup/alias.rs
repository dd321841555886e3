//! A source that knows a local snapshot also by the ID that another cluster's backup has.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use uuid::Uuid;

use crate::data::Source;
use crate::record::Description;

pub(super) struct Aliased {
    pub(super) source: Arc<dyn Source>,
    pub(super) description: Description,
}

/// Returns the ID that the snapshot of a backup has in the cluster of `description`.
pub(super) fn local_id(description: &Description, snapshot: Uuid) -> Uuid {
    description
        .alias
        .filter(|alias| alias.origin == snapshot)
        .map_or(snapshot, |alias| alias.local)
}

impl Source for Aliased {
    fn read_at(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.source.read_at(offset, len)
    }

    fn changes(&self, base: Option<Uuid>, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        match base.map(|base| local_id(&self.description, base)) {
            Some(local) if local == self.description.snapshot_id => Ok(Vec::new()),
            local => self.source.changes(local, range),
        }
    }

    fn has_base(&self, snapshot: Uuid) -> bool {
        let local = local_id(&self.description, snapshot);
        (local != snapshot && local == self.description.snapshot_id) || self.source.has_base(local)
    }
}
