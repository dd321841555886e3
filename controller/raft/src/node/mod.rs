//! A cluster member: its storage and its Raft instance.

pub(super) mod integrity;
pub(super) mod leadership;
pub(super) mod leadership_check;
pub(super) mod propose;
pub(super) mod startup;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{InitializeError as InitError, RaftError};
use sqlx::{Connection as _, SqliteConnection, SqlitePool};
use stor_host::lock;
use stor_host::log_limit::SharedLogLimiter;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use self::startup::Files;
use crate::directory::Directory;
use crate::log::disk_watch::DiskWatch;
use crate::network::Network;
use crate::network::address_book::AddressBook;
use crate::network::channel::Channels;
use crate::network::contacts::Contacts;
use crate::node::leadership_check::LeadershipChecks;
use crate::node::startup::{readers, start_log};
use crate::peer::MemberRecord;
use crate::snapshot::{SnapshotStore, copy_database};
use crate::state_machine::{StateMachine, Writer};
use crate::type_config::TypeConfig;
use crate::{Application, Leadership, OpenError, Options, PeerInfo};
use openraft::Config;

/// Timeout for each step of a shutdown that waits for running tasks or transactions. Also bounds the election
/// in a single-member cluster.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// An error initializing a new cluster.
#[derive(Debug, thiserror::Error)]
pub enum InitializeError {
    /// The node already belongs to a cluster, or is being added to one.
    #[error("this controller already belongs to a cluster; to start over, use an empty directory")]
    AlreadyInitialized,
    /// The cluster was created, but its only member did not become the leader in time.
    #[error(
        "the only controller of the new cluster did not become the leader within {waited:?}; check whether \
         the disk is very slow"
    )]
    NoLeader {
        /// The timeout.
        waited: Duration,
    },
    /// The node has stopped.
    #[error("this controller has stopped: {reason}")]
    Stopped {
        /// The reason why the node stopped.
        reason: String,
    },
}

/// A handle to the node; cheap to clone. Dropping handles does not stop the node, [`Node::shutdown`] does.
#[derive(Debug)]
pub struct Node<A: Application> {
    pub(crate) inner: Arc<Inner<A>>,
}

impl<A: Application> Clone for Node<A> {
    fn clone(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
        }
    }
}

pub(crate) struct Inner<A: Application> {
    pub(crate) options: Options,
    pub(crate) raft: Raft<TypeConfig, StateMachine<A>>,
    pub(crate) addresses: AddressBook,
    pub(crate) channels: Channels,
    pub(crate) contacts: Contacts,
    pub(crate) disk: DiskWatch,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) stop: CancellationToken,
    /// Random id generated when the log was created.
    pub(crate) incarnation: String,
    /// Random id generated at each start. It distinguishes this process from one that runs on a copy of the
    /// directory.
    pub(crate) process: String,
    /// Rate limiter for log messages about such duplicate processes.
    pub(crate) duplicates: SharedLogLimiter,
    pub(crate) snapshots: Arc<SnapshotStore>,
    /// Ensures that only one snapshot is received at a time.
    pub(crate) receiving: tokio::sync::Mutex<()>,
    pub(crate) leadership_checks: LeadershipChecks,
    writer: std::sync::Weak<Writer>,
    readers: SqlitePool,
    readers_for_clients: SqlitePool,
    applied: watch::Receiver<u64>,
    pub(crate) catalogue: PathBuf,
    /// Closes when the log writer, the state machine and any snapshot builder have stopped.
    released: tokio::sync::Mutex<mpsc::Receiver<()>>,
    directory: Mutex<Option<Directory>>,
}

impl<A: Application> std::fmt::Debug for Inner<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

