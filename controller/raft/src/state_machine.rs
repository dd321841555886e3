//! The Raft state machine, which applies committed entries to `catalogue.db`.
//!
//! The id of the last applied entry is written in the same transaction as the entries, so a catalogue always
//! records exactly which entries it contains. Replies are sent after the commit. An error stops the node.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use futures_util::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use sqlx::{Connection, SqliteConnection};
use tokio::sync::{Mutex, watch};

use crate::Application;
use crate::applied_state::{self, Applied};
use crate::directory::ShutdownGuard;
use crate::snapshot::install::install;
use crate::snapshot::{Builder, SnapshotStore};
use crate::snapshot_file::SnapshotFile;
use crate::storage_error::{OrFatal, corrupt};
use crate::type_config::{Body, LogId, Payload, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use crate::write_connection::WriteConnection;

/// Maximum entries per transaction. Batching amortizes the commit, and the limit bounds the number of delayed
/// replies.
const MAX_BATCH_ENTRIES: usize = 512;

/// A snapshot copies and verifies the whole catalogue. Above this size, it is deferred until the log has one
/// new entry for every [`SNAPSHOT_BYTES_PER_ENTRY`] of the catalogue, so that its cost per entry stays constant.
const LARGE_CATALOGUE_BYTES: u64 = 16 << 20;
const SNAPSHOT_BYTES_PER_ENTRY: u64 = 4 << 10;

/// The only connection that writes the catalogue. A rehearsal borrows it between two batches.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) conn: Mutex<WriteConnection>,
    /// Declared after `conn`, so that it is released after the catalogue is closed.
    _shutdown_guard: ShutdownGuard,
}

/// The state machine. Only it commits changes of the catalogue.
#[derive(Debug)]
pub(crate) struct StateMachine<A> {
    writer: Arc<Writer>,
    catalogue: PathBuf,
    snapshots: Arc<SnapshotStore>,
    applied: Applied,
    applied_index: watch::Sender<u64>,
    shutdown_guard: ShutdownGuard,
    _application: std::marker::PhantomData<fn() -> A>,
}

type PendingReply = (ApplyResponder<TypeConfig>, Body);

impl<A: Application> StateMachine<A> {
    /// Creates the state machine from an open, migrated catalogue.
    pub(crate) fn new(
        conn: WriteConnection,
        catalogue: PathBuf,
        snapshots: Arc<SnapshotStore>,
        applied: Applied,
        guard: ShutdownGuard,
    ) -> Self {
        let announce = watch::Sender::new(applied.index());
        Self {
            writer: Arc::new(Writer {
                conn: Mutex::new(conn),
                _shutdown_guard: guard.clone(),
            }),
            catalogue,
            snapshots,
            applied,
            applied_index: announce,
            shutdown_guard: guard,
            _application: std::marker::PhantomData,
        }
    }

    /// Subscribes to the index of the last applied entry, which is updated after every commit.
    pub(crate) fn subscribe_applied(&self) -> watch::Receiver<u64> {
        self.applied_index.subscribe()
    }

    pub(crate) fn writer(&self) -> Weak<Writer> {
        Arc::downgrade(&self.writer)
    }

    async fn apply_batch(&mut self, batch: Vec<EntryResponder<TypeConfig>>) -> Result<(), io::Error> {
        let mut replies: Vec<PendingReply> = Vec::with_capacity(batch.len());
        let mut after = self.applied.clone();
        let mut conn = self.writer.conn.lock().await;
        let mut transaction = conn
            .begin_with("BEGIN IMMEDIATE")
            .await
            .or_fatal("starting a transaction to apply entries")?;
        for (entry, responder) in batch {
            check_order(after.last, entry.log_id)?;
            after.last = Some(entry.log_id);
            let body = match entry.payload {
                Payload::Blank => Body::default(),
                Payload::Normal(command) => {
                    apply_command::<A>(&mut transaction, entry.log_id.index, &command).await?
                }
                Payload::Membership(membership) => {
                    let membership = StoredMembership::new(Some(entry.log_id), membership);
                    applied_state::save_membership(&mut transaction, &after.membership, &membership)
                        .await
                        .or_fatal("storing the membership")?;
                    after.membership = membership;
                    Body::default()
                }
            };
            if let Some(responder) = responder {
                replies.push((responder, body));
            }
        }
        if let Some(last) = &after.last {
            applied_state::save_last(&mut transaction, last)
                .await
                .or_fatal("storing the last applied entry")?;
        }
        transaction
            .commit()
            .await
            .or_fatal("committing applied entries")?;
        self.applied = after;
        self.applied_index.send_replace(self.applied.index());
        for (responder, body) in replies {
            responder.send(body);
        }
        Ok(())
    }

