//! The reader of snapshots, for backups, exports, rebuilds, and the checks that precede a clone or a rollback.
//!
//! It returns each sector from a replica that verifies it, and lists the sectors for which there is none. The node's own
//! replica is read first. The others are asked only about a range that it cannot verify. All methods block.

mod choice;
mod client;
mod others;

use std::collections::BTreeMap;
use std::io;

use stor_replication::checksum::Verdict;
use stor_replication::metadata_format::PAGE;
use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::Digest;
use stor_satellite_server::rebuild_source::MAX_REQUEST_BYTES;
use stor_satellite_storage::pool::checked::Sectors;
use stor_satellite_storage::pool::data::ReplicaData;
use stor_satellite_storage::pool::snapshots::SnapshotReplicaKey;
use stor_satellite_storage::pool::staged::Base;

pub(crate) use self::choice::Gap;
use self::choice::{Answer, choose};
use self::client::{Gathered, SourceClient};
use self::others::Links;
pub(crate) use self::others::Others;

/// The best data that the replicas of a snapshot have for a range.
#[derive(Debug, Default)]
pub(crate) struct Content {
    pub(crate) data: Vec<u8>,
    /// The sectors of `data` that are not known to be right, by offset.
    pub(crate) gaps: BTreeMap<u64, Gap>,
    /// The error of a replica that was asked in vain, and may have what is missing.
    pub(crate) failure: Option<String>,
}

impl Content {
    /// The first sector that must not be handed out.
    pub(crate) fn first_bad(&self) -> Option<(u64, Gap)> {
        let mut gaps = self.gaps.iter().map(|(offset, gap)| (*offset, *gap));
        gaps.find(|(_, gap)| *gap != Gap::Unverified)
    }

    /// Returns the data, and whether some of it is unverified. Fails with [`io::ErrorKind::InvalidData`] and a remedy if
    /// a sector is lost or disputed.
    pub(crate) fn into_usable(self) -> io::Result<(Vec<u8>, bool)> {
        let message = match (self.first_bad(), self.failure) {
            (None, _) => return Ok((self.data, !self.gaps.is_empty())),
            (Some((offset, _)), Some(failure)) => format!(
                "the snapshot's sector at offset {offset} is damaged, and another replica cannot be read ({failure}); \
                 bring that node back"
            ),
            (Some((offset, Gap::Disputed)), None) => format!(
                "the snapshot is damaged: its replicas differ at offset {offset}, and no checksum shows which is right; \
                 create a volume from it and scrub that with --accept --prefer NODE, or use another snapshot"
            ),
            (Some((offset, _)), None) => format!(
                "the snapshot's sector at offset {offset} is damaged on every replica; use an older snapshot, or scrub \
                 the volume, repair its lost sectors and take a new one"
            ),
        };
        Err(io::Error::new(io::ErrorKind::InvalidData, message))
    }
}

/// An open snapshot.
#[derive(Debug)]
pub(crate) struct SnapshotReader {
    /// This node's replica. A rebuild has none.
    pub(crate) own: Option<ReplicaData>,
    links: Links,
    /// Whether the volume has checksums. Otherwise unverified data is expected, and is neither compared nor reported.
    checksums: bool,
}

/// The sectors of one replica, and whether it is a witness.
type Version = (Sectors, bool);

impl SnapshotReader {
    pub(crate) fn new(
        key: SnapshotReplicaKey,
        own: Option<ReplicaData>,
        others: Others,
        checksums: bool,
    ) -> Self {
        Self {
            own,
            links: Links::new(others, key),
            checksums,
        }
    }

    /// Reads whole sectors. Fails only if the node's own replica, or else every other one, cannot be read at all.
    pub(crate) fn read(&self, range: ByteRange) -> io::Result<Content> {
        let mut content = self.read_part(ByteRange::new(range.offset, range.len.min(MAX_REQUEST_BYTES)))?;
        while let at = range.offset + content.data.len() as u64
            && at < range.end()
        {
            let part = self.read_part(ByteRange::new(at, (range.end() - at).min(MAX_REQUEST_BYTES)))?;
            content.data.extend(part.data);
            content.gaps.extend(part.gaps);
            content.failure = content.failure.or(part.failure);
        }
        Ok(content)
    }

    fn read_part(&self, range: ByteRange) -> io::Result<Content> {
        let spec = self.links.others.spec();
        let (mut versions, mut failure): (Vec<Version>, _) = (Vec::new(), None);
        if let Some(own) = &self.own {
            versions.push((
                own.inspect(range)?,
                spec.as_ref().is_none_or(|spec| !spec.is_copy),
            ));
        }
        for (spec, source) in spec
            .iter()
            .flat_map(|spec| spec.sources.iter().map(move |one| (spec, one)))
        {
            if self.is_covered(&versions) {
                break;
            }
            match self.links.ask(spec, source, |client| client.inspect(range)) {
                Ok(sectors) => versions.push((self.judged(range, sectors, &versions), !source.is_copy)),
                Err(error) => failure = Some(error),
            }
        }
        if versions.is_empty() {
            return Err(unreachable(failure));
        }
        if versions.len() == 1 && self.is_covered(&versions) {
            let data = versions.pop().map_or_default(|(sectors, _)| sectors.data);
            return Ok(Content {
                data,
                ..Content::default()
            });
        }
        Ok(self.combine(range, &versions, failure))
    }