impl<A: Application> Node<A> {
    /// Starts Raft on the open files. Not cancel-safe.
    pub(crate) async fn start(
        options: Options,
        config: Config,
        directory: Directory,
        mut files: Files,
    ) -> Result<Self, OpenError> {
        let (guard, mut released) = mpsc::channel(1);
        files.migrate::<A>(&directory).await?;
        let (log, log_state, catalogue) = (files.log, files.log_state, directory.catalogue());
        let snapshots = Arc::new(files.snapshots);
        let machine = StateMachine::<A>::new(
            files.catalogue,
            catalogue.clone(),
            Arc::clone(&snapshots),
            files.applied,
            guard.clone(),
        );
        let (applied_index, writer) = (machine.subscribe_applied(), machine.writer());
        let disk = DiskWatch::new(options.timing.max_write_time());
        let store = start_log(&directory.log(), log, &log_state, disk.clone(), guard);
        let channels = Channels::new(&options.trust);
        let contacts = Contacts::default();
        let addresses = AddressBook::default();
        let network = Network::new(
            options.peer.id,
            addresses.clone(),
            channels.clone(),
            contacts.clone(),
            disk.clone(),
        );
        let raft = match Raft::new(options.peer.id, Arc::new(config), network, store, machine).await {
            Ok(raft) => raft,
            Err(error) => {
                wait_for_writers(&mut released).await;
                return Err(OpenError::Raft {
                    dir: options.dir,
                    reason: error.to_string(),
                });
            }
        };
        let stop = CancellationToken::new();
        let (views, leadership) = watch::channel(Leadership::default());
        tokio::spawn(leadership::watch_metrics(
            raft.server_metrics(),
            views,
            addresses.clone(),
            stop.clone(),
        ));
        let inner = Inner {
            writer,
            readers: readers(&catalogue),
            readers_for_clients: readers(&catalogue),
            options,
            raft,
            addresses,
            channels,
            contacts,
            disk,
            leadership,
            stop,
            incarnation: log_state.incarnation,
            process: uuid::Uuid::new_v4().to_string(),
            duplicates: SharedLogLimiter::default(),
            snapshots,
            receiving: tokio::sync::Mutex::new(()),
            leadership_checks: LeadershipChecks::on_current_runtime(),
            applied: applied_index,
            catalogue,
            released: tokio::sync::Mutex::new(released),
            directory: Mutex::new(Some(directory)),
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Returns this node's identity and addresses.
    pub fn me(&self) -> &PeerInfo {
        &self.inner.options.peer
    }

    /// Returns the node's data directory.
    pub fn dir(&self) -> &Path {
        &self.inner.options.dir
    }

    /// Returns read-only connections to the catalogue. They show the entries that this node has applied. For
    /// a read that includes everything acknowledged so far, call [`Node::linearize`] first.
    pub fn reader(&self) -> &SqlitePool {
        &self.inner.readers
    }

    /// Like [`Node::reader`], but a separate pool for client requests, so that client load never delays users
    /// of [`Node::reader`].
    pub fn reader_for_clients(&self) -> &SqlitePool {
        &self.inner.readers_for_clients
    }

    /// Lets `work` change the catalogue in a transaction that is rolled back. It gets the index of the next entry. No
    /// entry is applied meanwhile, so it must be brief. Cancel-safe.
    pub async fn rehearse<T: Send + 'static>(
        &self,
        work: impl for<'c> FnOnce(&'c mut SqliteConnection, u64) -> BoxFuture<'c, sqlx::Result<T>>
        + Send
        + 'static,
    ) -> sqlx::Result<T> {
        let (writer, applied) = (self.inner.writer.upgrade(), self.applied());
        // A task of its own reaches the rollback even if the caller goes away.
        let rehearsal = tokio::spawn(async move {
            let writer = writer.ok_or(sqlx::Error::PoolClosed)?;
            let mut conn = writer.conn.lock().await;
            let next = *applied.borrow() + 1;
            let mut transaction = conn.begin_with("BEGIN IMMEDIATE").await?;
            let result = work(&mut transaction, next).await;
            transaction.rollback().await?;
            result
        });
        rehearsal.await.unwrap_or(Err(sqlx::Error::PoolClosed))
    }

