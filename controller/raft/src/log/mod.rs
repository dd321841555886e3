//! Raft log storage for openraft. The complete log is in `log.db`, and its tail is also cached in memory.
//!
//! `append` returns once the entries are in memory, so they can be sent to the followers while the local
//! fsync runs. The callback is called after the fsync. An entry is never evicted from memory before it is
//! durable. Replication and apply almost always find their entries in memory; entries for a member that lags
//! far behind are read from the file.

pub(super) mod disk_watch;
pub(super) mod file;
pub(super) mod writer;

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex};

use futures_util::{Stream, StreamExt, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use sqlx::SqlitePool;
use stor_host::lock;
use tokio::sync::{mpsc, oneshot};

use crate::log::file::EntryRow;
use crate::log::writer::{Change, Operation};
use crate::storage_error::{OrFatal, corrupt};
use crate::type_config::{Entry, LogId, Payload, TypeConfig, Vote};

/// Maximum number of durable entries cached in memory.
const MAX_CACHED_ENTRIES: usize = 1_024;
/// Maximum total size of the cached entries. Together with [`MAX_CACHED_ENTRIES`], it bounds the memory use
/// of an idle node.
const MAX_CACHED_BYTES: usize = 2 << 20;
/// Maximum size of one read for a follower or the state machine. It is below the gRPC message size limit, and
/// small enough for a follower to respond within its timeout.
const MAX_READ_BYTES: usize = 1 << 20;
/// Maximum number of rows in one limited read from the file.
const MAX_READ_ROWS: u64 = 512;

/// The in-memory tail of the log.
#[derive(Debug, Default)]
struct Tail {
    /// Consecutive entries, ending with the last entry of the log.
    entries: VecDeque<Entry>,
    bytes: usize,
    last: Option<LogId>,
    purged: Option<LogId>,
    vote: Option<Vote>,
    /// Index up to which all entries are on disk.
    flushed: Option<u64>,
}

impl Tail {
    fn first_index(&self) -> Option<u64> {
        self.entries.front().map(|entry| entry.log_id.index)
    }

    fn push(&mut self, entry: Entry) {
        if self
            .last
            .is_some_and(|last| last.index.checked_add(1) != Some(entry.log_id.index))
        {
            // After a snapshot is installed, the log continues after a gap.
            self.entries.clear();
            self.bytes = 0;
        }
        self.last = Some(entry.log_id);
        self.bytes += size(&entry);
        self.entries.push_back(entry);
    }

    /// Evicts the oldest durable entries until the cache is within its limits.
    fn trim(&mut self) {
        while self.entries.len() > MAX_CACHED_ENTRIES || self.bytes > MAX_CACHED_BYTES {
            match self.entries.front() {
                Some(entry) if Some(entry.log_id.index) <= self.flushed => self.pop_front(),
                _ => break,
            }
        }
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes = self.bytes.saturating_sub(size(&entry));
        }
    }

    fn truncate(&mut self, last: Option<LogId>) {
        while self.entries.back().is_some_and(|entry| Some(entry.log_id) > last) {
            if let Some(entry) = self.entries.pop_back() {
                self.bytes = self.bytes.saturating_sub(size(&entry));
            }
        }
        self.last = self.last.min(last);
        self.flushed = self.flushed.min(self.last.map(|id| id.index));
    }

    fn purge(&mut self, upto: LogId) {
        while self
            .entries
            .front()
            .is_some_and(|entry| entry.log_id.index <= upto.index)
        {
            self.pop_front();
        }
        self.purged = Some(upto);
        self.last = self.last.max(Some(upto));
    }
}

fn size(entry: &Entry) -> usize {
    let body = match &entry.payload {
        Payload::Normal(body) => body.0.len(),
        Payload::Blank | Payload::Membership(_) => 0,
    };
    body + size_of::<Entry>()
}

/// State shared by the log store, its readers and its writer.
#[derive(Debug)]
pub(crate) struct Shared {
    tail: Mutex<Tail>,
    /// A pool of one connection, used only to read entries for lagging members.
    file: SqlitePool,
}

impl Shared {
    pub(crate) fn new(state: &file::LogState, file: SqlitePool) -> Self {
        let file::LogState {
            vote, purged, last, ..
        } = *state;
        let flushed = last.map(|id| id.index);
        Self {
            tail: Mutex::new(Tail {
                last,
                purged,
                vote,
                flushed,
                ..Tail::default()
            }),
            file,
        }
    }

    /// Records that the writer has flushed all entries up to `index`.
    pub(crate) fn flushed(&self, index: u64) {
        let mut tail = lock(&self.tail);
        // The log may have been truncated while the write was in progress.
        tail.flushed = tail
            .flushed
            .max(Some(index))
            .min(tail.last.map(|last| last.index));
        tail.trim();
    }