    /// Whether no further replica can improve any sector.
    fn is_covered(&self, versions: &[Version]) -> bool {
        let enough = if self.checksums {
            Verdict::Verified
        } else {
            Verdict::Unverified
        };
        let has = |index| {
            versions
                .iter()
                .any(|(one, _)| one.verdicts.get(index).is_some_and(|one| *one <= enough))
        };
        versions
            .first()
            .is_some_and(|(first, _)| (0..first.verdicts.len()).all(has))
    }

    /// Lets the node's own table decide about the sectors of another replica, where it knows their content.
    fn judged(&self, range: ByteRange, mut other: Sectors, versions: &[Version]) -> Sectors {
        let Some((table, (own, _))) = self.own.as_ref().zip(versions.first()) else {
            return other;
        };
        let pairs = (range.offset..)
            .step_by(PAGE)
            .zip(own.data.chunks(PAGE).zip(other.data.chunks(PAGE)));
        for (verdict, (offset, (own, other))) in other.verdicts.iter_mut().zip(pairs) {
            match table.judge(offset, own, other) {
                Verdict::Unverified => {}
                known => *verdict = known,
            }
        }
        other
    }

    fn combine(&self, range: ByteRange, versions: &[Version], failure: Option<String>) -> Content {
        let mut content = Content {
            failure,
            ..Content::default()
        };
        for (index, offset) in (range.offset..range.end()).step_by(PAGE).enumerate() {
            let answers = versions.iter().filter_map(|(sectors, is_witness)| {
                Some(Answer {
                    data: sectors.data.chunks(PAGE).nth(index)?,
                    verdict: *sectors.verdicts.get(index)?,
                    // The replica that does not respond may know better than those that agree.
                    is_witness: *is_witness && content.failure.is_none(),
                })
            });
            let (data, gap) = choose(&answers.collect::<Vec<_>>()).unwrap_or((&[0; PAGE], Some(Gap::Lost)));
            content.data.extend_from_slice(data);
            let gap = gap.filter(|gap| self.checksums || *gap != Gap::Unverified);
            content.gaps.extend(gap.map(|gap| (offset, gap)));
        }
        content
    }

    /// The digests of a range, if one replica verifies all of it. Otherwise the range must be read.
    pub(crate) fn digests(&self, range: ByteRange) -> io::Result<Option<Vec<Digest>>> {
        let mut answers = self.ask_each(|client| client.digests(range, self.checksums));
        let mut failure = None;
        let first = answers.find_map(|answer| answer.map_err(|error| failure = Some(error)).ok());
        first.ok_or_else(|| unreachable(failure))
    }

    /// The parts of a prefix of `range` that may differ from `base`, and the end of that prefix, if any replica can tell.
    pub(crate) fn changes(&self, base: Base, range: ByteRange) -> Option<(Vec<ByteRange>, u64)> {
        self.ask_each(|client| client.changes(base, range))
            .flatten()
            .flatten()
            .next()
    }

    /// Reads `parts` of `range`, if one replica verifies them.
    pub(crate) fn gather(&self, range: ByteRange, parts: &[ByteRange]) -> Option<Gathered> {
        self.ask_each(|client| client.gather(range, parts, self.checksums))
            .flatten()
            .flatten()
            .next()
    }

    /// Returns the end of the hole at `offset`. Only a table can show that a hole has not replaced data, so without one it
    /// must be a hole on every replica.
    pub(crate) fn skip_hole(&self, offset: u64) -> u64 {
        let own = self.own.as_ref().map(|own| (own, own.skip_hole(offset)));
        if let Some((own, end)) = own
            && (end == offset || !self.checksums || own.is_confirmed(ByteRange::new(offset, end - offset)))
        {
            return end;
        }
        let others = self.ask_each(|client| client.skip_hole(offset)).flatten();
        let count = if self.checksums { usize::MAX } else { 1 };
        others
            .take(count)
            .chain(own.map(|(_, end)| end))
            .min()
            .unwrap_or(offset)
            .max(offset)
    }

    /// Asks the other replicas in order, each when its answer is taken.
    fn ask_each<T>(
        &self,
        request: impl Fn(&mut SourceClient) -> Result<T, String>,
    ) -> impl Iterator<Item = Result<T, String>> {
        let spec = self.links.others.spec();
        (0..).map_while(move |index| {
            let spec = spec.as_ref()?;
            Some(self.links.ask(spec, spec.sources.get(index)?, &request))
        })
    }
}

fn unreachable(failure: Option<String>) -> io::Error {
    io::Error::other(
        failure.unwrap_or_else(|| "no node with a replica of the snapshot is reachable".to_owned()),
    )
}