    async fn install(&mut self, meta: &SnapshotMeta, snapshot: &SnapshotFile) -> Result<(), io::Error> {
        let mut conn = self.writer.conn.lock().await;
        install(&mut conn, &snapshot.path)
            .await
            .or_fatal("installing a snapshot")?;
        self.applied = applied_state::load(&mut conn)
            .await
            .or_fatal("reading the applied state from the installed snapshot")?;
        if self.applied.last != meta.last_log_id {
            return Err(corrupt(
                "the last entry of the installed snapshot does not match its metadata",
            ));
        }
        // The snapshot must be durable before this returns, because openraft then purges the entries that it
        // replaces.
        self.snapshots.publish(&snapshot.path, meta).await?;
        self.applied_index.send_replace(self.applied.index());
        tracing::info!(last = self.applied.index(), "snapshot installed");
        Ok(())
    }
}

fn is_snapshot_due(catalogue_bytes: u64, new_entries: u64) -> bool {
    catalogue_bytes <= LARGE_CATALOGUE_BYTES || new_entries >= catalogue_bytes / SNAPSHOT_BYTES_PER_ENTRY
}

fn check_order(last: Option<LogId>, next: LogId) -> Result<(), io::Error> {
    if last.is_some_and(|last| next.index <= last.index) {
        return Err(corrupt(format!(
            "cannot apply log entry {}: it was already applied",
            next.index
        )));
    }
    Ok(())
}

async fn apply_command<A: Application>(
    conn: &mut SqliteConnection,
    index: u64,
    command: &Body,
) -> Result<Body, io::Error> {
    let command: A::Command = serde_json::from_slice(&command.0)
        .or_fatal("decoding a command from the log (if a newer version wrote it, upgrade this controller)")?;
    let reply = A::apply(conn, index, &command)
        .await
        .or_fatal("applying a command")?;
    Ok(Body(
        serde_json::to_vec(&reply).or_fatal("encoding a reply")?.into(),
    ))
}

impl<A: Application> RaftStateMachine<TypeConfig> for StateMachine<A> {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied.last, self.applied.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        let mut batch = Vec::new();
        while let Some(entry) = entries.next().await {
            batch.push(entry?);
            if batch.len() == MAX_BATCH_ENTRIES {
                self.apply_batch(std::mem::take(&mut batch)).await?;
            }
        }
        if batch.is_empty() {
            Ok(())
        } else {
            self.apply_batch(batch).await
        }
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        let current = self.snapshots.current().await;
        if !force && let Some(last) = current.and_then(|snapshot| snapshot.meta.last_log_id) {
            let bytes = std::fs::metadata(&self.catalogue).map_or(0, |file| file.len());
            if !is_snapshot_due(bytes, self.applied.index().saturating_sub(last.index)) {
                return None;
            }
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            catalogue: self.catalogue.clone(),
            shelf: Arc::clone(&self.snapshots),
            _shutdown_guard: self.shutdown_guard.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        self.install(meta, &snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.snapshots.current().await)
    }
}

#[cfg(test)]
mod tests {
    use super::is_snapshot_due;

    #[test]
    fn large_catalogue_is_copied_less_often() {
        assert!(is_snapshot_due(16 << 20, 1));
        assert!(!is_snapshot_due(160 << 20, 40_000));
        assert!(is_snapshot_due(160 << 20, 45_000));
    }
}
