//! What a replica fills from: a backup or an NBD export.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use stor_backup::job::{Assignment, Findings, Import, Task};
use stor_backup::{
    CHUNK_SIZE, Chunks, ErrorKind, Patience, Progress, Reader, Record, Repository, Settings, Throttle,
};
use stor_replication::ids::ReplicaId;
use stor_replication::metadata_format;
use stor_replication::range::{BLOCK, ByteRange};
use stor_replication::replica::Content;
use uuid::Uuid;

use super::nbd::Export;
use crate::backup::outcome::JobError;

const _: () = assert!(CHUNK_SIZE == BLOCK);

/// The blocks of one read lie between two multiples of this.
pub(super) const SPAN_BLOCKS: u64 = Reader::SPAN / BLOCK;

pub(super) type Piece = stor_replication::replica::Piece<Bytes>;

/// The name of a source.
#[derive(Debug)]
pub(super) enum Origin {
    /// With the ID of this replica's hold.
    Backup(Box<Record>, Uuid),
    /// With the ID of the job, which stands for the content.
    Export(Import, Uuid),
}

/// Why a source cannot be opened or read.
#[derive(Clone, Debug)]
pub(super) struct SourceError {
    pub(super) error: JobError,
    /// The source was reached, and is no longer there. Requests need not wait for it.
    pub(super) is_gone: bool,
}

impl From<stor_backup::Error> for SourceError {
    fn from(error: stor_backup::Error) -> Self {
        let is_gone = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Damaged);
        Self {
            error: error.into(),
            is_gone,
        }
    }
}

impl From<String> for SourceError {
    fn from(message: String) -> Self {
        Self {
            error: JobError::local(message),
            is_gone: false,
        }
    }
}

impl Origin {
    pub(super) fn of(assignment: &Assignment, replica: ReplicaId) -> Self {
        let hold = Uuid::from_u128(assignment.id.as_u128() ^ u128::from(replica.0));
        match &assignment.task {
            Task::Import(import) => Self::Export(import.clone(), assignment.id),
            Task::Restore { record, .. } => Self::Backup(Box::new(record.clone()), hold),
            Task::Backup(_) | Task::Verify(_) | Task::Delete(_) | Task::Overwrite(_) => {
                Self::Backup(Box::default(), hold)
            }
        }
    }

    pub(super) fn identity(&self) -> metadata_format::Source {
        let (id, size) = match self {
            Self::Backup(record, _) => (record.description.snapshot_id, record.description.size_bytes),
            Self::Export(import, job) => (
                *job,
                stor_api::transfer::volume_size(import.size_bytes).unwrap_or(0),
            ),
        };
        metadata_format::Source { id, size }
    }

    /// The number of bytes to fill.
    pub(super) fn data_bytes(&self) -> u64 {
        match self {
            Self::Backup(record, _) => record.data_bytes,
            Self::Export(..) => self.identity().size,
        }
    }

    pub(super) async fn open(
        &self,
        settings: &Settings,
        throttle: &Arc<Throttle>,
        progress: &Arc<Progress>,
    ) -> Result<Source, SourceError> {
        Ok(match self {
            Self::Backup(record, hold) => {
                let repository = Repository::open(settings, Patience::Background)
                    .await?
                    .throttled(Arc::clone(throttle));
                Source::Backup(Box::new(repository.open_backup(record, *hold, progress).await?))
            }
            Self::Export(import, _) => {
                Source::Export(Export::open(import, self.identity().size, progress).await?)
            }
        })
    }

    /// Lets the backup be deleted.
    pub(super) async fn release(&self, settings: &Settings) -> Result<(), stor_backup::Error> {
        let Self::Backup(record, hold) = self else {
            return Ok(());
        };
        Repository::open(settings, Patience::Interactive)
            .await?
            .release(record, *hold)
            .await
    }

    /// What the damage that has been found means for the other backups of the volume.
    pub(super) async fn findings(
        &self,
        settings: &Settings,
        progress: &Arc<Progress>,
    ) -> Result<Findings, stor_backup::Error> {
        let Self::Backup(record, _) = self else {
            return Ok(Findings::default());
        };
        let repository = Repository::open(settings, Patience::Background).await?;
        Box::pin(Findings::of(&repository, &record.description, progress)).await
    }

    /// Says what is wrong with the block at `offset`.
    pub(super) fn describe_damage(&self, offset: u64) -> String {
        match self {
            Self::Backup(record, _) => {
                let backup = &record.description.backup;
                format!(
                    "backup {backup} is damaged: data is missing or corrupt, the first at volume offset {offset}; use another \
                     backup, or repair this one: put its objects back, or back up its volume under a new name"
                )
            }
            Self::Export(import, _) => format!(
                "{} cannot read its data at offset {offset}; repair it there, or overwrite those 64 KiB of the volume",
                import.url
            ),
        }
    }
}

/// An open source.
#[derive(Debug)]
pub(super) enum Source {
    Backup(Box<Reader>),
    Export(Arc<Export>),
}

impl Source {
    /// The ranges that may hold data, in ascending order, each with the most bytes that it has.
    pub(super) fn data_ranges(&self) -> Vec<(Range<u64>, u64)> {
        match self {
            Self::Backup(reader) => reader.data_ranges().collect(),
            Self::Export(export) => vec![(0..export.volume_size, export.volume_size)],
        }
    }

    /// Returns pieces that cover these ascending blocks of one span.
    pub(super) async fn read(&self, blocks: &[u64]) -> Result<Vec<Piece>, SourceError> {
        let (chunks, lost): (Chunks, _) = match self {
            Self::Backup(reader) => {
                let offsets: Vec<u64> = blocks.iter().map(|block| block * BLOCK).collect();
                (Box::pin(reader.read(&offsets)).await?, Content::Damaged)
            }
            // Its error may pass, and nothing else tells.
            Self::Export(export) => (export.read(blocks).await?, Content::Unobtainable),
        };
        let data = chunks
            .data
            .into_iter()
            .map(|(at, data)| piece(at..at + data.len() as u64, Content::Data(data)));
        let holes = chunks.holes.into_iter().map(|range| piece(range, Content::Hole));
        let damaged = chunks.damaged.into_iter().map(|range| piece(range, lost.clone()));
        Ok(data.chain(holes).chain(damaged).collect())
    }
}

pub(super) fn piece(range: Range<u64>, content: Content<Bytes>) -> Piece {
    Piece {
        range: ByteRange::new(range.start, range.end - range.start),
        content,
    }
}
