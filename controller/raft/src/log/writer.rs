//! The single task that writes `log.db`.
//!
//! Operations run in queue order. Appends that are queued together share one transaction and therefore one
//! fsync. After the first failure all further writes are rejected, because the log in memory would no longer
//! match the log on disk.

use std::io;
use std::sync::Arc;

use openraft::storage::IOFlushed;
use sqlx::SqliteConnection;
use tokio::sync::{mpsc, oneshot};

use crate::log::Shared;
use crate::log::disk_watch::DiskWatch;
use crate::log::file::{self, EntryRow};
use crate::storage_error::OrFatal;
use crate::type_config::{LogId, TypeConfig, Vote};
use crate::write_connection::WriteConnection;

/// Capacity of the operation queue. openraft waits when the queue is full.
pub(crate) const QUEUE_CAPACITY: usize = 64;
/// A transaction takes no further appends once it has this many entries.
const MAX_BATCH_ENTRIES: usize = 2_000;

/// A write operation on the log.
pub(crate) enum Operation {
    /// Appends entries. The callback is called once they are durable.
    Append {
        rows: Vec<EntryRow>,
        last: u64,
        flushed: IOFlushed<TypeConfig>,
    },
    /// Any other change. The sender waits for the result.
    Change {
        change: Change,
        done: oneshot::Sender<Result<(), io::Error>>,
    },
}

/// A change to the log other than an append.
#[derive(Debug)]
pub(crate) enum Change {
    Vote(Vote),
    Truncate { from: u64 },
    Purge(LogId),
}

/// Runs until all senders are dropped. `guard` is dropped last, after the file is closed.
pub(crate) async fn run<H: Send>(
    mut conn: WriteConnection,
    shared: Arc<Shared>,
    mut queue: mpsc::Receiver<Operation>,
    disk: DiskWatch,
    guard: H,
) {
    let mut failed: Option<String> = None;
    let mut next: Option<Operation> = None;
    loop {
        let operation = match next.take() {
            Some(operation) => operation,
            None => match queue.recv().await {
                Some(operation) => operation,
                None => break,
            },
        };
        match operation {
            Operation::Append { rows, last, flushed } => {
                let mut batch = Batch {
                    rows,
                    last,
                    flushed: vec![flushed],
                };
                next = batch.gather(&mut queue);
                disk.during(batch.write(&mut conn, &shared, &mut failed)).await;
            }
            Operation::Change { change, done } => {
                let result = match check_not_failed(failed.as_ref()) {
                    Ok(()) => disk.during(apply(&mut conn, &change)).await,
                    Err(error) => Err(error),
                };
                record_failure(&result, &mut failed);
                if done.send(result).is_err() {
                    // The node is shutting down. The durability of the change is not affected.
                    tracing::debug!(?change, "log change completed after its caller stopped waiting");
                }
            }
        }
    }
    shared.file.close().await;
    close(conn).await;
    drop(guard);
}

async fn close(mut conn: WriteConnection) {
    if let Err(error) = file::checkpoint(&mut conn).await {
        tracing::debug!(%error, "cannot checkpoint the log; its write-ahead file will be read at the next start");
    }
    if let Err(error) = conn.close().await {
        tracing::debug!(%error, "cannot close the log cleanly; SQLite will recover it at the next start");
    }
}

async fn apply(conn: &mut SqliteConnection, change: &Change) -> Result<(), io::Error> {
    match change {
        Change::Vote(vote) => file::save_vote(conn, vote).await.or_fatal("storing the vote"),
        Change::Truncate { from } => file::truncate(conn, *from).await.or_fatal("truncating the log"),
        Change::Purge(upto) => file::purge(conn, upto).await.or_fatal("purging the log"),
    }
}

fn check_not_failed(failed: Option<&String>) -> Result<(), io::Error> {
    failed.map_or(Ok(()), |reason| {
        Err(io::Error::other(format!(
            "an earlier write to the log failed: {reason}"
        )))
    })
}

fn record_failure(result: &Result<(), io::Error>, failed: &mut Option<String>) {
    if let (Err(error), None) = (result, &failed) {
        *failed = Some(error.to_string());
    }
}

struct Batch {
    rows: Vec<EntryRow>,
    last: u64,
    flushed: Vec<IOFlushed<TypeConfig>>,
}

impl Batch {
    /// Adds the appends that are already queued to this batch. Returns the first other operation, if it
    /// dequeues one.
    fn gather(&mut self, queue: &mut mpsc::Receiver<Operation>) -> Option<Operation> {
        while self.rows.len() < MAX_BATCH_ENTRIES {
            match queue.try_recv() {
                Ok(Operation::Append { rows, last, flushed }) => {
                    self.rows.extend(rows);
                    self.last = last;
                    self.flushed.push(flushed);
                }
                Ok(other) => return Some(other),
                // The queue is empty or closed. The next `recv` detects which.
                Err(_) => return None,
            }
        }
        None
    }

    async fn write(self, conn: &mut SqliteConnection, shared: &Shared, failed: &mut Option<String>) {
        let result = match check_not_failed(failed.as_ref()) {
            Ok(()) => file::append(conn, &self.rows)
                .await
                .or_fatal("appending to the log"),
            Err(error) => Err(error),
        };
        if result.is_ok() {
            shared.flushed(self.last);
        }
        for flushed in self.flushed {
            flushed.io_completed(match &result {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
            });
        }
        record_failure(&result, failed);
    }
}
