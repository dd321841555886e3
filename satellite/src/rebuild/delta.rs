//! The part of a snapshot rebuild that copies only what has changed since the target's base.
//!
//! The target is a new clone of another snapshot, or of the volume. The source has that base too, and its pool tells which
//! blocks the snapshot shares with it. Those are already right in the target. A volume may be written meanwhile, so its
//! clone is also read. In both cases, a range that was handled must then have the source's checksums.
//!
//! Wherever any of this fails, the rebuild compares the data.

use std::io;

use stor_replication::extents::MAX_RANGE;
use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::{Target as _, UNIT};
use stor_satellite_server::rebuild_source::MAX_REQUEST_BYTES;
use stor_satellite_storage::pool::changes::within;
use stor_satellite_storage::pool::data::is_zero;
use stor_satellite_storage::pool::staged::Base;

use super::target::RebuildTarget;
use crate::snapshot_reader::SnapshotReader;

/// The shortest range whose changes are asked for. A response has room for those of 16 MiB at least.
const MIN_QUERY_BYTES: u64 = 32 << 20;

/// What the source has said about the changes in one window of the snapshot.
#[derive(Debug, Default)]
pub(super) struct Delta {
    window: ByteRange,
    /// `None` if the source cannot tell.
    changed: Option<Vec<ByteRange>>,
}

impl Delta {
    /// Makes a part of the target match the source, from the start of `rest`. Returns its end and the bytes that were
    /// copied, or `None` if the data must be compared.
    //= docs/dev/replication.md#S6
    pub(super) fn advance(
        &mut self,
        rest: ByteRange,
        source: &SnapshotReader,
        target: &mut RebuildTarget,
    ) -> Result<Option<(u64, u64)>, String> {
        let Some(base) = target.base().filter(|_| rest.len > 0) else {
            return Ok(None);
        };
        let (at, must_read) = (rest.offset, matches!(base, Base::Replica(..)));
        let boundary = |end: u64| {
            if end >= rest.end() {
                rest.end()
            } else {
                end / UNIT * UNIT
            }
        };
        if must_read || at >= self.window.end() {
            let hole = boundary(target.skip_hole(at)?);
            if hole > at + MAX_REQUEST_BYTES
                && let end = boundary(source.skip_hole(at)).min(hole)
                && end > at
            {
                return Ok(Some((end, 0)));
            }
        }
        if at >= self.window.end() {
            // The source lists the whole range, even if only the changes of a prefix fit into its response.
            let len = (self.window.len * 2).clamp(MIN_QUERY_BYTES, MAX_RANGE.into());
            let asked = ByteRange::new(at, len.min(rest.len));
            let found = source.changes(base, asked).filter(|(_, end)| boundary(*end) > at);
            self.window = found
                .as_ref()
                .map_or(asked, |(_, end)| ByteRange::new(at, boundary(*end) - at));
            self.changed = found.map(|(changed, _)| changed);
        }
        let Some(changed) = &self.changed else {
            return Ok(None);
        };
        let next = changed.get(changed.partition_point(|part| part.end() <= at));
        let unchanged = boundary(next.map_or(u64::MAX, |part| part.offset)).min(self.window.end());
        if unchanged > at && !must_read {
            return Ok(Some((unchanged, 0)));
        }
        let range = ByteRange::new(at, MAX_REQUEST_BYTES.min(self.window.end() - at));
        let copied = copy(range, &within(changed, range), must_read, source, target)?;
        Ok(copied.map(|copied| (range.end(), copied)))
    }
}

/// Copies the changed `parts` of `range`. Returns their length if the range then matches the source.
fn copy(
    range: ByteRange,
    parts: &[ByteRange],
    must_read: bool,
    source: &SnapshotReader,
    target: &mut RebuildTarget,
) -> Result<Option<u64>, String> {
    if parts == [range] && source.skip_hole(range.offset) >= range.end() {
        return target.free(range).map(|()| Some(range.len));
    }
    let Some(gathered) = source.gather(range, parts) else {
        return Ok(None);
    };
    let describe = |error: io::Error| error.to_string();
    if must_read && parts != [range] {
        // That puts the checksums of the data into the target's table.
        target
            .content()
            .and_then(|content| content.read(range))
            .map_err(describe)?;
    }
    let mut data = gathered.data.as_slice();
    for part in parts {
        let bytes = data
            .split_off(..usize::try_from(part.len).unwrap_or(usize::MAX))
            .unwrap_or_default();
        let blocks: Vec<&[u8]> = bytes
            .chunks(usize::try_from(UNIT).unwrap_or(usize::MAX))
            .collect();
        let mut at = part.offset;
        for run in blocks.chunk_by(|one, next| is_zero(one) == is_zero(next)) {
            let run = run.concat();
            let span = ByteRange::new(at, run.len() as u64);
            if is_zero(&run) {
                target.free(span)
            } else {
                target.write(span, run)
            }?;
            at = span.end();
        }
    }
    let own = target.content().map_err(describe)?.hash_of_checksums(range);
    Ok((!target.checksums || own == Some(gathered.checksums)).then_some(gathered.data.len() as u64))
}