    /// Subscribes to the current leader and to leadership changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// Subscribes to the index of the last applied entry. It is updated after each commit, once
    /// [`Node::reader`] shows the entry.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.inner.applied.clone()
    }

    /// Returns whether this node has ever belonged to a cluster. Cancel-safe.
    pub async fn is_initialized(&self) -> bool {
        // This fails only on a stopped node, which either was initialized or has no use for the result.
        self.inner.raft.is_initialized().await.unwrap_or(true)
    }

    /// Creates a cluster with this node as its only member, and waits until the node is the leader.
    ///
    /// Cancel-safe: the cluster may have been created even if the call is cancelled.
    pub async fn initialize(&self) -> Result<(), InitializeError> {
        let record = MemberRecord {
            peer: self.me().clone(),
            incarnation: self.inner.incarnation.clone(),
        };
        match self
            .inner
            .raft
            .initialize(BTreeMap::from([(record.peer.id, record)]))
            .await
        {
            Ok(()) => {}
            Err(RaftError::APIError(InitError::NotAllowed(_))) => {
                return Err(InitializeError::AlreadyInitialized);
            }
            Err(error) => {
                return Err(InitializeError::Stopped {
                    reason: error.to_string(),
                });
            }
        }
        self.wait_until_leader().await
    }

    /// Waits until this node, the only member of its cluster, is the leader. Cancel-safe.
    pub async fn wait_until_leader(&self) -> Result<(), InitializeError> {
        let mut leadership = self.leadership();
        match tokio::time::timeout(SHUTDOWN_TIMEOUT, leadership.wait_for(|view| view.is_self)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(InitializeError::Stopped {
                reason: error.to_string(),
            }),
            Err(_) => Err(InitializeError::NoLeader {
                waited: SHUTDOWN_TIMEOUT,
            }),
        }
    }

    /// Waits until the catalogue is found damaged, or Raft stops on its own as it does after a storage failure.
    /// Returns the reason. The process should then exit, because its responses would be wrong. Cancel-safe.
    pub async fn failed(&self) -> String {
        tokio::select! {
            damage = self.damaged() => damage,
            reason = self.raft_stopped() => self.find_damage().await.unwrap_or(reason),
        }
    }

    async fn raft_stopped(&self) -> String {
        let mut metrics = self.inner.raft.metrics();
        loop {
            if let Err(fatal) = &metrics.borrow_watched().running_state {
                return fatal.to_string();
            }
            if metrics.changed().await.is_err() {
                return "Raft has stopped".to_owned();
            }
        }
    }

    /// Writes a consistent copy of the catalogue to `path`, which must not exist. Cancel-safe.
    pub async fn backup(&self, path: &Path) -> Result<(), sqlx::Error> {
        copy_database(&self.inner.catalogue, path).await
    }

    /// Stops serving, stops Raft and closes the files. A second call does nothing.
    ///
    /// Not cancel-safe: if the future is dropped, the files may still be in use. Always await it to
    /// completion.
    pub async fn shutdown(&self) {
        self.inner.stop.cancel();
        match tokio::time::timeout(SHUTDOWN_TIMEOUT, self.inner.raft.shutdown()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "Raft did not stop cleanly"),
            Err(_) => tracing::warn!("timed out waiting for Raft to stop"),
        }
        // A read connection that is still in use is closed when the process exits.
        let closed =
            async { tokio::join!(self.inner.readers.close(), self.inner.readers_for_clients.close()) };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, closed).await.is_err() {
            tracing::warn!("timed out waiting for catalogue reads to finish");
        }
        wait_for_writers(&mut *self.inner.released.lock().await).await;
        lock(&self.inner.directory).take();
    }
}

/// Waits until every holder of a shutdown guard has closed its files. No message is ever sent.
async fn wait_for_writers(released: &mut mpsc::Receiver<()>) {
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, released.recv())
        .await
        .is_err()
    {
        tracing::warn!(
            "timed out waiting for writes to finish; interrupted writes will be recovered from the log"
        );
    }
}