    /// Reads the existing entries in `[from, until)`. Unless `all` is set, returns only as many as the read
    /// limits allow.
    async fn read(&self, from: u64, until: u64, all: bool) -> Result<Vec<Entry>, io::Error> {
        let (mut on_disk, memory) = {
            let tail = lock(&self.tail);
            let last = tail.last.map_or(0, |last| last.index.saturating_add(1));
            let until = until.min(last);
            let first = tail.first_index().unwrap_or(until).min(until);
            let memory: Vec<Entry> = tail
                .entries
                .iter()
                .skip(usize::try_from(from.saturating_sub(first)).unwrap_or(usize::MAX))
                .take_while(|entry| entry.log_id.index < until)
                .cloned()
                .collect();
            (from..first, memory)
        };
        let mut entries = Vec::new();
        while !on_disk.is_empty() {
            let limit = if all { u64::MAX } else { MAX_READ_ROWS };
            let mut conn = self.file.acquire().await.or_fatal("reading the log")?;
            let read = file::read(&mut conn, on_disk.start, on_disk.end, limit)
                .await
                .or_fatal("reading the log")?;
            let Some(last) = read.last() else { break };
            on_disk.start = last.log_id.index.saturating_add(1);
            entries.extend(read);
            if !all {
                break;
            }
        }
        if all || on_disk.is_empty() {
            entries.extend(memory);
        }
        check_consecutive(&entries)?;
        if !all {
            let mut bytes = 0;
            let keep = entries.iter().take_while(|entry| {
                bytes += size(entry);
                bytes <= MAX_READ_BYTES
            });
            let keep = keep.count().max(1);
            entries.truncate(keep);
        }
        Ok(entries)
    }
}

fn check_consecutive(entries: &[Entry]) -> Result<(), io::Error> {
    for pair in entries.windows(2) {
        if let [one, two] = pair
            && one.log_id.index.checked_add(1) != Some(two.log_id.index)
        {
            return Err(corrupt(format!(
                "log.db is corrupted: the entries between {} and {} are missing",
                one.log_id.index, two.log_id.index
            )));
        }
    }
    Ok(())
}

/// A reader of the log. Any number of readers can exist at the same time.
#[derive(Debug, Clone)]
pub(crate) struct LogReader {
    shared: Arc<Shared>,
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (from, until) = bounds(&range);
        self.shared.read(from, until, true).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(lock(&self.shared.tail).vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.shared.read(start, end, false).await
    }

    /// Reads in batches, because after a long outage the state machine may have to apply the entire log.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = Result<Entry, io::Error>> + Send
    where
        RB: RangeBounds<u64> + Clone + Debug + Send,
    {
        let shared = Arc::clone(&self.shared);
        let (from, until) = bounds(&range);
        stream::unfold(Some(from), move |from| {
            let shared = Arc::clone(&shared);
            async move {
                let from = from.filter(|from| *from < until)?;
                match shared.read(from, until, false).await {
                    Ok(entries) => {
                        let next = entries.last().map(|last| last.log_id.index.saturating_add(1))?;
                        Some((entries.into_iter().map(Ok).collect::<Vec<_>>(), Some(next)))
                    }
                    Err(error) => Some((vec![Err(error)], None)),
                }
            }
        })
        .map(stream::iter)
        .flatten()
    }
}

fn bounds<RB: RangeBounds<u64>>(range: &RB) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let until = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (from, until)
}

/// The single handle through which the log is modified.
#[derive(Debug)]
pub(crate) struct LogStore {
    shared: Arc<Shared>,
    writer: mpsc::Sender<Operation>,
}

impl LogStore {
    pub(crate) fn new(shared: Arc<Shared>, writer: mpsc::Sender<Operation>) -> Self {
        Self { shared, writer }
    }

    async fn change(&self, change: Change) -> Result<(), io::Error> {
        let (done, result) = oneshot::channel();
        self.writer
            .send(Operation::Change { change, done })
            .await
            .map_err(|_| io::Error::other("the log writer has stopped"))?;
        result
            .await
            .map_err(|_| io::Error::other("the log writer has stopped"))?
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let tail = lock(&self.shared.tail);
        Ok(LogState {
            last_purged_log_id: tail.purged,
            last_log_id: tail.last,
        })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader {
            shared: Arc::clone(&self.shared),
        }
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.change(Change::Vote(*vote)).await?;
        lock(&self.shared.tail).vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let Some(last) = entries.last().map(|entry| entry.log_id.index) else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        let rows = match entries
            .iter()
            .map(EntryRow::from_entry)
            .collect::<Result<Vec<_>, _>>()
        {
            Ok(rows) => rows,
            Err(error) => {
                let error = error.to_string();
                callback.io_completed(Err(io::Error::other(error.clone())));
                return Err(io::Error::other(error));
            }
        };
        {
            let mut tail = lock(&self.shared.tail);
            for entry in entries {
                tail.push(entry);
            }
        }
        let operation = Operation::Append {
            rows,
            last,
            flushed: callback,
        };
        if let Err(unsent) = self.writer.send(operation).await {
            let error = "the log writer has stopped";
            if let Operation::Append { flushed, .. } = unsent.0 {
                flushed.io_completed(Err(io::Error::other(error)));
            }
            return Err(io::Error::other(error));
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let from = last_log_id.map_or(0, |id| id.index.saturating_add(1));
        lock(&self.shared.tail).truncate(last_log_id);
        self.change(Change::Truncate { from }).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.change(Change::Purge(log_id)).await?;
        lock(&self.shared.tail).purge(log_id);
        Ok(())
    }
}
